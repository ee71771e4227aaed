//! Turns a replication lag in bytes into a lag in time. A server samples when the primary's WAL has
//! reached each LSN. The lag at an LSN is the age of the first sample beyond it. Samples are merged
//! to limit the memory, which can overstate a lag slightly, but never understates it.

use pgraft_failover::Lsn;

/// Beyond this number of samples, two neighbours are merged.
const SAMPLES_MAX: usize = 1_024;
/// Relative errors are compared as integers, in millionths.
const ERROR_SCALE: u64 = 1_000_000;

/// The WAL between the previous sample and `lsn` was first seen at `at_ms`, by this server's
/// clock.
#[derive(Debug)]
struct Sample {
    lsn: Lsn,
    at_ms: u64,
}

/// Remembers how the primary's WAL has grown.
#[derive(Debug, Default)]
pub(crate) struct LagTracker {
    /// Ordered by LSN, and so by time.
    samples: Vec<Sample>,
}

impl LagTracker {
    /// Records that the WAL ends at `lsn` now. A rewind or a restore can move that end back.
    pub(crate) fn record(&mut self, lsn: Lsn, now_ms: u64) {
        let index = self.samples.partition_point(|sample| sample.lsn < lsn);
        // If the WAL has been this far before, the time of the first sighting stays.
        let at_ms = self.samples.get(index).map_or(now_ms, |sample| sample.at_ms);
        self.samples.truncate(index);
        self.samples.push(Sample { lsn, at_ms });
        if self.samples.len() > SAMPLES_MAX {
            self.merge_two_samples(now_ms);
        }
    }

    /// Merges the neighbours that span the least time for their age. The earlier time stays.
    fn merge_two_samples(&mut self, now_ms: u64) {
        // The merged sample would cover the time up to the sample after the pair, `index + 2`. The
        // added millisecond prevents a division by zero.
        let relative_error = |index: &usize| {
            let start_ms = self.samples[*index].at_ms;
            let end_ms = self.samples[index + 2].at_ms;
            (end_ms - start_ms) * ERROR_SCALE / (now_ms - end_ms + 1)
        };
        let index = (0..SAMPLES_MAX - 1).min_by_key(relative_error).unwrap_or(0);
        self.samples[index].lsn = self.samples.remove(index + 1).lsn;
    }

    /// How long ago the WAL went beyond this LSN; 0 if it has not.
    pub(crate) fn age_ms(&self, lsn: Lsn, now_ms: u64) -> u64 {
        let next = self.samples.get(self.samples.partition_point(|sample| sample.lsn <= lsn));
        next.map_or(0, |sample| now_ms - sample.at_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_is_never_too_low_and_at_most_a_tenth_too_high() {
        let mut tracker = LagTracker::default();
        let now_ms = 300_000;
        // The WAL grows by one byte per millisecond, so each LSN equals its time.
        (1..=now_ms / 50).for_each(|tick| tracker.record(Lsn(tick * 50), tick * 50));
        assert_eq!(
            (tracker.samples.len(), tracker.age_ms(Lsn(now_ms), now_ms + 9)),
            (SAMPLES_MAX, 0)
        );
        for age_ms in [50, 5_000, 60_000, 290_000] {
            let found = tracker.age_ms(Lsn(now_ms - age_ms - 1), now_ms);
            assert!((age_ms..=age_ms + age_ms / 10).contains(&found), "{age_ms}: {found}");
        }
        // A rewind drops all later samples.
        tracker.record(Lsn(7), now_ms);
        assert_eq!((tracker.samples.len(), tracker.age_ms(Lsn(7), now_ms)), (1, 0));
    }
}
