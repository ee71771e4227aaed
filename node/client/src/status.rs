//! The short status of a node. `report.rs` has the long one.

use serde::{Deserialize, Serialize};

/// The status of a node. It is published several times per second, and when the role changes. Its
/// size is fixed, so that it fits into shared memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// This node's id.
    pub node_id: u64,
    /// State of the node.
    pub state: State,
    /// The Raft term.
    pub term: u64,
    /// The leader of that term; 0 if unknown.
    pub leader_id: u64,
    /// This node is the leader, and its lease has not ended.
    pub is_leader: bool,
    /// `is_leader` is valid until this time, nanoseconds of CLOCK_BOOTTIME. The leader extends the
    /// time regularly. If its process hangs, this time passes, although `is_leader` is still set in
    /// shared memory.
    pub leader_until_ns: u64,
    /// Highest index known to be committed.
    pub commit: u64,
    /// Highest index applied to the state machines.
    pub applied: u64,
    /// Last index in the log.
    pub last_index: u64,
    /// First index still in the log.
    pub first_index: u64,
    /// Last index whose entry was deleted from the log. Its effect is contained in snapshots.
    pub snapshot_index: u64,
    /// Number of voters and learners.
    pub members: u64,
    /// Number of voters.
    pub voters: u64,
    /// Raft messages sent since start.
    pub messages_sent: u64,
    /// Heartbeats sent since start.
    pub heartbeats_sent: u64,
    /// Number of elections that this node has started.
    pub elections_started: u64,
    /// Index up to which all active followers have the log: their lowest match index.
    pub replicated: u64,
    /// Failed requests since start.
    pub errors: u64,
    /// Transactions of raft.db since start: one fsync each.
    pub log_writes: u64,
    /// Id of the process that runs the node.
    pub pid: u64,
}

/// State of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum State {
    /// The node is not running.
    #[default]
    Stopped = 0,
    /// The node is opening its files, or is asking to join a cluster.
    Starting = 1,
    /// The node follows a leader, or waits for one.
    Follower = 2,
    /// The node is asking for votes.
    Candidate = 3,
    /// The node is the leader.
    Leader = 4,
    /// The node must not take part until it has joined anew.
    Excluded = 5,
    /// The node does not answer, or reports a state that this version does not know.
    #[serde(other)]
    Unknown = u8::MAX,
}

impl State {
    /// The name of the state in SQL and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            State::Stopped => "stopped",
            State::Starting => "starting",
            State::Follower => "follower",
            State::Candidate => "candidate",
            State::Leader => "leader",
            State::Excluded => "excluded",
            State::Unknown => "unknown",
        }
    }
}
