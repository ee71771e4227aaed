//! Seeds SQLite's random number generator.
//!
//! SQLite takes the salts of a WAL from one generator per process. It seeds this generator from the
//! default VFS at the first use. This module replaces the default VFS by a copy whose `xRandomness`
//! uses our seed, and then resets the generator. Files opened without a VFS name work as before.
#![expect(unsafe_code, reason = "SQLite's VFS is a C interface")]

use std::ffi::{c_char, c_int};
use std::ptr;
use std::sync::{Mutex, Once, PoisonError};

use libsqlite3_sys as ffi;
use pgraft_random::Rng;

use crate::vfs::initialise_sqlite;

static RNG: Mutex<Rng> = Mutex::new(Rng::new(0));
static REGISTERED: Once = Once::new();

/// Makes SQLite's random numbers reproducible from now on: the same seed and the same sequence of
/// calls write the same bytes to all files.
///
/// The generator is shared by the whole process. The results are reproducible only if all disks are
/// used by one thread, or by several threads in a fixed order.
pub fn seed_sqlite_randomness(seed: u64) {
    *RNG.lock().unwrap_or_else(PoisonError::into_inner) = Rng::new(seed);
    REGISTERED.call_once(register);
    // SAFETY: a request for zero bytes with a null pointer resets SQLite's generator.
    unsafe { ffi::sqlite3_randomness(0, ptr::null_mut()) };
}

fn register() {
    initialise_sqlite();
    // SAFETY: the default VFS is never unregistered here, so the pointers in the copy stay valid.
    // The copy and its name are never freed.
    let code = unsafe {
        let mut vfs = *ffi::sqlite3_vfs_find(ptr::null());
        vfs.pNext = ptr::null_mut();
        vfs.zName = c"seeded".as_ptr();
        vfs.xRandomness = Some(x_randomness);
        ffi::sqlite3_vfs_register(Box::leak(Box::new(vfs)), 1)
    };
    assert_eq!(code, ffi::SQLITE_OK, "SQLite takes a VFS");
}

unsafe extern "C" fn x_randomness(
    _: *mut ffi::sqlite3_vfs,
    bytes: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: SQLite passes a buffer of `bytes` bytes.
    let out = unsafe { std::slice::from_raw_parts_mut(out.cast::<u8>(), bytes as usize) };
    RNG.lock().unwrap_or_else(PoisonError::into_inner).fill(out);
    bytes
}
