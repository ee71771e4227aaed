//! Settings of the SQLite library. They are made at run time, because a crate cannot pass compiler
//! flags to a dependency.
//!
//! SQLite calls `fsync` unless it is compiled with `HAVE_FDATASYNC`. `fdatasync` is as safe, and
//! faster because it does not write the modification time. This matters for the WAL of raft.db,
//! which is synced for each commit. SQLite does not reveal its descriptor, so the VFS in this file
//! opens the WAL a second time. That is safe only for a WAL: closing a descriptor drops all POSIX
//! locks of the process on the file, and SQLite locks the database file, never its WAL.

#![expect(unsafe_code, reason = "SQLite's VFS is a C interface")]

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr;
use std::sync::Once;
use std::sync::atomic::{AtomicPtr, Ordering};

use libsqlite3_sys as ffi;

const VFS: &CStr = c"pgraft";
const LOG_WAL: &str = "raft.db-wal";

/// SQLite's own VFS for Unix.
static SYSTEM: AtomicPtr<ffi::sqlite3_vfs> = AtomicPtr::new(ptr::null_mut());

/// Initialises SQLite, and returns the name of the VFS for the files of the operating system.
pub(crate) fn initialised_vfs() -> &'static CStr {
    static INITIALISED: Once = Once::new();
    INITIALISED.call_once(|| {
        // SAFETY: the option takes one int. SQLite's own VFS is never unregistered, and the copy is
        // never freed.
        let code = unsafe {
            // With statistics, all threads take the same lock for each allocation. SQLite refuses
            // the call if another part of the program has initialised it; that only costs time.
            ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0 as c_int);
            let system = ffi::sqlite3_vfs_find(c"unix".as_ptr());
            let methods = *system.as_ref().expect("SQLite has a VFS for Unix");
            SYSTEM.store(system, Ordering::Release);
            let vfs = ffi::sqlite3_vfs { zName: VFS.as_ptr(), xOpen: Some(open), ..methods };
            ffi::sqlite3_vfs_register(Box::leak(Box::new(vfs)), 0)
        };
        assert_eq!(code, ffi::SQLITE_OK, "SQLite takes a VFS");
    });
    VFS
}

/// The open WAL of raft.db. The field `pMethods` of SQLite's file points to it.
#[repr(C)]
struct LogWal {
    /// The methods of SQLite, except for [`sync`] and [`close`]. This must be the first field.
    methods: ffi::sqlite3_io_methods,
    system: &'static ffi::sqlite3_io_methods,
    /// It is opened before the first write, so the kernel reports every failed write to it.
    descriptor: File,
    was_synced: bool,
}

/// The method `xOpen`.
unsafe extern "C" fn open(
    _vfs: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    result_flags: *mut c_int,
) -> c_int {
    let vfs = SYSTEM.load(Ordering::Acquire);
    // SAFETY: `vfs` was stored before this VFS was registered. The other arguments are SQLite's.
    let code = unsafe { method((*vfs).xOpen)(vfs, name, file, flags, result_flags) };
    if code != ffi::SQLITE_OK || flags & ffi::SQLITE_OPEN_WAL == 0 {
        return code;
    }
    // SAFETY: a WAL has a null-terminated name.
    let path = Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()));
    // Without a second descriptor, SQLite syncs the file itself.
    if path.ends_with(LOG_WAL)
        && let Ok(descriptor) = File::options().write(true).open(path)
    {
        // SAFETY: the file is open, so it points to one of SQLite's static tables of methods.
        let system = unsafe { &*(*file).pMethods };
        let methods = ffi::sqlite3_io_methods { xSync: Some(sync), xClose: Some(close), ..*system };
        let wal = Box::new(LogWal { methods, system, descriptor, was_synced: false });
        // SAFETY: the box begins with the methods, and lives until `close`.
        unsafe { (*file).pMethods = Box::into_raw(wal).cast() };
    }
    code
}

/// The method `xSync` of the WAL.
unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: only `open` installs this method. One thread at a time uses a connection.
    let wal = unsafe { &mut *(*file).pMethods.cast::<LogWal>().cast_mut() };
    if wal.was_synced {
        return wal.descriptor.sync_data().map_or(ffi::SQLITE_IOERR_FSYNC, |()| ffi::SQLITE_OK);
    }
    // At the first sync of a WAL, SQLite also syncs the directory, in which the file may be new.
    // SAFETY: SQLite's method gets the file that SQLite's VFS has opened.
    let code = unsafe { method(wal.system.xSync)(file, flags) };
    wal.was_synced = code == ffi::SQLITE_OK;
    code
}

/// The method `xClose` of the WAL.
unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: only `open` installs this method, and SQLite closes a file once.
    unsafe {
        let wal = Box::from_raw((*file).pMethods.cast::<LogWal>().cast_mut());
        (*file).pMethods = wal.system;
        method(wal.system.xClose)(file)
    }
}

fn method<F>(method: Option<F>) -> F {
    method.expect("SQLite's VFS has xOpen, xSync and xClose")
}
