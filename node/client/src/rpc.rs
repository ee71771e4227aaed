//! The client protocol of the Unix socket `pgraft.sock`: requests and responses.
//!
//! A frame is a u32 length (little endian), followed by that many bytes. A connection carries one
//! request at a time.
//!
//! Client and node are upgraded at different times. These rules keep all versions compatible:
//!
//! * The encoding of an existing operation or answer never changes.
//! * A new operation gets a new number, and [`Op::version`] names the version that added it. An
//!   older node refuses it with the response id 0, and keeps the connection open.
//! * A new kind of answer or of failure is sent only for a new operation.
//! * A report in JSON may get more fields.

mod encoding;

use std::fmt;

use pgraft_client_types::{KeptEvent, Outcome};

pub use crate::fields::{FRAME_BYTES_MAX, FrameError, Reader, Writer};
use crate::report::{Rejoined, Report};

/// Version of the protocol. A node that does not know [`Op::Hello`] has version 1.
pub const VERSION: u32 = 6;

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Number chosen by the client. The response contains the same number.
    pub id: u64,
    /// How long the client waits, in milliseconds; 0 uses the setting `request_timeout`.
    pub deadline_ms: u32,
    /// Name of the user who sends the request. Machines can read it.
    pub principal: String,
    /// The requested operation.
    pub op: Op,
}

/// Operations that a client can request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// A command for a machine. It is replicated and applied exactly once.
    Command {
        /// Name of the machine.
        machine: String,
        /// The command, encoded as the machine defines it.
        payload: Vec<u8>,
    },
    /// A read-only query of a machine.
    Query {
        /// Name of the machine.
        machine: String,
        /// The query, encoded as the machine defines it.
        payload: Vec<u8>,
        /// Answer from this node's state, which may be out of date.
        stale: bool,
    },
    /// Like a linearizable [`Op::Query`], but a leader with a lease asks no other node.
    LeaseQuery {
        /// Name of the machine.
        machine: String,
        /// The query, encoded as the machine defines it.
        payload: Vec<u8>,
    },
    /// A command that changes nothing, for example a transaction that only reads. It is carried out
    /// like a query, without the log. If it would change something, it is rejected.
    Evaluate {
        /// Name of the machine.
        machine: String,
        /// The command, encoded as the machine defines it.
        payload: Vec<u8>,
        /// Answer from this node's state, which may be out of date.
        stale: bool,
    },
    /// The status of this node and its peers, as JSON.
    Status,
    /// The status of the leader and its peers, as JSON. Only the leader knows how much of the log
    /// each follower has.
    LeaderStatus,
    /// Entries of this node's Raft log, as JSON.
    Log {
        /// Index of the first entry. Deleted entries are left out.
        from: u64,
        /// Maximum number of entries.
        limit: u32,
    },
    /// Wait until this node has applied an entry above this index, or until the deadline. The
    /// answer is an outcome with the applied index.
    Wait {
        /// The index.
        above: u64,
    },
    /// A snapshot of all machines, as chunks and then [`Answer::Done`]. docs/FORMATS.md describes
    /// the chunks.
    Snapshot {
        /// Send this node's state, which may be out of date.
        stale: bool,
    },
    /// Install, upgrade, change or remove a machine.
    Change {
        /// An encoded `Change` of the crate `pgraft-host`.
        change: Vec<u8>,
        /// Only report what the change would do.
        dry_run: bool,
        /// Only a majority of the voters must be ready to run the module, not all.
        force: bool,
    },
    /// List all machines, as JSON.
    Machines {
        /// Answer from this node's state, which may be out of date.
        stale: bool,
    },
    /// Read stored events of a machine, oldest first.
    Events {
        /// Name of the machine.
        machine: String,
        /// Number of the first event to return.
        since: u64,
        /// Maximum number of events to return.
        limit: u32,
    },
    /// Transfer leadership to another node.
    Transfer {
        /// Id of the new leader; 0 lets the current leader select it.
        to: u64,
    },
    /// Exchange the versions. It is optional, and a node that is starting answers it, too.
    Hello {
        /// The client's [`VERSION`].
        version: u32,
        /// On this connection, only the field `stale` of a request decides about its consistency.
        /// The node's setting `read_consistency` is ignored.
        own_consistency: bool,
    },
    /// Like [`Op::Status`], and makes the sender the [`Report::main_server`] if there is none. It
    /// keeps this role until the connection closes.
    Attach {
        /// A random number that identifies a PostgreSQL server.
        server: u64,
    },
    /// Make a node that is excluded, or waits to be added, a new member under its old name. See
    /// [`Answer::into_rejoined`].
    Rejoin,
    /// Wait until this node has applied a change of one of the first [`WAKING_KEYS`] keys, or until
    /// the deadline. The answer is an outcome with the applied index. Its reply has one byte for
    /// each key: its [`KeyChange`] up to this index.
    WaitForKeys {
        /// Keys of `kv` that begin with [`pgraft_kv::LOCKS`].
        keys: Vec<Vec<u8>>,
        /// The client knows the changes up to this index.
        above: u64,
        /// It also knows the changes up to this revision.
        revision: i64,
    },
    /// Like [`Op::Change`], but lasts until a conversion has ended. Each second a chunk has the
    /// progress as a text, or nothing if that is unchanged. The deadline applies to each exchange
    /// with other nodes. The last answer is the report of the trial as JSON, or a rejection.
    FollowChange {
        /// An encoded `Change` of the crate `pgraft-host`.
        change: Vec<u8>,
        /// Only report what the change would do.
        dry_run: bool,
        /// Only a majority of the voters must be ready to run the module, not all.
        force: bool,
        /// Make the change even if it misreads or damages rows.
        anyway: bool,
    },
    /// The rows of a machine in one linearizable snapshot, as chunks and then [`Answer::Done`].
    /// Together the chunks are lines of JSON.
    Rows {
        /// Name of the machine.
        machine: String,
        /// Name or number of a table; `None` for all.
        table: Option<String>,
    },
    /// The number of the rows of a machine and the description of its tables, in the snapshot of
    /// the connection. The first request that needs this linearizable snapshot opens it.
    Tables {
        /// Name of the machine.
        machine: String,
        /// Answer from this node's newest state instead.
        stale: bool,
    },
    /// One page of the stored rows of a machine, in the snapshot of the connection.
    Scan {
        /// Name of the machine.
        machine: String,
        /// The first key of each range, and the first key after it; empty if there is none.
        ranges: Vec<[Vec<u8>; 2]>,
    },
    /// Use one snapshot with all connections that have sent this id. The reply is a flag: whether
    /// one of them has opened it. A node that is starting answers this, too.
    ShareSnapshot {
        /// A random number.
        id: u64,
        /// The snapshot lasts as long as this connection, even if nobody reads it.
        keep: bool,
    },
    /// The node's cache in shared memory. Its file descriptor is attached to the response, if the
    /// node has this layout. The reply is the node's CLOCK_BOOTTIME in nanoseconds.
    SharedCache {
        /// The version of the layout that the client reads.
        layout: u32,
    },
}

/// The number of the keys of [`Op::WaitForKeys`] whose change ends the wait.
pub const WAKING_KEYS: usize = 2;

/// What has happened to a key of [`Op::WaitForKeys`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyChange {
    /// It has not changed.
    None = 0,
    /// It was written, or the node does not remember.
    Possible = 1,
    /// It was deleted, and perhaps written again.
    Deleted = 2,
}

impl Op {
    /// Turns a linearizable query into an [`Op::LeaseQuery`]. Other operations stay as they are.
    pub fn under_lease(self) -> Op {
        match self {
            Op::Query { machine, payload, stale: false } => Op::LeaseQuery { machine, payload },
            other => other,
        }
    }

    /// The version of the protocol that added the operation.
    pub fn version(&self) -> u32 {
        match self {
            Op::Command { .. }
            | Op::Query { .. }
            | Op::Evaluate { .. }
            | Op::Status
            | Op::LeaderStatus
            | Op::Log { .. }
            | Op::Wait { .. }
            | Op::Snapshot { .. }
            | Op::Change { .. }
            | Op::Machines { .. }
            | Op::Events { .. }
            | Op::Transfer { .. } => 1,
            Op::Hello { .. } | Op::Attach { .. } | Op::Rejoin => 2,
            Op::WaitForKeys { .. } => 3,
            Op::FollowChange { .. } | Op::Rows { .. } => 4,
            Op::Tables { .. } | Op::Scan { .. } | Op::LeaseQuery { .. } => 5,
            Op::ShareSnapshot { .. } | Op::SharedCache { .. } => 6,
        }
    }

    /// Whether the operation can change the cluster. Such a request must not be sent twice.
    pub fn writes(&self) -> bool {
        match self {
            Op::Command { .. } | Op::Transfer { .. } | Op::Rejoin => true,
            Op::Change { dry_run, .. } | Op::FollowChange { dry_run, .. } => !dry_run,
            Op::Query { .. }
            | Op::LeaseQuery { .. }
            | Op::Evaluate { .. }
            | Op::Status
            | Op::LeaderStatus
            | Op::Log { .. }
            | Op::Wait { .. }
            | Op::Snapshot { .. }
            | Op::Machines { .. }
            | Op::Events { .. }
            | Op::Hello { .. }
            | Op::Attach { .. }
            | Op::Rows { .. }
            | Op::Tables { .. }
            | Op::Scan { .. }
            | Op::ShareSnapshot { .. }
            | Op::SharedCache { .. }
            | Op::WaitForKeys { .. } => false,
        }
    }
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The id of the request.
    pub id: u64,
    /// The answer.
    pub answer: Answer,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The outcome of a command or query.
    Outcome {
        /// Index of the command's log entry, or the applied index at which the query read.
        index: u64,
        /// The machine's reply, or its rejection.
        outcome: Outcome,
    },
    /// A report as JSON.
    Json(String),
    /// The status of a node, inside its own process. It is sent as JSON, so a client receives
    /// [`Answer::Json`]. [`Answer::into_report`] accepts both.
    Status(Box<Report>),
    /// The answer to [`Op::Hello`].
    Hello {
        /// The node's [`VERSION`].
        version: u32,
    },
    /// Stored events of a machine.
    Events(Vec<KeptEvent>),
    /// The next part of a long answer. Further responses with the same id follow.
    Chunk(Vec<u8>),
    /// The operation succeeded and has no result.
    Done,
    /// The node did not carry out the request, or does not know whether it was carried out.
    Failed(Failure),
}

impl Answer {
    /// The report in the answer to [`Op::Status`], [`Op::LeaderStatus`] or [`Op::Attach`].
    ///
    /// # Errors
    /// When the answer is not such a report.
    pub fn into_report(self) -> Result<Report, FrameError> {
        let report = match self {
            Answer::Status(report) => Some(*report),
            Answer::Json(text) => serde_json::from_str(&text).ok(),
            _ => None,
        };
        report.ok_or(FrameError::Malformed("not a status report"))
    }

    /// The result of [`Op::Rejoin`].
    ///
    /// # Errors
    /// When the answer is something else.
    pub fn into_rejoined(self) -> Result<Rejoined, FrameError> {
        let rejoined = match self {
            Answer::Json(text) => serde_json::from_str(&text).ok(),
            _ => None,
        };
        rejoined.ok_or(FrameError::Malformed("not the id of a new member"))
    }
}

/// Reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The kind of failure, for programs.
    pub kind: FailureKind,
    /// A message for people, in lower case and without a full stop.
    pub message: String,
    /// A sentence that tells the user what to do. May be empty.
    pub hint: String,
}

/// Kinds of failure. Except for `Unknown`, the request has not taken effect and never will.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The node is starting or joining.
    NotReady,
    /// There is no known leader.
    NoLeader,
    /// The leader cannot reach a majority.
    NoQuorum,
    /// The outcome is unknown: the write may have taken effect, or may still do so.
    Unknown,
    /// The request is larger than allowed.
    TooLarge,
    /// The request is malformed or not allowed.
    BadRequest,
    /// The node is stopping.
    Stopping,
    /// A fault of this node. Its log contains details.
    Internal,
    /// Too many requests are waiting. Try again.
    Busy,
    /// A query did not finish before its deadline.
    TimedOut,
}

impl Failure {
    /// Creates a failure without a hint.
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Failure {
        Failure { kind, message: message.into(), hint: String::new() }
    }

    /// Adds a hint.
    pub fn hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = hint.into();
        self
    }
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.hint.is_empty() { Ok(()) } else { write!(f, " ({})", self.hint) }
    }
}

/// Returns the length of the body, from the first four bytes of a frame.
///
/// # Errors
/// When it is over [`FRAME_BYTES_MAX`].
pub fn body_length(header: [u8; 4]) -> Result<usize, FrameError> {
    let length = u32::from_le_bytes(header) as usize;
    if length > FRAME_BYTES_MAX { Err(FrameError::TooLarge(length)) } else { Ok(length) }
}
