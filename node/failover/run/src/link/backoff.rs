//! Limits and reads TCP's retransmission timeout on the connections between the servers. TCP
//! doubles this pause after each lost packet, so after a network outage, a connection can stay
//! silent for as long as the outage has lasted.
#![expect(unsafe_code, reason = "socket2 lacks these options")]

use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;

use libc::{IPPROTO_TCP, TCP_INFO, c_int, socklen_t, tcp_info};
use socket2::Socket;

/// The number of Linux's socket option for the longest pause.
const TCP_RTO_MAX_MS: c_int = 44;

/// Keeps the pauses short, as far as this kernel can.
pub(super) fn limit(socket: &Socket) {
    // With few packets on their way, the first six pauses do not grow.
    let _unknown_in_sandboxes = socket.set_tcp_thin_linear_timeouts(true);
    let socket = socket.as_raw_fd();
    // Linux accepts no lower value for this option.
    let lowest_ms = 1_000_i32;
    // SAFETY: the pointer is to a local variable of four bytes, which the call only reads.
    let _unknown_before_linux_6_15 = unsafe {
        libc::setsockopt(socket, IPPROTO_TCP, TCP_RTO_MAX_MS, (&raw const lowest_ms).cast(), 4)
    };
}

/// The retransmission timeout, if a packet has been retransmitted more than once. A single
/// retransmission can just mean that the line is slow.
pub(super) fn retransmission_timeout(socket: &TcpStream) -> Option<Duration> {
    let socket = socket.as_raw_fd();
    let mut size = socklen_t::try_from(size_of::<tcp_info>()).ok()?;
    // SAFETY: zeros are valid, and stay after an error. The call writes at most `size` bytes.
    let info = unsafe {
        let mut info: tcp_info = std::mem::zeroed();
        libc::getsockopt(socket, IPPROTO_TCP, TCP_INFO, (&raw mut info).cast(), &raw mut size);
        info
    };
    (info.tcpi_retransmits > 1).then(|| Duration::from_micros(info.tcpi_rto.into()))
}
