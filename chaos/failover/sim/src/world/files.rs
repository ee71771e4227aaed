//! Models the files of a server, apart from its WAL, as flags: what the data directory contains,
//! how it is damaged, and what lies beside it while a base backup replaces it.

use pgraft_failover::{Era, Position, ServerId};
use pgraft_model_postgres::Prefix;
use pgraft_supervisor::directory::Marker;

/// How far the old files have been moved aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClearingStage {
    Moving,
    Moved,
}

/// The stored settings of a delayed standby.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplayDelay {
    pub(crate) ms: u64,
    /// Whether the operator has stopped the replay.
    pub(crate) is_held: bool,
}

impl ReplayDelay {
    pub(crate) fn new(ms: u64) -> ReplayDelay {
        ReplayDelay { ms, is_held: false }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Files {
    /// The file by which `pgraft run` recognizes its data directory.
    pub(crate) marker: Option<Marker>,
    pub(crate) has_backup_label: bool,
    /// Whether PostgreSQL has shut down cleanly.
    pub(crate) is_shut_down: bool,
    /// Whether `pgraft failover abandon` has made this server a primary outside of the cluster.
    pub(crate) is_abandoned: bool,
    /// Whether a rewind or a move is half done.
    pub(crate) is_mixed: bool,
    /// The former database whose files `pg_upgrade` has linked, until the new version uses them.
    pub(crate) linked: Option<Era>,
    /// The server whose configuration the data directory has.
    pub(crate) config_of: Option<ServerId>,
    /// Whether WAL that a rewind needs is missing.
    pub(crate) lacks_old_wal: bool,
    /// Whether the WAL with the checkpoint for the next start is missing.
    pub(crate) lacks_checkpoint: bool,
    /// Whether the primary cannot send the WAL that this standby needs next.
    pub(crate) lacks_new_wal: bool,
    /// Whether the stream then stays silent instead of failing.
    pub(crate) gets_no_error: bool,
    /// After damage to the WAL: the records whose changes are in the tables.
    pub(crate) tables: Option<Prefix>,
    /// Whether damage makes the replay of the local WAL fail.
    pub(crate) fails_in_replay: bool,
    /// Whether a timeline history file is damaged.
    pub(crate) has_wrong_history: bool,
    pub(crate) delay: Option<ReplayDelay>,
    /// Whether the server has the slot of the subscriber.
    pub(crate) has_logical_slot: bool,
    /// Whether the server has the file that stops its own subscriptions.
    pub(crate) holds_subscriptions: bool,
    /// For the checker: whether this database has caught up or taken commits.
    pub(crate) has_worked: bool,
    /// For the checker: whether this is a base backup that was never complete.
    pub(crate) is_copy: bool,
    /// For the checker: whether something has happened that justifies a base backup.
    pub(crate) may_be_copied: bool,

    // The others are outside of the data directory.
    /// The server whose configuration was saved before a rewind or a base backup.
    pub(crate) saved_config_of: Option<ServerId>,
    pub(crate) clearing: Option<ClearingStage>,
    /// Whether the files that were moved aside had worked.
    /// It is `None` if there are no such files.
    pub(crate) old_files_worked: Option<bool>,
    /// The last record of the primary, if `pgraft failover release` has ended the cluster.
    pub(crate) released: Option<Position>,
}

impl Files {
    /// What is left when the data directory is emptied.
    pub(crate) fn without_pgdata(&self) -> Files {
        let Files { saved_config_of, clearing, old_files_worked, released, .. } = *self;
        Files { saved_config_of, clearing, old_files_worked, released, ..Files::default() }
    }

    pub(crate) fn is_new_copy(&self) -> bool {
        self.is_copy && !self.has_worked
    }
}
