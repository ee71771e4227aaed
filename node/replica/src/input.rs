//! The inputs of a replica. There is no other way to influence it.

use bytes::Bytes;

use crate::{
    ConfChange, ConfState, Entry, HardState, Index, Message, NodeId, SnapshotMeta, Term, limits,
};

/// Identifies a request of the driver. The replica returns it with the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// A command to append to the log.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// Returned with the committed entry or with a refusal.
    pub ticket: Ticket,
    /// Opaque bytes of the command, at most [`crate::limits::COMMAND_BYTES_MAX`].
    pub command: Bytes,
}

/// An event that the driver passes to [`crate::Replica::step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// [`crate::limits::TICK_MS`] of monotonic time have passed.
    Tick {
        /// Current Unix time in milliseconds. A leader stamps new entries with it until the next
        /// tick.
        wall_ms: u64,
    },
    /// This process was suspended for longer than the shortest election timeout (SIGSTOP, a paused
    /// VM). A leader steps down before it handles the inputs that were queued meanwhile.
    TimeJumped,
    /// A message from a peer. The transport has authenticated `from`; the replica checks the rest.
    Received(Message),
    /// Commands to append to the log, packed into as few entries as the limits allow.
    Propose(Vec<Proposal>),
    /// Linearizable reads. They share one ReadIndex round (Raft thesis, section 6.4).
    Read(Vec<Ticket>),
    /// A configuration change requested by the membership machine.
    ProposeConf {
        /// Returned in `Committed::tickets`, or with a refusal, for example `Refusal::Busy` while
        /// another change is pending.
        ticket: Ticket,
        /// The requested change.
        change: ConfChange,
    },
    /// Transfers leadership to another node.
    Transfer {
        /// Refused if the transfer cannot start or fails. A successful transfer is reported as a
        /// role change.
        ticket: Ticket,
        /// The new leader; `None` selects the most up-to-date follower.
        to: Option<NodeId>,
    },
    /// All writes up to `number` are durable.
    Persisted {
        /// The [`crate::Persist::number`] of the last durable write.
        number: u64,
    },
    /// All entries up to `index` are applied. The transaction of state.db may be committed later.
    Applied {
        /// The last applied entry.
        index: Index,
    },
    /// state.db is durable up to `index`, so the log may be truncated up to there.
    StateCheckpointed {
        /// The applied index at the last completed checkpoint.
        index: Index,
    },
    /// The answer to a [`crate::Fetch`].
    Fetched {
        /// The `low` of the [`crate::Fetch`].
        low: Index,
        /// The entries from `low` on, without gaps; empty if they were truncated meanwhile.
        entries: Vec<Entry>,
    },
    /// A snapshot for `to` is ready, and the driver keeps it until it is sent. The driver repeats
    /// this input while the transmission makes progress. After [`crate::limits::SNAPSHOT_STALL_MS`]
    /// without it, the snapshot counts as failed.
    SnapshotReady {
        /// The follower that needs the snapshot.
        to: NodeId,
        /// Metadata of the snapshot.
        meta: SnapshotMeta,
    },
    /// The transmission of the snapshot to `to` has ended.
    SnapshotSent {
        /// The follower that needs the snapshot.
        to: NodeId,
        /// Whether the follower received the whole snapshot.
        delivered: bool,
    },
    /// Messages to a peer were lost, because the connection broke or its queue was full. Reported
    /// once for all of them, not once per message.
    Unreachable(NodeId),
    /// The current write of the log writer is taking long.
    DiskStalled {
        /// Milliseconds since the write began; 0 when it has finished.
        for_ms: u64,
    },
    /// A peer reported that this node was removed from the cluster.
    RemovedByPeers,
}

/// Settings of a replica, fixed at start.
#[derive(Clone, Debug)]
pub struct Config {
    /// Id of this node.
    pub id: NodeId,
    /// Seed of all random numbers of this replica: election jitter, read contexts, entropy of
    /// entries. In production it must differ at each start, so that no read context is used twice.
    pub seed: u64,
    /// Longest election timeout, in ticks.
    pub election_ticks: u32,
    /// Ticks between two heartbeats.
    pub heartbeat_ticks: u32,
    /// How much of the log is kept for followers.
    pub retention: LogRetention,
}

/// How much of the log is kept for slow or disconnected followers. If more is kept, followers need
/// snapshots less often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRetention {
    /// Entries kept in addition to those that the slowest active follower still needs.
    pub entries: u64,
    /// The same limit in bytes. The limit that keeps more of the log applies.
    pub bytes: u64,
    /// Largest size of the log in bytes. A larger log is truncated even if a follower still needs
    /// it. The limit is higher while a follower needs the entries that follow its snapshot
    /// ([`limits::SNAPSHOT_LOG_FACTOR`]).
    pub bytes_max: u64,
    /// Smallest number of entries that is worth a truncation.
    pub truncate_entries_min: u64,
}

impl Default for LogRetention {
    fn default() -> LogRetention {
        LogRetention {
            entries: limits::KEEP_ENTRIES,
            bytes: limits::KEEP_BYTES,
            bytes_max: limits::LOG_BYTES_MAX,
            truncate_entries_min: limits::TRUNCATE_ENTRIES_MIN,
        }
    }
}

/// The state of a node on disk, read at start.
#[derive(Clone, Debug)]
pub struct StoredState {
    /// The hard state in raft.db.
    pub hard_state: HardState,
    /// Index and term of the last truncated entry; the log begins after it.
    pub truncated: (Index, Term),
    /// First index of each term in the whole log, in ascending order.
    pub terms: Vec<(Index, Term)>,
    /// The end of the log without gaps: at least all entries after `applied`, and at least one
    /// entry unless the log is empty.
    pub tail: Vec<Entry>,
    /// The last index applied to state.db.
    pub applied: Index,
    /// The configuration stored in the same transaction as `applied`. If nothing is applied, it is
    /// the first configuration of the cluster, also on a node that is not yet a member. Never
    /// empty.
    pub conf: ConfState,
}
