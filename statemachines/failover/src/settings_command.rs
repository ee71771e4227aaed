//! The commands for the settings of the cluster, for restarts, and for the history.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::numbers::Epoch;

/// Maximum size of the names and values of one version.
pub const SETTINGS_BYTES_MAX: usize = 256 << 10;

/// The values by their names. They can contain secrets.
pub type Settings = BTreeMap<String, String>;

/// How a job has ended on a server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskResult {
    /// The server works.
    Good,
    /// It works, but has a value of its own for a changed setting. So another one should try.
    Overruled,
    /// The job has failed, for this reason.
    Bad(String),
}

/// `after` is the [number of jobs](crate::Plan::task_number) that the sender knows. So a repeated order
/// has no effect, and no proposal overwrites another one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SettingsCommand {
    /// Makes a new version of the settings.
    Propose {
        /// See [`SettingsCommand`].
        after: u64,
        /// All settings.
        settings: Settings,
        /// The servers that can try it, in this order. Without any, it is accepted at once.
        testers: Vec<u64>,
        /// For the history.
        author: String,
    },
    /// Asks a server to restart PostgreSQL.
    Restart {
        /// See [`SettingsCommand`].
        after: u64,
        /// The server.
        server: u64,
    },
    /// Ends the part of one server in a job.
    Finish {
        /// The number of the job.
        job: u64,
        /// The server.
        server: u64,
        /// The result.
        verdict: TaskResult,
    },
    /// From a new primary: it takes commits.
    Opened {
        /// Its epoch.
        epoch: Epoch,
        /// The time since it last knew of a primary that took commits.
        pause_ms: u64,
    },
}
