//! Messages between replicas.
//!
//! They have their own type and encoding, so that no bytes from the network reach the protobuf
//! parser of raft-rs, which can overflow the stack on malformed input (RUSTSEC-2024-0437).

use bytes::Bytes;

use crate::{Entry, Index, NodeId, SnapshotMeta, Term};

/// The kinds of messages sent between nodes. The other kinds of raft-rs are only used within a
/// node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// Log entries, or a probe without entries.
    Append,
    /// Response to an `Append`, a `Snapshot`, or a `Heartbeat` of an older term.
    AppendResponse,
    /// A candidate requests a vote.
    Vote,
    /// Response to `Vote`.
    VoteResponse,
    /// A node asks whether it would get the vote, without starting a new term (Raft thesis, section
    /// 9.6).
    PreVote,
    /// Response to `PreVote`.
    PreVoteResponse,
    /// Metadata of a snapshot. The data is sent on a separate connection.
    Snapshot,
    /// Shows that the leader is alive. Carries its commit index and optionally a read context.
    Heartbeat,
    /// Response to `Heartbeat`.
    HeartbeatResponse,
    /// Leadership transfer: the receiver must start an election at once (Raft thesis, section
    /// 3.10).
    TimeoutNow,
}

/// One message. The fields are those of raft-rs' `eraftpb.Message`; unused fields are zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Kind of the message.
    pub kind: MessageKind,
    /// Sender, authenticated by the transport.
    pub from: NodeId,
    /// Receiver.
    pub to: NodeId,
    /// Term of the sender. A pre-vote carries the term of the election that would follow.
    pub term: Term,
    /// Term of the entry at `index`.
    pub log_term: Term,
    /// Index of the entry before `entries`, or the index that is acknowledged or rejected.
    pub index: Index,
    /// Commit index of the sender.
    pub commit: Index,
    /// Term of the entry at `commit` (votes only).
    pub commit_term: Term,
    /// Entries of an `Append`.
    pub entries: Vec<Entry>,
    /// Metadata of a `Snapshot`.
    pub snapshot: Option<SnapshotMeta>,
    /// Smallest index of a snapshot requested by a follower. Always 0: followers do not request
    /// snapshots.
    pub request_snapshot: Index,
    /// The request is rejected.
    pub reject: bool,
    /// An index at which the log of the rejecting follower may match the leader's log. In the
    /// response to a heartbeat: the milliseconds of the follower's promise ([`crate::Lease`]).
    pub reject_hint: Index,
    /// Read context of a heartbeat, or the mark of a vote request caused by a leadership transfer.
    pub context: Bytes,
    /// Election priority; not used, always 0.
    pub priority: i64,
}

impl Message {
    /// Creates a message with the given fields; all others are empty.
    pub fn new(kind: MessageKind, from: NodeId, to: NodeId, term: Term) -> Message {
        Message {
            kind,
            from,
            to,
            term,
            log_term: Term(0),
            index: Index::ZERO,
            commit: Index::ZERO,
            commit_term: Term(0),
            entries: Vec::new(),
            snapshot: None,
            request_snapshot: Index::ZERO,
            reject: false,
            reject_hint: Index::ZERO,
            context: Bytes::new(),
            priority: 0,
        }
    }
}
