//! The data directory, and operations on whole database files.
//!
//! Files are looked up and deleted through the SQLite VFS of the databases, so that a simulated
//! disk handles these calls too.

pub(crate) mod ballast;
pub(crate) mod long_path;
pub(crate) mod rewrite;

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr;

use libsqlite3_sys as ffi;

use crate::limits::GENERATIONS_PROBED_MAX;
use crate::{Fault, sqlite};

const LOG_NAME: &str = "raft.db";
const STATE_PREFIX: &str = "state-";
const STATE_SUFFIX: &str = ".db";
/// Suffixes of the files that SQLite creates next to a database.
const SIDE_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// The data directory of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// Path of the directory. It must exist.
    pub dir: PathBuf,
    /// Name of a registered SQLite VFS. `None` uses the files of the operating system.
    pub vfs: Option<String>,
}

impl Disk {
    /// A data directory on the disk of the operating system. If its path is too long for SQLite,
    /// `dir` is a short path of the same directory.
    pub fn new(dir: impl Into<PathBuf>) -> Disk {
        Disk { dir: long_path::shortened(dir.into()), vfs: None }
    }

    pub(crate) fn log_path(&self) -> PathBuf {
        self.dir.join(LOG_NAME)
    }

    pub(crate) fn state_path(&self, generation: u64) -> PathBuf {
        self.dir.join(format!("{STATE_PREFIX}{generation}{STATE_SUFFIX}"))
    }

    /// The name of the VFS. The first call initialises SQLite.
    pub(crate) fn vfs_name(&self) -> CString {
        let real = sqlite::initialised_vfs();
        match &self.vfs {
            Some(name) => CString::new(name.as_str()).expect("a VFS name has no NUL"),
            None => real.to_owned(),
        }
    }

    /// Whether the file exists.
    pub(crate) fn file_exists(&self, path: &Path) -> Result<bool, Fault> {
        let name = c_path(path);
        let mut found = 0;
        let code = call_vfs(self, |vfs| {
            let access = vfs_method(vfs.xAccess);
            let this = ptr::from_ref(vfs).cast_mut();
            // SAFETY: `vfs` stays registered while the process runs; `name` and `found` outlive the
            // call.
            #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
            unsafe {
                access(this, name.as_ptr(), ffi::SQLITE_ACCESS_EXISTS, &raw mut found)
            }
        });
        if code == ffi::SQLITE_OK {
            Ok(found != 0)
        } else {
            Err(code_fault("look for the file", path, code))
        }
    }

    /// Deletes a database and the files that SQLite created next to it. Missing files are not an
    /// error.
    ///
    /// The database is deleted first, with an fsync. If the process or the power fails after that,
    /// SQLite deletes the remaining files when it creates the database again. In the other order, a
    /// failure could leave a database without its WAL. SQLite would open it, although the newest
    /// changes are missing.
    pub(crate) fn remove_database(&self, path: &Path) -> Result<(), Fault> {
        self.remove_file(path, true)?;
        for suffix in SIDE_SUFFIXES {
            let mut name = path.as_os_str().to_owned();
            name.push(suffix);
            self.remove_file(Path::new(&name), false)?;
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path, sync: bool) -> Result<(), Fault> {
        let code = self.delete(path, sync);
        if matches!(code, ffi::SQLITE_OK | ffi::SQLITE_IOERR_DELETE_NOENT) {
            Ok(())
        } else {
            Err(code_fault("delete the file", path, code))
        }
    }

    /// Makes the creation and deletion of files durable.
    pub(crate) fn sync_directory(&self) -> Result<(), Fault> {
        let operation = "fsync the data directory";
        if self.vfs.is_none() {
            return File::open(&self.dir)
                .and_then(|dir| dir.sync_all())
                .map_err(|error| io_fault(operation, &self.dir, error));
        }
        // A SQLite VFS can sync the directory only as part of a deletion. The file need not exist.
        match self.delete(&self.dir.join("directory-sync"), true) {
            ffi::SQLITE_OK | ffi::SQLITE_IOERR_DELETE_NOENT => Ok(()),
            code => Err(code_fault(operation, &self.dir, code)),
        }
    }

    fn delete(&self, path: &Path, sync: bool) -> i32 {
        let name = c_path(path);
        call_vfs(self, |vfs| {
            let delete = vfs_method(vfs.xDelete);
            let this = ptr::from_ref(vfs).cast_mut();
            // SAFETY: as in `file_exists`.
            #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
            unsafe {
                delete(this, name.as_ptr(), i32::from(sync))
            }
        })
    }

    /// All generations that have at least one file, in ascending order.
    pub(crate) fn generations(&self) -> Result<Vec<u64>, Fault> {
        if self.vfs.is_some() {
            return self.generations_by_probing();
        }
        let operation = "list the data directory";
        let listing =
            std::fs::read_dir(&self.dir).map_err(|error| io_fault(operation, &self.dir, error))?;
        let mut found = Vec::new();
        for item in listing {
            let item = item.map_err(|error| io_fault(operation, &self.dir, error))?;
            found.extend(item.file_name().to_str().and_then(generation_of));
        }
        found.sort_unstable();
        found.dedup();
        Ok(found)
    }

    fn generations_by_probing(&self) -> Result<Vec<u64>, Fault> {
        let mut found = Vec::new();
        for generation in 0..GENERATIONS_PROBED_MAX {
            let database = self.state_path(generation);
            let mut any = self.file_exists(&database)?;
            for suffix in SIDE_SUFFIXES {
                let mut name = database.as_os_str().to_owned();
                name.push(suffix);
                any |= self.file_exists(Path::new(&name))?;
            }
            if any {
                found.push(generation);
            }
        }
        Ok(found)
    }
}

/// Deletes all generations of state.db except `keep`. Call this at startup and after a snapshot was
/// installed, when no connection to another generation is open.
///
/// # Errors
/// When the directory cannot be read or a file cannot be deleted.
pub fn remove_other_generations(disk: &Disk, keep: u64) -> Result<(), Fault> {
    remove_generations(disk, |generation| generation != keep)
}

/// Deletes all generations of state.db below `keep`. A newer generation that is being received
/// stays.
///
/// # Errors
/// When the directory cannot be read or a file cannot be deleted.
pub fn remove_older_generations(disk: &Disk, keep: u64) -> Result<(), Fault> {
    remove_generations(disk, |generation| generation < keep)
}

fn remove_generations(disk: &Disk, goes: impl Fn(u64) -> bool) -> Result<(), Fault> {
    let mut removed = false;
    for generation in disk.generations()? {
        if goes(generation) {
            disk.remove_database(&disk.state_path(generation))?;
            removed = true;
        }
    }
    if removed { disk.sync_directory() } else { Ok(()) }
}

/// Parses the generation from a file name: 12 from `state-12.db` and `state-12.db-wal`. Names with
/// other spellings, such as `state-012.db`, are ignored.
fn generation_of(name: &str) -> Option<u64> {
    let database =
        SIDE_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name);
    let digits = database.strip_prefix(STATE_PREFIX)?.strip_suffix(STATE_SUFFIX)?;
    let generation: u64 = digits.parse().ok()?;
    (generation.to_string() == digits).then_some(generation)
}

pub(crate) fn c_path(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).expect("a path has no NUL")
}

fn vfs_method<F>(method: Option<F>) -> F {
    method.expect("every SQLite VFS has xAccess and xDelete")
}

pub(crate) fn call_vfs(disk: &Disk, call: impl FnOnce(&ffi::sqlite3_vfs) -> i32) -> i32 {
    let name = disk.vfs_name();
    // SAFETY: the name ends in NUL. The program never unregisters a VFS, so the reference stays
    // valid.
    #[expect(unsafe_code, reason = "SQLite's VFS is a C interface")]
    let vfs = unsafe { ffi::sqlite3_vfs_find(name.as_ptr()).as_ref() };
    call(vfs.expect("the VFS of a Disk is registered before the Disk is used"))
}

fn io_fault(operation: &'static str, path: &Path, error: io::Error) -> Fault {
    Fault::Io { operation, path: path.to_owned(), source: Box::new(error) }
}

pub(crate) fn code_fault(operation: &'static str, path: &Path, code: i32) -> Fault {
    Fault::sqlite(operation, path, rusqlite::Error::SqliteFailure(ffi::Error::new(code), None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_names_are_taken_literally() {
        assert_eq!(generation_of("state-12.db"), Some(12));
        assert_eq!(generation_of("state-0.db-wal"), Some(0));
        for foreign in ["state-012.db", "state-.db", "state-1.db.old", "raft.db", "state--1.db"] {
            assert_eq!(generation_of(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn other_generations_are_removed_with_their_side_files() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["state-1.db", "state-2.db", "state-2.db-wal", "state-3.db-shm", "raft.db"];
        for name in names {
            File::create(dir.path().join(name)).unwrap();
        }
        remove_other_generations(&Disk::new(dir.path()), 1).unwrap();
        let mut left: Vec<_> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|item| item.unwrap().file_name().into_string().unwrap())
            .collect();
        left.sort();
        assert_eq!(left, ["raft.db", "state-1.db"]);
    }
}
