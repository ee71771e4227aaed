//! Delays between connection attempts: exponential backoff with jitter from a seed.

use std::io::ErrorKind;
use std::time::Duration;

use pgraft_random::Rng;
use pgraft_replica::NodeId;

use crate::connection_error::ConnectionError;

/// The backoff state of one peer.
#[derive(Debug)]
pub(crate) struct Backoff {
    min: Duration,
    max: Duration,
    attempt: u32,
    rng: Rng,
}

impl Backoff {
    pub(crate) fn new(min: Duration, max: Duration, seed: u64, peer: NodeId) -> Backoff {
        Backoff { min, max, attempt: 0, rng: Rng::new(seed ^ peer.get().rotate_left(32)) }
    }

    /// Returns the delay after this error. Unanswered [attempts](crate::attempts) have had their
    /// pauses already.
    pub(crate) fn after(&mut self, error: &ConnectionError) -> Duration {
        match error {
            ConnectionError::Connect { source, .. } if source.kind() == ErrorKind::TimedOut => {
                self.min
            }
            _ => self.next(),
        }
    }

    /// Returns the next delay: between 50 and 100 % of `min · 2^attempt`, at most `max`. Because of
    /// this jitter, nodes that lost their connections at the same moment do not all reconnect at
    /// once.
    fn next(&mut self) -> Duration {
        let full = self.min.saturating_mul(1 << self.attempt.min(16)).min(self.max);
        self.attempt = self.attempt.saturating_add(1);
        let half = full / 2;
        let range = u64::try_from(half.as_micros()).unwrap_or(u64::MAX).saturating_add(1);
        half + Duration::from_micros(self.rng.below(range))
    }

    pub(crate) fn reset(&mut self) {
        self.attempt = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_the_maximum_and_repeat_with_the_seed() {
        let (min, max) = (Duration::from_millis(20), Duration::from_millis(500));
        let peer = NodeId::new(2).unwrap();
        let pauses = |seed| {
            let mut backoff = Backoff::new(min, max, seed, peer);
            (0..12).map(|_| backoff.next()).collect::<Vec<_>>()
        };
        for (attempt, pause) in pauses(7).into_iter().enumerate() {
            let full = min.saturating_mul(1 << attempt.min(10)).min(max);
            assert!(pause >= full / 2 && pause <= full, "attempt {attempt}: {pause:?}");
        }
        assert_eq!(pauses(7), pauses(7));
        assert_ne!(pauses(7), pauses(8));
    }
}
