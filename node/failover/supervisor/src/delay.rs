//! Decides which WAL a delayed standby may replay. The server stores the primary's WAL at once, and
//! *releases* it to PostgreSQL later. PostgreSQL cannot replay what it lacks. An operator can set a
//! *hold*, which keeps the replay at one LSN, for example to rescue a dropped table.
//!
//! The age of the WAL counts from its arrival, on a clock that advances only while the server runs.
//! That is never more than its true age, whatever happens to the time of day. The caller writes
//! each new [`DelaySchedule`] to disk before it acts on it.

use pgraft_failover::{Lsn, Position, RecoveryTarget};

use crate::wal::WalHistory;

/// About this much WAL is released at once, so that a hold takes effect soon.
pub const BATCH_BYTES: u64 = 64 << 20;
/// The delay is divided into this number of periods. The WAL of one period is released together.
const PERIODS: u64 = 256;
/// If only the clock has changed, the schedule is written after this time. A crash lengthens the
/// delay by at most as much.
const CLOCK_SAVE_MS: u64 = 10_000;
/// No commit is later than this time, so the target selects the last commit in the given WAL.
const LAST_COMMIT: RecoveryTarget = RecoveryTarget::Time(u64::MAX);

/// All that a delayed standby remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DelaySchedule {
    /// The delay. With 0, the server replays all stored WAL, and then becomes an asynchronous
    /// standby.
    pub delay_ms: u64,
    /// The position at which the operator wants the replay to stay. It overrules the delay.
    pub hold: Option<Lsn>,
    /// How long the server has run since its delay began.
    pub clock_ms: u64,
    /// The stored WAL, as the ends of its timelines. It is empty until `begin` is first called.
    pub stored: Vec<Position>,
    /// PostgreSQL may have the WAL up to this position, which is the end of a record.
    pub released: Lsn,
    /// The time of the last released commit, in microseconds since 1970. At first, it is the time
    /// at which the delay has begun.
    pub commit_us: u64,
    /// When the stored WAL has arrived, oldest first. `(lsn, at_ms)` says that all WAL before `lsn`
    /// was here when `clock_ms` was `at_ms`, so it is due at `at_ms + delay_ms`.
    pub arrivals: Vec<(Lsn, u64)>,
}

/// Why a delayed standby cannot store the WAL of a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelayConflict {
    /// That primary has been replaced.
    Outdated,
    /// The primary lacks the WAL after this position, and PostgreSQL may have replayed it.
    Replayed(Lsn),
    /// The primary lacks the records after this position, and a hold keeps them.
    Held(Lsn),
}

impl DelaySchedule {
    /// The stored WAL.
    pub fn wal(&self) -> WalHistory {
        WalHistory(self.stored.clone())
    }

    /// The end of the stored WAL.
    pub fn end(&self) -> Position {
        self.stored.last().copied().unwrap_or_default()
    }

    /// Whether it differs enough from the schedule on disk to be written.
    pub fn must_replace(&self, old: &DelaySchedule) -> bool {
        // Any change but that of the clock is written at once. The clock matters only while WAL
        // waits for its release.
        let has_changed = *self != DelaySchedule { clock_ms: self.clock_ms, ..old.clone() };
        let has_waiting_wal =
            self.arrivals.last().is_some_and(|(_, at_ms)| at_ms + self.delay_ms > old.clock_ms);
        has_changed || (has_waiting_wal && self.clock_ms >= old.clock_ms + CLOCK_SAVE_MS)
    }

    /// Starts the schedule at the end of the WAL that PostgreSQL has `replayed` from its own
    /// `pg_wal`. The caller does this if that is beyond `released`, as when a delay begins. A hold
    /// moves there, because a replay cannot go back. `now_us` is the time of day.
    pub fn begin(&mut self, replayed: WalHistory, now_us: u64) {
        let end = replayed.end().lsn;
        self.stored = replayed.0;
        self.released = end;
        self.commit_us = now_us;
        if self.hold.is_some() {
            self.hold = Some(end);
        }
        self.arrivals = Vec::new();
    }

    /// Gives up the stored WAL that a primary lacks. `has_record` tells whether a whole record is
    /// stored at a position. After an ordinary failover, at most a part of one is given up.
    ///
    /// # Errors
    /// If this would undo a replay or a hold. The schedule is then unchanged.
    pub fn follow(
        &mut self,
        primary: &WalHistory,
        has_record: impl FnOnce(Lsn) -> bool,
    ) -> Result<(), DelayConflict> {
        // The primary's last timeline still grows, so its known end is no fork.
        let endless = primary.until(Lsn::MAX);
        // After a disaster, two parts of a cluster can have given one number to different
        // timelines, so equal numbers prove nothing after a fork. `own` has the stored timelines
        // that end where the primary's do, and one more, in which the fork lies.
        let same = self.stored.iter().zip(&endless.0).take_while(|(one, other)| one == other);
        let own = WalHistory(self.stored.iter().copied().take(same.count() + 1).collect());
        let fork = own.shared_with(&endless).lsn;
        if primary.end().timeline < self.end().timeline {
            return Err(DelayConflict::Outdated);
        } else if fork < self.released {
            return Err(DelayConflict::Replayed(fork));
        } else if self.hold.is_some() && fork < self.end().lsn && has_record(fork) {
            return Err(DelayConflict::Held(fork));
        }
        self.stored = self.wal().until(fork).0;
        // Other WAL will have these positions, and must get its own time.
        self.arrivals.iter_mut().for_each(|(lsn, _)| *lsn = fork.min(*lsn));
        Ok(())
    }

    /// The WAL of the followed primary is now on disk up to `lsn`.
    pub fn on_stored(&mut self, primary: &WalHistory, lsn: Lsn) {
        let now_ms = self.clock_ms;
        let period_ms = (self.delay_ms / PERIODS).max(1);
        self.stored = primary.until(lsn).0;
        // One arrival per period is enough, and of those that are due only the last matters.
        self.arrivals.pop_if(|(_, at_ms)| *at_ms / period_ms == now_ms / period_ms);
        self.arrivals.push((lsn, now_ms));
        self.arrivals.drain(..self.due_arrivals().saturating_sub(1));
    }

    /// The number of arrivals whose delay is over.
    fn due_arrivals(&self) -> usize {
        self.arrivals.partition_point(|(_, at_ms)| at_ms + self.delay_ms <= self.clock_ms)
    }

    /// The LSN up to which WAL is due, if that is beyond `released`. It can lie inside of a record,
    /// so the target tells the caller at which record before it to end. The usual release ends with
    /// the last commit, so that no `DROP` is half done.
    pub fn due_release(&self) -> Option<(Lsn, RecoveryTarget)> {
        let end = self.end().lsn;
        let (lsn, target) = if let Some(hold) = self.hold {
            (hold.min(end), RecoveryTarget::Lsn(hold))
        } else if self.delay_ms == 0 {
            (end, RecoveryTarget::Lsn(end))
        } else {
            let (last_due, _) = *self.arrivals[..self.due_arrivals()].last()?;
            (last_due, LAST_COMMIT)
        };
        (lsn > self.released).then_some((lsn, target))
    }

    /// Whether the released WAL goes beyond a target.
    pub fn has_passed(&self, target: RecoveryTarget) -> bool {
        match target {
            RecoveryTarget::Time(us) => us < self.commit_us,
            RecoveryTarget::Lsn(lsn) => lsn < self.released,
        }
    }

    /// Whether the server should store more WAL. When the delay is set to 0, it stops storing once
    /// at most one batch is left to release, so that the store runs empty. The primary keeps the
    /// later WAL until PostgreSQL streams it directly.
    pub fn wants_wal(&self) -> bool {
        self.delay_ms > 0 || self.end().lsn > self.released + BATCH_BYTES
    }
}
