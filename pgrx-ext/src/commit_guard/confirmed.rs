//! The position up to which the synchronous standbys have flushed the WAL, and the wait for it. All
//! parts of the guard use this wait. Unlike PostgreSQL's own, it never reports a success early.
//!
//! It polls, because PostgreSQL's queue of waiters is made for one waiter per position.

use std::ffi::CStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgrx::prelude::*;

use crate::failover;

const PAUSE_MIN: Duration = Duration::from_micros(50);
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// The header of the first page of a segment, and that of the other pages.
const PAGE_HEADERS: (u64, u64) = (40, 24);

static HAS_HIDDEN_STANDBY_NAMES: AtomicBool = AtomicBool::new(false);

/// Whether the standbys have the WAL up to this position.
pub(super) fn has(lsn: u64) -> bool {
    let mode = pg_sys::SYNC_REP_WAIT_FLUSH as usize;
    // SAFETY: the number is in shared memory and only grows. It is aligned, so one read gets it.
    unsafe { (&raw const (*pg_sys::WalSndCtl).lsn[mode]).read_volatile() >= lsn }
}

/// Whether this is a primary whose commits wait for a standby.
pub(super) fn is_needed() -> bool {
    let has_names = has_standby_names() || HAS_HIDDEN_STANDBY_NAMES.load(Ordering::Relaxed);
    // SAFETY: only reads shared memory.
    has_names && !unsafe { pg_sys::RecoveryInProgress() }
}

fn has_standby_names() -> bool {
    // SAFETY: plain variables of PostgreSQL, read on PostgreSQL's thread.
    unsafe {
        let names = pg_sys::SyncRepStandbyNames;
        pg_sys::max_wal_senders > 0 && !names.is_null() && *names != 0
    }
}

/// Whether this sender of WAL is the one through which the gate releases the commits.
pub(super) fn serves_gate() -> bool {
    // SAFETY: both settings are strings, and are read on PostgreSQL's thread.
    has_standby_names()
        && unsafe {
            let name = CStr::from_ptr(pg_sys::SyncRepStandbyNames);
            name.to_bytes().starts_with(b"pgraft_")
                && name == CStr::from_ptr(pg_sys::application_name)
        }
}

/// PostgreSQL takes every sender of WAL for the gate if its client gives the gate's name. So this
/// process gets an empty list of names. Its own commits still wait, which shared memory decides.
pub(crate) fn hide_standby_names() {
    HAS_HIDDEN_STANDBY_NAMES.store(has_standby_names(), Ordering::Relaxed);
    // SAFETY: called with static strings. This source outranks a reload.
    unsafe {
        pg_sys::SetConfigOption(
            c"synchronous_standby_names".as_ptr(),
            c"".as_ptr(),
            pg_sys::GucContext::PGC_SIGHUP,
            pg_sys::GucSource::PGC_S_OVERRIDE,
        );
    }
}

/// Waits until the standbys have this position, which must be flushed here, or until `gives_up`.
/// Returns whether they have it.
pub(super) fn wait(lsn: u64, gives_up: impl Fn() -> bool) -> bool {
    let mut waited = Duration::ZERO;
    while !has(lsn) && is_needed() {
        if gives_up() || !failover::has_postmaster() {
            return false;
        }
        let pause = (waited / 8).clamp(PAUSE_MIN, PAUSE_MAX);
        // SAFETY: the pointer is always valid, and only this thread writes through it. The latch is
        // not used, because the caller may wait for it next.
        unsafe {
            pg_sys::my_wait_event_info.write_volatile(pg_sys::WaitEventIPC::WAIT_EVENT_SYNC_REP);
            std::thread::sleep(pause);
            pg_sys::my_wait_event_info.write_volatile(0);
        }
        waited += pause;
    }
    true
}

/// Flushes the WAL of all sessions, and returns its end.
pub(super) fn flush_all() -> u64 {
    // SAFETY: called on a primary, outside of a critical section.
    unsafe {
        // At the end of a page, PostgreSQL reports the place after the next header.
        let next = pg_sys::GetXLogInsertRecPtr();
        let in_segment = next % u64::from(pg_sys::wal_segment_size.unsigned_abs());
        let in_page = next % u64::from(pg_sys::XLOG_BLCKSZ);
        let is_header = in_segment == PAGE_HEADERS.0 || in_page == PAGE_HEADERS.1;
        let end = if is_header { next - in_page } else { next };
        pg_sys::XLogFlush(end);
        end
    }
}
