//! The sender of WAL through which the gate releases the commits. The gate needs no WAL from it.
//! While commits need a standby, the gate reads the positions in the standbys' streams, so this
//! process sleeps through the flushes and wakes up only for the gate's reports.

use pgrx::prelude::*;

use super::confirmed;
use crate::failover;

/// The type, two positions and the time of a message with WAL.
const HEADER_BYTES: usize = 25;
/// A signal that arrives just before the wait is noticed after this time.
const SLEEP_MS_MAX: i32 = 100;

/// The part of a message in a stream that is sent. Only messages with WAL exceed the header.
pub(super) fn sent_bytes(kind: u8, length: usize) -> Option<usize> {
    match kind == b'd' && length > HEADER_BYTES && confirmed::serves_gate() {
        true => (!failover::counts_quietly()).then_some(HEADER_BYTES),
        false => Some(length),
    }
}

/// Called when a sender of WAL has written all of its output, before it waits for its latch.
pub(super) fn await_report() {
    if !(failover::counts_quietly() && confirmed::serves_gate()) {
        return;
    }
    // SAFETY: only this process writes these fields of its entry, and its wait event. The pointer
    // for `poll` is to a local variable.
    unsafe {
        let sender = pg_sys::MyWalSnd;
        if sender.is_null()
            || (*sender).state != pg_sys::WalSndState::WALSNDSTATE_STREAMING
            || (*sender).sentPtr < failover::flush_lsn()
        {
            return;
        }
        let fd = failover::port::socket();
        let mut socket = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        let shown = pg_sys::WaitEventActivity::WAIT_EVENT_WAL_SENDER_MAIN;
        pg_sys::my_wait_event_info.write_volatile(shown);
        libc::poll(&raw mut socket, 1, SLEEP_MS_MAX);
        pg_sys::my_wait_event_info.write_volatile(0);
    }
}
