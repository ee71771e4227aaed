//! Whether a plan from before a wait finds all rows of a snapshot from after it.
//!
//! The locks of a plan hold back only the changes that take an exclusive lock on the primary. The
//! replay can still retire an index, or change the partitions and children of a table. Other
//! changes, such as new statistics, leave the plan correct. The callers need `#[pg_guard]`.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::sync::{Mutex, MutexGuard, Once, PoisonError};

use pgrx::pg_sys::{Oid, PlannedStmt};
use pgrx::prelude::*;

use super::state;

/// The tables of the last watched plan, and whether each one has changed since.
fn tables() -> MutexGuard<'static, BTreeMap<u32, bool>> {
    static TABLES: Mutex<BTreeMap<u32, bool>> = Mutex::new(BTreeMap::new());
    TABLES.lock().unwrap_or_else(PoisonError::into_inner)
}

unsafe extern "C-unwind" fn on_change(_: pg_sys::Datum, table: Oid) {
    if table == Oid::INVALID {
        tables().values_mut().for_each(|has_changed| *has_changed = true);
    } else {
        tables().entry(table.into()).and_modify(|has_changed| *has_changed = true);
    }
}

/// Called before the wait.
pub(super) fn watch(plan: &PlannedStmt) {
    static REGISTERED: Once = Once::new();
    // SAFETY: the library is never unloaded.
    REGISTERED.call_once(|| unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(on_change), pg_sys::Datum::null());
    });
    // SAFETY: the list is null, or has this number of OIDs.
    unsafe {
        let cells = plan.relationOids.as_ref().map_or(&[][..], |list| {
            std::slice::from_raw_parts(list.elements, list.length.unsigned_abs() as usize)
        });
        *tables() = cells.iter().map(|cell| (u32::from(cell.oid_value), false)).collect();
    }
}

/// Called after the snapshot is renewed, so that the catalog is at least as new.
pub(super) fn can_miss_rows(plan: &PlannedStmt) -> bool {
    state::AcceptInvalidationMessages();
    let tables = std::mem::take(&mut *tables());
    tables.into_iter().any(|(table, has_changed)| has_changed && has_children(table.into()))
        || (state::has_catalog_changed() && !indexes(plan).into_iter().all(is_valid))
}

fn has_children(table: Oid) -> bool {
    unsafe extern "C-unwind" {
        fn has_subclass(table: Oid) -> bool;
    }
    // SAFETY: called in a transaction. The closure has no destructors.
    unsafe {
        pg_sys::get_rel_relkind(table) != 0
            && pg_sys::ffi::pg_guard_ffi_boundary(|| has_subclass(table))
    }
}

fn is_valid(index: Oid) -> bool {
    // SAFETY: called in a transaction.
    unsafe { pg_sys::get_rel_relkind(index) != 0 && pg_sys::get_index_isvalid(index) }
}

/// PostgreSQL has no walker for a plan that has not started, but it can print every node.
fn indexes(plan: &PlannedStmt) -> Vec<Oid> {
    // SAFETY: a plan is a node. The text is null-terminated, and is copied before it is freed.
    let text = unsafe {
        let printed = pg_sys::nodeToString(std::ptr::from_ref(plan).cast());
        let text = CStr::from_ptr(printed).to_string_lossy().into_owned();
        pg_sys::pfree(printed.cast());
        text
    };
    let number = |rest: &str| rest.split(' ').next()?.parse::<u32>().ok();
    text.split(" :indexid ").skip(1).filter_map(number).map(Oid::from).collect()
}
