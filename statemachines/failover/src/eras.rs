//! The failover state machine's state and commands for *operations*: restores, major upgrades, and
//! the undoing of one. Each gives the cluster another database, and the time in which the cluster
//! uses one database is an *era*. A server has the database of one era in its data directory, and
//! keeps others beside it. One operation runs at a time, and passes the [`OperationStage`]s.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::numbers::{Epoch, Era, Lsn};
use crate::{QuorumRule, ServerId};

/// One database of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EraInfo {
    /// The number of the operation that has made this database; 0 for the first database.
    pub number: Era,
    /// The major version of PostgreSQL.
    pub major: u32,
    /// The folder of PostgreSQL's programs, for a server that knows none for this major version.
    pub bindir: String,
}

/// The last moment that a restored database contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryTarget {
    /// Microseconds since 1970.
    Time(u64),
    /// A position in the WAL.
    Lsn(Lsn),
}

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    /// Recovers a backup.
    Restore {
        /// Where the recovery stops.
        target: RecoveryTarget,
        /// The folder of the backups, unless pgBackRest has them.
        from: Option<String>,
    },
    /// Runs `pg_upgrade` on the primary.
    Upgrade {
        /// Whether both databases share their files, so that the old one is lost on this server.
        links: bool,
        /// The physical slots to create again.
        slots: Vec<String>,
    },
    /// Returns to the former era.
    Undo(UndoLoss),
}

/// What an undo may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UndoLoss {
    /// Nothing. The stopped primary must find no change in its WAL.
    None,
    /// The commits of the present era.
    Commits,
    /// The commits of the present era. The undo does not wait for the primary, because the operator
    /// vouches that it does not run.
    Primary,
}

/// How far an operation has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationStage {
    /// [`Operation::server`] makes the new database beside the running one.
    Preparing,
    /// The operator can look at the restored database.
    Ready,
    /// The operator has accepted the restored database, and its server stops it.
    Accepted,
    /// The primary of the old database must stop.
    #[serde(rename = "due")]
    StopPrimary,
    /// The new era has begun. Its primary takes no commits yet, and waits for a standby.
    #[serde(rename = "closed")]
    AwaitingQuorum,
    /// The new primary may take commits, and finishes the operation.
    Open,
}

/// A restore, an upgrade, or the undoing of one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Operation {
    /// The database that it makes. Its number identifies the operation.
    pub era: EraInfo,
    /// What it does.
    pub kind: OperationKind,
    /// The server that makes the database, and is its first primary.
    pub server: ServerId,
    /// Whether the new primary may take commits before a standby has a base backup of it.
    pub is_alone: bool,
    /// How far it has come.
    pub stage: OperationStage,
    /// For the operator: what the restored database contains.
    pub report: String,
    /// The servers that have given up waiting in [`OperationStage::AwaitingQuorum`].
    pub objectors: BTreeSet<ServerId>,
}

/// The era before the present one, with all that is needed to choose a primary in it again.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FormerEra {
    /// Its database.
    pub era: EraInfo,
    /// Its system identifier.
    pub system: u64,
    /// Its last primary.
    pub primary: ServerId,
    /// The rule that all its commits satisfy.
    pub rule: QuorumRule,
    /// Whether `pg_upgrade --link` has reused that primary's files, so that it cannot start them.
    pub is_linked: bool,
}

/// The eras of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Eras {
    /// The era of the primary.
    pub current: EraInfo,
    /// The era to which an undo leads. Until an undo has ended, it is the era that the undo left.
    pub former: Option<FormerEra>,
    /// The other eras that were accepted or have taken commits. Their databases stay until
    /// [`EraChange::Finish`].
    pub kept: BTreeSet<Era>,
    /// The number of the last operation.
    #[serde(rename = "last")]
    pub last_operation: Era,
    /// The operation that runs.
    pub operation: Option<Operation>,
    /// Why the last operation has failed.
    pub failure: Option<String>,
}

impl Eras {
    /// The stage of the operation that runs.
    pub fn stage(&self) -> Option<OperationStage> {
        self.operation.as_ref().map(|operation| operation.stage)
    }

    /// Ends the operation for this reason. Only an operator deletes a database that was accepted.
    pub(crate) fn give_up(&mut self, why: String) {
        let Some(operation) = self.operation.take() else { return };
        let is_accepted = matches!(operation.kind, OperationKind::Restore { .. })
            && operation.stage > OperationStage::Ready;
        if is_accepted && operation.era != self.current {
            self.kept.insert(operation.era.number);
        }
        self.failure = Some(why);
    }

    /// Whether the database of this era is never needed again. A later state gives the same answer.
    pub fn is_obsolete(&self, era: Era) -> bool {
        // An era has the number of the operation that makes it. That operation must have ended.
        let is_past =
            era < self.last_operation || (era == self.last_operation && self.operation.is_none());
        is_past && era != self.current.number && !self.kept.contains(&era)
    }
}

/// A change of the [`Eras`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum EraChange {
    /// Begins an operation.
    Begin {
        /// See [`Operation::era`]. Its number must be higher than [`Eras::last_operation`].
        era: EraInfo,
        /// See [`Operation::kind`].
        kind: OperationKind,
        /// See [`Operation::server`].
        server: ServerId,
        /// See [`Operation::is_alone`].
        is_alone: bool,
        /// The current era, with its programs.
        present: EraInfo,
    },
    /// The work of a stage is done. The text is for [`Operation::report`], or names a late failure.
    #[serde(rename = "pass")]
    StageDone(OperationStage, String),
    /// Sets [`Operation::is_alone`].
    #[serde(rename = "alone")]
    AllowAlone,
    /// From the primary: it has stopped for good, so the cluster switches to the other database.
    #[serde(rename = "seal")]
    PrimaryStopped {
        /// The epoch (the term of office) of that primary. A failover makes the command void.
        epoch: Epoch,
        /// The system identifier of the new database.
        system: u64,
    },
    /// Ends an operation that has changed nothing, for this reason.
    Cancel(String),
    /// A server gives up waiting for the new primary to take commits, for this reason. If that
    /// primary or enough voters do so, the cluster returns to the former era.
    #[serde(rename = "object")]
    GiveUpWaiting(ServerId, String),
    /// Lets the servers delete the databases of all other eras. No undo is possible afterwards.
    Finish,
}
