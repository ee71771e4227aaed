//! The failover state machine's commands that change the cluster's PostgreSQL settings, restart a
//! server, or record how long a failover took. A new version of the settings is tried on one server
//! before all use it. Such a trial, or a restart, is a *task*, and only one task runs at a time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::numbers::Epoch;

/// Maximum size of the names and values of one version.
pub const SETTINGS_BYTES_MAX: usize = 256 << 10;

/// The values by their names. They can contain secrets.
pub type Settings = BTreeMap<String, String>;

/// How a task has ended on a server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskResult {
    /// The server works.
    Good,
    /// It works, but has a value of its own for a changed setting. So another one should try.
    Overruled,
    /// The task has failed, for this reason.
    Bad(String),
}

/// A command that begins or ends a task, or adds to the history.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SettingsCommand {
    /// Makes a new version of the settings.
    Propose {
        /// The [task number](crate::SettingsState::task_number) that the sender knows. It must be
        /// current, so a repeated command has no effect, and no proposal overwrites another one.
        after: u64,
        /// All settings.
        settings: Settings,
        /// The servers that can try it, in this order. Without any, it is accepted at once.
        testers: Vec<u64>,
        /// Who proposes the version. The history shows it.
        author: String,
    },
    /// Asks a server to restart PostgreSQL.
    Restart {
        /// The task number that the sender knows, as for `Propose`.
        after: u64,
        /// The server.
        server: u64,
    },
    /// Ends the part of one server in a task.
    Finish {
        /// The number of the task.
        job: u64,
        /// The server.
        server: u64,
        /// The result.
        verdict: TaskResult,
    },
    /// From a new primary: it takes commits. The history records how long they have paused.
    Opened {
        /// The epoch that its appointment as the primary has begun.
        epoch: Epoch,
        /// The time since it last knew of a primary that took commits.
        pause_ms: u64,
    },
}
