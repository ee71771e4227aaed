//! The history of a run: calls of clients and their results, faults, and the committed log. The
//! file has one JSON line per event. It is written during the run, so that a run can be checked
//! even if the test program crashed.
//!
//! Times are microseconds since the start of the run; in a simulation, this is simulated time.
//! Bytes are lower-case hexadecimal. Lines are in the order in which the events happened: a call is
//! recorded before its request is sent, a result after its reply is received. Checkers compare the
//! positions of lines, not their times.

use std::fmt;

use serde::{Deserialize, Serialize};

pub use file::{FORMAT, History, ReadError, Writer};

mod file;

/// One line of a history file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEvent {
    /// Microseconds since the start of the run. Never less than in the line before.
    pub at_us: u64,
    /// The event.
    #[serde(flatten)]
    pub kind: EventKind,
}

/// The kinds of events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum EventKind {
    /// Describes the run. This is the first line of every file.
    Run(Run),
    /// A client makes a call. A client makes one call at a time. After the result `Unknown` it
    /// continues under a new client number.
    Invoke(Invoke),
    /// The operation was carried out.
    Ok(Done),
    /// The operation was not carried out and never will be.
    Fail(Ended),
    /// It is not known whether the operation was or will be carried out.
    Unknown(Ended),
    /// An entry was committed. Recorded from the replicas, once per index, in log order.
    Committed(Committed),
    /// A client starts to watch a machine's events.
    Watch(Watch),
    /// A client that watches a machine received an event.
    Watched(Watched),
    /// A client sent or received a message on a stream, for example of etcd's watch.
    Message(Message),
    /// The digest of a machine's tables on one replica.
    Digest(Digest),
    /// A fault begins or ends.
    Fault(Fault),
    /// The Raft role of a replica changed.
    Role(Role),
    /// A condition occurred that a scenario may require ("sometimes" conditions).
    Mark(Mark),
    /// A check during the run found a violation.
    Violation(Violation),
    /// A new phase of the run begins.
    Phase(Phase),
}

/// Describes a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Version of the file format.
    pub format: u32,
    /// Name of the scenario.
    pub scenario: String,
    /// Seed of all random decisions of the run.
    pub seed: u64,
    /// Commit of the source tree, if known.
    pub commit: String,
    /// Members at the start of the run.
    pub nodes: Vec<u64>,
    /// Name of each machine and SHA-256 of its module, in hexadecimal.
    pub machines: Vec<(String, String)>,
    /// The initial configuration of the machines, in the order of their creation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub genesis: Vec<Genesis>,
}

/// The initial configuration of a machine. It is the same on every node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    /// Name of the machine.
    pub machine: String,
    /// Number of the machine in the cluster. Digests include it.
    pub number: u32,
    /// The configuration that the machine's `init` received.
    #[serde(with = "hex")]
    pub config: Vec<u8>,
}

/// A call of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invoke {
    /// Number of the operation, unique in the history.
    pub op: u64,
    /// The client.
    pub client: u64,
    /// The node to which the client sends the call.
    pub node: u64,
    /// Name of the machine.
    pub machine: String,
    /// The caller's identity, as the machine sees it.
    pub principal: String,
    /// Command, linearizable query, or query that may be stale.
    pub call: Call,
    /// The request, encoded for the machine.
    #[serde(with = "hex")]
    pub payload: Vec<u8>,
    /// The key that the operation touches. Operations on different keys can be checked separately
    /// (P-compositionality). `None`: it may touch any key.
    pub key: Option<String>,
    /// The call as text for people, for example `put x 7`.
    pub says: String,
    /// The call in a form that is independent of the machine's encoding.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub facts: Vec<Fact>,
}

/// The content of a call or a result, independent of the machine's encoding. Checkers use it so
/// that they need not trust the machine's code. A workload may choose any names for keys, values
/// and lists, but one name must always mean the same thing.
///
/// The facts of an [`Invoke`] describe the effect of the command if it is carried out. The facts of
/// a [`Done`] describe what the client learned. A conditional command records its intended effect
/// in the `Invoke`. If its condition did not hold, the `Done` contains [`Fact::Skipped`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fact", rename_all = "snake_case")]
pub enum Fact {
    /// In a call: sets the key to the value. A history puts each value at most once per key.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// The lease that deletes the key when it ends.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<i64>,
    },
    /// In a call: deletes the key.
    Delete {
        /// The key.
        key: String,
    },
    /// In a call: appends an element to the list. A history appends each element at most once per
    /// list.
    Append {
        /// The list.
        list: String,
        /// The element.
        element: u64,
    },
    /// In a call: renews the lease for its full time to live.
    LeaseKeep {
        /// The lease.
        lease: i64,
    },
    /// In a call: ends the lease now.
    LeaseRevoke {
        /// The lease.
        lease: i64,
    },
    /// In a result: the command changed nothing, because its condition did not hold.
    Skipped,
    /// In a result: the revision of the whole store after this operation.
    Revision {
        /// The revision.
        revision: u64,
    },
    /// In a result: the value of the key.
    Got {
        /// The key.
        key: String,
        /// Its value. `None`: the key does not exist.
        value: Option<String>,
        /// Revision of the put that set the value. 0: the key does not exist.
        revision: u64,
    },
    /// In a result: the elements of the list before this operation's own appends.
    List {
        /// The list.
        list: String,
        /// From the first to the last.
        elements: Vec<u64>,
    },
    /// In a result: the balances of all accounts, read at one index.
    Balances {
        /// One balance per account.
        balances: Vec<i64>,
        /// The sum that the balances must have.
        total: i64,
    },
    /// In a result: a lease was granted.
    LeaseGranted {
        /// The lease.
        lease: i64,
        /// Its time to live, in milliseconds of log time.
        ttl_ms: u64,
    },
    /// In a result: the remaining time of the lease. 0: the lease has ended.
    LeaseKept {
        /// The lease.
        lease: i64,
        /// Milliseconds of log time.
        ttl_ms: u64,
    },
}

/// The kind of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// A command, which goes through the log.
    Command,
    /// A linearizable read.
    Query,
    /// A read that may be stale. Successive reads of one client on one node never go back.
    StaleQuery,
}

/// The result of an operation that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// Number of the operation.
    pub op: u64,
    /// For a command, the index of its entry. For a query, the last index that was applied when it
    /// was answered. 0: the client did not receive it, because etcd's API does not contain it.
    pub index: u64,
    /// The machine's reply.
    pub reply: Reply,
    /// The reply as text for people.
    pub says: String,
    /// The result in a form that is independent of the machine's encoding.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub facts: Vec<Fact>,
}

/// The reply of a machine. A rejection is also a reply: the command has a place in the log.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The command was accepted.
    Accepted(#[serde(with = "hex")] Vec<u8>),
    /// The command was rejected.
    Rejected {
        /// The rejection code of the machine or the host.
        code: u32,
        /// The reason, for people.
        message: String,
    },
}

/// Prints printable ASCII as text and other bytes as hexadecimal.
impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Accepted(bytes) if bytes.iter().all(|b| (b' '..=b'~').contains(b)) => {
                write!(f, "\"{}\"", String::from_utf8_lossy(bytes))
            }
            Reply::Accepted(bytes) => {
                write!(f, "x")?;
                bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
            Reply::Rejected { code, message } => write!(f, "rejection {code} ({message})"),
        }
    }
}

/// The result of an operation without a reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// Number of the operation.
    pub op: u64,
    /// The reason, for people.
    pub why: String,
}

/// A committed entry and the outcomes of its commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// Index of the entry.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
    /// Log time of the entry, in Unix milliseconds. Never less than in the entry before.
    pub time_ms: u64,
    /// The entry's body, byte for byte as in the log: [`pgraft_host::Command`]s packed by the
    /// replica. Empty if the entry contains no commands.
    #[serde(with = "hex")]
    pub body: Vec<u8>,
    /// The outcome of each command in the body, in order. Empty although there are commands if
    /// every replica that had applied the entry crashed before the outcomes were recorded.
    pub outcomes: Vec<Reply>,
    /// Events that the machines published. Also empty if the outcomes were lost.
    pub events: Vec<Emitted>,
}

impl Committed {
    /// Whether the entry has commands whose outcomes were lost.
    pub fn has_lost_outcomes(&self) -> bool {
        !self.body.is_empty() && self.outcomes.is_empty()
    }
}

/// An event that a machine published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Emitted {
    /// Name of the machine.
    pub machine: String,
    /// The event's key.
    #[serde(with = "hex")]
    pub key: Vec<u8>,
    /// The event's content.
    #[serde(with = "hex")]
    pub payload: Vec<u8>,
}

/// A client starts to watch a machine. A watcher that lost its position starts again with a new
/// `Watch`; this happens when it was too slow, or when its node stopped or installed a snapshot.
/// The events before and after the new `Watch` are checked separately. Without any `Watch`, the
/// watcher is expected to receive all events of the machine from its first received event on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The watcher.
    pub client: u64,
    /// The node that it watches.
    pub node: u64,
    /// Name of the machine.
    pub machine: String,
    /// Only events whose key begins with these bytes are sent.
    #[serde(with = "hex")]
    pub prefix: Vec<u8>,
    /// The watcher must receive the events of all entries after this index. `None`: all events from
    /// the first one that it receives.
    pub after: Option<u64>,
}

/// The digest of a machine's tables on one replica after an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The replica.
    pub node: u64,
    /// Index of the last applied entry.
    pub index: u64,
    /// Name of the machine.
    pub machine: String,
    /// 32 hexadecimal digits.
    pub digest: String,
}

/// An event that a watcher received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watched {
    /// The watcher.
    pub client: u64,
    /// The node that it watches.
    pub node: u64,
    /// Index of the entry that published the event.
    pub index: u64,
    /// The event. Its JSON name is `emitted`, because `event` is the name of the line's kind.
    #[serde(rename = "emitted")]
    pub event: Emitted,
}

/// A message on a stream between a client and a node. Messages of one stream are in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Number of the stream, unique in the history.
    pub stream: u64,
    /// The node.
    pub node: u64,
    /// `true`: the client sent the message. `false`: the client received it.
    pub sent: bool,
    /// The message, encoded for the network.
    #[serde(with = "hex")]
    pub payload: Vec<u8>,
}

/// A fault begins or ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Number of the fault in the fault plan.
    pub number: u64,
    /// `true` when the fault begins, or happens at one moment only; `false` when it ends.
    pub begins: bool,
    /// The fault as text for people, for example `partition 1 | 2 3`.
    pub says: String,
}

/// The Raft role of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// The replica.
    pub node: u64,
    /// Its term.
    pub term: u64,
    /// `follower`, `candidate`, `leader` or `down`.
    pub role: String,
}

/// A condition that a scenario may require.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Name of the condition.
    pub name: String,
}

/// A violation that was found during the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The violated invariant, for example `Election Safety`.
    pub of: String,
    /// Description of the violation.
    pub says: String,
}

/// A phase of the run begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Phase {
    /// `safety`: faults are injected. `liveness`: all faults are healed. `steady`: every request
    /// must be answered. `end`: nothing is committed any more.
    pub name: String,
}

/// Serializes bytes as lower-case hexadecimal text.
mod hex {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&pgraft_host::hex(bytes))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(from)?;
        pgraft_host::from_hex(&text).ok_or_else(|| D::Error::custom("not hexadecimal"))
    }
}
