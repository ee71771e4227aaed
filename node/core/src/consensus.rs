//! Consensus: the driver of the replica, the worker that writes the log, and the requests between
//! nodes.
//!
//! This file has the events that the driver receives from the other parts of the node.

pub(crate) mod driver;
pub(crate) mod log_writer;
pub(crate) mod overlap;
pub(crate) mod peer_rpc;

use std::collections::BTreeSet;

use bytes::Bytes;
use pgraft_client::report::Report;
use pgraft_host::{Applied, Outcome};
use pgraft_membership::Member;
use pgraft_replica::{Entry, Fetch, Index, Message, NodeId, Persist, Refusal, SnapshotMeta};
use tokio::sync::oneshot;

use crate::node::finding::Finding;
use crate::state::ApplierReport;

#[derive(Debug)]
pub(crate) enum DriverEvent {
    /// A request from the gateway.
    Request(DriverRequest),
    /// All persist tasks up to this number are durable in raft.db.
    Persisted(u64),
    /// Old entries, read from raft.db.
    Fetched { low: Index, entries: Vec<Entry> },
    /// raft.db refers to the received snapshot.
    Installed { task: Persist, generation: u64 },
    /// The applier has opened the received snapshot.
    Switched { task: Persist, generation: u64, report: ApplierReport },
    /// Entries were applied. Their transaction of state.db may be committed later.
    Applied { applied: Vec<Applied>, report: ApplierReport },
    /// state.db is durable up to this index.
    Durable(Index),
    /// The member list, and the index at which it was read from the membership machine. `held` are
    /// the learners that only a client may promote.
    Members { index: Index, members: Vec<Member>, held: Vec<u64> },
    /// The member list that another node sent, because this node is joining or has fallen behind.
    Welcomed(Vec<Member>),
    /// A complete snapshot was written to the file of this generation.
    SnapshotReceived { message: Message, generation: u64 },
    /// Receiving a snapshot failed, or the snapshot was not needed. Its file is deleted.
    SnapshotLost,
    /// A snapshot is still being sent.
    SnapshotProgress { to: NodeId, meta: SnapshotMeta },
    /// Sending a snapshot has ended, successfully or not.
    SnapshotSent { to: NodeId, delivered: bool },
    /// A worker thread failed. The node must stop.
    Failed(String),
    /// The node must stop, and must not take part again with these files.
    Excluded(Finding),
    /// The disk is full. Another node should become the leader.
    DiskFull,
    /// Stop the node. A leader hands over leadership first, if there is time.
    Stop,
}

/// A request of the gateway to the driver. If `reply` is dropped without an answer, the outcome is
/// unknown.
#[derive(Debug)]
pub(crate) enum DriverRequest {
    /// Write an encoded command to the log.
    Propose { command: Bytes, reply: oneshot::Sender<Result<(Index, Outcome), Refusal>> },
    /// Get the index that must be applied before a linearizable read.
    ReadIndex { reply: oneshot::Sender<Result<Index, Refusal>> },
    /// Get the time that this node would give to a new entry, in Unix milliseconds.
    LogTime { reply: oneshot::Sender<u64> },
    /// Transfer leadership; `None` lets the replica select the next leader.
    Transfer { to: Option<NodeId>, reply: oneshot::Sender<Result<(), Refusal>> },
    /// Send this node's state to a member that has lost its own.
    State { to: NodeId, reply: oneshot::Sender<Result<(), Refusal>> },
    /// Get this node's id, and the voters of the applied configuration.
    Voters { reply: oneshot::Sender<(NodeId, BTreeSet<NodeId>)> },
    /// Get the status report.
    Status { reply: oneshot::Sender<Box<Report>> },
    /// Read entries of the log.
    Log { entries: Fetch, reply: oneshot::Sender<Vec<Entry>> },
}
