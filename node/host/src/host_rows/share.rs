//! A machine's share of the time of the apply thread. It is measured in fuel and refilled with log
//! time.
//!
//! The share is a token bucket that holds [`SHARE_BURST_S`] seconds of fuel. A machine may run
//! while its bucket is not empty. The fuel is subtracted after the call, so the level can become
//! negative; then the machine waits. Everything depends only on the log, so every replica refuses
//! the same commands.

use crate::command::fields::{Malformed, Reader, Writer};
use crate::limits::SHARE_BURST_S;

/// The fuel that is missing in the bucket. The bucket of a new machine is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Share {
    /// Fuel that was used and not refilled yet.
    used: u64,
    /// Log time of the last refill, Unix milliseconds.
    at_ms: u64,
}

impl Share {
    /// Whether the machine may run at `now_ms`. The bucket gets `share_fuel` per second; `u64::MAX`
    /// = no limit. The refill is not stored here, because a replica that restarts and asks again
    /// must get the same answer.
    pub(crate) fn admits(self, share_fuel: u64, now_ms: u64) -> bool {
        self.admits_from(share_fuel).is_some_and(|from_ms| from_ms <= now_ms)
    }

    /// The time from which the machine may run, Unix milliseconds; 0 = it may run now, `None` =
    /// never.
    pub(crate) fn admits_from(self, share_fuel: u64) -> Option<u64> {
        let bucket = share_fuel.saturating_mul(SHARE_BURST_S);
        if share_fuel == u64::MAX || self.used == 0 || self.used < bucket {
            return Some(0);
        }
        if share_fuel == 0 {
            return None;
        }
        // The machine may run again when less than a whole bucket is missing.
        let refill = u128::from(self.used - bucket) + 1;
        let wait_ms = (refill * 1_000).div_ceil(u128::from(share_fuel));
        u64::try_from(u128::from(self.at_ms) + wait_ms).ok()
    }

    /// Subtracts the fuel that the machine used at `now_ms`.
    pub(crate) fn charge(&mut self, share_fuel: u64, fuel: u64, now_ms: u64) {
        if share_fuel != u64::MAX {
            self.used = self.used_after_refill(share_fuel, now_ms).saturating_add(fuel);
            self.at_ms = self.at_ms.max(now_ms);
        }
    }

    /// The fuel that is still missing at `now_ms`.
    fn used_after_refill(self, share_fuel: u64, now_ms: u64) -> u64 {
        let passed_ms = u128::from(now_ms.saturating_sub(self.at_ms));
        let back = passed_ms * u128::from(share_fuel) / 1_000;
        self.used.saturating_sub(u64::try_from(back).unwrap_or(u64::MAX))
    }

    pub(crate) fn write(self, out: &mut Writer) {
        out.u64(self.used);
        out.u64(self.at_ms);
    }

    pub(crate) fn read(fields: &mut Reader<'_>) -> Result<Share, Malformed> {
        Ok(Share { used: fields.u64()?, at_ms: fields.u64()? })
    }
}

#[cfg(test)]
mod tests {
    use super::Share;

    #[test]
    fn a_share_is_used_up_and_comes_back_with_time() {
        let mut share = Share::default();
        assert!(share.admits(1_000, 50));
        share.charge(1_000, 2_500, 50);
        assert!(!share.admits(1_000, 50), "more than two seconds of it are used");
        assert!(!share.admits(1_000, 550), "half a second brings 500 back: 2000 are used");
        assert!(share.admits(1_000, 551));
        share.charge(1_000, u64::MAX, 551);
        assert!(!share.admits(1_000, 60_000));
    }

    #[test]
    fn time_that_goes_back_brings_nothing_twice() {
        let mut share = Share::default();
        share.charge(1_000, 3_000, 0);
        assert!(!share.admits(1_000, 900));
        assert!(!share.admits(1_000, 100));
        assert!(!share.admits(1_000, 1_000));
        assert!(share.admits(1_000, 1_001));
    }

    #[test]
    fn asking_often_brings_no_less_back() {
        let mut share = Share::default();
        share.charge(999, 3_000, 0);
        // If each call of `admits` stored the refill, the refill of one millisecond would be
        // rounded down to 0.
        let admitted = (0..5_000).find(|now_ms| share.admits(999, *now_ms));
        let asked_once = (0..5_000).find(|now_ms| {
            let fresh = share;
            fresh.admits(999, *now_ms)
        });
        assert_eq!((admitted, asked_once), (Some(1_005), Some(1_005)));
    }

    #[test]
    fn without_a_share_a_machine_never_runs_again() {
        let mut share = Share::default();
        assert!(share.admits(0, 0));
        share.charge(0, 1, 0);
        assert!(!share.admits(0, u64::MAX));
    }

    #[test]
    fn without_a_limit_nothing_is_counted() {
        let mut share = Share::default();
        share.charge(u64::MAX, u64::MAX, 9);
        assert!(share.admits(u64::MAX, 0));
        assert_eq!(share, Share::default());
    }
}
