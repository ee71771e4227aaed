//! Ends a background worker whose commit would hold up a stop by `pgraft run`.
//!
//! No commit is released during that stop. SIGTERM ends the wait of a session, but many workers
//! have a handler that only sets a flag, like the launcher of pg_cron. So a new commit of a worker
//! is rolled back, and a waiting one ends the worker. It must not return to its own code, which
//! would take that for a success, and could tell another system.

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;

use pgrx::prelude::*;

use crate::failover;
use crate::sql_error::SqlError;

/// The worker's own handler for SIGTERM.
static HANDLER: OnceLock<extern "C" fn(c_int)> = OnceLock::new();

unsafe extern "C" {
    // Declared again, because the function in `pg_sys` cannot run in a signal handler.
    fn die(signal: c_int);
}

fn ending() -> SqlError {
    SqlError::new(
        PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN,
        "terminating background worker because pgraft stops this server",
    )
}

/// The workers of a subscription end like sessions, and `feedback` keeps them silent.
fn applies() -> bool {
    // SAFETY: only reads a variable of this process.
    super::is_worker() && !unsafe { pg_sys::IsLogicalWorker() }
}

/// Called before a commit that will wait for the standbys.
pub(super) fn before_commit() {
    if !applies() {
        return;
    }
    // In this order, because the signal can arrive between the two.
    wrap_handler();
    if failover::is_stopping() {
        ending().detail("Its transaction is rolled back.").log(PgLogLevel::FATAL);
    }
}

fn wrap_handler() {
    if HANDLER.get().is_none() {
        super::cancel::wrap(libc::SIGTERM, on_signal, |own| _ = HANDLER.set(own));
    }
}

extern "C" fn on_signal(signal: c_int) {
    if failover::is_stopping() && super::is_committing() {
        // SAFETY: PostgreSQL's handler for sessions, which can change `errno` of this thread.
        unsafe {
            let errno = libc::__errno_location().read();
            die(signal);
            libc::__errno_location().write(errno);
        }
    }
    if let Some(own) = HANDLER.get() {
        own(signal);
    }
}

/// Called in a commit that has given up its wait. PostgreSQL first finishes the commit; the last
/// step that calls a library is the release of the transaction's memory.
pub(super) fn after_unconfirmed_commit() {
    if applies() && failover::is_stopping() {
        let callback =
            pg_sys::MemoryContextCallback { func: Some(end_worker), ..Default::default() };
        // SAFETY: called inside a transaction. The callback is never freed.
        unsafe {
            let callback = Box::into_raw(Box::new(callback));
            pg_sys::MemoryContextRegisterResetCallback(pg_sys::TopTransactionContext, callback);
        }
    }
}

/// An exit rolls back the present transaction, and panics if that is committed. But the rollback
/// begins with the portals, and a second exit from there goes on with the next step of the first.
#[pg_guard]
unsafe extern "C-unwind" fn end_worker(_argument: *mut c_void) {
    ending().detail("Its last commit is not confirmed, and can be lost.").log(PgLogLevel::LOG);
    // SAFETY: the transaction holds nothing any more, so only the session's locks are left.
    unsafe {
        for method in [pg_sys::DEFAULT_LOCKMETHOD, pg_sys::USER_LOCKMETHOD] {
            pg_sys::LockReleaseAll(method.try_into().expect("a small number"), true);
        }
        (*pg_sys::CreateNewPortal()).cleanup = Some(skip_rollback);
        // PostgreSQL would warn of the rollback that does not happen.
        pg_sys::log_min_messages = PgLogLevel::ERROR as c_int;
        pg_sys::proc_exit(1);
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn skip_rollback(_portal: pg_sys::Portal) {
    // SAFETY: PostgreSQL does the same after an error in a step of the exit.
    unsafe { pg_sys::proc_exit(1) };
}
