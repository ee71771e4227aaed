//! The wait event `PgraftLock`, which `pg_stat_activity` shows while a session waits for a lock.
//!
//! Before PostgreSQL 17, an extension can name only wait events of the type `LWLock`. So there the
//! event is that of a lightweight lock which nobody takes.

use std::ffi::CStr;

use pgrx::prelude::*;

const NAME: &CStr = c"PgraftLock";

/// Requests the shared memory.
#[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16")))]
pub(crate) fn request() {}

#[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16")))]
pub(super) fn number() -> u32 {
    // SAFETY: called on the backend's thread. All processes get the same number for the name.
    unsafe { pg_sys::WaitEventExtensionNew(NAME.as_ptr()) }
}

/// Requests the shared memory.
#[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16"))]
#[expect(unexpected_cfgs, reason = "the macro also knows PostgreSQL 13")]
pub(crate) fn request() {
    // SAFETY: no other lock has this name.
    static UNUSED: pgrx::PgLwLock<i32> = unsafe { pgrx::PgLwLock::new(NAME) };
    pgrx::pg_shmem_init!(UNUSED);
}

#[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16"))]
pub(super) fn number() -> u32 {
    // SAFETY: `request` has asked for the lock, which stays in shared memory.
    let tranche = unsafe { (*pg_sys::GetNamedLWLockTranche(NAME.as_ptr())).lock.tranche };
    pg_sys::PG_WAIT_LWLOCK | u32::from(tranche)
}
