//! Passes an open file through a Unix socket.
#![expect(unsafe_code, reason = "the standard library cannot pass a file descriptor")]

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

/// A control message with one descriptor.
#[repr(C)]
struct Rights {
    header: libc::cmsghdr,
    file: RawFd,
}

const RIGHTS_BYTES: usize = size_of::<libc::cmsghdr>() + size_of::<RawFd>();

impl Rights {
    fn new(file: RawFd) -> Rights {
        // SAFETY: the header has only numbers.
        let mut header: libc::cmsghdr = unsafe { std::mem::zeroed() };
        (header.cmsg_level, header.cmsg_type) = (libc::SOL_SOCKET, libc::SCM_RIGHTS);
        header.cmsg_len = RIGHTS_BYTES as _;
        Rights { header, file }
    }

    fn with(&mut self, data: &mut libc::iovec) -> libc::msghdr {
        // SAFETY: all zeros is an empty message.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        (message.msg_iov, message.msg_iovlen) = (std::ptr::from_mut(data), 1);
        message.msg_control = std::ptr::from_mut(self).cast();
        message.msg_controllen = RIGHTS_BYTES as _;
        message
    }
}

/// Like `write`, and attaches `file` to the bytes.
pub(crate) fn write(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    file: BorrowedFd<'_>,
) -> io::Result<usize> {
    let mut data = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    let mut rights = Rights::new(file.as_raw_fd());
    let message = rights.with(&mut data);
    // SAFETY: the message points to values that outlive the call, which only reads them.
    let count =
        unsafe { libc::sendmsg(socket.as_raw_fd(), &raw const message, libc::MSG_NOSIGNAL) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

/// Like `read`, and sets `file` if one is attached to the bytes.
///
/// # Errors
/// As for `read`.
pub fn read(
    socket: &UnixStream,
    buffer: &mut [u8],
    file: &mut Option<OwnedFd>,
) -> io::Result<usize> {
    let mut data = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let mut rights = Rights::new(-1);
    let mut message = rights.with(&mut data);
    // SAFETY: the message points to values that outlive the call, and has their sizes.
    let count =
        unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, libc::MSG_CMSG_CLOEXEC) };
    let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    if rights.header.cmsg_type == libc::SCM_RIGHTS && rights.file >= 0 {
        // SAFETY: the call has opened this descriptor.
        *file = Some(unsafe { OwnedFd::from_raw_fd(rights.file) });
    }
    Ok(count)
}

/// Whether the other end of an idle connection is still open.
pub(super) fn is_open(socket: &UnixStream) -> bool {
    let mut wanted = libc::pollfd { fd: socket.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: there is one descriptor, as the count says.
    unsafe { libc::poll(&raw mut wanted, 1, 0) == 0 }
}
