//! Reserves disk space in a ballast file, and decides what the node does when the disk is full.
//!
//! Not here: the transfer of leadership (the driver), and the repeated writes
//! (`node/core/src/consensus/log_writer.rs`). The caller supplies the time.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use pgraft_random::Rng;
use rustix::fs::FallocateFlags;

use crate::limits::{BALLAST_BYTES, BALLAST_FREE_FACTOR, FULL_RETRY_MS_MIN, FULL_STOP_MS};
use crate::{Disk, Fault, OpenError};

const NAME: &str = "ballast";

/// The ballast file. Deleting it frees space when the disk is full. A simulated disk has none.
#[derive(Debug)]
pub struct Ballast {
    path: PathBuf,
    held: bool,
}

impl Ballast {
    /// Creates the ballast file of [`BALLAST_BYTES`] if at least [`BALLAST_FREE_FACTOR`] times as
    /// much space is free. Uses the file of an earlier start if there is one.
    ///
    /// # Errors
    /// When the disk fails. Too little free space is not an error: the node then runs without
    /// ballast.
    pub fn open(disk: &Disk) -> Result<Ballast, Fault> {
        Ballast::open_sized(disk, BALLAST_BYTES)
    }

    fn open_sized(disk: &Disk, bytes: u64) -> Result<Ballast, Fault> {
        let path = disk.dir.join(NAME);
        if disk.vfs.is_some() {
            return Ok(Ballast { path, held: false });
        }
        let fault = |source: io::Error| Fault::Io {
            operation: "create the ballast file",
            path: path.clone(),
            source: Box::new(source),
        };
        let present = match fs::metadata(&path) {
            Ok(found) => found.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(fault(error)),
        };
        if present == bytes {
            return Ok(Ballast { path, held: true });
        }
        remove(&path).map_err(fault)?;
        if free_bytes(&disk.dir).map_err(fault)? < bytes.saturating_mul(BALLAST_FREE_FACTOR) {
            return Ok(Ballast { path, held: false });
        }
        match fill(&path, bytes) {
            Ok(()) => Ok(Ballast { path, held: true }),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                remove(&path).map_err(fault)?;
                Ok(Ballast { path, held: false })
            }
            Err(error) => Err(fault(error)),
        }
    }

    /// Whether the ballast file exists, so that its space can be released.
    pub fn held(&self) -> bool {
        self.held
    }

    /// Deletes the ballast file. A later start creates it again if enough space is free.
    ///
    /// # Errors
    /// When the file cannot be deleted.
    pub fn release(&mut self) -> Result<(), Fault> {
        self.held = false;
        remove(&self.path).map_err(|source| Fault::Io {
            operation: "delete the ballast file",
            path: self.path.clone(),
            source: Box::new(source),
        })
    }
}

/// Opens a database with `open`. This copies its WAL into the database file, which needs space. If
/// the disk is full, deletes the ballast file and tries once more.
pub(crate) fn open_with_ballast<T>(
    disk: &Disk,
    open: impl Fn() -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    match open() {
        Err(OpenError::Fault(fault)) if fault.is_full() && disk.vfs.is_none() => {
            tracing::warn!(%fault, "deleting the ballast file, and trying again");
            Ballast { path: disk.dir.join(NAME), held: true }.release()?;
            open()
        }
        outcome => outcome,
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Creates a file of this size, for which the file system reserves all space.
fn fill(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).open(path)?;
    // Some file systems cannot reserve space without data, for example ZFS.
    if rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes).is_err() {
        write_random(&file, bytes)?;
    }
    file.sync_all()
}

/// Writes data that a file system cannot compress.
fn write_random(mut file: &File, bytes: u64) -> io::Result<()> {
    const BLOCK_BYTES: usize = 64 << 10;
    let mut block = vec![0; BLOCK_BYTES];
    let mut left = bytes;
    let mut rng = Rng::new(0);
    while left > 0 {
        rng.fill(&mut block);
        let part = usize::try_from(left).unwrap_or(usize::MAX).min(BLOCK_BYTES);
        file.write_all(&block[..part])?;
        left -= part as u64;
    }
    Ok(())
}

/// Free space available to an unprivileged process, in bytes.
fn free_bytes(dir: &Path) -> io::Result<u64> {
    let found = rustix::fs::statvfs(dir)?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

/// What the driver must do after [`Fault::Full`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullDiskAction {
    /// Transfer leadership, release the ballast, and retry at once.
    ReleaseBallast,
    /// Transfer leadership and retry after this many milliseconds.
    RetryAfterMs(u64),
    /// The disk has been full for too long: stop the process.
    Stop,
}

/// Decides how to react to a full disk: release the ballast, then retry with growing delays, then
/// stop.
#[derive(Clone, Copy, Debug, Default)]
pub struct FullDisk {
    since_ms: Option<u64>,
    pause_ms: u64,
}

impl FullDisk {
    /// Call this when a write found the disk full. `now_ms` is monotonic time in milliseconds.
    pub fn found(&mut self, now_ms: u64, ballast_held: bool) -> FullDiskAction {
        let since_ms = *self.since_ms.get_or_insert(now_ms);
        if ballast_held {
            return FullDiskAction::ReleaseBallast;
        }
        let spent_ms = now_ms.saturating_sub(since_ms);
        if spent_ms >= FULL_STOP_MS {
            return FullDiskAction::Stop;
        }
        self.pause_ms = (self.pause_ms * 2).max(FULL_RETRY_MS_MIN).min(FULL_STOP_MS - spent_ms);
        FullDiskAction::RetryAfterMs(self.pause_ms)
    }

    /// Call this when a write succeeded again.
    pub fn passed(&mut self) {
        *self = FullDisk::default();
    }

    /// Whether the disk was full and no write has succeeded since.
    pub fn is_full(&self) -> bool {
        self.since_ms.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::code_fault;

    #[test]
    fn ballast_is_kept_found_again_and_released() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(dir.path());
        let path = dir.path().join(NAME);
        assert!(Ballast::open_sized(&disk, 100_000).unwrap().held());
        assert_eq!(fs::metadata(&path).unwrap().len(), 100_000);
        let mut again = Ballast::open_sized(&disk, 100_000).unwrap();
        again.release().unwrap();
        again.release().unwrap();
        assert!(!again.held() && !path.exists());
        fs::write(&path, b"cut short by a crash").unwrap();
        assert!(Ballast::open_sized(&disk, 100_000).unwrap().held());
        assert_eq!(fs::metadata(&path).unwrap().len(), 100_000);
    }

    #[test]
    fn random_data_fill_the_file_if_space_cannot_be_reserved() {
        let file = tempfile::tempfile().unwrap();
        write_random(&file, 100_000).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 100_000);
    }

    #[test]
    fn ballast_is_not_kept_on_a_small_disk() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(dir.path());
        assert!(!Ballast::open_sized(&disk, u64::MAX / 2).unwrap().held());
        assert!(!dir.path().join(NAME).exists());
    }

    #[test]
    fn ballast_is_released_if_a_database_cannot_be_opened_without_space() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(dir.path());
        let path = dir.path().join(NAME);
        assert!(Ballast::open_sized(&disk, 100_000).unwrap().held());
        let open = || match path.exists() {
            true => Err(code_fault("open", &path, libsqlite3_sys::SQLITE_FULL).into()),
            false => Ok(()),
        };
        open_with_ballast(&disk, open).unwrap();
    }

    #[test]
    fn a_full_disk_is_retried_until_shortly_before_the_stop() {
        let mut full = FullDisk::default();
        full.found(1_000, false);
        let soon = FULL_STOP_MS - FULL_RETRY_MS_MIN / 2;
        assert_eq!(
            full.found(1_000 + soon, false),
            FullDiskAction::RetryAfterMs(FULL_STOP_MS - soon)
        );
    }

    #[test]
    fn full_disk_releases_ballast_then_retries_then_stops() {
        let mut full = FullDisk::default();
        assert_eq!(full.found(1_000, true), FullDiskAction::ReleaseBallast);
        let mut now = 1_000;
        let mut pauses = Vec::new();
        while let FullDiskAction::RetryAfterMs(pause) = full.found(now, false) {
            pauses.push(pause);
            now += pause;
        }
        assert_eq!(pauses, [100, 200, 400, 800, 1_600, 3_200, 3_700]);
        assert_eq!(now, 1_000 + FULL_STOP_MS);
        full.passed();
        assert_eq!(full.found(50_000, false), FullDiskAction::RetryAfterMs(100));
    }
}
