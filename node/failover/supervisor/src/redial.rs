//! Decides when a standby replaces its two connections to the primary: the one for *pulses*
//! (heartbeats), and the stream of WAL.
//!
//! After a loss of packets, a new connection works sooner than the old one, whose retransmissions
//! TCP has backed off. On a slow or long link, the old one is quicker. So the standby listens on
//! the old one until the primary has accepted a new one.

use std::time::Duration;

/// After a longer backoff of TCP, a new stream of WAL is quicker than the old one.
const BACKOFF_MAX: Duration = Duration::from_millis(1_500);

/// The time limits of the connection for pulses.
#[derive(Clone, Copy, Debug)]
pub struct Redial {
    /// After this silence, the standby dials. A message on the old connection ends the dialling.
    pub after: Duration,
    /// After dialling for this long, it drops both connections and begins anew. That is later than
    /// the failover, so no handshake is cut off that could prevent one.
    pub limit: Duration,
}

impl Redial {
    /// An asynchronous standby gets longer limits. No failover waits for it, and its pulses can
    /// queue up behind the WAL on a slow link.
    pub fn new(failover_after: Duration, is_async_standby: bool) -> Redial {
        match is_async_standby {
            true => Redial { after: failover_after * 2, limit: failover_after * 2 },
            false => Redial { after: failover_after / 2, limit: failover_after },
        }
    }
}

/// Whether a standby ends its stream of WAL when the pulses return. `pause` is the longest backoff
/// of TCP on the stream meanwhile; from Linux 6.15 on, that is at most a second. A standby with a
/// backlog to replay keeps its stream, because PostgreSQL opens a new one only at the end of its
/// replay, and from the start of a segment.
pub fn replaces_stream(pause: Duration, has_backlog: bool, is_async_standby: bool) -> bool {
    pause > BACKOFF_MAX && !has_backlog && !is_async_standby
}
