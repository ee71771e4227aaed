//! An eventfd with which the node's threads wake the worker's main thread.
//!
//! They cannot use the latch: `SetLatch` is a PostgreSQL function, and only the main thread may
//! call PostgreSQL.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

/// Any thread can signal it. The main thread waits until its descriptor becomes readable.
pub(crate) struct Wakeup(File);

impl Wakeup {
    /// # Errors
    /// If the process has no free file descriptor.
    pub(crate) fn new() -> std::io::Result<Wakeup> {
        // SAFETY: takes no pointers.
        let fd = unsafe { libc::eventfd(0, libc::EFD_NONBLOCK | libc::EFD_CLOEXEC) };
        if fd < 0 {
            return Err(std::io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just opened and has no other owner.
        Ok(Wakeup(File::from(unsafe { OwnedFd::from_raw_fd(fd) })))
    }

    /// Wakes the main thread. Never blocks. Several calls before it wakes up count as one.
    pub(crate) fn notify(&self) {
        // Fails only if the counter is full. The main thread then wakes up anyway.
        let _full = (&self.0).write(&1u64.to_ne_bytes());
    }

    /// Resets the descriptor, so that it becomes readable only after the next [`Wakeup::notify`].
    pub(crate) fn reset(&self) {
        let mut count = [0; 8];
        // Fails only if there was no signal.
        let _silent = (&self.0).read(&mut count);
    }

    /// The descriptor to wait for.
    pub(crate) fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Wakes the main thread when it is dropped, also by a panic.
pub(super) struct WakeAtEnd(pub(super) Arc<Wakeup>);

impl Drop for WakeAtEnd {
    fn drop(&mut self) {
        self.0.notify();
    }
}
