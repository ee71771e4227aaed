//! Turns a lag in bytes into a lag in time.

use pgraft_failover::Lsn;

/// More marks are merged, the oldest first.
const MARKS_MAX: usize = 1_024;

/// When the primary's WAL has reached each position, by the clock of this server.
#[derive(Debug, Default)]
pub(crate) struct LagTracker(Vec<(Lsn, u64)>);

impl LagTracker {
    /// The WAL ends here now. After a rewind or a restore, that can be earlier than before.
    pub(crate) fn note(&mut self, lsn: Lsn, now_ms: u64) {
        let place = self.0.partition_point(|(known, _)| *known < lsn);
        let at_ms = self.0.get(place).map_or(now_ms, |(_, at_ms)| *at_ms);
        self.0.truncate(place);
        self.0.push((lsn, at_ms));
        if self.0.len() > MARKS_MAX {
            // The neighbours that lose least by it get the earlier time, so no lag is understated.
            let error = |at: &usize| {
                let (first_ms, next_ms) = (self.0[*at].1, self.0[at + 2].1);
                (next_ms - first_ms) * 1_000_000 / (now_ms - next_ms + 1)
            };
            let at = (0..MARKS_MAX - 1).min_by_key(error).unwrap_or(0);
            self.0[at].0 = self.0.remove(at + 1).0;
        }
    }

    /// How long ago the WAL went beyond this position; 0 if it has not.
    pub(crate) fn age_ms(&self, lsn: Lsn, now_ms: u64) -> u64 {
        let next = self.0.get(self.0.partition_point(|(known, _)| *known <= lsn));
        next.map_or(0, |(_, at_ms)| now_ms - at_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_is_never_too_low_and_at_most_a_tenth_too_high() {
        let (mut trail, now_ms) = (LagTracker::default(), 300_000);
        (1..=now_ms / 50).for_each(|tick| trail.note(Lsn(tick * 50), tick * 50));
        assert_eq!((trail.0.len(), trail.age_ms(Lsn(now_ms), now_ms + 9)), (MARKS_MAX, 0));
        for age_ms in [50, 5_000, 60_000, 290_000] {
            let found = trail.age_ms(Lsn(now_ms - age_ms - 1), now_ms);
            assert!((age_ms..=age_ms + age_ms / 10).contains(&found), "{age_ms}: {found}");
        }
        trail.note(Lsn(7), now_ms);
        assert_eq!((trail.0.len(), trail.age_ms(Lsn(7), now_ms)), (1, 0));
    }
}
