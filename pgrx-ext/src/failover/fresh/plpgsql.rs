//! A plugin for PL/pgSQL, for reads that the executor's hooks do not see. On a standby with fresh
//! reads, each new snapshot needs a *proof*: a wait until the standby has replayed all acknowledged
//! commits, which can cost a round trip to the primary. `check::before_expression` gets one.
//!
//! PL/pgSQL evaluates a simple expression with a new snapshot, but without the executor. Such an
//! expression can read a large object. PostgreSQL reports the functions of an expression only
//! before its first use in a transaction. So once a transaction has used a function that reads
//! large objects, each of its statements in PL/pgSQL gets a proof.
//!
//! A query is parsed before the executor's hooks wait. If the standby has not yet replayed a
//! `CREATE TABLE`, a query of that table fails in the parser. On its way to the client, such an
//! error is checked by the module `arrival`. But `EXCEPTION WHEN undefined_table` would catch it
//! first, and act on the old catalog. A block with a handler runs in a subtransaction, so there a
//! query gets a proof before it is parsed. `is_query` lists the subqueries that this misses.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};

use pgrx::pg_sys::{Oid, PLpgSQL_execstate, PLpgSQL_plugin, PLpgSQL_stmt};
use pgrx::prelude::*;

use super::snapshot::Snapshot;
use super::{check, state};

/// The fixed OIDs of `lo_export`, `lo_open` and both forms of `lo_get`.
const LARGE_OBJECT_READERS: [u32; 4] = [765, 952, 3458, 3459];

/// The start of the last transaction that has used one of the [`LARGE_OBJECT_READERS`].
static READING_TRANSACTION: AtomicI64 = AtomicI64::new(0);

/// An expression that calls `function` is being prepared.
pub(crate) fn note_function(function: Oid) {
    install_if_needed();
    // `state::fence` is `Some` if the session may need proofs. On a standby, that is so even while
    // the setting `fresh_reads` is off.
    if LARGE_OBJECT_READERS.contains(&u32::from(function)) && state::fence().is_some() {
        READING_TRANSACTION.store(state::GetCurrentTransactionStartTimestamp(), Relaxed);
        // `install_if_needed` does nothing while `fresh_reads` has never been on. But it can be
        // turned on during this transaction, and PostgreSQL will not report this function again.
        install_plugin();
        // The present statement has already begun, so the plugin comes too late for it.
        check::before_expression(Snapshot::active());
    }
}

/// Installs the plugin once the session has seen the setting `fresh_reads` turned on.
pub(super) fn install_if_needed() {
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    // This counts how often fresh reads have dropped the session's cached plans. They first do so
    // when the session sees the setting on.
    if state::plan_generation() > 0 && !IS_DONE.swap(true, Relaxed) {
        install_plugin();
    }
}

/// Installs the plugin, unless there is one already: PL/pgSQL has room for only one. So with a
/// debugger or a profiler, `on_statement` never runs, as docs/FRESH_READS.md warns.
#[pg_guard]
extern "C-unwind" fn install_plugin() {
    // SAFETY: the variable and the plugin last as long as the process. PL/pgSQL skips null hooks.
    unsafe {
        let place = pg_sys::find_rendezvous_variable(c"PLpgSQL_plugin".as_ptr());
        if (*place).is_null() {
            let plugin = PLpgSQL_plugin { stmt_beg: Some(on_statement), ..std::mem::zeroed() };
            *place = Box::into_raw(Box::new(plugin)).cast();
        }
    }
}

/// Runs before each statement. A read-only function takes no new snapshots.
unsafe extern "C-unwind" fn on_statement(
    function: *mut PLpgSQL_execstate,
    next: *mut PLpgSQL_stmt,
) {
    let reads_large_objects =
        READING_TRANSACTION.load(Relaxed) == state::GetCurrentTransactionStartTimestamp();
    // SAFETY: PL/pgSQL passes the state of the running function, and its next statement.
    let needs_proof = unsafe {
        !(*function).readonly_func
            && (reads_large_objects || (state::IsSubTransaction() && is_query(next)))
    };
    if needs_proof {
        // The statement has taken no snapshot yet that the wait would have to renew.
        check::before_expression(Snapshot::NONE);
    }
}

/// Whether a statement may parse a query. An assignment, `IF` or `RETURN` counts as one until
/// PL/pgSQL has found its expression to be simple, which means that it reads no table.
///
/// A subquery in `DECLARE`, `ELSIF`, `EXIT`, `CONTINUE`, `RETURN NEXT` or `RAISE` is missed.
/// docs/FRESH_READS.md lists these as exceptions.
unsafe fn is_query(statement: *mut PLpgSQL_stmt) -> bool {
    use pg_sys::PLpgSQL_stmt_type::*;
    // SAFETY: `cmd_type` says which type a statement has.
    unsafe {
        let expression = match (*statement).cmd_type {
            PLPGSQL_STMT_ASSIGN => (*statement.cast::<pg_sys::PLpgSQL_stmt_assign>()).expr,
            PLPGSQL_STMT_IF => (*statement.cast::<pg_sys::PLpgSQL_stmt_if>()).cond,
            PLPGSQL_STMT_RETURN => (*statement.cast::<pg_sys::PLpgSQL_stmt_return>()).expr,
            // These run no query themselves. The statements in a body get their own calls.
            PLPGSQL_STMT_BLOCK | PLPGSQL_STMT_LOOP | PLPGSQL_STMT_GETDIAG => return false,
            // The expressions of these are not examined; see above.
            PLPGSQL_STMT_EXIT | PLPGSQL_STMT_RETURN_NEXT | PLPGSQL_STMT_RAISE => return false,
            _ => return true,
        };
        expression.as_ref().is_some_and(|it| it.expr_simple_expr.is_null())
    }
}
