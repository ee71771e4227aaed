//! Notices that the process was suspended, that the disk does not answer, or that the applier makes
//! no progress. A leader in such a state must give way to another node.

use pgraft_replica::Input;

use super::Driver;

/// The last signs of progress. Times are milliseconds of CLOCK_BOOTTIME.
#[derive(Debug)]
pub(super) struct Watchdog {
    last_tick_ms: u64,
    /// The replica was told that the disk does not answer.
    is_disk_stalled: bool,
    /// When the applier last made progress, or had nothing to do.
    applier_progress_ms: u64,
    /// Leadership was handed over because the applier made no progress, and it still makes none.
    handed_over: bool,
}

impl Watchdog {
    pub(super) fn new(now_ms: u64) -> Watchdog {
        Watchdog {
            last_tick_ms: now_ms,
            is_disk_stalled: false,
            applier_progress_ms: now_ms,
            handed_over: false,
        }
    }

    /// A planned sleep does not count as a suspension.
    pub(super) fn on_slept(&mut self, for_ms: u64) {
        self.last_tick_ms += for_ms;
    }

    pub(super) fn on_applier_progress(&mut self, now_ms: u64) {
        (self.applier_progress_ms, self.handed_over) = (now_ms, false);
    }
}

impl Driver {
    /// Runs all checks. Called at each tick.
    pub(super) fn watch(&mut self) {
        let now_ms = self.parts.env.boottime_ms();
        self.watch_clock(now_ms);
        self.watch_disk();
        self.watch_applier(now_ms);
        self.watch_leader(now_ms);
    }

    fn watch_clock(&mut self, now_ms: u64) {
        let gap_ms = now_ms.saturating_sub(self.watchdog.last_tick_ms);
        self.watchdog.last_tick_ms = now_ms;
        if u128::from(gap_ms) > self.parts.election_timeout.as_millis() / 2 {
            tracing::warn!(
                gap_ms,
                "this process was suspended or got no CPU time; if it was the leader, it steps down"
            );
            self.parts.log.discount_pause(gap_ms);
            self.step(Input::TimeJumped);
        }
    }

    fn watch_disk(&mut self) {
        let for_ms = self.parts.log.busy_ms();
        let stalled = u128::from(for_ms) > self.parts.election_timeout.as_millis() / 4;
        if stalled || self.watchdog.is_disk_stalled {
            let for_ms = if stalled { for_ms } else { 0 };
            self.watchdog.is_disk_stalled = stalled;
            self.step(Input::DiskStalled { for_ms });
        }
    }

    /// Hands over leadership if the applier makes no progress, because this leader cannot answer
    /// clients. It is done only once until the applier makes progress again: the machines may be as
    /// slow on other nodes.
    fn watch_applier(&mut self, now_ms: u64) {
        if self.applying.is_empty() {
            self.watchdog.applier_progress_ms = now_ms;
            return;
        }
        let for_ms = now_ms.saturating_sub(self.watchdog.applier_progress_ms);
        let is_stuck = u128::from(for_ms) > self.parts.election_timeout.as_millis();
        if is_stuck && !self.watchdog.handed_over && self.leads() {
            tracing::warn!(for_ms, "committed entries are not applied; leadership is handed over");
            self.watchdog.handed_over = true;
            self.hand_over();
        }
    }
}
