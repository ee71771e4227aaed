//! The reports of a node: its status, and the list of machines. Of a machine, only the fields that
//! are shown are read.

pub(crate) use pgraft_client::report::{Member, Report};
use serde::{Deserialize, Serialize};

/// A machine in the list of machines.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) version: Option<String>,
    /// `running` or `migrating`.
    pub(crate) state: String,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// Error of the last migration that failed. Empty if there is none.
    pub(crate) last_failure: String,
    pub(crate) copy_bytes: u64,
    pub(crate) timer_ms: Option<u64>,
    pub(crate) timer_failed_ms: Option<u64>,
}
