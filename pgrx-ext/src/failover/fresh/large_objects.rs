//! PL/pgSQL evaluates a simple expression with a new snapshot, but without the executor. Such an
//! expression can read a large object.
//!
//! PostgreSQL reports the functions of an expression only before its first use in a transaction.
//! From then on, each statement of PL/pgSQL gets a proof. Other transactions pay no round trips.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{Oid, PLpgSQL_execstate, PLpgSQL_plugin, PLpgSQL_stmt};
use pgrx::prelude::*;

use super::snapshot::Snapshot;
use super::{check, state};

/// The fixed OIDs of `lo_export`, `lo_open` and both forms of `lo_get`.
const READERS: [u32; 4] = [765, 952, 3458, 3459];

/// The start of the last transaction that has used one of the [`READERS`].
static TRANSACTION: AtomicI64 = AtomicI64::new(0);

/// An expression that calls `function` is being prepared.
pub(crate) fn note_function(function: Oid) {
    if READERS.contains(&u32::from(function)) && state::fence().is_some() {
        TRANSACTION.store(state::GetCurrentTransactionStartTimestamp(), Relaxed);
        install_plugin();
        check::expression(Snapshot::active());
    }
}

/// PL/pgSQL has room for one plugin. A debugger or a profiler keeps its place.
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

unsafe extern "C-unwind" fn on_statement(function: *mut PLpgSQL_execstate, _: *mut PLpgSQL_stmt) {
    // SAFETY: PL/pgSQL passes the state of the running function.
    let takes_snapshots = !unsafe { (*function).readonly_func };
    if takes_snapshots && TRANSACTION.load(Relaxed) == state::GetCurrentTransactionStartTimestamp()
    {
        check::expression(Snapshot::NONE);
    }
}
