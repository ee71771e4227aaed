//! A file that exists only in memory, mapped as 64-bit words.
//!
//! A mapped file on a disk would stop the driver while the disk hangs, and would kill PostgreSQL
//! with SIGBUS if somebody shortened it. This file has no name, and its size is sealed.
#![expect(unsafe_code, reason = "the standard library cannot map a file")]

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use rustix::fs::{self, FallocateFlags, MemfdFlags, Mode, SealFlags};

pub(super) struct Memory {
    start: *const AtomicU64,
    words: usize,
}

// SAFETY: the mapping belongs to this value, and contains only atomics.
unsafe impl Send for Memory {}
// SAFETY: as above.
unsafe impl Sync for Memory {}

impl Memory {
    /// Creates a file of zeros, which only the returned mapping can change.
    pub(super) fn create(words: usize) -> io::Result<(OwnedFd, Memory)> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = fs::memfd_create("pgraft-cache", flags)?;
        fs::fchmod(&file, Mode::RUSR)?;
        // With `vm.overcommit_memory = 2`, a page that is missing later would raise SIGBUS.
        let allocate = || fs::fallocate(&file, FallocateFlags::empty(), 0, words as u64 * 8);
        rustix::io::retry_on_intr(allocate)?;
        fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)?;
        let memory = Memory::map(&file, words, libc::PROT_READ | libc::PROT_WRITE)?;
        let _before_linux_5_1 = fs::fcntl_add_seals(&file, SealFlags::FUTURE_WRITE);
        Ok((file, memory))
    }

    /// Maps such a file for reading.
    pub(super) fn open(file: &OwnedFd, words: usize) -> io::Result<Memory> {
        let is_sealed = fs::fcntl_get_seals(file)?.contains(SealFlags::SHRINK);
        if !is_sealed || usize::try_from(fs::fstat(file)?.st_size) != Ok(words * 8) {
            return Err(io::Error::other("the file is not the cache of a node"));
        }
        Memory::map(file, words, libc::PROT_READ)
    }

    fn map(file: &OwnedFd, words: usize, access: libc::c_int) -> io::Result<Memory> {
        let (anywhere, file) = (std::ptr::null_mut(), file.as_raw_fd());
        // SAFETY: creates a new mapping, of a file that has this size for ever.
        match unsafe { libc::mmap(anywhere, words * 8, access, libc::MAP_SHARED, file, 0) } {
            libc::MAP_FAILED => Err(io::Error::last_os_error()),
            start => Ok(Memory { start: start.cast(), words }),
        }
    }

    pub(super) fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned to a page, and lasts as long as `self`.
        unsafe { std::slice::from_raw_parts(self.start, self.words) }
    }

    /// Later reads see everything that was written before this value.
    pub(super) fn load(&self, word: usize) -> u64 {
        // Rust permits only relaxed loads from read-only memory.
        let value = self.words()[word].load(Ordering::Relaxed);
        fence(Ordering::Acquire);
        value
    }

    pub(super) fn store(&self, word: usize, value: u64) {
        self.words()[word].store(value, Ordering::SeqCst);
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: no reference to the words is left.
        unsafe { libc::munmap(self.start.cast_mut().cast(), self.words * 8) };
    }
}
