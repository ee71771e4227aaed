//! Tells the planner in which ways it can read the foreign table, and what they cost.
//!
//! Besides the plain scan, there is one for each join that limits the keys. It is run again for
//! each row of the other table.

use std::ffi::c_void;
use std::ptr;

use pgrx::PgList;
use pgrx::prelude::*;

use super::VALUE;
use super::conditions::{ALL_KEYS, Condition, Key};
use crate::sql::access::{Access, Privilege};
use crate::sql_error::SqlError;
use crate::user_code;

/// Estimated cost of a request to the node, and of each key, in PostgreSQL's units. A join looks up
/// its keys one by one if the other table has fewer than about 5000 rows.
const REQUEST_COST: f64 = 2.0;
const KEY_COST: f64 = 2.0;
/// Cost of reading all keys for a role that may not be allowed to.
const FORBIDDEN_COST: f64 = 1e10;
/// Joins of earlier columns of a key that are combined with each join of the next column.
const COMBINED_MAX: usize = 8;

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn estimate_size(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    _table_id: pg_sys::Oid,
) {
    // SAFETY: the planner passes the table that it plans.
    unsafe {
        (*table).tuples = ALL_KEYS;
        (*table).rows = keys(root, table, ptr::null_mut()).unwrap_or(ALL_KEYS);
    }
}

/// Estimated number of keys that [`clauses`] allow; `None` for all.
unsafe fn keys(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    outer: pg_sys::Relids,
) -> Option<f64> {
    // SAFETY: the clauses belong to this table.
    unsafe {
        Some(Condition::of_all(clauses(root, table, outer), &Key::of_kv((*table).relid))?.keys())
    }
}

/// The conditions of the table, and of its joins with the tables `outer`.
pub(super) unsafe fn clauses(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    outer: pg_sys::Relids,
) -> *mut pg_sys::List {
    // SAFETY: both are lists of restrictions.
    unsafe {
        let parameters = outer
            .as_mut()
            .and_then(|it| user_code::get_baserel_parampathinfo(root, table, it).as_ref());
        let joins = parameters.map_or(ptr::null_mut(), |it| it.ppi_clauses);
        pg_sys::extract_actual_clauses(
            pg_sys::list_concat_copy((*table).baserestrictinfo, joins),
            false,
        )
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn add_paths(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    _table_id: pg_sys::Oid,
) {
    // SAFETY: the planner passes the table that it plans.
    unsafe {
        let outers = outers(root, table, &[Key::of_kv((*table).relid)]);
        let mut must_join = false;
        if outers.len() > 1 {
            (*(*root).glob).dependsOnRole = true;
            must_join = !Access::new(Privilege::Read).is_unlimited();
        }
        for outer in outers {
            let keys = keys(root, table, outer);
            let startup = if must_join && keys.is_none() { FORBIDDEN_COST } else { REQUEST_COST };
            let rows = keys.unwrap_or(ALL_KEYS);
            add_path(root, table, outer, rows, [startup, rows * KEY_COST]);
        }
    }
}

/// The sets of tables whose rows can limit the keys. The first set is that of the plain scan.
pub(super) unsafe fn outers(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    keys: &[Key],
) -> Vec<pg_sys::Relids> {
    // SAFETY: the joins of a table are restrictions.
    unsafe {
        let mut outers = vec![(*table).lateral_relids];
        for key in keys {
            let mut joins = (*table).joininfo;
            if (*table).has_eclass_joins {
                let (test, later) = (Some(is_key_member as _), (*table).lateral_referencers);
                let key = ptr::from_ref(key).cast_mut().cast();
                let equal =
                    pg_sys::generate_implied_equalities_for_column(root, table, test, key, later);
                joins = pg_sys::list_concat_copy(joins, equal);
            }
            // Each column of a key can be joined with another table.
            let earlier = outers.len().min(COMBINED_MAX);
            for join in PgList::<pg_sys::RestrictInfo>::from_pg(joins).iter_ptr() {
                if !pg_sys::join_clause_is_movable_to(join, table)
                    || Condition::of((*join).clause.cast(), key).is_none()
                {
                    continue;
                }
                for place in 0..earlier {
                    let tables = pg_sys::bms_union((*join).clause_relids, outers[place]);
                    let outer = pg_sys::bms_difference(tables, (*table).relids);
                    if !outers.iter().any(|known| pg_sys::bms_equal(*known, outer)) {
                        outers.push(outer);
                    }
                }
            }
        }
        outers
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn is_key_member(
    _root: *mut pg_sys::PlannerInfo,
    _table: *mut pg_sys::RelOptInfo,
    _class: *mut pg_sys::EquivalenceClass,
    member: *mut pg_sys::EquivalenceMember,
    key: *mut c_void,
) -> bool {
    // SAFETY: the planner passes a member with an expression, and the argument from `outers`.
    unsafe { (*key.cast::<Key>()).is((*member).em_expr.cast()) }
}

/// Adds a scan that is run for each row of the tables `outer`.
pub(super) unsafe fn add_path(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
    outer: pg_sys::Relids,
    rows: f64,
    [startup, reading]: [f64; 2],
) {
    // SAFETY: null pointers stand for empty lists and for the default target list.
    unsafe {
        if let Some(parameters) = user_code::get_baserel_parampathinfo(root, table, outer).as_mut()
        {
            parameters.ppi_rows = rows;
        }
        let path = pg_sys::create_foreignscan_path(
            root,
            table,
            ptr::null_mut(),
            rows,
            #[cfg(not(any(
                feature = "pg14",
                feature = "pg15",
                feature = "pg16",
                feature = "pg17"
            )))]
            0,
            startup,
            startup + reading,
            ptr::null_mut(),
            outer,
            ptr::null_mut(),
            #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16")))]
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
    // SAFETY: the planner passes the table that it plans.
    if unsafe { is_locked(root, table) } {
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
        let uses_value = used_columns(table, clauses).any(|column| column == VALUE as i32);
        let private = if uses_value { pg_sys::lappend_int(none, 1) } else { none };
        pg_sys::make_foreignscan(targets, clauses, (*table).relid, none, private, none, none, outer)
    }
}

/// Whether the statement has FOR UPDATE or the like for this table.
pub(super) unsafe fn is_locked(
    root: *mut pg_sys::PlannerInfo,
    table: *mut pg_sys::RelOptInfo,
) -> bool {
    // SAFETY: the planner has a list of these structures.
    unsafe {
        PgList::<pg_sys::PlanRowMark>::from_pg((*root).rowMarks).iter_ptr().any(|mark| {
            (*mark).rti == (*table).relid
                && (*mark).strength != pg_sys::LockClauseStrength::LCS_NONE
        })
    }
}

/// The columns that the statement uses. The targets of the plan often contain all columns.
pub(super) unsafe fn used_columns(
    table: *mut pg_sys::RelOptInfo,
    clauses: *mut pg_sys::List,
) -> impl Iterator<Item = i32> {
    // SAFETY: both are lists of expressions.
    unsafe {
        let mut columns = ptr::null_mut();
        for expressions in [(*(*table).reltarget).exprs, clauses] {
            pg_sys::pull_varattnos(expressions.cast(), (*table).relid, &raw mut columns);
        }
        let is_used = move |column: i32| {
            pg_sys::bms_is_member(column - pg_sys::FirstLowInvalidHeapAttributeNumber, columns)
        };
        (1..=(*table).max_attr.into()).filter(move |column| is_used(*column) || is_used(0))
    }
}
