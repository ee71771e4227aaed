//! On a standby with fresh reads, a login must not succeed or fail because of an old catalog, such
//! as a replaced password. So it waits for a *proof*: the standby has replayed all commits that
//! were acknowledged before. It need not wait during a *read lease*, when commits wait for this
//! standby.
//!
//! If the wait fails, or roles have changed meanwhile, the login is refused unless the session
//! allows old data. But PostgreSQL reads the settings of the role and of the connection only after
//! it has sent AuthenticationOk, and after that message libpq no longer tries its next host. So the
//! messages of such a login are held back until the settings are known.

use std::ffi::c_int;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgrx::pg_sys::SysCacheIdentifier::{AUTHMEMROLEMEM, AUTHOID};
use pgrx::prelude::*;

use pgraft_fresh_session::ReadRefusal;

use super::{interrupts, refusal, settings, state, wait};

/// How long a login waits. This is less than the usual `connect_timeout` of 2 seconds.
const WAIT_MAX: Duration = Duration::from_millis(1_500);

/// How many invalidations of roles and their memberships this process has seen.
static ROLE_CHANGES: AtomicU64 = AtomicU64::new(0);
static IS_HELD: AtomicBool = AtomicBool::new(false);
/// The type and the body of each message that is held back.
static HELD: Mutex<Vec<(u8, Vec<u8>)>> = Mutex::new(Vec::new());

/// Starts to count the changes of roles. The postmaster calls this, because a session has no hook
/// before it checks the password.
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

/// Waits for the proof. Called after the check of the password, whatever its result. The caller
/// needs `#[pg_guard]`.
pub(crate) fn prove() {
    // The fence is the memory shared with `pgraft run`. A session that is exempt gets none.
    let Some(fence) = state::fence() else { return };
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let is_wal_sender = unsafe { pg_sys::am_walsender };
    if is_wal_sender || state::is_leased(fence) {
        return;
    }
    // A standby that has been up to date, but is now seconds behind, is not worth a wait.
    // `covered` is the time up to which it has replayed all commits, and 0 at first.
    let stays_behind = fence.covered.get() > 0 && !fence.keeps_up();
    let limit = if stays_behind { Duration::ZERO } else { WAIT_MAX.min(settings::timeout()) };
    let result = wait::for_proof(fence, limit, interrupts::process_normally);
    state::refresh_catalog(fence);
    // The count begins at 0 in each session. Any change may have come after the password check.
    IS_HELD.store(result.is_err() || role_changes() > 0, Relaxed);
    // Event triggers on the login use this proof.
    state::update_session(|session| session.on_waited(result));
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

/// The error that must replace the result of the login, if there is one.
pub(crate) fn pending_refusal() -> Option<ReadRefusal> {
    (is_held() && !settings::allows_old_reads()).then_some(ReadRefusal::Behind)
}

/// Ends the session, or returns the messages that were held back.
pub(crate) fn finish() -> Vec<(u8, Vec<u8>)> {
    if let Some(why) = pending_refusal() {
        refusal::raise(&why);
    }
    IS_HELD.store(false, Relaxed);
    std::mem::take(&mut HELD.lock().unwrap_or_else(PoisonError::into_inner))
}
