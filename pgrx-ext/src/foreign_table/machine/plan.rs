//! Tells the planner in which ways it can read a table of a machine, and what they cost.

use std::ptr;

use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use super::catalog::Declared;
use super::{keys, snapshot};
use crate::foreign_table::conditions::{ALL_KEYS, Key};
use crate::foreign_table::plan::{add_path, clauses, is_locked, outers, used_columns};
use crate::sql_error::SqlError;
use crate::user_code;

/// Estimated cost of a request and of a row. A join looks up its rows one by one if it needs less
/// than about a quarter of them.
const REQUEST_COST: f64 = 0.06;
const ROW_COST: f64 = 0.02;
/// A smaller machine counts as this large, because a plan can be kept while the machine grows.
const ROWS_MIN: f64 = 40_000.0;
/// Estimated number of the values of a later column of the key.
const LATER_VALUES: f64 = 4.0;

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn estimate_size(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    table_id: pg_sys::Oid,
) {
    // SAFETY: the planner passes the table that it plans. Its memory context drops the keys.
    unsafe {
        let declared = Declared::of(table_id, (*table).userid);
        let (rows, columns) =
            snapshot::estimate(&declared.machine, |it| Ok(declared.table_in(it)?.columns()))
                .unwrap_or_else(|error| error.raise());
        let keys = declared.keys(&columns, (*table).relid);
        if let Some(first) = keys.first().filter(|_| (*table).pages == 0) {
            declare_distinct(table, first.column);
        }
        (*table).fdw_private =
            PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(keys).cast();
        (*table).tuples = (rows as f64).max(ROWS_MIN);
        (*table).rows = estimate(root, table, ptr::null_mut()).0;
    }
}

/// Without statistics, the planner would assume 200 values, and expect huge results of joins. An
/// index that is unique but not immediate affects only estimates.
unsafe fn declare_distinct(table: *mut pg_sys::RelOptInfo, column: i16) {
    // SAFETY: the planner makes no index scan of a foreign table.
    unsafe {
        let mut index = PgBox::<pg_sys::IndexOptInfo>::alloc_node(pg_sys::NodeTag::T_IndexOptInfo);
        (index.rel, index.unique, index.hypothetical) = (table, true, true);
        (index.ncolumns, index.nkeycolumns) = (1, 1);
        index.indexkeys = pg_sys::palloc(size_of::<i32>()).cast();
        *index.indexkeys = column.into();
        (*table).indexlist = pg_sys::lappend((*table).indexlist, index.into_pg().cast());
    }
}

/// Like [`guess`]. After `ANALYZE`, the statistics show if many rows share the beginning of a key.
unsafe fn estimate(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    outer: pg_sys::Relids,
) -> (f64, bool) {
    // SAFETY: the planner passes the table that it plans.
    unsafe {
        let (clauses, id) = (clauses(root, table, outer), (*table).relid.cast_signed());
        let (rows, is_whole) = guess(table, clauses);
        if (*table).pages == 0 {
            return (rows, is_whole);
        }
        let share = user_code::clauselist_selectivity(
            root,
            clauses,
            id,
            pg_sys::JoinType::JOIN_INNER,
            ptr::null_mut(),
        );
        (rows.max((share * (*table).tuples).round()), is_whole)
    }
}

/// The estimated number of rows that the clauses allow, and whether they limit the whole key.
unsafe fn guess(table: *mut pg_sys::RelOptInfo, clauses: *mut pg_sys::List) -> (f64, bool) {
    // SAFETY: `estimate_size` has stored the keys.
    unsafe {
        let (keys, all) = (&*(*table).fdw_private.cast::<Vec<Key>>(), (*table).tuples);
        let conditions = keys::conditions(keys, clauses);
        let values = |place: usize| conditions.get(place).map_or(ALL_KEYS, |it| it.1.keys());
        if !conditions.first().is_some_and(|(_, first)| first.is_list()) {
            return (all * values(0) / ALL_KEYS, true);
        }
        let later = (1..keys.len()).map(|place| LATER_VALUES.powf(values(place).log(ALL_KEYS)));
        ((values(0) * later.product::<f64>()).round().min(all), conditions.len() == keys.len())
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn add_paths(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    _table_id: pg_sys::Oid,
) {
    // SAFETY: `estimate_size` has stored the keys.
    unsafe {
        let keys = &*(*table).fdw_private.cast::<Vec<Key>>();
        for (place, outer) in outers(root, table, keys).into_iter().enumerate() {
            let (rows, is_whole) = estimate(root, table, outer);
            // All rows can have the same first column, so a join on the next one is preferred.
            let read = if place == 0 && !is_whole { (*table).tuples } else { rows };
            if place == 0 || rows < (*table).rows {
                add_path(root, table, outer, rows, [REQUEST_COST, read * ROW_COST]);
            }
        }
    }
}

/// The private list of the plan has the role whose privileges count, and then the used columns.
#[pg_guard]
pub(super) unsafe extern "C-unwind" fn make_plan(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    _table_id: pg_sys::Oid,
    _path: *mut pg_sys::ForeignPath,
    targets: *mut pg_sys::List,
    clauses: *mut pg_sys::List,
    outer: *mut pg_sys::Plan,
) -> *mut pg_sys::ForeignScan {
    // SAFETY: the planner passes valid lists. PostgreSQL itself checks all clauses.
    unsafe {
        if is_locked(root, table) {
            SqlError::new(
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                "SELECT cannot lock rows of a state machine",
            )
            .hint("Let a command of the machine check the row, and use FOR UPDATE OF other tables.")
            .raise();
        }
        let (none, clauses) = (ptr::null_mut(), pg_sys::extract_actual_clauses(clauses, false));
        let role = pg_sys::lappend_int(none, (*table).userid.to_u32().cast_signed());
        let private =
            used_columns(table, clauses).fold(role, |list, it| pg_sys::lappend_int(list, it));
        pg_sys::make_foreignscan(targets, clauses, (*table).relid, none, private, none, none, outer)
    }
}
