//! Reads the clocks of the operating system. The other files of the node use tokio's clock, which a
//! simulation controls.
//!
//! The timestamps of log entries begin with the wall clock of a new leader, but never go back
//! (`consensus/driver/log_clock.rs`). All waiting uses monotonic time. CLOCK_BOOTTIME also counts
//! while a virtual machine is suspended, so a node notices that it was suspended.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Unix time in milliseconds; 0 if the clock is before 1970.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// CLOCK_BOOTTIME in nanoseconds. Processes on the same computer can compare it.
pub fn boottime_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    #[expect(unsafe_code, reason = "clock_gettime has no safe wrapper in std for BOOTTIME")]
    // SAFETY: `now` is a valid timespec for the length of the call.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut now) };
    assert_eq!(result, 0, "CLOCK_BOOTTIME exists since Linux 2.6.39");
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

/// A time limit for a thread that waits for another process, outside of any runtime.
#[derive(Clone, Copy)]
pub(crate) struct Deadline(Instant);

impl Deadline {
    pub(crate) fn after(limit: Duration) -> Deadline {
        Deadline(Instant::now() + limit)
    }

    pub(crate) fn has_passed(self) -> bool {
        Instant::now() >= self.0
    }
}
