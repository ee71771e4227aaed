//! Rewrites a file with its own content and syncs it, so that everything this process reads is
//! durable.
//!
//! After a failed fsync, possibly in an earlier process, the page cache may contain data that is
//! not on the disk. The kernel has marked these pages as clean, so no later fsync writes them.
//! Writing the same bytes again marks the pages as dirty.

use std::path::Path;
use std::ptr;

use libsqlite3_sys as ffi;

use crate::disk::{c_path, call_vfs, code_fault};
use crate::{Disk, Fault};

/// Bytes per read and write. The unix VFS of SQLite masks the size of a write with 0x1ffff. A write
/// of 1 MiB would become a write of 0 bytes, which SQLite reports as a full disk.
const BLOCK_BYTES: usize = 64 << 10;
const _: () = assert!(BLOCK_BYTES <= 0x1_ffff);

/// Rewrites the WAL of `database`. The caller must hold the lock that excludes other writers.
pub(crate) fn rewrite_wal(disk: &Disk, database: &Path) -> Result<(), Fault> {
    let operation = "rewrite the WAL";
    let mut name = database.as_os_str().to_owned();
    name.push("-wal");
    let path = Path::new(&name);
    if !disk.file_exists(path)? {
        return Ok(());
    }
    let code = call_vfs(disk, |vfs| {
        let flags = ffi::SQLITE_OPEN_READWRITE | ffi::SQLITE_OPEN_WAL;
        match RawFile::open(vfs, path, flags) {
            Ok(mut file) => file.rewrite().err().unwrap_or(ffi::SQLITE_OK),
            Err(code) => code,
        }
    });
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(code_fault(operation, path, code)) }
}

/// A file opened directly through a SQLite VFS.
struct RawFile {
    /// Memory for the `sqlite3_file` structure of the VFS. The type u64 provides the alignment.
    memory: Vec<u64>,
    /// The file name. SQLite requires that it lives as long as the file.
    name: std::ffi::CString,
}

impl RawFile {
    fn open(vfs: &ffi::sqlite3_vfs, path: &Path, flags: i32) -> Result<RawFile, i32> {
        let bytes = usize::try_from(vfs.szOsFile).expect("a size");
        let name = c_path(path);
        let mut file = RawFile { memory: vec![0; bytes.div_ceil(8)], name };
        let open = vfs.xOpen.expect("every SQLite VFS has xOpen");
        let (this, name) = (ptr::from_ref(vfs).cast_mut(), file.name.as_ptr());
        // SAFETY: the memory has the size that the VFS requires and is zeroed. The name ends in NUL
        // and lives in `file`.
        #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
        let code = unsafe { open(this, name, file.handle(), flags, ptr::null_mut()) };
        if code == ffi::SQLITE_OK { Ok(file) } else { Err(code) }
    }

    fn handle(&mut self) -> *mut ffi::sqlite3_file {
        self.memory.as_mut_ptr().cast()
    }

    /// The I/O functions of the file. `None` if opening it failed.
    fn methods(&mut self) -> Option<&'static ffi::sqlite3_io_methods> {
        // SAFETY: a VFS sets the field to NULL or to a table that is never freed.
        #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
        unsafe {
            (*self.handle()).pMethods.as_ref()
        }
    }

    /// Rewrites and syncs the file. The error is a result code of SQLite.
    fn rewrite(&mut self) -> Result<(), i32> {
        let methods = self.methods().expect("an open file has methods");
        let (size, read) = (methods.xFileSize.expect("has"), methods.xRead.expect("has"));
        let (write, sync) = (methods.xWrite.expect("has"), methods.xSync.expect("has"));
        let done = |code| if code == ffi::SQLITE_OK { Ok(()) } else { Err(code) };
        let mut total: i64 = 0;
        // SAFETY: the file is open; `total` outlives the call.
        #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
        done(unsafe { size(self.handle(), &raw mut total) })?;
        let mut block = vec![0_u8; BLOCK_BYTES];
        let mut at = 0;
        while at < total {
            let bytes = usize::try_from(total - at).map_or(BLOCK_BYTES, |n| n.min(BLOCK_BYTES));
            let count = i32::try_from(bytes).expect("BLOCK_BYTES fits i32");
            let buffer = block.as_mut_ptr().cast::<core::ffi::c_void>();
            // SAFETY: the file is open and the buffer holds at least `count` bytes.
            #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
            unsafe {
                done(read(self.handle(), buffer, count, at))?;
                done(write(self.handle(), buffer, count, at))?;
            }
            at += i64::from(count);
        }
        // SAFETY: the file is open.
        #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
        done(unsafe { sync(self.handle(), ffi::SQLITE_SYNC_NORMAL) })
    }
}

impl Drop for RawFile {
    fn drop(&mut self) {
        if let Some(close) = self.methods().and_then(|methods| methods.xClose) {
            // SAFETY: the file is open and is not used again.
            #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
            unsafe {
                close(self.handle());
            }
        }
    }
}
