//! Decides when a standby replaces its connection for pulses, and its stream of WAL.
//!
//! After a loss of packets, a new connection works sooner than the old one, whose repetitions TCP
//! has slowed down. On a slow or long line, the old one is quicker. So the standby listens on the
//! old one until the primary has accepted a new one.

use std::time::Duration;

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
    /// No failover waits for a copy, whose pulses can queue up behind the WAL on a slow line.
    pub fn new(failover_after: Duration, is_copy: bool) -> Redial {
        match is_copy {
            true => Redial { after: failover_after * 2, limit: failover_after * 2 },
            false => Redial { after: failover_after / 2, limit: failover_after },
        }
    }
}

/// Whether a standby ends its stream of WAL when the pulses return. `pause` is the longest that TCP
/// has made on the stream meanwhile; from Linux 6.15 on, that is at most a second. PostgreSQL opens
/// a new stream only at the end of its replay, and from the start of a segment.
pub fn replaces_stream(pause: Duration, has_backlog: bool, is_copy: bool) -> bool {
    pause > Duration::from_millis(1_500) && !has_backlog && !is_copy
}
