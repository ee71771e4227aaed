//! What matters about the files of a server, besides its WAL.

use pgraft_failover::{Era, Position, ServerId};
use pgraft_model_postgres::Prefix;
use pgraft_supervisor::directory::Marker;

/// How far the old files have been moved aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Moving,
    Moved,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Files {
    pub(crate) marker: Option<Marker>,
    pub(crate) has_label: bool,
    pub(crate) is_shut_down: bool,
    pub(crate) is_abandoned: bool,
    /// Whether a rewind or a move is half done.
    pub(crate) is_mixed: bool,
    /// The era whose files an upgrade has linked, until the new version uses them.
    pub(crate) linked: Option<Era>,
    /// The server whose configuration the data directory has.
    pub(crate) own_files_of: Option<ServerId>,
    /// Whether WAL is missing: for a rewind, for a start, or on the primary.
    pub(crate) lacks_old_wal: bool,
    pub(crate) lacks_checkpoint: bool,
    pub(crate) lacks_new_wal: bool,
    pub(crate) gets_no_error: bool,
    /// After damage to the WAL: the records whose changes are in the tables.
    pub(crate) tables: Option<Prefix>,
    pub(crate) fails_in_replay: bool,
    pub(crate) has_wrong_history: bool,
    /// On a delayed standby: the delay, and whether the replay is held.
    pub(crate) schedule: Option<(u64, bool)>,
    /// Whether it has the slot of the subscriber, and the file that stops its own subscriptions.
    pub(crate) has_slot: bool,
    pub(crate) holds_subscriptions: bool,
    /// For the checker: whether it has caught up or taken commits, whether it is a copy that was
    /// never complete, and whether something has happened that can need a copy.
    pub(crate) has_worked: bool,
    pub(crate) is_copy: bool,
    pub(crate) may_be_copied: bool,

    // The others are outside of the data directory.
    pub(crate) saved: Option<ServerId>,
    pub(crate) clearing: Option<Stage>,
    /// Whether the files that were moved aside had worked.
    pub(crate) old: Option<bool>,
    pub(crate) released: Option<Position>,
}

impl Files {
    /// What is left when the data directory is emptied.
    pub(crate) fn outside(&self) -> Files {
        let Files { saved, clearing, old, released, .. } = *self;
        Files { saved, clearing, old, released, ..Files::default() }
    }

    pub(crate) fn is_new_copy(&self) -> bool {
        self.is_copy && !self.has_worked
    }
}
