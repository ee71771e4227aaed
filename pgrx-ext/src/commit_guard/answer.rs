//! Under `pgraft run`: checks after each commit that the standbys have it, before the client and
//! the callbacks of other libraries learn of it. Usually PostgreSQL has waited, and this is one
//! comparison.
//!
//! A transaction that stores nothing does not wait in PostgreSQL. But one record of a sequence
//! reserves 32 numbers, and another transaction may have written it. So a transaction that has used
//! a sequence waits for the WAL of all sessions.

use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pgrx::pg_sys::XactEvent;
use pgrx::prelude::*;

use super::{confirmed, shutdown};
use crate::failover;

/// The two functions `pg_logical_emit_message`, whose names in `pg_sys` depend on the version.
const EMIT_MESSAGE: [u32; 2] = [3577, 3578];
const SEQUENCE: [u32; 3] = [pg_sys::F_NEXTVAL, pg_sys::F_CURRVAL, pg_sys::F_LASTVAL];
/// Stands for the end of the transaction's last record, which is not written yet.
const OWN_RECORD: u64 = u64::MAX;

/// Whether this transaction relies on WAL even if it has no commit record.
static RELIES_ON_WAL: AtomicBool = AtomicBool::new(false);
/// The position that the present commit needs, or 0.
static NEEDED: AtomicU64 = AtomicU64::new(0);

/// PostgreSQL calls the newest callback first, so each process registers this one by itself.
pub(super) fn register() {
    // SAFETY: the library is never unloaded. A callback may add another one.
    unsafe { pg_sys::RegisterXactCallback(Some(on_transaction_event), std::ptr::null_mut()) };
}

/// Called at least once in each transaction that can execute this function.
pub(crate) fn note_function(function: pg_sys::Oid) {
    if SEQUENCE.contains(&function.to_u32()) || EMIT_MESSAGE.contains(&function.to_u32()) {
        RELIES_ON_WAL.store(true, Ordering::Relaxed);
    }
}

/// Called before a commit that must wait for the standbys.
pub(super) fn prepare(is_two_phase: bool) {
    // SAFETY: called inside a transaction.
    let has_written = unsafe {
        pg_sys::XactLastRecEnd != 0
            && pg_sys::GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId
    };
    if has_written || is_two_phase {
        NEEDED.store(OWN_RECORD, Ordering::Relaxed);
    } else if RELIES_ON_WAL.load(Ordering::Relaxed) && confirmed::is_needed() {
        NEEDED.store(confirmed::flush_all(), Ordering::Relaxed);
    } else {
        return;
    }
    shutdown::before_commit();
}

/// Called after a commit whose record ends at this position or earlier. Must not fail.
pub(super) fn check(own_record: u64) {
    let needed = NEEDED.swap(0, Ordering::Relaxed);
    let needed = if needed == OWN_RECORD { own_record } else { needed };
    if !confirmed::has(needed) {
        wait_or_end(needed);
    }
}

/// Like PostgreSQL after its own wait, this ends the session without another word: an error would
/// say that the transaction was rolled back.
#[pg_guard]
extern "C-unwind" fn wait_or_end(lsn: u64) {
    // SAFETY: plain variables of PostgreSQL, which its signal handlers also set.
    unsafe {
        if !confirmed::wait(lsn, || (&raw const pg_sys::ProcDiePending).read_volatile() != 0) {
            pg_sys::whereToSendOutput = pg_sys::CommandDest::DestNone;
            (pg_sys::ProcDiePending, pg_sys::InterruptPending) = (1, 1);
            shutdown::after_unconfirmed_commit();
        }
    }
}

unsafe extern "C-unwind" fn on_transaction_event(event: XactEvent::Type, _argument: *mut c_void) {
    match event {
        // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
        XactEvent::XACT_EVENT_COMMIT => check(unsafe { pg_sys::XactLastCommitEnd }),
        // PostgreSQL does not keep the end of this record.
        XactEvent::XACT_EVENT_PREPARE => check(failover::flush_lsn()),
        XactEvent::XACT_EVENT_ABORT => NEEDED.store(0, Ordering::Relaxed),
        _ => return,
    }
    RELIES_ON_WAL.store(false, Ordering::Relaxed);
}
