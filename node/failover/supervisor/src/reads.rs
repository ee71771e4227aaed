//! Fresh reads: a standby with a *read lease* has replayed every acknowledged commit.
//!
//! The standby [asks](LeaseRequest), and waits for the [offer](LeaseGrant) before it asks again. It counts the
//! lease from its question, and the primary counts a longer *loan* from its answer. During a loan,
//! the primary releases no commit that the standby has not replayed.
//!
//! No other primary can acknowledge a commit meanwhile, because a loan ends within the lease of the
//! primary. Three things could end that lease early, so each waits for the loans: a new rule, the
//! resignation, and the primary's own `leave`.
//!
//! Without a lease, a standby reads as a follower does with Raft's *read index*. If the primary
//! holds its own lease when it answers, its offer includes each commit that was acknowledged before
//! the question. When the standby has replayed that position, it *covers* the time of the question.
//! No commit waits for this.
//!
//! All positions are in the WAL of one primary, so they need no timeline.

use std::collections::BTreeMap;

use pgraft_failover::{Epoch, Lsn, ServerId};

/// The longest loan, and so the longest pause of the commits for a standby that is gone.
pub const LOAN_MS: u32 = 750;
/// The longest time from an offer to the next question.
pub const ASK_MS: u32 = 25;
/// A standby gives its lease back if commits wait longer for it.
const LAG_MS_MAX: u32 = 90;
/// It must then keep up for this time. That doubles if it happens again before the longest is over.
const PROBATION_MS: (u32, u32) = (500, 16_000);
/// An offer of this length is only a read index. It is over before it arrives, so standbys of
/// release 3509273 ignore it.
pub const INDEX_MS: u32 = 1;
/// A standby that replays nothing forgets the oldest read indexes. A later one covers their times.
const INDEXES_MAX: usize = 4096;

/// From a standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseRequest {
    /// Whether it wants a lease. Otherwise it has none, and gives the loan back.
    pub wants_lease: bool,
    /// It has replayed each record that ends here or earlier.
    pub replayed: Lsn,
}

/// From the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// Its epoch.
    pub epoch: Epoch,
    /// The length of the lease, or [`INDEX_MS`]. With 0, the offer promises nothing.
    pub ms: u32,
    /// What it has released. The lease begins when this is replayed.
    pub released: Lsn,
    /// What it would release without loans. `None` if it lends nothing, and wants the loan back.
    pub waiting: Option<Lsn>,
}

/// A standby, and a number for one sequence of its questions. A late message of an earlier
/// connection must not end the loan of a later one.
pub type LeaseHolder = (ServerId, u64);

/// The primary's part.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct GrantedLeases {
    /// The remaining time, and the replayed position.
    all: BTreeMap<LeaseHolder, (u32, Lsn)>,
    pub(crate) released: Lsn,
}

impl GrantedLeases {
    pub(crate) fn on_elapsed(&mut self, ms: u32) {
        self.all.retain(|_, (left_ms, _)| {
            *left_ms = left_ms.saturating_sub(ms);
            *left_ms > 0
        });
    }

    pub(crate) fn on_replayed(&mut self, id: ServerId, lsn: Lsn) {
        for (_, (_, replayed)) in self.all.range_mut((id, 0)..=(id, u64::MAX)) {
            *replayed = lsn.max(*replayed);
        }
    }

    /// Lends for at most `own_ms`, and returns the length of the lease.
    pub(crate) fn grant(&mut self, to: LeaseHolder, ask: LeaseRequest, own_ms: u32) -> u32 {
        let (left_ms, replayed) = self.all.remove(&to).unwrap_or_default();
        let ms = if ask.wants_lease { own_ms.min(LOAN_MS) } else { return own_ms.min(INDEX_MS) };
        if left_ms.max(ms) > 0 {
            self.all.insert(to, (left_ms.max(ms), replayed.max(ask.replayed)));
        }
        // For clocks of different speeds, and for the rounding to milliseconds.
        (ms / 5 * 4).saturating_sub(2)
    }

    pub(crate) fn release(&mut self, flushed: Lsn) {
        let replayed = self.all.values().map(|(_, replayed)| *replayed);
        self.released = self.released.max(replayed.fold(flushed, Lsn::min));
    }

    pub(crate) fn longest_ms(&self) -> u32 {
        self.all.values().map(|(ms, _)| *ms).max().unwrap_or(0)
    }
}

/// The standby's part, while it follows one primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct StandbyLease {
    lease_ms: u32,
    /// The lease begins when this is replayed.
    released: Lsn,
    replayed: Lsn,
    /// The positions for which commits would wait, with their ages.
    waiting: BTreeMap<Lsn, u32>,
    /// Whether it has reached the last of these in time.
    keeps_up: bool,
    silence_ms: u32,
    /// How long it has kept up, and how long it must.
    steady_ms: u32,
    probation_ms: u32,
    declines_lease: bool,
    /// The driver's time of the unanswered question.
    asked_at: Option<u64>,
    /// The read indexes that are not replayed yet, with the times of their questions.
    indexes: BTreeMap<Lsn, u64>,
    pub(crate) covered: u64,
}

impl StandbyLease {
    pub(crate) fn on_request(&mut self, at: u64, declines_lease: bool) {
        (self.asked_at, self.declines_lease) = (Some(at), declines_lease);
        if declines_lease {
            self.lease_ms = 0;
        }
    }

    pub(crate) fn on_elapsed(&mut self, ms: u32) {
        self.lease_ms = self.lease_ms.saturating_sub(ms);
        self.silence_ms = self.silence_ms.saturating_add(ms).min(LOAN_MS);
        self.waiting.values_mut().for_each(|age_ms| *age_ms = age_ms.saturating_add(ms));
        if self.silence_ms == LOAN_MS || self.waiting.values().any(|age_ms| *age_ms > LAG_MS_MAX) {
            self.fall_behind();
        } else if self.keeps_up && self.probation_ms > 0 {
            self.steady_ms = self.steady_ms.saturating_add(ms);
            if self.steady_ms > self.probation_ms + PROBATION_MS.1 {
                (self.steady_ms, self.probation_ms) = (0, 0);
            }
        }
    }

    pub(crate) fn fall_behind(&mut self) {
        if self.request().wants_lease {
            self.probation_ms = (2 * self.probation_ms).clamp(PROBATION_MS.0, PROBATION_MS.1);
        }
        (self.lease_ms, self.keeps_up, self.steady_ms) = (0, false, 0);
        self.waiting.clear();
    }

    pub(crate) fn on_replayed(&mut self, lsn: Lsn) {
        self.replayed = self.replayed.max(lsn);
        self.keeps_up |= self.waiting.extract_if(..=self.replayed, |_, _| true).count() > 0;
        let reached = self.indexes.extract_if(..=self.replayed, |_, _| true);
        self.covered = reached.map(|(_, at)| at).fold(self.covered, u64::max);
    }

    pub(crate) fn on_grant(&mut self, offer: LeaseGrant, age_ms: u32) {
        let Some(waiting) = offer.waiting else {
            *self = StandbyLease { replayed: self.replayed, ..StandbyLease::default() };
            return;
        };
        if let Some(at) = self.asked_at.take().filter(|_| offer.ms >= INDEX_MS) {
            self.indexes.insert(offer.released, at);
            if self.indexes.len() > INDEXES_MAX {
                self.indexes.pop_first();
            }
        }
        if self.request().wants_lease && offer.ms > age_ms.max(INDEX_MS) {
            (self.lease_ms, self.released) = (offer.ms - age_ms, offer.released);
        }
        self.silence_ms = 0;
        self.waiting.entry(waiting).or_default();
        self.on_replayed(self.replayed);
    }

    pub(crate) fn request(&self) -> LeaseRequest {
        let is_steady = self.keeps_up && self.steady_ms >= self.probation_ms;
        LeaseRequest { wants_lease: is_steady && !self.declines_lease, replayed: self.replayed }
    }

    pub(crate) fn fresh_ms(&self) -> u32 {
        assert!(
            self.lease_ms == 0 || self.request().wants_lease,
            "it would give back a lease that it uses"
        );
        if self.replayed >= self.released { self.lease_ms } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A commit in each millisecond of a minute. Returns the longest wait, and how often the
    /// standby has opened.
    fn run(replays: impl Fn(u64) -> bool, is_reached: impl Fn(u64) -> bool) -> (u64, u32) {
        let (mut loans, mut reader) = (GrantedLeases::default(), StandbyLease::default());
        let (mut longest, mut openings) = (0, 0);
        for now in 1..60_000 {
            let was_fresh = reader.fresh_ms() > 0;
            loans.on_elapsed(1);
            reader.on_elapsed(1);
            reader.on_replayed(if replays(now) { Lsn(now) } else { Lsn::INVALID });
            if now % u64::from(ASK_MS) == 0 && is_reached(now) {
                let (ms, released) = (loans.grant((1, 0), reader.request(), 1_600), loans.released);
                reader.on_grant(
                    LeaseGrant { epoch: Epoch(1), ms, released, waiting: Some(Lsn(now)) },
                    0,
                );
            }
            loans.release(Lsn(now));
            assert!(reader.fresh_ms() == 0 || reader.replayed >= loans.released);
            longest = longest.max(now - loans.released.0);
            openings += u32::from(!was_fresh && reader.fresh_ms() > 0);
        }
        (longest, openings)
    }

    #[test]
    fn a_distant_standby_answers_late_and_delays_no_commit() {
        let (mut loans, mut reader) = (GrantedLeases::default(), StandbyLease::default());
        for now in 301..2_000 {
            loans.release(Lsn(now));
            reader.on_elapsed(1);
            reader.on_replayed(Lsn(now - 300));
            reader.on_request(now, false);
            // Then the primary loses its own lease.
            let ms = loans.grant((1, 0), reader.request(), if now <= 1_000 { 1_600 } else { 0 });
            let released = loans.released;
            reader
                .on_grant(LeaseGrant { epoch: Epoch(1), ms, released, waiting: Some(Lsn(now)) }, 0);
            assert_eq!((released, reader.fresh_ms()), (Lsn(now), 0));
            assert_eq!(reader.covered, if now > 600 { (now - 300).min(1_000) } else { 0 });
        }
    }

    #[test]
    fn a_standby_delays_the_commits_briefly_and_does_not_flap() {
        assert_eq!(run(|_| true, |_| true), (24, 1));
        assert!(matches!(run(|now| now / 10_000 != 1, |_| true), (..=150, 2)));
        assert!(matches!(run(|_| true, |now| now / 10_000 != 1), (..=750, 2)));
        assert!(matches!(run(|now| now % 3_000 < 2_500, |_| true), (..=150, 4)));
        assert!(matches!(run(|_| true, |now| now % 3_000 < 2_000), (..=750, 3)));
    }
}
