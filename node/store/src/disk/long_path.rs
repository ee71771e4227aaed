//! Data directories whose path is longer than SQLite permits.
//!
//! SQLite opens no file whose path has more than 512 bytes after it has resolved symbolic links.
//! Such a directory is therefore opened once, and then named `/proc/self/fd/N`. Its databases use a
//! VFS that does not resolve this path.

use std::ffi::{CStr, CString, c_char, c_int};
use std::fs::{self, File};
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};
use std::sync::Once;

use libsqlite3_sys as ffi;

use crate::Disk;
use crate::disk::call_vfs;

/// The longest path of a directory that leaves room for the names of SQLite's files.
const DIRECTORY_BYTES_MAX: usize = 450;
const DESCRIPTORS: &str = "/proc/self/fd";
const VFS: &CStr = c"pgraft-long-path";

/// A path of the directory that is short enough for SQLite.
pub(crate) fn shortened(dir: PathBuf) -> PathBuf {
    let is_long = |path: &Path| path.as_os_str().len() > DIRECTORY_BYTES_MAX;
    if !is_long(&dir) && !fs::canonicalize(&dir).is_ok_and(|real| is_long(&real)) {
        return dir;
    }
    // The descriptor is never closed: a thread that waits for the disk can outlive its node, and
    // must not find another directory under this number.
    File::open(&dir).map_or(dir, |open| Path::new(DESCRIPTORS).join(open.into_raw_fd().to_string()))
}

/// The name of the VFS that opens the databases of `disk`, if its path was shortened.
pub(crate) fn vfs_for(disk: &Disk) -> Option<CString> {
    static REGISTERED: Once = Once::new();
    if disk.vfs.is_some() || !disk.dir.starts_with(DESCRIPTORS) {
        return None;
    }
    REGISTERED.call_once(|| {
        let code = call_vfs(disk, |system| {
            let (name, full_path) = (VFS.as_ptr(), Some(copy_path as _));
            let vfs = ffi::sqlite3_vfs { zName: name, xFullPathname: full_path, ..*system };
            // SAFETY: the VFS is never freed. Its other methods are those of the system's VFS, with
            // their own data.
            #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
            unsafe {
                ffi::sqlite3_vfs_register(Box::leak(Box::new(vfs)), 0)
            }
        });
        assert_eq!(code, ffi::SQLITE_OK, "SQLite is initialised");
    });
    Some(VFS.to_owned())
}

/// The method `xFullPathname`: returns the path as it is.
#[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
unsafe extern "C" fn copy_path(
    _vfs: *mut ffi::sqlite3_vfs,
    path: *const c_char,
    bytes: c_int,
    result: *mut c_char,
) -> c_int {
    // SAFETY: SQLite passes a null-terminated path.
    let length = unsafe { CStr::from_ptr(path) }.count_bytes() + 1;
    if usize::try_from(bytes).is_ok_and(|bytes| length <= bytes) {
        // SAFETY: `result` is another buffer, with room for `bytes` bytes.
        unsafe { std::ptr::copy_nonoverlapping(path, result, length) };
        return ffi::SQLITE_OK;
    }
    ffi::SQLITE_CANTOPEN
}
