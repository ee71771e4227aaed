//! Socket functions that the standard library lacks: connecting without blocking, and waiting.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use pgrx::prelude::*;

/// Connects to the socket at `path`, in non-blocking mode.
///
/// # Errors
/// If no process listens on the socket, or if the listener's queue is full. A blocking `connect`
/// would wait in that case and could not be cancelled.
pub(super) fn connect(path: &Path) -> io::Result<UnixStream> {
    pgraft_client::socket::with_short_path(path, |short| connect_to(short.as_os_str().as_bytes()))
}

fn connect_to(path: &[u8]) -> io::Result<UnixStream> {
    // SAFETY: all zeros is a valid address.
    let mut address: libc::sockaddr_un = unsafe { std::mem::zeroed() };
    if path.len() >= address.sun_path.len() {
        return Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG));
    }
    address.sun_family = libc::AF_UNIX as libc::sa_family_t;
    for (to, from) in address.sun_path.iter_mut().zip(path) {
        *to = *from as libc::c_char;
    }
    let flags = libc::SOCK_STREAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    // SAFETY: takes no pointers.
    let fd = unsafe { libc::socket(libc::AF_UNIX, flags, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just opened and has no other owner.
    let stream = UnixStream::from(unsafe { OwnedFd::from_raw_fd(fd) });
    let length = libc::socklen_t::try_from(size_of_val(&address)).expect("110 bytes");
    // SAFETY: pointer and length describe a valid address of the given family.
    if unsafe { libc::connect(fd, (&raw const address).cast(), length) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(stream)
}

/// Waits until the socket is ready or the time has passed, without a call of PostgreSQL.
pub(super) fn poll(stream: &UnixStream, readiness: u32, at_most: Duration) {
    let events = if readiness == pg_sys::WL_SOCKET_READABLE { libc::POLLIN } else { libc::POLLOUT };
    let mut wanted = libc::pollfd { fd: stream.as_raw_fd(), events, revents: 0 };
    let millis = libc::c_int::try_from(at_most.as_millis() + 1).unwrap_or(libc::c_int::MAX);
    // SAFETY: there is one descriptor, as the count says.
    unsafe { libc::poll(&raw mut wanted, 1, millis) };
}

/// Sleeps in a way that PostgreSQL can interrupt. `pg_stat_activity` shows the wait event.
pub(crate) fn pause(time: Duration, event: u32) {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
    let events = i32::try_from(events).expect("a few low bits");
    let millis = time.as_millis().try_into().expect("some milliseconds");
    // SAFETY: called on the backend's thread inside a statement.
    unsafe {
        pg_sys::WaitLatch(pg_sys::MyLatch, events, millis, event);
        pg_sys::ResetLatch(pg_sys::MyLatch);
    }
    crate::user_code::check_for_interrupts();
}

/// A wait event set for a connection: latch, end of the postmaster, and socket.
pub(super) struct WaitSet {
    set: *mut pg_sys::WaitEventSet,
    socket: i32,
    readiness: u32,
}

impl WaitSet {
    pub(super) fn new(stream: &UnixStream) -> WaitSet {
        let readiness = pg_sys::WL_SOCKET_READABLE;
        let no_data = std::ptr::null_mut();
        // SAFETY: called on the backend's only thread. The set is freed before the latch and the
        // descriptor.
        unsafe {
            let set = create(3);
            let latch = pg_sys::MyLatch;
            pg_sys::AddWaitEventToSet(set, pg_sys::WL_LATCH_SET, NO_SOCKET, latch, no_data);
            let death = pg_sys::WL_EXIT_ON_PM_DEATH;
            pg_sys::AddWaitEventToSet(set, death, NO_SOCKET, std::ptr::null_mut(), no_data);
            let (fd, none) = (stream.as_raw_fd(), std::ptr::null_mut());
            let socket = pg_sys::AddWaitEventToSet(set, readiness, fd, none, no_data);
            WaitSet { set, socket, readiness }
        }
    }

    /// Waits until the socket is ready, the latch is set, or the time has passed.
    pub(super) fn wait(&mut self, readiness: u32, at_most: Duration, why: u32) {
        // Rounded up, because a wait of 0 ms would cause a busy loop in the last millisecond.
        let millis = libc::c_long::try_from(at_most.as_millis()).unwrap_or(libc::c_long::MAX - 1);
        // SAFETY: as above. There is room for one event, as the count says.
        unsafe {
            if self.readiness != readiness {
                let none = std::ptr::null_mut();
                pg_sys::ModifyWaitEvent(self.set, self.socket, readiness, none);
                self.readiness = readiness;
            }
            let mut event: pg_sys::WaitEvent = std::mem::zeroed();
            pg_sys::WaitEventSetWait(self.set, millis + 1, &raw mut event, 1, why);
            if event.events & pg_sys::WL_LATCH_SET != 0 {
                pg_sys::ResetLatch(pg_sys::MyLatch);
            }
        }
    }
}

impl Drop for WaitSet {
    fn drop(&mut self) {
        // SAFETY: created in `new` and freed only here.
        unsafe { pg_sys::FreeWaitEventSet(self.set) };
    }
}

const NO_SOCKET: pg_sys::pgsocket = -1;

/// Creates a set that is not freed at the end of a transaction.
unsafe fn create(events: i32) -> *mut pg_sys::WaitEventSet {
    #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16")))]
    // SAFETY: without a resource owner, the set is in the top memory context.
    unsafe {
        pg_sys::CreateWaitEventSet(std::ptr::null_mut(), events)
    }
    #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16"))]
    // SAFETY: the top memory context lives as long as the process.
    unsafe {
        pg_sys::CreateWaitEventSet(pg_sys::TopMemoryContext, events)
    }
}
