//! The foreign table `pgraft.kv`: the keys of the store as rows.
//!
//! A statement reads only the keys that its conditions allow (`conditions`, `plan`, `scan`).
//! PostgreSQL checks all conditions again, so reading too many keys is slow but not wrong. All its
//! scans see one revision (`statement`). INSERT, UPDATE and DELETE are transactions of the store
//! (`modify`, `batch`). They take effect at once, and a ROLLBACK does not undo them.
//!
//! The tables of other state machines (`machine`) share the conditions and the planning of joins.

use pgrx::PgTupleDesc;
use pgrx::prelude::*;

mod batch;
mod collation;
mod comparison;
mod conditions;
mod machine;
mod modify;
pub(crate) mod parallel;
mod plan;
mod rows;
pub(crate) mod running;
mod scan;
mod statement;

use pgraft_kv::KeyValue;

use crate::sql::kv::{key_of, value_of};
use crate::sql::types::Text;
use crate::sql_error::SqlError;

/// Numbers of the columns.
const KEY: usize = 1;
const VALUE: usize = 2;
const VERSION: usize = 3;
const CREATE_REVISION: usize = 4;
const MOD_REVISION: usize = 5;
const LEASE: usize = 6;

/// The types that each column of a table may have. They must have the layout of the first one.
const TYPES: [&[pg_sys::Oid]; 6] = [
    &[pg_sys::TEXTOID, pg_sys::VARCHAROID],
    &[pg_sys::TEXTOID, pg_sys::VARCHAROID, pg_sys::BYTEAOID, pg_sys::JSONOID],
    &[pg_sys::INT8OID],
    &[pg_sys::INT8OID],
    &[pg_sys::INT8OID],
    &[pg_sys::INT8OID],
];

/// Tells PostgreSQL how to call [`pgraft_kv_table_handler`].
#[allow(unreachable_pub, reason = "PostgreSQL looks the function up by its name")]
#[unsafe(no_mangle)]
pub extern "C" fn pg_finfo_pgraft_kv_table_handler() -> &'static pg_sys::Pg_finfo_record {
    const RECORD: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &RECORD
}

/// Returns the functions of the foreign table.
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pgraft_kv_table_handler(_call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the tag belongs to this type.
    let mut routine =
        unsafe { PgBox::<pg_sys::FdwRoutine>::alloc_node(pg_sys::NodeTag::T_FdwRoutine) };
    routine.GetForeignRelSize = Some(plan::estimate_size);
    routine.GetForeignPaths = Some(plan::add_paths);
    routine.GetForeignPlan = Some(plan::make_plan);
    routine.BeginForeignScan = Some(scan::begin);
    routine.IterateForeignScan = Some(scan::next);
    routine.ReScanForeignScan = Some(scan::restart);
    routine.EndForeignScan = Some(scan::end);
    routine.ExplainForeignScan = Some(scan::explain);
    routine.AddForeignUpdateTargets = Some(rows::add_hidden_columns);
    routine.BeginForeignInsert = Some(modify::begin_copy);
    routine.EndForeignInsert = Some(modify::end_copy);
    routine.BeginForeignModify = Some(modify::begin);
    routine.ExecForeignInsert = Some(modify::insert);
    routine.ExecForeignUpdate = Some(modify::update);
    routine.ExecForeignDelete = Some(modify::delete);
    pg_sys::Datum::from(routine.into_pg())
}

/// Refuses a table that a user has created on the server `pgraft` with other columns.
///
/// # Safety
/// The table must be open.
unsafe fn check_columns(table: pg_sys::Relation) {
    // SAFETY: see above.
    let columns = unsafe { PgTupleDesc::from_pg_unchecked((*table).rd_att) };
    let fits = |(column, types): (&pg_sys::FormData_pg_attribute, &[pg_sys::Oid])| {
        // SAFETY: looks up a type in the catalog.
        !column.attisdropped && types.contains(&unsafe { pg_sys::getBaseType(column.atttypid) })
    };
    if columns.len() == TYPES.len() && columns.iter().zip(TYPES).all(fits) {
        return;
    }
    // SAFETY: the name of an open table is a null-terminated string.
    let name = unsafe { std::ffi::CStr::from_ptr((*(*table).rd_rel).relname.data.as_ptr()) };
    let Text(name) = Text::from_server(name.to_bytes());
    SqlError::new(
        PgSqlErrorCode::ERRCODE_FDW_INVALID_DATA_TYPE,
        format!("foreign table \"{name}\" must have the columns of pgraft.kv"),
    )
    .detail("These are two columns of the type text, and then four of the type bigint.")
    .hint("For other columns or types, create a view on pgraft.kv.")
    .raise();
}

/// Stores a key with its columns in `slot`.
///
/// # Safety
/// `slot` must be an empty slot of a table that [`check_columns`] has accepted.
unsafe fn store(slot: *mut pg_sys::TupleTableSlot, pair: &KeyValue, with_value: bool) {
    let value = match with_value {
        true => value_of(pair).and_then(Text::into_datum),
        false => None,
    };
    let columns = [
        Text(key_of(pair)).into_datum(),
        value,
        pair.version.into_datum(),
        pair.create_revision.into_datum(),
        pair.mod_revision.into_datum(),
        pair.lease.into_datum(),
    ];
    // SAFETY: the slot has room for all columns of the table.
    unsafe {
        for (number, column) in columns.into_iter().enumerate() {
            *(*slot).tts_isnull.add(number) = column.is_none();
            *(*slot).tts_values.add(number) = column.unwrap_or(pg_sys::Datum::from(0usize));
        }
        pg_sys::ExecStoreVirtualTuple(slot);
    }
}

/// Makes a slot empty.
///
/// # Safety
/// `slot` must be a valid slot.
unsafe fn clear(slot: *mut pg_sys::TupleTableSlot) {
    // SAFETY: every kind of slot has this function.
    unsafe { (*(*slot).tts_ops).clear.expect("every slot can be cleared")(slot) }
}

/// Reads a column of a slot. `None` stands for NULL.
///
/// # Safety
/// The column must exist and have a type that `T` can read.
unsafe fn column<T: FromDatum>(slot: *mut pg_sys::TupleTableSlot, number: usize) -> Option<T> {
    // SAFETY: see above. The first call makes the columns up to `number` available.
    unsafe {
        if usize::from((*slot).tts_nvalid.unsigned_abs()) < number {
            pg_sys::slot_getsomeattrs_int(slot, number as i32);
        }
        let is_null = *(*slot).tts_isnull.add(number - 1);
        T::from_datum(*(*slot).tts_values.add(number - 1), is_null)
    }
}

unsafe fn text(string: *const std::ffi::c_char) -> String {
    // SAFETY: the caller passes a null-terminated string.
    Text::from_server(unsafe { std::ffi::CStr::from_ptr(string) }.to_bytes()).0
}
