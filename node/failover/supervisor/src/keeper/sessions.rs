//! When a primary ends its idle sessions. The fence stops statements, but a client that holds an
//! advisory lock or waits for notifications need not send any.
//!
//! A primary that hears of its successor stops. One that hears nothing must assume a successor,
//! unless it has a lease, or a quorum is still on its timeline: a successor opens only when its own
//! quorum is on a later one. Neither proof needs a disk.

use std::collections::BTreeMap;

use pgraft_failover::{ServerId, Timeline};

use super::progress::SEEN_MS;
use super::{Keeper, short};
use crate::health::STEP_MS_MAX;
use crate::phase::Phase;

/// How long the sessions outlast the earliest time at which the standbys can have left.
const DOUBT_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct Sessions {
    /// The time without a lease. A pause of this process hardly counts, because it could not ask.
    closed_ms: u64,
    /// For each other server: that time when it was last seen on this primary's timeline.
    seen_ms: BTreeMap<ServerId, u64>,
    must_end: bool,
}

impl Keeper {
    /// Whether this primary may have been replaced, so that its idle sessions must end.
    pub fn ends_idle_sessions(&self) -> bool {
        self.sessions.must_end && self.lacks_lease()
    }

    /// The servers that the driver asks for their timelines, once a second. A stalled primary
    /// learns from the answers whether enough voters run for a failover.
    pub fn voters_to_ask(&self) -> Vec<ServerId> {
        let asks = self.lacks_lease() || self.is_stalled();
        self.other_voters().filter(|id| asks && self.said_by(*id).is_none()).collect()
    }

    fn lacks_lease(&self) -> bool {
        self.run.effects.lease_ms == 0 && self.phase() == Phase::Primary
    }

    pub(super) fn on_timeline(&mut self, server: ServerId, timeline: Timeline) {
        self.observations.running.insert(server, self.now_ms + SEEN_MS);
        if self.cluster.as_ref().is_some_and(|it| it.timeline == timeline) {
            self.sessions.seen_ms.insert(server, self.sessions.closed_ms);
        }
    }

    /// A standby that answers a pulse follows this primary, so it need not be asked.
    pub(super) fn on_follower(&mut self, server: ServerId) {
        self.sessions.seen_ms.insert(server, self.sessions.closed_ms);
    }

    /// Called before each tick.
    pub(super) fn check_idle_sessions(&mut self) {
        let Some(cluster) = self.cluster.as_ref().filter(|_| self.lacks_lease()) else {
            self.sessions = Sessions::default();
            return;
        };
        self.sessions.closed_ms += u64::from(short(self.now_ms - self.ticked_ms).min(STEP_MS_MAX));
        // A lease ends a fifth of `failover_after` before a standby leaves.
        let limit_ms = DOUBT_MS + u64::from(cluster.failover_after_ms / 5);
        let Sessions { closed_ms, seen_ms, .. } = &self.sessions;
        let is_recent = |id: &ServerId| seen_ms.get(id).unwrap_or(&0) + limit_ms > *closed_ms;
        let must_end = self.other_voters().filter(is_recent).count() < cluster.rule.standbys;
        if !std::mem::replace(&mut self.sessions.must_end, must_end) && must_end {
            self.warn("idle sessions end, because this primary may have been replaced");
        }
    }
}
