//! Keeps `N` numbers with a checksum in a file in `/dev/shm`. They survive a crash of the process,
//! but not a reboot, and a write never waits for a disk. A memory-mapped file on a disk would not
//! do: after each sync, the next store into it can hang or kill the process.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::error::{AtPath, Result, retryable};

pub(crate) struct InMemory<const N: usize> {
    path: PathBuf,
    /// `None` after a failed open or write, until [`InMemory::renew`] opens it again.
    file: Option<File>,
    numbers: Option<[u64; N]>,
}

impl<const N: usize> InMemory<N> {
    /// Opens or creates the file. The next [`InMemory::renew`] reports a failure.
    pub(crate) fn open(name: &str) -> Self {
        Self::at(Path::new("/dev/shm").join(name))
    }

    fn at(path: PathBuf) -> Self {
        let file = open(&path).ok();
        InMemory { numbers: file.as_ref().and_then(read), path, file }
    }

    /// `None` if the file was new or damaged, and nothing has been set.
    pub(crate) fn get(&self) -> Option<[u64; N]> {
        self.numbers
    }

    /// Stores the numbers. The next [`InMemory::renew`] repeats a failed write, and reports it.
    pub(crate) fn set(&mut self, numbers: [u64; N]) {
        self.numbers = Some(numbers);
        let _retried_by_renew = self.write();
    }

    /// Creates the file again if it is lost or damaged. For example, systemd removes a user's files
    /// from this folder when that user logs out.
    pub(crate) fn renew(&mut self) -> Result<()> {
        let file = self.file.insert(open(&self.path)?);
        if read(file) == self.numbers { Ok(()) } else { self.write() }
    }

    /// After a failure, the file does not exist, so that no process finds its old content.
    fn write(&mut self) -> Result<()> {
        let written = match (&self.file, self.numbers) {
            (Some(file), Some(numbers)) => file.write_all_at(&encoded(numbers), 0),
            (Some(file), None) => file.set_len(0),
            (None, _) => Ok(()),
        };
        if written.is_err() {
            self.file = None;
            drop(fs::remove_file(&self.path));
        }
        written.at(&self.path)
    }
}

/// All users can write to the folder, so links and the files of others are refused.
fn open(path: &Path) -> Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
    let file = options.open(path).at(path)?;
    let found = file.metadata().at(path)?;
    if !(found.is_file() && super::is_ours(&found) && found.nlink() == 1) {
        return retryable(format!("{} belongs to another user; remove it", path.display()));
    }
    Ok(file)
}

fn read<const N: usize>(file: &File) -> Option<[u64; N]> {
    let mut words = vec![[0; 8]; N + 1];
    file.read_exact_at(words.as_flattened_mut(), 0).ok()?;
    let numbers = std::array::from_fn(|at| u64::from_le_bytes(words[at]));
    (encoded(numbers) == words.as_flattened()).then_some(numbers)
}

fn encoded<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    let words = numbers.map(u64::to_le_bytes);
    let sum = u64::from(crc32c::crc32c(words.as_flattened()));
    [words.as_flattened(), &sum.to_le_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_returns_with_the_newest_numbers() {
        let folder = tempfile::tempdir().unwrap();
        let (mount, path) = (folder.path().join("shm"), folder.path().join("shm/file"));
        let mut file = InMemory::at(path.clone());
        assert!(file.renew().is_err());
        // At first, the folder is missing. Each change leaves no valid file at the path.
        let changes: [&dyn Fn() -> std::io::Result<()>; 4] = [
            &|| fs::create_dir(&mount),
            &|| fs::remove_file(&path),
            &|| fs::rename(&path, mount.join("moved")),
            &|| fs::write(&path, "damaged"),
        ];
        for (number, change) in (1..).zip(changes) {
            file.set([number, 0]);
            change().unwrap();
            file.renew().unwrap();
            assert_eq!(InMemory::at(path.clone()).get(), Some([number, 0]));
            file.set([number, 1]);
            assert_eq!(InMemory::at(path.clone()).get(), Some([number, 1]));
        }
    }
}
