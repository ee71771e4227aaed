//! Under `pgraft run`: holds back logical decoding until the standbys have the decoded WAL.
//!
//! Decoding reads a commit as soon as it is flushed here. Its results leave the server in three
//! ways: as a stream, as rows of a function, and as the snapshot of a new slot, with which a
//! subscriber copies the tables. All of them pass the functions that write to the client.
//!
//! These must be fast, so they have no `#[pg_guard]`. A PostgreSQL error therefore exits them with
//! `longjmp`. This is sound, because they have no destructors and cannot panic.

use std::ffi::c_int;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use pgrx::prelude::*;

use super::{confirmed, counter};
use crate::failover::port::{Methods, PqCommMethods};
use crate::failover::{self, closed, fresh, messages};

static NEXT: OnceLock<Methods> = OnceLock::new();
/// Whether this session has decoded WAL since its last wait.
static HAS_DECODED: AtomicBool = AtomicBool::new(false);

/// Called by each session after its authentication.
pub(crate) fn install() {
    // SAFETY: the table belongs to this process, and its copy is never freed.
    unsafe {
        let next = *NEXT.get_or_init(|| *PqCommMethods);
        let methods = Methods {
            flush: on_flush,
            flush_if_writable: on_stream_flush,
            put: on_message,
            put_without_blocking: on_stream,
            ..next
        };
        PqCommMethods = Box::into_raw(Box::new(methods));
        let any_cache = pg_sys::SysCacheIdentifier::AMOID as c_int;
        pg_sys::CacheRegisterSyscacheCallback(any_cache, Some(on_reset), pg_sys::Datum::null());
    }
}

fn holds_logical_slot() -> bool {
    // SAFETY: a slot that this process holds does not change its database.
    unsafe {
        let slot = pg_sys::MyReplicationSlot;
        !slot.is_null() && (*slot).data.database != pg_sys::InvalidOid
    }
}

/// Decoding has no hook, but each function that decodes first resets the caches of the catalog.
unsafe extern "C-unwind" fn on_reset(_argument: pg_sys::Datum, _cache: c_int, _hash: u32) {
    HAS_DECODED.fetch_or(holds_logical_slot(), Ordering::Relaxed);
}

unsafe extern "C-unwind" fn on_message(kind: u8, bytes: *const u8, length: usize) -> c_int {
    // A row of a query or of COPY. The row that describes a new slot is sent while it is held.
    if matches!(kind, b'D' | b'd') && (HAS_DECODED.load(Ordering::Relaxed) || holds_logical_slot())
    {
        wait(u64::MAX);
        HAS_DECODED.store(false, Ordering::Relaxed);
    }
    let Some(next) = NEXT.get() else { return -1 };
    // SAFETY: a message has `length` bytes. The pointer to an empty one can be null.
    unsafe {
        let put = |kind, body: &[u8]| (next.put)(kind, body.as_ptr(), body.len());
        match messages::needs_filter(kind) {
            true if length == 0 => messages::send(kind, &[], put),
            true => messages::send(kind, std::slice::from_raw_parts(bytes, length), put),
            false => (next.put)(kind, bytes, length),
        }
    }
}

unsafe extern "C-unwind" fn on_flush() -> c_int {
    // SAFETY: it takes no arguments.
    NEXT.get().map_or(-1, |next| fresh::arrival::flush(|| unsafe { (next.flush)() }))
}

unsafe extern "C-unwind" fn on_stream_flush() -> c_int {
    let Some(next) = NEXT.get() else { return -1 };
    // SAFETY: they take no arguments.
    let (result, has_output) = unsafe { ((next.flush_if_writable)(), (next.is_send_pending)()) };
    if result == 0 && !has_output {
        counter::await_report();
    }
    result
}

unsafe extern "C-unwind" fn on_stream(kind: u8, bytes: *const u8, length: usize) {
    // SAFETY: a message of this kind has `length` bytes. The arguments are passed on unchanged.
    unsafe {
        // The message of a commit has the position at which its record ends.
        if kind == b'd'
            && holds_logical_slot()
            && let [b'w', rest @ ..] = std::slice::from_raw_parts(bytes, length)
            && let Some(lsn) = rest.first_chunk().copied().map(u64::from_be_bytes)
            && !confirmed::has(lsn)
        {
            wait(lsn);
        }
        if let (Some(next), Some(length)) = (NEXT.get(), counter::sent_bytes(kind, length)) {
            (next.put_without_blocking)(kind, bytes, length);
        }
    }
}

/// Waits for this position, or for the end of the flushed WAL if that is earlier.
#[pg_guard]
extern "C-unwind" fn wait(lsn: u64) {
    if !confirmed::is_needed() {
        // A standby gives its subscribers what it would show to a query.
        return closed::check();
    }
    // A shutdown waits for the senders of WAL, and nothing is confirmed after it has begun.
    let gives_up = || {
        pgrx::check_for_interrupts!();
        failover::is_closed()
    };
    if super::is_synchronous() && !confirmed::wait(lsn.min(failover::flush_lsn()), gives_up) {
        closed::end_session();
    }
}
