//! The basic types of Raft: indexes, terms, node ids, log entries, the hard state, and snapshot
//! metadata.
//!
//! Index, term and node id are separate types, so that the compiler rejects an index used as a
//! term.

use std::fmt;

use bytes::Bytes;

use crate::ConfState;

/// Position of an entry in the replicated log. The first entry has index 1; 0 means "before the
/// log".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Index(pub u64);

impl Index {
    /// The position before the first entry.
    pub const ZERO: Index = Index(0);

    /// The next index.
    ///
    /// # Panics
    /// At `u64::MAX`. At a million entries per second this takes 584,000 years, so the log must be
    /// corrupt.
    pub fn next(self) -> Index {
        Index(self.0.checked_add(1).expect("log index overflow"))
    }

    /// Number of entries in `(self, later]`; 0 if `later` is not greater than `self`.
    pub fn distance_to(self, later: Index) -> u64 {
        later.0.saturating_sub(self.0)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Raft term (Raft paper, section 5.1). 0 means "no term yet".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Id of a node. Never 0, and never reused once a node has taken part with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u64);

impl NodeId {
    /// `None` for 0, which raft-rs uses for "no node".
    pub const fn new(id: u64) -> Option<NodeId> {
        if id == 0 { None } else { Some(NodeId(id)) }
    }

    /// The id as a number; never 0.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The type of the data in an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A batch of commands ([`crate::body`]). Empty in the first entry of a new leader.
    Normal,
    /// A configuration change, encoded as `ConfChangeV2`.
    ConfChange,
}

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Position in the log.
    pub index: Index,
    /// Term of the leader that created the entry.
    pub term: Term,
    /// Type of `data`.
    pub kind: EntryKind,
    /// Opaque bytes. The cache, the log writer and the send queues share them without copying.
    pub data: Bytes,
}

/// The state that Raft must keep across a crash (Raft paper, figure 2), and the commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// Latest term that this node has seen.
    pub term: Term,
    /// The candidate that received this node's vote in that term.
    pub vote: Option<NodeId>,
    /// A lower bound of the commit index. It is only written together with other data, so it may be
    /// outdated.
    pub commit: Index,
}

/// Describes a snapshot of the state after the entry at `index`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// Index of the last entry contained in the snapshot.
    pub index: Index,
    /// Term of that entry.
    pub term: Term,
    /// Configuration after that entry.
    pub conf: ConfState,
}
