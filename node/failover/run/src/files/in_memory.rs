//! A small file that outlasts the process, but no power cut. A write to it never waits for a disk.
//! A mapped file on a disk would not do: after each sync, the next store can hang or be fatal.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::trouble::{At, Result, passing};

pub(crate) struct InMemory(File, PathBuf);

impl InMemory {
    pub(crate) fn open(name: &str) -> Result<InMemory> {
        let (path, mut options) = (Path::new("/dev/shm").join(name), File::options());
        options.read(true).write(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
        let file = options.open(&path).at(&path)?;
        let found = file.metadata().at(&path)?;
        if !(found.is_file() && super::is_ours(&found) && found.nlink() == 1) {
            return passing(format!("{} belongs to another user; remove it", path.display()));
        }
        Ok(InMemory(file, path))
    }

    /// `None` if the file is new or damaged.
    pub(crate) fn get<const N: usize>(&self) -> Option<[u64; N]> {
        let mut words = vec![[0; 8]; N + 1];
        self.0.read_exact_at(words.as_flattened_mut(), 0).ok()?;
        let numbers = std::array::from_fn(|at| u64::from_le_bytes(words[at]));
        (encoded(numbers) == words.as_flattened()).then_some(numbers)
    }

    /// After a failure, the file does not exist, so that no process finds its old content.
    pub(crate) fn set<const N: usize>(&self, numbers: [u64; N]) -> Result<()> {
        let written = self.0.write_all_at(&encoded(numbers), 0).at(&self.1);
        written.inspect_err(|_| drop(fs::remove_file(&self.1)))
    }
}

fn encoded<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    let words = numbers.map(u64::to_le_bytes);
    let sum = u64::from(crc32c::crc32c(words.as_flattened()));
    [words.as_flattened(), &sum.to_le_bytes()].concat()
}
