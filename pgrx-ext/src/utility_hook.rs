//! The hook for utility statements. All of them need the fence, `COMMIT PREPARED` needs the guard
//! for commits, and `DISCARD ALL` ends the locks and watches of the session.

use std::ffi::c_char;
use std::sync::OnceLock;

use pgrx::prelude::*;

use crate::foreign_table::running;
use crate::{commit_guard, failover, locks, watches};

/// The hook of a library that was loaded earlier.
static NEXT: OnceLock<pg_sys::ProcessUtility_hook_type> = OnceLock::new();

unsafe extern "C-unwind" {
    // Declared again, because the function in `pg_sys` catches errors, which costs time in every
    // utility statement.
    fn standard_ProcessUtility(
        statement: *mut pg_sys::PlannedStmt,
        text: *const c_char,
        read_only: bool,
        context: pg_sys::ProcessUtilityContext::Type,
        parameters: pg_sys::ParamListInfo,
        environment: *mut pg_sys::QueryEnvironment,
        receiver: *mut pg_sys::DestReceiver,
        completion: *mut pg_sys::QueryCompletion,
    );
}

/// Registers the hook in the postmaster. All sessions inherit it.
pub(crate) fn install() {
    // SAFETY: called by the postmaster while it loads libraries. The library is never unloaded.
    unsafe {
        NEXT.get_or_init(|| pg_sys::ProcessUtility_hook);
        pg_sys::ProcessUtility_hook = Some(on_utility_statement);
    }
}

/// PostgreSQL calls this for each utility statement.
///
/// This function must be fast, so it has no `#[pg_guard]`. A PostgreSQL error therefore exits the
/// function with `longjmp`. This is sound, because the function has no destructors and cannot
/// panic. The guard for commits notices the error by itself.
unsafe extern "C-unwind" fn on_utility_statement(
    statement: *mut pg_sys::PlannedStmt,
    text: *const c_char,
    read_only: bool,
    context: pg_sys::ProcessUtilityContext::Type,
    parameters: pg_sys::ParamListInfo,
    environment: *mut pg_sys::QueryEnvironment,
    receiver: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    // SAFETY: PostgreSQL passes a valid statement. The arguments are passed on unchanged.
    unsafe {
        let node = (*statement).utilityStmt;
        failover::fresh::arrival::note_statement(statement, text);
        failover::fresh::check::before_utility(node);
        let (is_guarded, discards_all) = (commit_guard::guards(node), discards_all(node));
        if is_guarded {
            failover::closed::check_open();
            commit_guard::begin_commit(true);
        } else {
            failover::closed::check();
        }
        let next = NEXT.get().copied().flatten().unwrap_or(standard_ProcessUtility);
        let depth = running::enter(std::ptr::null_mut());
        next(statement, text, read_only, context, parameters, environment, receiver, completion);
        running::leave(depth);
        if is_guarded {
            commit_guard::end_two_phase();
        }
        if discards_all {
            discard_all();
        }
    }
}

/// # Safety
/// `statement` must be a valid node.
unsafe fn discards_all(statement: *mut pg_sys::Node) -> bool {
    // SAFETY: the tag of a node says which type it has.
    unsafe {
        (*statement).type_ == pg_sys::NodeTag::T_DiscardStmt
            && (*statement.cast::<pg_sys::DiscardStmt>()).target == pg_sys::DiscardMode::DISCARD_ALL
    }
}

/// A connection pool sends `DISCARD ALL` before it gives the session to another client.
#[pg_guard]
extern "C-unwind" fn discard_all() {
    locks::held::release_all();
    watches::remove_all();
}
