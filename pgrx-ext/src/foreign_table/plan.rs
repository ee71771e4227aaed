//! Tells the planner in which ways it can read the foreign table, and what they cost.
//!
//! Besides the plain scan, there is one for each join that limits the keys. It is run again for
//! each row of the other table.

use std::ffi::c_void;
use std::ptr;

use pgrx::PgList;
use pgrx::prelude::*;

use super::VALUE;
use super::conditions::{ALL_KEYS, Condition, is_key};
use crate::sql::access::{Access, Privilege};
use crate::sql_error::SqlError;

/// Estimated cost of a request to the node, and of each key, in PostgreSQL's units. A join looks up
/// its keys one by one if the other table has fewer than about 5000 rows.
const REQUEST_COST: f64 = 2.0;
const KEY_COST: f64 = 2.0;
/// Cost of reading all keys for a role that may not be allowed to.
const FORBIDDEN_COST: f64 = 1e10;

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn estimate_size(
    _root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    _table_id: pg_sys::Oid,
) {
    // SAFETY: the planner passes the table that it plans.
    unsafe {
        (*table).tuples = ALL_KEYS;
        (*table).rows = keys(table, ptr::null_mut()).unwrap_or(ALL_KEYS);
    }
}

/// Estimated number of keys that the conditions of the table and `joins` allow; `None` for all.
unsafe fn keys(table: *mut pg_sys::RelOptInfo, joins: *mut pg_sys::List) -> Option<f64> {
    // SAFETY: both are lists of restrictions.
    unsafe {
        let clauses = pg_sys::list_concat_copy((*table).baserestrictinfo, joins);
        let clauses = pg_sys::extract_actual_clauses(clauses, false);
        Condition::of_all(clauses, (*table).relid).map(|condition| condition.keys())
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn add_paths(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    _table_id: pg_sys::Oid,
) {
    // SAFETY: the planner passes the table that it plans. Its joins are restrictions.
    unsafe {
        let lateral = (*table).lateral_relids;
        let mut outers = vec![lateral];
        let mut joins = (*table).joininfo;
        if (*table).has_eclass_joins {
            let (test, later) = (Some(is_key_member as _), (*table).lateral_referencers);
            let none = ptr::null_mut();
            let equal =
                pg_sys::generate_implied_equalities_for_column(root, table, test, none, later);
            joins = pg_sys::list_concat_copy(joins, equal);
        }
        for join in PgList::<pg_sys::RestrictInfo>::from_pg(joins).iter_ptr() {
            if pg_sys::join_clause_is_movable_to(join, table)
                && Condition::of((*join).clause.cast(), (*table).relid).is_some()
            {
                let tables = pg_sys::bms_union((*join).clause_relids, lateral);
                let outer = pg_sys::bms_difference(tables, (*table).relids);
                if !outers.iter().any(|known| pg_sys::bms_equal(*known, outer)) {
                    outers.push(outer);
                }
            }
        }
        let mut must_join = false;
        if outers.len() > 1 {
            (*(*root).glob).dependsOnRole = true;
            must_join = !Access::new(Privilege::Read).is_unlimited();
        }
        outers.into_iter().for_each(|outer| add_path(root, table, outer, must_join));
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn is_key_member(
    _root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    _class: *mut pg_sys::EquivalenceClass,
    member: *mut pg_sys::EquivalenceMember,
    _argument: *mut c_void,
) -> bool {
    // SAFETY: the planner passes a member with an expression.
    unsafe { is_key((*member).em_expr.cast(), (*table).relid) }
}

/// Adds a scan that is run for each row of the tables `outer`.
unsafe fn add_path(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    outer: pg_sys::Relids,
    must_join: bool,
) {
    // SAFETY: null pointers stand for empty lists and for the default target list.
    unsafe {
        let parameters = pg_sys::get_baserel_parampathinfo(root, table, outer).as_mut();
        let keys = keys(table, parameters.as_ref().map_or(ptr::null_mut(), |it| it.ppi_clauses));
        let rows = keys.unwrap_or(ALL_KEYS);
        if let Some(parameters) = parameters {
            parameters.ppi_rows = rows;
        }
        let startup = if must_join && keys.is_none() { FORBIDDEN_COST } else { REQUEST_COST };
        let path = pg_sys::create_foreignscan_path(
            root,
            table,
            ptr::null_mut(),
            rows,
            #[cfg(feature = "pg18")]
            0,
            startup,
            startup + rows * KEY_COST,
            ptr::null_mut(),
            outer,
            ptr::null_mut(),
            #[cfg(any(feature = "pg17", feature = "pg18"))]
            ptr::null_mut(),
            ptr::null_mut(),
        );
        pg_sys::add_path(table, path.cast());
    }
}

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
    // SAFETY: the planner passes a list of these structures.
    let is_locked = unsafe {
        PgList::<pg_sys::PlanRowMark>::from_pg((*root).rowMarks).iter_ptr().any(|mark| {
            (*mark).rti == (*table).relid
                && (*mark).strength != pg_sys::LockClauseStrength::LCS_NONE
        })
    };
    if is_locked {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "SELECT cannot lock rows of pgraft.kv",
        )
        .hint("Use pgraft_lock() or pgraft_kv_compare_and_set(), and FOR UPDATE OF other tables.")
        .raise();
    }
    let none = ptr::null_mut();
    // SAFETY: the planner passes valid lists. PostgreSQL itself checks all clauses, and the
    // scan finds them in the plan. Its private list is empty if it needs no values.
    unsafe {
        let clauses = pg_sys::extract_actual_clauses(clauses, false);
        let private = if uses_value(table, clauses) { pg_sys::lappend_int(none, 1) } else { none };
        pg_sys::make_foreignscan(targets, clauses, (*table).relid, none, private, none, none, outer)
    }
}

/// Whether the statement uses the column `value`, or the whole row. The targets of the plan do not
/// tell: they often contain all columns.
unsafe fn uses_value(table: *mut pg_sys::RelOptInfo, clauses: *mut pg_sys::List) -> bool {
    // SAFETY: both are lists of expressions.
    unsafe {
        let mut columns = ptr::null_mut();
        for expressions in [(*(*table).reltarget).exprs, clauses] {
            pg_sys::pull_varattnos(expressions.cast(), (*table).relid, &raw mut columns);
        }
        let is_used = |column: i32| {
            pg_sys::bms_is_member(column - pg_sys::FirstLowInvalidHeapAttributeNumber, columns)
        };
        is_used(VALUE as i32) || is_used(0)
    }
}
