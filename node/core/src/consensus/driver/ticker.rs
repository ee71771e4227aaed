//! Decides when the driver wakes up to pass ticks to the replica.
//!
//! Wake-ups cause most of the CPU use of an idle node. So the driver sleeps from one heartbeat to
//! the next, and passes the ticks that it slept through to the replica before it handles the next
//! event. Any other work ends the sleep. Ticks that were missed for another reason are dropped: a
//! node that got no CPU time must read its messages before it starts an election.

use tokio::time::{Duration, Instant};

/// Ticks of the replica per *step*. A node that does not sleep wakes up for each step.
pub(super) const TICKS_PER_STEP: u32 = 2;
/// Limits the sleep if heartbeats are rare, so that the duties of the leader are not late.
const SLEEP_STEPS_MAX: u32 = 5;

#[derive(Debug)]
pub(super) struct Ticker {
    step: Duration,
    /// Steps between two heartbeats, but at most [`SLEEP_STEPS_MAX`].
    heartbeat_steps: u32,
    /// When the next step is due.
    next: Instant,
    /// Number of steps for which the driver does not wake up.
    deferred: u32,
}

impl Ticker {
    pub(super) fn new(tick: Duration, heartbeat_ticks: u32, now: Instant) -> Ticker {
        let heartbeat_steps = (heartbeat_ticks / TICKS_PER_STEP).min(SLEEP_STEPS_MAX);
        Ticker { step: tick * TICKS_PER_STEP, heartbeat_steps, next: now, deferred: 0 }
    }

    pub(super) fn step_ms(&self) -> u64 {
        self.step.as_millis() as u64
    }

    /// When the driver must wake up if there is no event.
    pub(super) fn wake_at(&self) -> Instant {
        self.next + self.step * self.deferred
    }

    /// Returns the number of steps that are due. The next step is always after `now`.
    pub(super) fn take_due(&mut self, now: Instant) -> u32 {
        let mut due = 0;
        while self.next <= now && due <= self.deferred {
            self.next += self.step;
            due += 1;
        }
        if self.next <= now {
            self.next = now + self.step;
        }
        self.deferred = self.deferred.saturating_sub(due);
        due
    }

    /// A leader sleeps until it must send the next heartbeat.
    pub(super) fn on_heartbeat_sent(&mut self) {
        self.deferred = self.heartbeat_steps.saturating_sub(1);
    }

    /// A follower sleeps for up to two heartbeat intervals. This delays no election: the shortest
    /// election timeout is two and a half intervals. With a shorter sleep, the thread would often
    /// wake up before the next heartbeat, because tokio wakes the thread up to 64 ms before a timer
    /// expires.
    pub(super) fn on_heartbeat_received(&mut self, now: Instant) {
        // Drops the steps from before the heartbeat. With them, this node could vote for another
        // node during the leader's lease.
        self.next = self.next.max(now);
        self.deferred = (self.heartbeat_steps * 2).saturating_sub(1);
    }

    /// Wakes up for each step until the next heartbeat.
    pub(super) fn end_sleep(&mut self) {
        self.deferred = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ticker with the default settings after its first step, and a clock in milliseconds.
    fn ticker() -> (Ticker, impl Fn(u64) -> Instant) {
        let start = Instant::now();
        let mut ticker = Ticker::new(Duration::from_millis(10), 10, start);
        assert_eq!(ticker.take_due(start), 1);
        (ticker, move |ms| start + Duration::from_millis(ms))
    }

    #[test]
    fn an_idle_leader_wakes_up_once_per_heartbeat() {
        let (mut ticker, at) = ticker();
        for ms in [100, 200] {
            ticker.on_heartbeat_sent();
            assert_eq!(ticker.wake_at(), at(ms));
            assert_eq!(ticker.take_due(at(ms + 1)), 5);
        }
    }

    #[test]
    fn a_follower_does_not_catch_up_on_steps_after_a_heartbeat() {
        let (mut ticker, at) = ticker();
        ticker.on_heartbeat_received(at(0));
        assert_eq!(ticker.take_due(at(101)), 5);
        ticker.on_heartbeat_received(at(101));
        assert_eq!(ticker.take_due(at(119)), 0);
        ticker.end_sleep();
        assert_eq!(ticker.wake_at(), at(120));
        ticker.on_heartbeat_received(at(400));
        assert_eq!(ticker.take_due(at(400)), 1);
    }

    #[test]
    fn the_steps_of_a_suspended_process_are_dropped() {
        let (mut ticker, at) = ticker();
        ticker.on_heartbeat_received(at(0));
        assert_eq!(ticker.take_due(at(5_000)), 10);
        assert_eq!(ticker.wake_at(), at(5_020));
        assert_eq!(ticker.take_due(at(9_000)), 1);
    }
}
