//! What the scans and changes of one statement share.
//!
//! A statement is identified by its snapshot. So a STABLE function sees the revision of the SELECT
//! that calls it, and each statement of a VOLATILE function sees a new one, as with other tables.

use std::cell::RefCell;
use std::rc::Rc;

use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::machine::snapshot::Snapshot;
use super::parallel;
use crate::pages::{ReadPoint, Shows, View};
use crate::settings::{self, ReadConsistency};

pub(super) struct Statement {
    pub(super) point: Rc<ReadPoint>,
    /// One for each [`ReadConsistency`].
    pub(super) views: [Rc<View>; 3],
    pub(super) machines: Snapshot,
    /// The keys that it has read and that no text stands for. The `ctid` of such a row contains the
    /// position in this list, so that UPDATE and DELETE find the key.
    other_keys: RefCell<Vec<Vec<u8>>>,
}

/// A list of this process. Each statement uses these, and in a library, each use of a thread-local
/// variable calls the dynamic linker.
pub(super) struct List<T>(RefCell<Vec<T>>);

// SAFETY: only the hooks and callbacks of PostgreSQL use the lists, on its thread.
unsafe impl<T> Sync for List<T> {}

impl<T> List<T> {
    const fn new() -> List<T> {
        List(RefCell::new(Vec::new()))
    }

    fn with_borrow<R>(&self, read: impl FnOnce(&[T]) -> R) -> R {
        read(&self.0.borrow())
    }

    pub(super) fn with_borrow_mut<R>(&self, change: impl FnOnce(&mut Vec<T>) -> R) -> R {
        change(&mut self.0.borrow_mut())
    }
}

/// The running statements, the outermost first. One without an executor has null.
pub(super) static STACK: List<(*mut pg_sys::QueryDesc, pg_sys::SubTransactionId)> = List::new();
/// The memory of each of these executors has an [`Owner`].
static OWNED: List<Known<pg_sys::EState>> = List::new();
/// PL/pgSQL and `CALL` compute expressions without an executor. Such a statement lasts while its
/// snapshot is active. The snapshot is registered, so no other one can get its address.
static PINNED: List<Known<pg_sys::SnapshotData>> = List::new();

type Known<T> = (*mut T, Rc<Statement>);

fn find<T>(all: &[Known<T>], key: *mut T) -> Option<Rc<Statement>> {
    all.iter().find(|it| it.0 == key).map(|it| Rc::clone(&it.1))
}

struct Owner(*mut pg_sys::EState);

impl Drop for Owner {
    fn drop(&mut self) {
        OWNED.with_borrow_mut(|all| all.retain(|it| it.0 != self.0));
    }
}

/// Ends the statements whose snapshots are no longer active, or all.
pub(super) fn release_snapshots(all: bool) {
    if PINNED.with_borrow(|it| !it.is_empty()) {
        release(all);
    }
    if all {
        // These are cursors now, which their client can forget.
        OWNED.with_borrow(|all| all.iter().for_each(|it| it.1.machines.stop_keeping()));
    }
}

/// Whether the query that starts now is a part of another statement.
pub(super) fn is_nested() -> bool {
    STACK.with_borrow(|stack| stack.len() > 1)
}

#[pg_guard]
extern "C-unwind" fn release(all: bool) {
    for it @ (snapshot, _) in PINNED.0.take() {
        // SAFETY: the snapshot is registered, and its owner lasts until the transaction has ended.
        unsafe {
            match all || (*snapshot).active_count == 0 {
                true => pg_sys::UnregisterSnapshotFromOwner(
                    snapshot,
                    pg_sys::TopTransactionResourceOwner,
                ),
                false => PINNED.with_borrow_mut(|kept| kept.push(it)),
            }
        }
    }
}

/// Before a query runs that can start workers. Returns the argument for [`end_parallel`].
#[pg_guard]
pub(super) unsafe extern "C-unwind" fn begin_parallel(query: *mut pg_sys::QueryDesc) -> i32 {
    // SAFETY: the query has started.
    let statement = unsafe { Statement::of((*query).estate) };
    // A worker that opens the snapshot can end before the next process reads it.
    statement.machines.keep();
    parallel::pass_to_workers(&statement.point)
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn end_parallel(query: *mut pg_sys::QueryDesc, level: i32) {
    // SAFETY: the query has not ended yet.
    unsafe {
        pg_sys::AtEOXact_GUC(true, level);
        Statement::of((*query).estate).machines.take_from_workers();
    }
}

/// The running executors with this snapshot, the outermost first.
fn running_with(snapshot: pg_sys::Snapshot) -> Vec<*mut pg_sys::EState> {
    // SAFETY: the caller of a hook keeps its query.
    let executor = |query: *mut pg_sys::QueryDesc| unsafe {
        Some(query.as_ref()?.estate)
            .filter(|it| it.as_ref().is_some_and(|it| it.es_snapshot == snapshot))
    };
    STACK.with_borrow(|stack| stack.iter().filter_map(|it| executor(it.0)).collect())
}

impl Statement {
    /// # Safety
    /// The executor must be running.
    pub(super) unsafe fn of(executor: *mut pg_sys::EState) -> Rc<Statement> {
        // SAFETY: a running executor has its snapshot and its memory.
        unsafe {
            let snapshot = (*executor).es_snapshot;
            let executors = [running_with(snapshot), vec![executor]].concat();
            let owned = |it: &*mut pg_sys::EState| OWNED.with_borrow(|all| find(all, *it));
            let known = executors
                .iter()
                .find_map(owned)
                .or_else(|| PINNED.with_borrow(|all| find(all, snapshot)));
            let statement = known.unwrap_or_else(|| {
                release_snapshots(false);
                let outermost = STACK.with_borrow(|all| Some(all.first()?.0.as_ref()?.snapshot));
                let shared = (outermost == Some(snapshot)).then(parallel::point_of_leader);
                let it = Statement::at(shared.flatten().unwrap_or_default());
                let pinned =
                    pg_sys::RegisterSnapshotOnOwner(snapshot, pg_sys::TopTransactionResourceOwner);
                PINNED.with_borrow_mut(|all| {
                    all.extend((!pinned.is_null()).then(|| (pinned, Rc::clone(&it))))
                });
                it
            });
            for it in executors.into_iter().filter(|it| owned(it).is_none()) {
                PgMemoryContexts::For((*it).es_query_cxt).leak_and_drop_on_delete(Owner(it));
                OWNED.with_borrow_mut(|all| all.push((it, Rc::clone(&statement))));
            }
            statement
        }
    }

    pub(super) fn at(point: ReadPoint) -> Rc<Statement> {
        let point = Rc::new(point);
        let views = ReadConsistency::ALL.map(|it| View::at(Rc::clone(&point), Shows::First, it));
        let machines = Snapshot::at(Rc::clone(&point));
        Rc::new(Statement { point, views, machines, other_keys: RefCell::default() })
    }

    /// The view for a scan that starts now.
    pub(super) fn view(&self) -> Rc<View> {
        Rc::clone(&self.views[settings::read_consistency() as usize])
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
