//! The tables of state machines as read-only foreign tables on the server `pgraft_machines`.
//!
//! The catalog only names the machine, its table and the fields (`catalog`). Their formats come
//! from the node for each statement, together with the rows (`snapshot`), so an upgrade cannot
//! make a statement misread them. The backend decodes the rows (`cells`).

use pgrx::prelude::*;

mod catalog;
mod cells;
mod keys;
mod plan;
mod scan;
pub(super) mod snapshot;

/// Tells PostgreSQL how to call [`pgraft_machine_table_handler`].
#[allow(unreachable_pub, reason = "PostgreSQL looks the function up by its name")]
#[unsafe(no_mangle)]
pub extern "C" fn pg_finfo_pgraft_machine_table_handler() -> &'static pg_sys::Pg_finfo_record {
    super::pg_finfo_pgraft_kv_table_handler()
}

/// Returns the functions of the foreign tables.
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pgraft_machine_table_handler(
    _call: pg_sys::FunctionCallInfo,
) -> pg_sys::Datum {
    // SAFETY: the tag belongs to this type.
    let mut routine =
        unsafe { PgBox::<pg_sys::FdwRoutine>::alloc_node(pg_sys::NodeTag::T_FdwRoutine) };
    routine.ImportForeignSchema = Some(catalog::import);
    routine.GetForeignRelSize = Some(plan::estimate_size);
    routine.GetForeignPaths = Some(plan::add_paths);
    routine.GetForeignPlan = Some(plan::make_plan);
    routine.BeginForeignScan = Some(scan::begin);
    routine.IterateForeignScan = Some(scan::next);
    routine.ReScanForeignScan = Some(scan::restart);
    routine.EndForeignScan = Some(super::scan::end);
    routine.AnalyzeForeignTable = Some(scan::analyze);
    routine.ExplainForeignScan = Some(scan::explain);
    pg_sys::Datum::from(routine.into_pg())
}
