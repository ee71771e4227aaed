//! Decides when to begin another attempt to connect, for nodes and for gates. It does no I/O.
//!
//! The kernel repeats a lost SYN only after a second, which is half of the time to a failover. So
//! further attempts begin while the earlier ones stay open, and the first that connects is used.

use std::time::Duration;

/// One caller has at most this many attempts open. The next one replaces the second oldest, because
/// the oldest is the first to get through a line with a long queue.
pub const OPEN_MAX: usize = 10;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The time from one attempt to the next, if the address has answered none for `unanswered`.
pub fn pause(unanswered: Duration) -> Duration {
    (unanswered / 20).clamp(PAUSE_MIN, PAUSE_MAX)
}
