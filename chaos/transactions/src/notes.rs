//! What `pgraft-chaos sql` records besides transactions and faults, so that its verdict and its
//! report follow from the history alone.
#![expect(missing_docs, reason = "the comment of a variant describes its fields")]

use serde::{Deserialize, Serialize};

/// What a test was meant to do.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub seed: String,
    /// The begin of the history on the primary's clock: as text, and as Unix time.
    pub date: String,
    pub unix_ms: u64,
    pub seconds: u64,
    /// The flags of `judge` that say what is demanded.
    pub demands: String,
    /// The level that the transactions ask for.
    pub isolation: String,
    /// The address, the first role and the version of each server.
    pub servers: Vec<String>,
    /// The number of sessions on each server.
    pub sessions: usize,
    /// The commands, without passwords.
    pub faults: Vec<String>,
}

/// The settings that decide whether a commit is durable, as a session of the test sees them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    pub server: u64,
    pub synchronous_commit: String,
    pub synchronous_standby_names: String,
    pub fsync: String,
}

/// One observation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "note", rename_all = "kebab-case")]
pub enum Note {
    /// The first line of a history.
    Plan(Box<Plan>),
    /// The first settings of a server, or changed ones.
    Settings(Settings),
    /// One of the planned sessions has connected for the first time.
    Connected { server: u64 },
    /// A session cannot connect. Its further tries are not recorded.
    Refused { server: u64, error: String },
    /// The commands of the fault with this place in the plan have ended.
    Fault { place: usize, error: Option<String> },
    /// A prepared transaction that already had an outcome was committed.
    Committed { number: u64, remark: Option<String> },
    /// At the end, the bank has these of the transfers with numbers from `first` to `last`.
    Transfers { first: u64, last: u64, stored: Vec<u64> },
    /// The last line. Without an error, the final reads and the last commit have succeeded.
    End { error: Option<String>, has_two_primaries: bool },
}
