//! Decides when a standby replaces its connection for pulses.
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
