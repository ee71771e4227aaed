//! The clock for the timestamps of log entries. It is the only clock that machines see.
//!
//! A new leader begins with its wall clock, but never goes back. From then on, the clock has the
//! speed of CLOCK_BOOTTIME, so that a step of the wall clock does not end leases
//! (docs/INTERNALS.md).

/// Stores how far the log's time is ahead of this computer's CLOCK_BOOTTIME.
#[derive(Debug, Default)]
pub(super) struct LogClock {
    /// The largest offset computed from the timestamp of an applied entry.
    ahead_ms: u64,
    /// The offset of the wall clock. It is not updated while this node is the leader.
    wall_ahead_ms: u64,
}

impl LogClock {
    /// Records that an entry with this timestamp was applied.
    pub(super) fn observe(&mut self, entry_ms: u64, boottime_ms: u64) {
        self.ahead_ms = self.ahead_ms.max(entry_ms.saturating_sub(boottime_ms));
    }

    /// The timestamp for an entry created now, Unix milliseconds. `leads`: this node is the leader.
    pub(super) fn now_ms(&mut self, leads: bool, wall_ms: u64, boottime_ms: u64) -> u64 {
        if !leads {
            self.wall_ahead_ms = wall_ms.saturating_sub(boottime_ms);
        }
        boottime_ms + self.wall_ahead_ms.max(self.ahead_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TODAY_MS: u64 = 1_800_000_000_000;
    const YEAR_MS: u64 = 365 * 86_400_000;

    #[test]
    fn time_goes_on_after_a_clock_was_a_year_ahead() {
        let mut clock = LogClock::default();
        assert_eq!(clock.now_ms(false, TODAY_MS, 10), TODAY_MS);
        clock.observe(TODAY_MS + YEAR_MS, 1_000);
        assert_eq!(clock.now_ms(false, TODAY_MS, 1_000), TODAY_MS + YEAR_MS);
        assert_eq!(clock.now_ms(false, TODAY_MS + 5_000, 6_000), TODAY_MS + YEAR_MS + 5_000);
    }

    #[test]
    fn a_step_of_the_wall_clock_counts_only_for_the_next_leader() {
        let mut clock = LogClock::default();
        assert_eq!(clock.now_ms(false, TODAY_MS, 1_000), TODAY_MS);
        assert_eq!(clock.now_ms(true, TODAY_MS + YEAR_MS, 1_010), TODAY_MS + 10);
        assert_eq!(clock.now_ms(true, 0, 1_020), TODAY_MS + 20);
        assert_eq!(clock.now_ms(false, TODAY_MS + YEAR_MS, 1_030), TODAY_MS + YEAR_MS);
    }

    #[test]
    fn entries_that_are_applied_late_do_not_slow_it_down() {
        let mut clock = LogClock::default();
        clock.observe(TODAY_MS, 1_000);
        // Created at 1_010, applied at 1_500.
        clock.observe(TODAY_MS + 10, 1_500);
        assert_eq!(clock.now_ms(true, 0, 1_500), TODAY_MS + 500);
    }
}
