//! What the scans and changes of one statement share.
//!
//! A statement is identified by its snapshot. So a STABLE function sees the revision of the SELECT
//! that calls it, and each statement of a VOLATILE function sees a new one, as with other tables.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::machine::snapshot::Snapshot;
use crate::pages::{Shows, View};

pub(super) struct Statement {
    pub(super) view: Rc<View>,
    pub(super) machines: Snapshot,
    /// The keys that it has read and that no text stands for. The `ctid` of such a row contains the
    /// position in this list, so that UPDATE and DELETE find the key.
    other_keys: RefCell<Vec<Vec<u8>>>,
}

thread_local! {
    static RUNNING: RefCell<Vec<(pg_sys::Snapshot, Weak<Statement>)>> =
        const { RefCell::new(Vec::new()) };
}

impl Statement {
    /// # Safety
    /// The executor must be running. The result must be dropped with its memory context.
    pub(super) unsafe fn of(executor: *mut pg_sys::EState) -> Rc<Statement> {
        // SAFETY: an executor keeps its snapshot until its memory is freed.
        let snapshot = unsafe { (*executor).es_snapshot };
        let known = RUNNING.with_borrow_mut(|running| {
            running.retain(|(_, statement)| statement.strong_count() > 0);
            running.iter().find(|(other, _)| *other == snapshot).and_then(|it| it.1.upgrade())
        });
        if let Some(known) = known {
            return known;
        }
        let view = View::of_session(Shows::First);
        let (machines, other_keys) = Default::default();
        let statement = Rc::new(Statement { view, machines, other_keys });
        RUNNING.with_borrow_mut(|running| running.push((snapshot, Rc::downgrade(&statement))));
        // SAFETY: a portal keeps its query while it is active. That query may call this one again.
        unsafe {
            let query = pg_sys::ActivePortal.as_ref().and_then(|portal| portal.queryDesc.as_ref());
            let caller = query.and_then(|query| query.estate.as_ref());
            if let Some(caller) = caller.filter(|caller| caller.es_snapshot == snapshot) {
                let mut context = PgMemoryContexts::For(caller.es_query_cxt);
                context.leak_and_drop_on_delete(Rc::clone(&statement));
            }
        }
        statement
    }

    /// Remembers a key, and returns the `ctid` for its row.
    pub(super) fn remember(&self, key: Vec<u8>) -> pg_sys::ItemPointerData {
        let mut keys = self.other_keys.borrow_mut();
        let position = u32::try_from(keys.len()).expect("the list fits into memory");
        keys.push(key);
        let ip_blkid =
            pg_sys::BlockIdData { bi_hi: (position >> 16) as u16, bi_lo: position as u16 };
        pg_sys::ItemPointerData { ip_blkid, ip_posid: 1 }
    }

    /// The key of the row with this `ctid`; `None` if the column `key` contains it.
    pub(super) fn key_of(&self, row: pg_sys::ItemPointerData) -> Option<Vec<u8>> {
        let position = usize::from(row.ip_blkid.bi_hi) << 16 | usize::from(row.ip_blkid.bi_lo);
        self.other_keys.borrow().get(position).filter(|_| row.ip_posid == 1).cloned()
    }
}
