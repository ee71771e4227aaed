//! Makes a session wait until this standby has replayed all commits that are acknowledged now.
//! Success is the *proof* that a fresh read needs.
//!
//! The session writes the present time into `wanted` in the *fence*, the memory that it shares with
//! the supervisor `pgraft run`. That process asks the primary for an LSN, like Raft's read index,
//! and advances `covered` when the replay has reached it. A *read lease*, during which commits wait
//! for this standby, also ends the wait. A session that itself blocks the replay gives up.

use std::ffi::CStr;
use std::time::{Duration, Instant};

use pgrx::prelude::*;

use pgraft_fresh_session::ReadRefusal;
use pgraft_run_types::fence::{Fence, now_ns};

use crate::failover::closed::PAUSE;
use crate::failover::has_postmaster;

/// How long a waiting session may block the replay. The answer of the primary can be on its way,
/// and name a position before the conflict.
const BLOCKING_MAX: Duration = Duration::from_millis(250);

/// Waits for at most `limit`, and calls `on_interrupts` after each sleep. The caller needs
/// `#[pg_guard]`.
pub(super) fn for_proof(
    fence: &Fence,
    limit: Duration,
    on_interrupts: fn() -> Result<(), ReadRefusal>,
) -> Result<(), ReadRefusal> {
    let began = Instant::now();
    let wanted_ns = now_ns();
    let mut last_unblocked = began;
    // The snapshot of the catalog could block the replay.
    // SAFETY: PostgreSQL takes another one when it reads the catalog.
    unsafe { pg_sys::InvalidateCatalogSnapshot() };
    while !fence.covers(wanted_ns) {
        if began.elapsed() >= limit || !has_postmaster() {
            return Err(ReadRefusal::Behind);
        }
        if !blocks_replay() {
            last_unblocked = Instant::now();
        } else if last_unblocked.elapsed() >= BLOCKING_MAX {
            return Err(ReadRefusal::BlocksReplay);
        }
        fence.wanted.advance(wanted_ns);
        report_wait_event(pg_sys::PG_WAIT_EXTENSION);
        fence.covered.wait_beyond(wanted_ns, PAUSE);
        report_wait_event(0);
        on_interrupts()?;
    }
    Ok(())
}

/// Sets what `pg_stat_activity` shows. The event 0 means that a process does not wait.
fn report_wait_event(wait_event: u32) {
    // SAFETY: the pointer is always valid, and only this process writes through it.
    unsafe { pg_sys::my_wait_event_info.write_volatile(wait_event) };
}

/// Whether the replay waits for a lock of this session, or for snapshots while this session has
/// one.
fn blocks_replay() -> bool {
    // SAFETY: the auxiliary processes follow the backends in this array. Of them, only the replay
    // waits for locks. The memory of a lock is never unmapped, and a torn value is read again.
    unsafe {
        let all = pg_sys::ProcGlobal;
        let has_snapshot = (*pg_sys::MyProc).xmin != pg_sys::InvalidTransactionId;
        (pg_sys::MaxBackends.unsigned_abs()..(*all).allProcCount).any(|number| {
            let process = (*all).allProcs.add(number as usize);
            let lock = (&raw const (*process).waitLock).read_volatile();
            let event = (&raw const (*process).wait_event_info).read_volatile();
            let name = || CStr::from_ptr(pg_sys::pgstat_get_wait_event(event));
            (!lock.is_null() && holds_lock(&(&raw const (*lock).tag).read_volatile()))
                || (has_snapshot && event != 0 && name() == c"RecoveryConflictSnapshot")
        })
    }
}

fn holds_lock(tag: &pg_sys::LOCKTAG) -> bool {
    // A standby allows no stronger lock.
    // SAFETY: looks into a table of this process.
    (pg_sys::AccessShareLock..=pg_sys::RowExclusiveLock).any(|mode| unsafe {
        pg_sys::LockHeldByMe(
            tag,
            mode.cast_signed(),
            #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16")))]
            false, // orstronger
        )
    })
}
