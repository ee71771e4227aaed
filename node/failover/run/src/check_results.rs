//! Keeps what the periodic checks in `duties` have last found, so that the status can show it
//! without waiting for a disk, for PostgreSQL or for the Raft node.

use std::cell::{Cell, RefCell};

use pgraft_run_types::status::Defect;
use tokio::time::Instant;

use crate::hub::Hub;

/// The last results of the periodic checks. Only `duties` writes them.
pub(crate) struct CheckResults {
    hub: &'static Hub,
    /// What this server lacks to serve all databases as the primary, such as a library.
    pub(crate) defects: RefCell<Vec<Defect>>,
    /// Descriptions of the replication slots that retain much WAL or many dead rows.
    pub(crate) slot_warnings: RefCell<Vec<String>>,
    /// A folder that preserves WAL with acknowledged commits, which a rewind has removed.
    pub(crate) removed_wal: RefCell<Option<String>>,
    /// The Raft node's warning that its settings would bootstrap a second cluster.
    pub(crate) warning: RefCell<Option<String>>,
    /// The pid of the postmaster, if its executable has been replaced on disk since its start.
    pub(crate) replaced_pid: Cell<Option<u32>>,
    /// When the Raft node last reached a leader.
    pub(crate) leader_seen_at: Cell<Option<Instant>>,
}

impl CheckResults {
    pub(crate) fn new(hub: &'static Hub) -> CheckResults {
        CheckResults {
            hub,
            defects: RefCell::default(),
            slot_warnings: RefCell::default(),
            removed_wal: RefCell::default(),
            warning: RefCell::default(),
            replaced_pid: Cell::default(),
            leader_seen_at: Cell::default(),
        }
    }

    pub(crate) fn defects(&self) -> Vec<Defect> {
        self.defects.borrow().clone()
    }

    pub(crate) fn slot_warnings(&self) -> Vec<String> {
        self.slot_warnings.borrow().clone()
    }

    pub(crate) fn removed_wal(&self) -> Option<String> {
        self.removed_wal.borrow().clone()
    }

    pub(crate) fn warning(&self) -> Option<String> {
        self.warning.borrow().clone()
    }

    pub(crate) fn runs_replaced_programs(&self) -> bool {
        self.hub.instance().is_some_and(|it| Some(it.pid) == self.replaced_pid.get())
    }

    pub(crate) fn leader_seen_at(&self) -> Option<Instant> {
        self.leader_seen_at.get()
    }
}
