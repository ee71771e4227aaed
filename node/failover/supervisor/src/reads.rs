//! Linearizable ("fresh") reads on standbys, without I/O. A standby with a *read lease* has
//! replayed every acknowledged commit.
//!
//! The standby sends a [`LeaseRequest`], and waits for the [`LeaseGrant`] before it sends the next.
//! It counts the lease from its request, and the primary counts a longer time from its answer. In
//! that time, the primary *releases* (acknowledges) no commit that the standby has not replayed.
//!
//! No other primary can acknowledge a commit meanwhile, because a read lease ends within the
//! primary's own lease. Three things could end that lease early, so each waits for the read leases:
//! a new quorum rule, the primary's resignation, and its own part in a failover.
//!
//! Without a lease, a standby reads as a follower does with Raft's *read index*. If the primary
//! holds its own lease when it answers, its grant includes each commit that was acknowledged before
//! the request. When the standby has replayed that position, it *covers* the time of the request.
//! No commit waits for this.
//!
//! All positions are in the WAL of one primary, so they need no timeline.
//!
//! Commits wait for the holder of a lease, so a standby asks for one only while it *keeps up*. Each
//! grant names the position up to which commits are `waiting`, and the standby measures how long it
//! takes to replay that, also while it has no lease. If it is too slow, it gives its lease back,
//! and must keep up for a time of *probation* before it asks again.

use std::collections::BTreeMap;

use pgraft_failover::{Epoch, Lsn, ServerId};

/// The longest read lease as the primary counts it, and so the longest pause of the commits for a
/// standby that is gone.
pub const READ_LEASE_MS_MAX: u32 = 750;
/// The longest time from a grant to the next request.
pub const LEASE_REQUEST_MS: u32 = 25;
/// A standby gives its lease back if commits wait longer for it.
const LAG_MS_MAX: u32 = 90;
/// After that, the standby is on probation: it must keep up for this time before it asks again.
const PROBATION_MS_MIN: u32 = 500;
/// Each relapse doubles the probation up to this time. Keeping up for this much longer resets it.
const PROBATION_MS_MAX: u32 = 16_000;
/// A grant of this length is only a read index. An older standby, which knows no read indexes,
/// takes it for a lease that has expired on its way, and so ignores it.
pub const READ_INDEX_MS: u32 = 1;
/// The most read indexes that wait for the replay. Beyond it, the oldest is dropped. Its reads then
/// wait for a later index, which includes all its commits.
const INDEXES_MAX: usize = 4096;

/// A standby's request for a read lease or a read index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseRequest {
    /// Whether the standby wants a lease. Otherwise it uses none, and commits need not wait for it.
    pub wants_lease: bool,
    /// It has replayed each record that ends here or earlier.
    pub replayed: Lsn,
}

/// The primary's answer to a [`LeaseRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The primary's epoch, which is like a term of Raft.
    pub epoch: Epoch,
    /// The length of the lease, or [`READ_INDEX_MS`]. With 0, the grant promises nothing.
    pub ms: u32,
    /// Commits up to here may have been acknowledged. The lease begins when this is replayed.
    pub released: Lsn,
    /// Commits up to here have their quorum, and wait only for holders of read leases. `None` if
    /// the primary grants nothing, and wants the lease back.
    pub waiting: Option<Lsn>,
}

/// One sequence of requests for a read lease. A late message of an earlier
/// connection must not end the lease of a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseHolder {
    /// The standby.
    pub server: ServerId,
    /// Distinguishes its connections to the primary.
    pub connection: u64,
}

/// What the primary knows about one read lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct GrantedLease {
    remaining_ms: u32,
    /// How far its holder has replayed.
    replayed: Lsn,
}

/// The read leases that the primary must honour.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct GrantedLeases {
    all: BTreeMap<LeaseHolder, GrantedLease>,
    /// Commits up to here may be acknowledged.
    pub(crate) released: Lsn,
}

impl GrantedLeases {
    pub(crate) fn on_elapsed(&mut self, ms: u32) {
        self.all.retain(|_, lease| {
            lease.remaining_ms = lease.remaining_ms.saturating_sub(ms);
            lease.remaining_ms > 0
        });
    }

    pub(crate) fn on_replayed(&mut self, id: ServerId, lsn: Lsn) {
        let holder = |connection| LeaseHolder { server: id, connection };
        for (_, lease) in self.all.range_mut(holder(0)..=holder(u64::MAX)) {
            lease.replayed = lsn.max(lease.replayed);
        }
    }

    /// Renews or ends a read lease, within the primary's own lease of `own_ms`. Returns the length
    /// that the standby may count.
    pub(crate) fn grant(&mut self, to: LeaseHolder, request: LeaseRequest, own_ms: u32) -> u32 {
        let old = self.all.remove(&to).unwrap_or_default();
        if !request.wants_lease {
            return own_ms.min(READ_INDEX_MS);
        }
        let ms = own_ms.min(READ_LEASE_MS_MAX);
        let remaining_ms = old.remaining_ms.max(ms);
        if remaining_ms > 0 {
            let replayed = old.replayed.max(request.replayed);
            self.all.insert(to, GrantedLease { remaining_ms, replayed });
        }
        // A fifth allows for clocks of different speeds, and 2 ms for the rounding.
        (ms / 5 * 4).saturating_sub(2)
    }

    /// Releases the commits that the quorum has `flushed`, and that all holders have replayed.
    pub(crate) fn release(&mut self, flushed: Lsn) {
        let replayed = self.all.values().map(|lease| lease.replayed);
        self.released = self.released.max(replayed.fold(flushed, Lsn::min));
    }

    pub(crate) fn longest_ms(&self) -> u32 {
        self.all.values().map(|lease| lease.remaining_ms).max().unwrap_or(0)
    }
}

/// The standby's part, while it follows one primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct StandbyLease {
    lease_ms: u32,
    /// The lease begins when this is replayed.
    released: Lsn,
    replayed: Lsn,
    /// The `waiting` positions of the grants that are not replayed yet, each with its age in ms.
    waiting: BTreeMap<Lsn, u32>,
    /// Whether it has replayed such a position within `LAG_MS_MAX`, and has not fallen behind
    /// since.
    keeps_up: bool,
    /// The time since the primary's last answer.
    silence_ms: u32,
    /// How long the standby has kept up during and after its probation.
    steady_ms: u32,
    /// How long it must keep up before it asks for a lease.
    probation_ms: u32,
    /// Whether it uses only read indexes, by its setting or because it is at another site.
    declines_lease: bool,
    /// When the unanswered request was sent, on the caller's clock.
    requested_at: Option<u64>,
    /// The read indexes that are not replayed yet, with the times of their requests.
    indexes: BTreeMap<Lsn, u64>,
    /// All commits that were acknowledged before this time are replayed.
    pub(crate) covered: u64,
}

impl StandbyLease {
    pub(crate) fn on_request(&mut self, at: u64, declines_lease: bool) {
        self.requested_at = Some(at);
        self.declines_lease = declines_lease;
        if declines_lease {
            self.lease_ms = 0;
        }
    }

    pub(crate) fn on_elapsed(&mut self, ms: u32) {
        self.lease_ms = self.lease_ms.saturating_sub(ms);
        self.silence_ms = self.silence_ms.saturating_add(ms).min(READ_LEASE_MS_MAX);
        self.waiting.values_mut().for_each(|age_ms| *age_ms = age_ms.saturating_add(ms));
        if self.silence_ms == READ_LEASE_MS_MAX
            || self.waiting.values().any(|age_ms| *age_ms > LAG_MS_MAX)
        {
            self.fall_behind();
        } else if self.keeps_up && self.probation_ms > 0 {
            self.steady_ms = self.steady_ms.saturating_add(ms);
            if self.steady_ms > self.probation_ms + PROBATION_MS_MAX {
                (self.steady_ms, self.probation_ms) = (0, 0);
            }
        }
    }

    /// Gives the lease up, and begins a probation.
    pub(crate) fn fall_behind(&mut self) {
        // The probation doubles only if the last one was passed. Otherwise it just begins again.
        if self.request().wants_lease {
            self.probation_ms = (2 * self.probation_ms).clamp(PROBATION_MS_MIN, PROBATION_MS_MAX);
        }
        self.lease_ms = 0;
        self.keeps_up = false;
        self.steady_ms = 0;
        self.waiting.clear();
    }

    pub(crate) fn on_replayed(&mut self, lsn: Lsn) {
        self.replayed = self.replayed.max(lsn);
        // `on_elapsed` clears `waiting` when an entry is late, so these were all reached in time.
        let reached_in_time = self.waiting.extract_if(..=self.replayed, |_, _| true).count();
        self.keeps_up |= reached_in_time > 0;
        let reached = self.indexes.extract_if(..=self.replayed, |_, _| true);
        self.covered = reached.map(|(_, at)| at).fold(self.covered, u64::max);
    }

    /// Takes the answer to the request that was sent `age_ms` ago.
    pub(crate) fn on_grant(&mut self, grant: LeaseGrant, age_ms: u32) {
        // Without `waiting`, the primary wants the lease back, so the standby starts afresh.
        let Some(waiting) = grant.waiting else {
            *self = StandbyLease { replayed: self.replayed, ..StandbyLease::default() };
            return;
        };
        // Each grant that promises something is a read index. A longer one is a lease, too.
        let requested_at = self.requested_at.take();
        if let Some(at) = requested_at
            && grant.ms >= READ_INDEX_MS
        {
            self.indexes.insert(grant.released, at);
            if self.indexes.len() > INDEXES_MAX {
                self.indexes.pop_first();
            }
        }
        if self.request().wants_lease && grant.ms > age_ms.max(READ_INDEX_MS) {
            (self.lease_ms, self.released) = (grant.ms - age_ms, grant.released);
        }
        self.silence_ms = 0;
        self.waiting.entry(waiting).or_default();
        // The positions that were just added may be replayed already.
        self.on_replayed(self.replayed);
    }

    pub(crate) fn request(&self) -> LeaseRequest {
        let is_steady = self.keeps_up && self.steady_ms >= self.probation_ms;
        LeaseRequest { wants_lease: is_steady && !self.declines_lease, replayed: self.replayed }
    }

    /// How much longer this standby is certain to have replayed every acknowledged commit.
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

    const HOLDER: LeaseHolder = LeaseHolder { server: 1, connection: 0 };

    /// Simulates a minute with a commit in each millisecond, so that the LSN equals the time. The
    /// arguments say at which times the standby replays, and reaches the primary. Returns the
    /// longest wait of a commit, and how often the standby has begun to serve fresh reads.
    fn run(replays: impl Fn(u64) -> bool, is_reached: impl Fn(u64) -> bool) -> (u64, u32) {
        let (mut granted, mut standby) = (GrantedLeases::default(), StandbyLease::default());
        let (mut longest, mut openings) = (0, 0);
        for now in 1..60_000 {
            let was_fresh = standby.fresh_ms() > 0;
            granted.on_elapsed(1);
            standby.on_elapsed(1);
            standby.on_replayed(if replays(now) { Lsn(now) } else { Lsn::INVALID });
            if now % u64::from(LEASE_REQUEST_MS) == 0 && is_reached(now) {
                let (ms, released) =
                    (granted.grant(HOLDER, standby.request(), 1_600), granted.released);
                standby.on_grant(
                    LeaseGrant { epoch: Epoch(1), ms, released, waiting: Some(Lsn(now)) },
                    0,
                );
            }
            granted.release(Lsn(now));
            assert!(standby.fresh_ms() == 0 || standby.replayed >= granted.released);
            longest = longest.max(now - granted.released.0);
            openings += u32::from(!was_fresh && standby.fresh_ms() > 0);
        }
        (longest, openings)
    }

    #[test]
    fn a_distant_standby_answers_late_and_delays_no_commit() {
        let (mut granted, mut standby) = (GrantedLeases::default(), StandbyLease::default());
        // The LSN equals the time, and the replay is 300 ms behind. So the first request, at 301,
        // is covered at 601. The last one that gets a read index is that at 1,000.
        for now in 301..2_000 {
            granted.release(Lsn(now));
            standby.on_elapsed(1);
            standby.on_replayed(Lsn(now - 300));
            standby.on_request(now, false);
            // Then the primary loses its own lease.
            let ms = granted.grant(HOLDER, standby.request(), if now <= 1_000 { 1_600 } else { 0 });
            let released = granted.released;
            standby
                .on_grant(LeaseGrant { epoch: Epoch(1), ms, released, waiting: Some(Lsn(now)) }, 0);
            assert_eq!((released, standby.fresh_ms()), (Lsn(now), 0));
            assert_eq!(standby.covered, if now > 600 { (now - 300).min(1_000) } else { 0 });
        }
    }

    #[test]
    fn a_standby_delays_the_commits_briefly_and_does_not_flap() {
        // A commit waits at most for the next request.
        assert_eq!(run(|_| true, |_| true), (24, 1));
        // One outage of 10 s. A stalled standby gives its lease back; a cut-off one lets it expire.
        assert!(matches!(run(|now| now / 10_000 != 1, |_| true), (..=150, 2)));
        assert!(matches!(run(|_| true, |now| now / 10_000 != 1), (..=750, 2)));
        // An outage every 3 s. The probation doubles until it is longer than the calm periods.
        assert!(matches!(run(|now| now % 3_000 < 2_500, |_| true), (..=150, 4)));
        assert!(matches!(run(|_| true, |now| now % 3_000 < 2_000), (..=750, 3)));
    }
}
