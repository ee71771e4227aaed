//! When a server runs the operator's command for a pool of connections. The primary asks for the
//! pause, but each server ends it by itself. So no failure elsewhere leaves a pool paused.

use pgraft_failover::Epoch;

/// After this time without a primary, the clients get their errors.
pub const PAUSE_MS_MAX: u32 = 30_000;
/// The same without a pause. The clients should then try the pool of another server.
const SILENCE_MS_MAX: u32 = 5_000;
/// After this time without a pulse, the driver asks the primary.
const PULSE_MS_MAX: u32 = 500;
/// The time until a failed `resume` is repeated.
const RETRY_MS: u32 = 1_000;

/// An epoch, and a time on the clock of its primary.
pub type PrimaryTime = (Epoch, u64);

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
    /// The last request for a pause, and its age.
    asked: PrimaryTime,
    age_ms: u32,
    /// When a primary last took new transactions.
    served: PrimaryTime,
    silent_ms: u32,
    is_ending: bool,
    lacks_pause: bool,
    lacks_resume: bool,
    done: Option<PoolCall>,
    retry_ms: u32,
}

impl Pool {
    /// Time has passed.
    pub fn on_elapsed(&mut self, ms: u32) {
        self.age_ms = self.age_ms.saturating_add(ms);
        self.silent_ms = self.silent_ms.saturating_add(ms);
        self.retry_ms = self.retry_ms.saturating_sub(ms);
    }

    /// The primary asks for a pause.
    pub fn ask(&mut self, at: PrimaryTime) {
        (self.asked, self.age_ms, self.retry_ms) = (self.asked.max(at), 0, 0);
        self.lacks_pause = self.done != Some(PoolCall::Pause(self.asked));
    }

    /// The primary is away for longer, as planned.
    pub(crate) fn prolong(&mut self) {
        if self.age_ms < PAUSE_MS_MAX {
            self.age_ms = 0;
        }
    }

    /// A primary takes new transactions.
    pub fn on_served(&mut self, at: PrimaryTime) {
        self.served = self.served.max(at);
        if at.0 == self.served.0 {
            self.silent_ms = 0;
        }
    }

    /// `pgraft run` ends, so nothing will tell the pool of the next primary.
    pub fn on_ending(&mut self) {
        (self.is_ending, self.retry_ms) = (true, 0);
    }

    /// Whether the driver should ask the appointed primary whether it serves.
    pub fn needs_news(&self) -> bool {
        self.silent_ms >= PULSE_MS_MAX
    }

    /// The step whose last call has not succeeded.
    pub fn failure(&self) -> Option<&'static str> {
        self.lacks_resume.then_some("resume").or(self.lacks_pause.then_some("pause"))
    }

    /// The call that is due.
    pub fn next(&self) -> Option<PoolCall> {
        let is_asked = self.asked.0 > Epoch(0) && self.asked >= self.served;
        let wanted = match self.served {
            _ if self.is_ending => PoolCall::Resume(None),
            _ if is_asked && self.age_ms < PAUSE_MS_MAX => PoolCall::Pause(self.asked),
            _ if self.silent_ms >= SILENCE_MS_MAX => PoolCall::Resume(None),
            (Epoch(0), _) => return None,
            (epoch, _) => PoolCall::Resume(Some(epoch)),
        };
        Some(wanted).filter(|wanted| Some(*wanted) != self.done && self.retry_ms == 0)
    }

    /// A call begins. From now on, it may have had any effect.
    pub fn begin(&mut self) {
        self.done = None;
    }

    /// A call has ended. A pause is not repeated, because the switchover goes on without it.
    pub fn end(&mut self, call: PoolCall, has_succeeded: bool) {
        match call {
            PoolCall::Pause(_) => self.lacks_pause = !has_succeeded,
            PoolCall::Resume(_) => self.lacks_resume = !has_succeeded,
        }
        match call {
            PoolCall::Resume(_) if !has_succeeded => self.retry_ms = RETRY_MS,
            _ => self.done = Some(call),
        }
    }

    /// Whether the pool may be paused, or point to a former primary.
    pub fn is_waiting(&self) -> bool {
        !matches!(self.done, Some(PoolCall::Resume(_))) || self.next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every order of six events, and then only time.
    #[test]
    fn no_pool_stays_paused() {
        for mut events in 0..6_u32.pow(6) {
            let (mut pool, mut is_paused) = (Pool::default(), true);
            for now in 1..=8 {
                let event = if now > 6 { now - 3 } else { u64::from(events % 6) };
                match (event, pool.next()) {
                    (0, _) => pool.ask((Epoch(1), now)),
                    (1, _) => pool.on_served((Epoch(1), now)),
                    (2, _) => pool.on_served((Epoch(2), now)),
                    (3 | 5, Some(call)) => {
                        pool.begin();
                        is_paused = matches!(call, PoolCall::Pause(_)) || (is_paused && event == 3);
                        pool.end(call, event == 5);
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
        pool.on_served((Epoch(3), 50));
        pool.on_elapsed(SILENCE_MS_MAX);
        pool.on_served((Epoch(2), 60));
        assert_eq!(pool.next(), Some(PoolCall::Resume(None)));
        pool.on_served((Epoch(3), 0));
        assert_eq!(pool.next(), Some(PoolCall::Resume(Some(Epoch(3)))));
        pool.on_ending();
        assert_eq!(pool.next(), Some(PoolCall::Resume(None)));
    }

    #[test]
    fn a_pause_that_is_killed_has_failed() {
        let mut pool = Pool::default();
        pool.ask((Epoch(3), 50));
        pool.end(PoolCall::Resume(Some(Epoch(4))), true);
        assert_eq!(pool.failure(), Some("pause"));
        pool.ask((Epoch(4), 50));
        pool.end(PoolCall::Pause((Epoch(4), 50)), true);
        assert_eq!(pool.failure(), None);
    }

    #[test]
    fn only_a_later_pulse_ends_the_pause() {
        let mut pool = Pool::default();
        pool.ask((Epoch(3), 50));
        pool.on_served((Epoch(3), 49));
        assert_eq!(pool.next(), Some(PoolCall::Pause((Epoch(3), 50))));
        pool.on_served((Epoch(4), 1));
        assert_eq!(pool.next(), Some(PoolCall::Resume(Some(Epoch(4)))));
    }
}
