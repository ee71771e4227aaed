//! The node's data directory. Only one process can open it, and a copy of it is recognised.
//!
//! A base backup or a file copy also copies the node's identity, and possibly a half-written SQLite
//! file. Two nodes with the same identity could vote twice in one term. The directory therefore
//! stores its own device number, inode and path, and these are compared when it is opened. The
//! databases in the directory belong to the crate pgraft-store.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

pub(crate) mod access;

/// Reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A file system operation failed.
    #[error("{doing} {path}: {source}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Another process has locked the directory.
    #[error("data directory {0} is in use by another node process")]
    InUse(PathBuf),
}

/// An open data directory, locked against other processes.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    unclean: bool,
    /// Device, inode and path of the original directory, if this one is a copy.
    copy_of: Option<String>,
    lock: Lock,
}

/// Locks the data directory until the last clone is dropped. The log writer's thread holds a clone,
/// because it can outlive the node when the disk does not answer.
#[derive(Clone, Debug)]
pub(crate) struct Lock {
    _file: Arc<File>,
}

const HOME: &str = "home";
const LOCK: &str = "lock";
const MOVED: &str = "moved";
/// This file exists while a node runs. If it exists at a start, the last run did not end cleanly.
const RUNNING: &str = "running";
/// This file exists if a check found that state.db is damaged. It contains the generation, that is,
/// the number N of the damaged file `state-N.db`.
const STATE_DAMAGED: &str = "state-damaged";
/// The addresses of the other members, one per line. The member list itself is in state.db.
const MEMBERS: &str = "members";

impl DataDir {
    /// Creates the directory if it does not exist, sets its mode, locks it, and checks whether it
    /// is a copy.
    ///
    /// # Errors
    /// When the directory cannot be created, or is in use.
    pub(crate) fn open(path: &Path) -> Result<DataDir, DataDirError> {
        access::prepare(path).map_err(failed("create data directory", path))?;
        let lock = lock(path)?;
        let running = path.join(RUNNING);
        let mut dir =
            DataDir { path: path.to_owned(), unclean: running.exists(), copy_of: None, lock };
        dir.copy_of = dir.check_home()?;
        let made = File::create(&running).and_then(|file| file.sync_all());
        made.map_err(failed("create", &running))?;
        Ok(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn lock(&self) -> Lock {
        self.lock.clone()
    }

    /// Whether the last run did not end cleanly.
    pub(crate) fn unclean(&self) -> bool {
        self.unclean
    }

    /// Records that this run ended cleanly.
    pub(crate) fn closed(&self) {
        // If the file cannot be removed, the next start checks state.db once more than necessary.
        let _still_there = fs::remove_file(self.path.join(RUNNING));
    }

    /// Describes the original directory, if this one was a copy when it was opened.
    pub(crate) fn copy_of(&self) -> Option<&str> {
        self.copy_of.as_deref()
    }

    /// Records that the directory is not a copy, because it has the files of a new member.
    pub(crate) fn make_home(&self) -> Result<(), DataDirError> {
        self.write_home(&place(&self.path)?)
    }

    /// Returns the place of the original directory, if this one is a copy.
    fn check_home(&self) -> Result<Option<String>, DataDirError> {
        let here = place(&self.path)?;
        let (home, moved) = (self.path.join(HOME), self.path.join(MOVED));
        match fs::read_to_string(&home) {
            Ok(made) if made.trim_end() == here => {}
            Ok(made) if !moved.exists() && !same_place(&made, &here) => {
                return Ok(Some(made.trim().to_owned()));
            }
            Ok(_) => self.write_home(&here)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.write_home(&here)?,
            Err(error) => return Err(failed("read", &home)(error)),
        }
        // Delete the file that permits a move. Otherwise a later copy of the directory would
        // contain it and be accepted.
        remove(&self.path, MOVED).map_err(failed("remove", &moved))?;
        Ok(None)
    }

    fn write_home(&self, here: &str) -> Result<(), DataDirError> {
        replace(&self.path, HOME, here).map_err(failed("write", &self.path.join(HOME)))
    }
}

/// Writes `text` to a file of the directory. After a failure, the file has its old content.
pub(crate) fn replace(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.new"));
    let mut file = File::create(&temporary)?;
    writeln!(file, "{text}")?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// Deletes a file of the directory durably, if it exists.
pub(crate) fn remove(dir: &Path, name: &str) -> io::Result<()> {
    match fs::remove_file(dir.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(dir)?.sync_all()),
    }
}

/// Stores the addresses of the other members. If state.db is damaged, the node asks them for the
/// data.
pub(crate) fn store_members(dir: &Path, addresses: &[String]) -> io::Result<()> {
    if stored_members(dir) == addresses {
        Ok(())
    } else {
        replace(dir, MEMBERS, &addresses.join("\n"))
    }
}

/// The addresses that [`store_members`] has stored last.
pub(crate) fn stored_members(dir: &Path) -> Vec<String> {
    let text = fs::read_to_string(dir.join(MEMBERS)).unwrap_or_default();
    text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// Records that this generation of state.db is damaged.
pub(crate) fn mark_state_damaged(dir: &Path, generation: u64) -> io::Result<()> {
    let mut file = File::create(dir.join(STATE_DAMAGED))?;
    writeln!(file, "{generation}")?;
    file.sync_all()?;
    File::open(dir)?.sync_all()
}

/// Whether [`mark_state_damaged`] was called for this generation.
pub(crate) fn is_state_damaged(dir: &Path, generation: u64) -> bool {
    let remembered = fs::read_to_string(dir.join(STATE_DAMAGED));
    remembered.is_ok_and(|text| text.trim_end() == generation.to_string())
}

/// Deletes the record that state.db is damaged, after it was fetched or rebuilt.
pub(crate) fn clear_state_damaged(dir: &Path) -> io::Result<()> {
    remove(dir, STATE_DAMAGED)
}

/// Device, inode with the time of its creation, and path of a directory. The time is needed
/// because the root directories of different file systems can have the same inode number.
pub(super) fn place(path: &Path) -> Result<String, DataDirError> {
    let meta = fs::metadata(path).map_err(failed("inspect", path))?;
    let path = fs::canonicalize(path).map_err(failed("resolve", path))?;
    let created = meta.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let created = created.map_or(0, |age| age.as_nanos());
    Ok(format!("{} {}@{created} {}", meta.dev(), meta.ino(), path.display()))
}

/// A rename keeps the device number and the inode. A reboot can change the device number, but not
/// the inode or the path. A copy has another inode.
pub(super) fn same_place(made: &str, here: &str) -> bool {
    let place = |text: &str| {
        let mut words = text.trim_end().splitn(3, ' ').map(str::to_owned);
        (words.next(), words.next(), words.next())
    };
    let ((made_device, made_inode, made_path), (device, inode, path)) = (place(made), place(here));
    made_inode == inode && (made_device == device || made_path == path)
}

/// Returns an error if another process has locked the directory. Creates nothing.
pub(crate) fn check_unused(path: &Path) -> Result<(), DataDirError> {
    if path.join(LOCK).exists() { lock(path).map(drop) } else { Ok(()) }
}

fn lock(path: &Path) -> Result<Lock, DataDirError> {
    let name = path.join(LOCK);
    let mut options = OpenOptions::new();
    let file = options.create(true).truncate(false).write(true).open(&name);
    let file = file.map_err(failed("open", &name))?;
    match file.try_lock() {
        Ok(()) => Ok(Lock { _file: Arc::new(file) }),
        Err(fs::TryLockError::WouldBlock) => Err(DataDirError::InUse(path.to_owned())),
        Err(fs::TryLockError::Error(error)) => Err(failed("lock", &name)(error)),
    }
}

fn failed(doing: &'static str, path: &Path) -> impl Fn(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::Io { doing, path: path.clone(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopening_works_and_a_second_process_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let first = DataDir::open(&path).unwrap();
        assert!(matches!(DataDir::open(&path), Err(DataDirError::InUse(_))));
        assert!(!first.unclean(), "there was no run before");
        drop(first);
        let second = DataDir::open(&path).unwrap();
        assert!(second.unclean(), "the first run was not closed");
        second.closed();
        drop(second);
        assert!(!DataDir::open(&path).unwrap().unclean());
    }

    #[test]
    fn the_stored_members_are_replaced() {
        let folder = tempfile::tempdir().unwrap();
        assert!(stored_members(folder.path()).is_empty());
        for addresses in [vec!["a:1".to_owned(), "b:2".to_owned()], vec!["c:3".to_owned()], vec![]]
        {
            store_members(folder.path(), &addresses).unwrap();
            assert_eq!(stored_members(folder.path()), addresses);
        }
    }

    #[test]
    fn a_renamed_directory_is_still_the_original() {
        let folder = tempfile::tempdir().unwrap();
        let (old, new) = (folder.path().join("old"), folder.path().join("new"));
        drop(DataDir::open(&old).unwrap());
        fs::rename(&old, &new).unwrap();
        assert_eq!(DataDir::open(&new).unwrap().copy_of(), None);
    }

    #[test]
    fn a_copy_is_refused_until_the_operator_says_that_it_was_moved() {
        let folder = tempfile::tempdir().unwrap();
        let (old, new) = (folder.path().join("old"), folder.path().join("new"));
        drop(DataDir::open(&old).unwrap());
        fs::create_dir(&new).unwrap();
        fs::copy(old.join(HOME), new.join(HOME)).unwrap();
        assert!(DataDir::open(&new).unwrap().copy_of().is_some());
        File::create(new.join(MOVED)).unwrap();
        assert_eq!(DataDir::open(&new).unwrap().copy_of(), None);
        assert!(!new.join(MOVED).exists(), "the permission is for one start");
        File::create(new.join(MOVED)).unwrap();
        DataDir::open(&new).unwrap();
        assert!(!new.join(MOVED).exists(), "also if it was not necessary");
    }
}
