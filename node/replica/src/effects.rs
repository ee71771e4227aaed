//! The effects of a step of the replica, which the driver must execute.

use crate::{
    ConfChange, ConfError, Entry, HardState, Index, Message, NodeId, SnapshotMeta, Term, Ticket,
};

/// The actions that the driver must execute after a step, in the order of the fields.
///
/// `send` comes before `persist`. It contains only messages that Raft allows to leave before this
/// node's own fsync, and messages released by an earlier write. Allowed before the fsync are a
/// leader's appends and heartbeats (Raft thesis, section 10.2.1), and heartbeat responses if term
/// and vote have not changed. Votes and append acknowledgements stay inside the replica until
/// `Input::Persisted` confirms the write they depend on.
#[must_use]
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages to send now.
    pub send: Vec<Message>,
    /// Writes to raft.db; the driver confirms them with `Input::Persisted`.
    pub persist: Vec<Persist>,
    /// Old entries to read from disk for a slow follower; the answer is `Input::Fetched`.
    pub fetch: Vec<Fetch>,
    /// Followers that need a snapshot; the answer is `Input::SnapshotReady`.
    pub prepare_snapshot: Vec<NodeId>,
    /// Committed entries to apply, in log order; the driver confirms them with `Input::Applied`.
    pub apply: Vec<Committed>,
    /// Reads that may be answered once this node has applied the given index.
    pub reads: Vec<(Ticket, Index)>,
    /// Requests that were not carried out and never will be.
    pub refused: Vec<(Ticket, Refusal)>,
    /// Set when role, term or leader changed.
    pub role: Option<RoleChange>,
    /// The log may be truncated up to and including this index.
    pub truncate: Option<Index>,
    /// Set when the node must stop.
    pub stop: Option<Stop>,
}

/// Data to write to raft.db in one transaction. The driver may combine several of them into one
/// transaction with one fsync.
#[derive(Clone, Debug)]
pub struct Persist {
    /// Increases with every write; `Input::Persisted` refers to it.
    pub number: u64,
    /// The new hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// Entries to append. They replace stored entries from the index of the first one on (Raft
    /// paper, section 5.3).
    pub entries: Vec<Entry>,
    /// A received snapshot that replaces the state and the log. No other write and no apply is in
    /// progress then.
    pub snapshot: Option<SnapshotMeta>,
}

/// A request for the old entries `[low, high)`: at most `bytes_max` bytes of data, but at least one
/// entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// First index to read.
    pub low: Index,
    /// Index after the last one to read.
    pub high: Index,
    /// Largest total size of the data.
    pub bytes_max: u64,
}

/// A committed entry for the state machine.
#[derive(Clone, Debug)]
pub struct Committed {
    /// The entry.
    pub entry: Entry,
    /// The decoded change if the entry is a configuration change.
    pub conf_change: Option<ConfChange>,
    /// Requests of this node that wait for the entry, one for each command in the order of the
    /// body. Empty if another node proposed the entry.
    pub tickets: Vec<Ticket>,
}

/// Why a request was not carried out. A refusal is final: the request will not take effect later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// This node is not the leader. Contains the leader, if it is known.
    NotLeader(Option<NodeId>),
    /// Another leader replaced the proposed entry before it was committed.
    Overwritten,
    /// Too much work is in progress, or leadership is being transferred. The client may try again.
    Busy,
    /// The command is too large. Contains its size and the limit, both in bytes.
    TooLarge(usize, usize),
    /// No majority confirmed the read in time.
    NoQuorum,
    /// Leadership cannot be transferred, or it must be transferred first. Contains the reason.
    Transfer(String),
    /// The change cannot be applied to the current configuration.
    ConfChange(ConfError),
}

/// Role of a replica in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A follower or a learner.
    Follower,
    /// Asks whether it could win an election (pre-vote, Raft thesis, section 9.6).
    PreCandidate,
    /// Asks for votes in an election.
    Candidate,
    /// The leader of its term.
    Leader,
}

/// Role, term and leader after a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleChange {
    /// Role of this node.
    pub role: Role,
    /// Term of this node.
    pub term: Term,
    /// Leader of that term, if known.
    pub leader: Option<NodeId>,
}

/// Why the node must stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The node was removed from the cluster.
    Removed,
    /// The leader's commit index is beyond the end of this log: entries that this node had
    /// acknowledged are lost.
    LogLost {
        /// The leader's commit index.
        commit: Index,
        /// Last index of this node's log.
        last: Index,
    },
    /// The leader has committed another entry than this node: other nodes have lost entries that
    /// they had acknowledged.
    OtherHistory {
        /// An index at which the entries differ.
        index: Index,
    },
    /// One write to the log disk took too long.
    DiskStalled {
        /// Duration of the write so far, in milliseconds.
        for_ms: u64,
    },
}
