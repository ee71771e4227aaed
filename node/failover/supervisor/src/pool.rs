//! Decides when a server runs the operator's command that pauses or resumes a connection pool, such
//! as PgBouncer. The *driver* runs the command, and reports how it has ended.
//!
//! Before a switchover, the primary asks all servers for the pause. Each server resumes by itself,
//! when it hears of a primary that serves, or after a time limit. So no failure elsewhere leaves a
//! pool paused. The *epoch* is a number that grows with each choice of a primary.

use pgraft_failover::Epoch;
use pgraft_run_types::status::PoolStep;
use serde::{Deserialize, Serialize};

/// A pause ends after this time without a primary, and the clients get their errors.
pub const PAUSE_MS_MAX: u32 = 30_000;
/// A pool that is not paused is told after this silence that there is no primary. The clients
/// should then try the pool of another server.
const SILENCE_MS_MAX: u32 = 5_000;
/// After this time without a *pulse* (the primary's heartbeat), the driver asks the primary.
const PULSE_MS_MAX: u32 = 500;
/// The time until a failed `resume` is repeated.
const RETRY_MS: u32 = 1_000;

/// A moment on a primary. It orders messages that overtake each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(from = "(Epoch, u64)", into = "(Epoch, u64)")]
pub struct PrimaryTime {
    /// The epoch of the primary; 0 means never.
    pub epoch: Epoch,
    /// The time on its clock.
    pub ns: u64,
}

impl From<(Epoch, u64)> for PrimaryTime {
    fn from((epoch, ns): (Epoch, u64)) -> Self {
        PrimaryTime { epoch, ns }
    }
}

impl From<PrimaryTime> for (Epoch, u64) {
    fn from(PrimaryTime { epoch, ns }: PrimaryTime) -> Self {
        (epoch, ns)
    }
}

/// A run of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolCall {
    /// Hold new transactions back. It is ended as soon as another call is due.
    Pause(PrimaryTime),
    /// Point to the primary of this epoch, and go on. `None`: this server cannot name a primary.
    Resume(Option<Epoch>),
}

/// The state of one pool. At the start, an earlier process may have left it paused.
#[derive(Clone, Debug, Default)]
pub struct Pool {
    /// When a primary last asked for a pause.
    pause_requested_at: PrimaryTime,
    pause_age_ms: u32,
    /// When a primary last took new transactions.
    served_at: PrimaryTime,
    /// The time since this server last heard that the newest primary serves.
    silent_ms: u32,
    is_ending: bool,
    /// It is set from the request on, so that a call which is killed counts as failed.
    pause_has_failed: bool,
    resume_has_failed: bool,
    /// The call that is in effect; `None` if the state of the pool is unknown.
    done: Option<PoolCall>,
    /// The time until the next call is allowed.
    retry_ms: u32,
}

impl Pool {
    /// Time has passed.
    pub fn on_elapsed(&mut self, ms: u32) {
        self.pause_age_ms = self.pause_age_ms.saturating_add(ms);
        self.silent_ms = self.silent_ms.saturating_add(ms);
        self.retry_ms = self.retry_ms.saturating_sub(ms);
    }

    /// The primary asks for a pause.
    pub fn on_pause_requested(&mut self, at: PrimaryTime) {
        self.pause_requested_at = self.pause_requested_at.max(at);
        self.pause_age_ms = 0;
        self.retry_ms = 0;
        self.pause_has_failed = self.done != Some(PoolCall::Pause(self.pause_requested_at));
    }

    /// Restarts the time limit of a pause, while a restore or an upgrade keeps the primary stopped.
    pub(crate) fn prolong_pause(&mut self) {
        if self.pause_age_ms < PAUSE_MS_MAX {
            self.pause_age_ms = 0;
        }
    }

    /// A primary takes new transactions.
    pub fn on_served(&mut self, at: PrimaryTime) {
        self.served_at = self.served_at.max(at);
        if at.epoch == self.served_at.epoch {
            self.silent_ms = 0;
        }
    }

    /// `pgraft run` ends, so nothing will tell the pool of the next primary.
    pub fn on_ending(&mut self) {
        self.is_ending = true;
        self.retry_ms = 0;
    }

    /// Whether the driver should ask the appointed primary whether it serves.
    pub fn should_ask_primary(&self) -> bool {
        self.silent_ms >= PULSE_MS_MAX
    }

    /// The call that has not succeeded, for the status.
    pub fn failure(&self) -> Option<PoolStep> {
        if self.resume_has_failed {
            Some(PoolStep::Resume)
        } else if self.pause_has_failed {
            Some(PoolStep::Pause)
        } else {
            None
        }
    }

    /// The call that is due.
    pub fn next_call(&self) -> Option<PoolCall> {
        // A pause was requested, and no primary has served since.
        let wants_pause =
            self.pause_requested_at.epoch > Epoch(0) && self.pause_requested_at >= self.served_at;
        let wanted = if self.is_ending {
            PoolCall::Resume(None)
        } else if wants_pause && self.pause_age_ms < PAUSE_MS_MAX {
            PoolCall::Pause(self.pause_requested_at)
        } else if self.silent_ms >= SILENCE_MS_MAX {
            PoolCall::Resume(None)
        } else if self.served_at.epoch == Epoch(0) {
            // This process has just started, and has heard of no primary yet.
            return None;
        } else {
            PoolCall::Resume(Some(self.served_at.epoch))
        };
        let is_due = self.done != Some(wanted) && self.retry_ms == 0;
        is_due.then_some(wanted)
    }

    /// A call begins. From now on, it may have had any effect.
    pub fn on_call_started(&mut self) {
        self.done = None;
    }

    /// A call has ended. A pause is not repeated, because the switchover goes on without it.
    pub fn on_call_ended(&mut self, call: PoolCall, has_succeeded: bool) {
        match call {
            PoolCall::Pause(_) => self.pause_has_failed = !has_succeeded,
            PoolCall::Resume(_) => self.resume_has_failed = !has_succeeded,
        }
        match call {
            PoolCall::Resume(_) if !has_succeeded => self.retry_ms = RETRY_MS,
            _ => self.done = Some(call),
        }
    }

    /// Whether the pool may be paused, or point to a former primary.
    pub fn is_waiting(&self) -> bool {
        !matches!(self.done, Some(PoolCall::Resume(_))) || self.next_call().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every sequence of six events. Then time passes (event 4), and a call succeeds (event
    /// 5). Event 3 is a call that fails.
    #[test]
    fn no_pool_stays_paused() {
        for mut events in 0..6_u32.pow(6) {
            let (mut pool, mut is_paused) = (Pool::default(), true);
            for now in 1..=8 {
                // The events are the digits of `events` in base 6. Steps 7 and 8 are events 4 and
                // 5.
                let event = if now > 6 { now - 3 } else { u64::from(events % 6) };
                match (event, pool.next_call()) {
                    (0, _) => pool.on_pause_requested(PrimaryTime { epoch: Epoch(1), ns: now }),
                    (1, _) => pool.on_served(PrimaryTime { epoch: Epoch(1), ns: now }),
                    (2, _) => pool.on_served(PrimaryTime { epoch: Epoch(2), ns: now }),
                    (3 | 5, Some(call)) => {
                        pool.on_call_started();
                        is_paused = matches!(call, PoolCall::Pause(_)) || (is_paused && event == 3);
                        pool.on_call_ended(call, event == 5);
                    }
                    (4, _) => pool.on_elapsed(PAUSE_MS_MAX),
                    _ => {}
                }
                events /= 6;
            }
            assert!(!is_paused && !pool.is_waiting(), "{pool:?}");
        }
    }

    #[test]
    fn a_pool_has_a_primary_only_while_its_server_hears_of_one() {
        let mut pool = Pool::default();
        pool.on_served(PrimaryTime { epoch: Epoch(3), ns: 50 });
        pool.on_elapsed(SILENCE_MS_MAX);
        pool.on_served(PrimaryTime { epoch: Epoch(2), ns: 60 });
        assert_eq!(pool.next_call(), Some(PoolCall::Resume(None)));
        pool.on_served(PrimaryTime { epoch: Epoch(3), ns: 0 });
        assert_eq!(pool.next_call(), Some(PoolCall::Resume(Some(Epoch(3)))));
        pool.on_ending();
        assert_eq!(pool.next_call(), Some(PoolCall::Resume(None)));
    }

    #[test]
    fn a_pause_that_is_killed_has_failed() {
        let mut pool = Pool::default();
        pool.on_pause_requested(PrimaryTime { epoch: Epoch(3), ns: 50 });
        pool.on_call_ended(PoolCall::Resume(Some(Epoch(4))), true);
        assert_eq!(pool.failure(), Some(PoolStep::Pause));
        pool.on_pause_requested(PrimaryTime { epoch: Epoch(4), ns: 50 });
        pool.on_call_ended(PoolCall::Pause(PrimaryTime { epoch: Epoch(4), ns: 50 }), true);
        assert_eq!(pool.failure(), None);
    }

    #[test]
    fn only_a_later_pulse_ends_the_pause() {
        let mut pool = Pool::default();
        pool.on_pause_requested(PrimaryTime { epoch: Epoch(3), ns: 50 });
        pool.on_served(PrimaryTime { epoch: Epoch(3), ns: 49 });
        assert_eq!(
            pool.next_call(),
            Some(PoolCall::Pause(PrimaryTime { epoch: Epoch(3), ns: 50 }))
        );
        pool.on_served(PrimaryTime { epoch: Epoch(4), ns: 1 });
        assert_eq!(pool.next_call(), Some(PoolCall::Resume(Some(Epoch(4)))));
    }
}
