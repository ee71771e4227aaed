//! Handles interrupts while a session waits between two messages. PostgreSQL does not know that the
//! session is idle there, and an error would be an answer for which the client has not asked.
//!
//! The flags are plain variables of PostgreSQL, which signal handlers set.

use pgrx::prelude::*;

use pgraft_fresh_session::Refusal;

/// Runs `work` without cancels. Any other error ends the session.
pub(super) fn deferred(work: impl FnOnce()) {
    // SAFETY: called on PostgreSQL's thread. No error returns from `work`.
    unsafe {
        let before = (pg_sys::ExitOnAnyError, pg_sys::CurrentMemoryContext);
        pg_sys::ExitOnAnyError = true;
        pg_sys::QueryCancelHoldoffCount += 1;
        work();
        pg_sys::QueryCancelHoldoffCount -= 1;
        (pg_sys::ExitOnAnyError, pg_sys::CurrentMemoryContext) = before;
    }
}

fn are_pending() -> bool {
    // SAFETY: called on PostgreSQL's thread.
    unsafe {
        (&raw const pg_sys::InterruptPending).read_volatile() != 0
            || (&raw const pg_sys::catchupInterruptPending).read_volatile() != 0
    }
}

/// Does what PostgreSQL does for an idle session. Returns false if a conflict with the replay is
/// left.
pub(super) fn while_idle() -> bool {
    !are_pending() || serve()
}

#[pg_guard]
extern "C-unwind" fn serve() -> bool {
    // SAFETY: PostgreSQL calls the same functions while it waits for a message.
    unsafe {
        pgrx::check_for_interrupts!();
        pg_sys::ProcessCatchupInterrupt();
        #[cfg(not(feature = "pg14"))]
        if pg_sys::IdleStatsUpdateTimeoutPending != 0 && !pg_sys::IsTransactionOrTransactionBlock()
        {
            pg_sys::IdleStatsUpdateTimeoutPending = 0;
            pg_sys::pgstat_report_stat(true);
        }
        !(pg_sys::InterruptPending != 0 && (*pg_sys::MyProc).recoveryConflictPending)
    }
}

/// Hides a cancel that came before the request from `work`. PostgreSQL will decide about it.
pub(super) fn without_earlier_cancel(work: impl FnOnce()) {
    let flag = &raw mut pg_sys::QueryCancelPending;
    // SAFETY: called on PostgreSQL's thread.
    unsafe {
        if flag.read_volatile() == 0 {
            return work();
        }
        flag.write_volatile(0);
        work();
        flag.write_volatile(1);
        pg_sys::InterruptPending = 1;
    }
}

/// For a request that has arrived, inside of [`deferred`]. Returns the error that it must get.
pub(super) fn while_waiting() -> Result<(), Refusal> {
    // SAFETY: called on PostgreSQL's thread.
    let is_canceled = unsafe {
        (&raw mut pg_sys::IdleSessionTimeoutPending).write_volatile(0);
        (&raw mut pg_sys::IdleInTransactionSessionTimeoutPending).write_volatile(0);
        (&raw const pg_sys::QueryCancelPending).read_volatile() != 0
    };
    if !while_idle() && take_conflict() {
        return Err(Refusal::BlocksReplay);
    }
    if is_canceled { Err(Refusal::Canceled) } else { Ok(()) }
}

/// PostgreSQL would end a session that has a conflict while it reads a message.
fn take_conflict() -> bool {
    // SAFETY: the error comes straight from `ProcessInterrupts`, so nothing needs a rollback.
    unsafe {
        let before = (pg_sys::ExitOnAnyError, pg_sys::QueryCancelHoldoffCount);
        (pg_sys::ExitOnAnyError, pg_sys::QueryCancelHoldoffCount) = (false, 0);
        let attempt = PgTryBuilder::new(|| {
            pg_sys::ProcessInterrupts();
            false
        });
        let has_failed = attempt.catch_others(|_| true).execute();
        (pg_sys::ExitOnAnyError, pg_sys::QueryCancelHoldoffCount) = before;
        has_failed
    }
}

/// In a statement or a login, where an interrupt may raise an error.
pub(super) fn as_usual() -> Result<(), Refusal> {
    crate::user_code::check_for_interrupts();
    // SAFETY: in a transaction, it only reads changes of the catalog.
    unsafe { pg_sys::ProcessCatchupInterrupt() };
    Ok(())
}
