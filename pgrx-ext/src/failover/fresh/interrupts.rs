//! Handles interrupts while the extension makes a session on a standby wait: for the client's next
//! message, or for the replay of the commits that this message must see (fresh reads).
//!
//! Between two messages, PostgreSQL does not know that the session is idle, and an error would be
//! an answer for which the client has not asked. So a cancel or a recovery conflict is not raised
//! there. It is returned as a [`ReadRefusal`], and becomes the error of the request later.
//!
//! The flags are plain variables of PostgreSQL, which signal handlers set.

use pgrx::prelude::*;

use pgraft_fresh_session::ReadRefusal;

/// Runs `work` while query cancels are held off. Any other error ends the session.
pub(super) fn with_cancels_held(work: impl FnOnce()) {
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

/// Processes interrupts as PostgreSQL does for an idle session. Returns false if a recovery
/// conflict is still pending.
pub(super) fn process_while_idle() -> bool {
    !are_pending() || process_pending()
}

#[pg_guard]
extern "C-unwind" fn process_pending() -> bool {
    // SAFETY: PostgreSQL calls the same functions while it waits for a message.
    unsafe {
        pgrx::check_for_interrupts!();
        pg_sys::ProcessCatchupInterrupt();
        // PostgreSQL flushes these statistics only if it knows that the session is idle.
        #[cfg(not(feature = "pg14"))]
        if pg_sys::IdleStatsUpdateTimeoutPending != 0 && !pg_sys::IsTransactionOrTransactionBlock()
        {
            pg_sys::IdleStatsUpdateTimeoutPending = 0;
            pg_sys::pgstat_report_stat(true);
        }
        // While cancels are held off, PostgreSQL postpones a conflict, and sets the flag again.
        let has_conflict =
            pg_sys::InterruptPending != 0 && (*pg_sys::MyProc).recoveryConflictPending;
        !has_conflict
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

/// Processes interrupts for a request that has arrived, inside of [`with_cancels_held`]. The
/// session is no longer idle, so its idle timeouts are dropped. Returns the error that the request
/// must get.
pub(super) fn process_while_waiting() -> Result<(), ReadRefusal> {
    // SAFETY: called on PostgreSQL's thread.
    let is_canceled = unsafe {
        (&raw mut pg_sys::IdleSessionTimeoutPending).write_volatile(0);
        (&raw mut pg_sys::IdleInTransactionSessionTimeoutPending).write_volatile(0);
        (&raw const pg_sys::QueryCancelPending).read_volatile() != 0
    };
    let has_conflict = !process_while_idle();
    if has_conflict && catch_recovery_conflict() {
        return Err(ReadRefusal::BlocksReplay);
    }
    if is_canceled { Err(ReadRefusal::Canceled) } else { Ok(()) }
}

/// Lets PostgreSQL raise the error of a pending recovery conflict, catches it, and returns whether
/// there was one. PostgreSQL would end a session that still has a conflict when it reads a message.
fn catch_recovery_conflict() -> bool {
    // SAFETY: the error comes straight from `ProcessInterrupts`, so nothing needs a rollback.
    unsafe {
        // This suspends `with_cancels_held`, so that the error is raised, and is not fatal.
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

/// Processes interrupts in a statement or a login, where they may raise an error.
pub(super) fn process_normally() -> Result<(), ReadRefusal> {
    crate::user_code::check_for_interrupts();
    // SAFETY: in a transaction, it only reads changes of the catalog.
    unsafe { pg_sys::ProcessCatchupInterrupt() };
    Ok(())
}
