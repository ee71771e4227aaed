//! The requests of `pgraft failover restore` and `upgrade`, and the progress of a command. Both
//! *operations* replace the cluster's database, which begins a new *era*. A request that begins
//! work does not wait for its end; [`EraRequest::Progress`] follows it.

use pgraft_failover::Era;
use serde::{Deserialize, Serialize};

/// What an operator can ask for. The fields are the flags of the commands. With `check`, the answer
/// only says what would happen. With `alone`, the new database takes commits before a standby has
/// it. `of_upgrade` is true for the command `upgrade`, and false for `restore`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the fields are the flags of the two commands")]
pub enum EraRequest {
    /// Recovers the backup `from` on the server `on`, up to the time or LSN `to`.
    Restore { to: String, on: Option<String>, from: Option<String> },
    /// Replaces the cluster's database by the recovered one.
    Accept {
        alone: bool,
        check: bool,
        #[serde(default)]
        lose_commits: bool,
    },
    /// Upgrades to the PostgreSQL in `bindir`. With `rehearsal`, a test loads the schema first.
    Upgrade { bindir: String, alone: bool, check: bool, rehearsal: bool },
    /// Ends an operation that has not replaced the database, or reverses an undo that is stuck.
    Cancel { of_upgrade: bool },
    /// Returns to the database from before the operation.
    Undo { of_upgrade: bool, lose_commits: bool, check: bool },
    /// Deletes the former databases that the servers have kept.
    Finish {
        of_upgrade: bool,
        #[serde(default)]
        lose_commits: bool,
    },
    /// Asks for the [`CommandProgress`] of the last operation.
    Progress,
}

impl EraRequest {
    /// Whether it only says what would happen.
    pub fn is_check(&self) -> bool {
        use EraRequest::{Accept, Undo, Upgrade};
        matches!(self, Accept { check, .. } | Upgrade { check, .. } | Undo { check, .. } if *check)
    }
}

/// The number of steps in a change of the database.
pub const STEPS: u8 = 5;

/// The answer to [`EraRequest::Progress`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct CommandProgress {
    /// The number of the last operation.
    pub number: Era,
    /// What the cluster and its servers do, or the result.
    pub lines: Vec<String>,
    /// Which of the [`STEPS`] the first line describes, while the cluster changes its database.
    pub step: Option<u8>,
    /// Whether the work goes on without the operator.
    pub is_running: bool,
    /// Why it has failed.
    pub failure: Option<String>,
    /// The server that the command has made the primary.
    pub name: Option<String>,
}

/// Whether a value of `from` is a label of pgBackRest, such as `20260131-093000F`.
pub fn is_pgbackrest_label(from: &str) -> bool {
    let shape = from.replace(|it: char| it.is_ascii_digit(), "0");
    matches!(
        shape.strip_prefix("00000000-000000F"),
        Some("" | "_00000000-000000D" | "_00000000-000000I")
    )
}
