//! Holds back the feedback of a subscription until the standbys have all WAL that is flushed here.
//!
//! The publisher never sends again what the feedback confirms. It is not enough that each commit of
//! the worker waits: a worker also confirms what an earlier worker or an earlier primary applied.

use std::ffi::{c_char, c_int};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use pgraft_run_types::fence::DISCARDED;
use pgrx::prelude::*;

use super::confirmed;
use crate::failover;

static NEXT: OnceLock<pg_sys::walrcv_send_fn> = OnceLock::new();

/// Ends a subscription's worker before it connects, if the publisher can have had the feedback for
/// commits that are lost. `pgraft run` then disables the subscription, and removes the file.
#[pg_guard]
pub(super) extern "C-unwind" fn refuse_after_discard() {
    static IS_CHECKED: AtomicBool = AtomicBool::new(false);
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let subscribes = unsafe { !(&raw const pg_sys::WalReceiverFunctions).read().is_null() };
    if subscribes
        && !IS_CHECKED.swap(true, Ordering::Relaxed)
        && std::fs::exists(DISCARDED).unwrap_or(true)
    {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this subscription can have missed changes, because commits were discarded",
            format!("No subscription runs while the data directory has the file {DISCARDED}.")
        );
    }
}

/// Replaces the function with which this worker writes to its publisher. A worker loads this
/// function before its first transaction, and connects after it.
pub(super) fn install() {
    // SAFETY: the table belongs to this process, and its copy is never freed.
    unsafe {
        let Some(mut functions) = pg_sys::WalReceiverFunctions.as_ref().copied() else { return };
        NEXT.get_or_init(|| {
            let next = functions.walrcv_send.replace(on_send);
            pg_sys::WalReceiverFunctions = Box::into_raw(Box::new(functions));
            next
        });
    }
}

/// An error exits this function with `longjmp`. This is sound, because it has no destructors.
unsafe extern "C-unwind" fn on_send(
    connection: *mut pg_sys::WalReceiverConn,
    bytes: *const c_char,
    length: c_int,
) {
    wait();
    if let Some(Some(next)) = NEXT.get() {
        // SAFETY: the arguments are passed on unchanged.
        unsafe { next(connection, bytes, length) };
    }
}

#[pg_guard]
extern "C-unwind" fn wait() {
    if !super::is_guarded() || !super::is_synchronous() || !confirmed::is_needed() {
        return;
    }
    let handle_signals = || {
        pgrx::check_for_interrupts!();
        // The operator may have given up the synchronous standby.
        // SAFETY: the worker itself reads the file at this place of its loop.
        unsafe {
            if (&raw const pg_sys::ConfigReloadPending).read_volatile() != 0 {
                pg_sys::ConfigReloadPending = 0;
                pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP);
            }
        }
        false
    };
    if !confirmed::wait(failover::flush_lsn(), handle_signals) {
        // SAFETY: the postmaster has ended, after which every worker ends in this way.
        unsafe { pg_sys::proc_exit(1) };
    }
}
