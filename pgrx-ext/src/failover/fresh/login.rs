//! A login must not succeed or fail because of an old catalog.
//!
//! libpq tries the next host only before it has heard of a successful login. But the settings of
//! the role and of the connection, which can allow old data, are read later. So without a proof,
//! that message is held back.

use std::ffi::c_int;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgrx::pg_sys::SysCacheIdentifier::{AUTHMEMROLEMEM, AUTHOID};
use pgrx::prelude::*;

use pgraft_fresh_session::Refusal;

use super::{interrupts, refusal, settings, state, wait};

/// Less than the usual `connect_timeout` of 2 seconds.
const WAIT_MAX: Duration = Duration::from_millis(1_500);

static ROLE_CHANGES: AtomicU64 = AtomicU64::new(0);
static IS_HELD: AtomicBool = AtomicBool::new(false);
static HELD: Mutex<Vec<(u8, Vec<u8>)>> = Mutex::new(Vec::new());

/// Called by the postmaster, because a session has no hook before it checks the password.
pub(crate) fn install() {
    unsafe extern "C-unwind" fn on_change(_: pg_sys::Datum, _: c_int, _: u32) {
        ROLE_CHANGES.fetch_add(1, Relaxed);
    }
    for cache in [AUTHOID, AUTHMEMROLEMEM].map(u32::cast_signed) {
        // SAFETY: the library is never unloaded.
        unsafe {
            pg_sys::CacheRegisterSyscacheCallback(cache, Some(on_change), pg_sys::Datum::null())
        };
    }
}

/// Called after the check of the password, whatever its result. The caller needs `#[pg_guard]`.
pub(crate) fn prove() {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let Some(fence) = state::fence().filter(|_| !unsafe { pg_sys::am_walsender }) else { return };
    if state::is_leased(fence) {
        return;
    }
    let stays_behind = fence.covered.get() > 0 && !fence.keeps_up();
    let limit = if stays_behind { Duration::ZERO } else { WAIT_MAX.min(settings::timeout()) };
    let result = wait::for_proof(fence, limit, interrupts::as_usual);
    state::refresh(fence);
    IS_HELD.store(result.is_err() || role_changes() > 0, Relaxed);
    // For triggers on the login.
    state::change(|session| session.on_waited(result));
}

pub(super) fn role_changes() -> u64 {
    ROLE_CHANGES.load(Relaxed)
}

pub(crate) fn is_held() -> bool {
    IS_HELD.load(Relaxed)
}

pub(crate) fn hold(kind: u8, body: &[u8]) {
    HELD.lock().unwrap_or_else(PoisonError::into_inner).push((kind, body.to_vec()));
}

/// Why the result of the login must not be sent.
pub(crate) fn doubt() -> Option<Refusal> {
    (is_held() && !settings::allows_old_reads()).then_some(Refusal::Behind)
}

/// Ends the session, or returns the messages that were held back.
pub(crate) fn finish() -> Vec<(u8, Vec<u8>)> {
    if let Some(why) = doubt() {
        refusal::raise(&why);
    }
    IS_HELD.store(false, Relaxed);
    std::mem::take(&mut HELD.lock().unwrap_or_else(PoisonError::into_inner))
}
