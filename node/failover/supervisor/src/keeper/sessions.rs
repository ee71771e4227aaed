//! Decides when a primary that may have been replaced ends its idle sessions. A primary has a
//! *lease* while enough standbys answer its heartbeats, and refuses statements without one. But a
//! client that holds an advisory lock or waits for notifications need not send any statement.
//!
//! A primary that hears of its successor stops. One that hears nothing must assume a successor,
//! unless it has a lease, or a quorum is still on its timeline: a successor admits clients only
//! when its own quorum is on a later timeline. Neither check needs a disk.

use std::collections::BTreeMap;

use pgraft_failover::{ServerId, Timeline};

use super::progress::OBSERVATION_VALID_MS;
use super::{Keeper, saturating_u32};
use crate::health::STEP_MS_MAX;
use crate::phase::Phase;

/// How long the sessions outlast the earliest time at which a failover can have begun.
const GRACE_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct Sessions {
    /// How long the primary has had no lease. A suspension of this process counts as one tick at
    /// most, because the process could not ask the voters meanwhile.
    no_lease_ms: u64,
    /// For each other server: the value of `no_lease_ms` when it was last on this timeline.
    on_timeline_ms: BTreeMap<ServerId, u64>,
    must_end: bool,
}

impl Keeper {
    /// Whether this primary may have been replaced, so that its idle sessions must end.
    pub fn ends_idle_sessions(&self) -> bool {
        self.sessions.must_end && self.lacks_lease()
    }

    /// The silent voters, which are asked for their timelines once a second. A primary that waits
    /// for its disk also learns from the answers whether enough voters run for a failover.
    pub fn voters_to_ask(&self) -> Vec<ServerId> {
        let asks = self.lacks_lease() || self.is_stalled();
        self.other_voters().filter(|id| asks && self.reported_activity(*id).is_none()).collect()
    }

    fn lacks_lease(&self) -> bool {
        self.run.effects.lease_ms == 0 && self.phase() == Phase::Primary
    }

    /// Records a voter's answer to that question.
    pub(super) fn on_timeline(&mut self, server: ServerId, timeline: Timeline) {
        self.activity.running_until_ms.insert(server, self.now_ms + OBSERVATION_VALID_MS);
        if self.cluster.as_ref().is_some_and(|it| it.timeline == timeline) {
            self.sessions.on_timeline_ms.insert(server, self.sessions.no_lease_ms);
        }
    }

    /// Records that a standby has answered a heartbeat, which shows that it follows this primary.
    pub(super) fn on_follower(&mut self, server: ServerId) {
        self.sessions.on_timeline_ms.insert(server, self.sessions.no_lease_ms);
    }

    /// Decides at each tick whether too few voters were recently seen on this timeline.
    pub(super) fn check_idle_sessions(&mut self) {
        let cluster = match &self.cluster {
            Some(cluster) if self.lacks_lease() => cluster,
            _ => {
                self.sessions = Sessions::default();
                return;
            }
        };
        self.sessions.no_lease_ms +=
            u64::from(saturating_u32(self.now_ms - self.ticked_ms).min(STEP_MS_MAX));
        // A lease ends a fifth of `failover_after` before a standby gives the primary up.
        let limit_ms = GRACE_MS + u64::from(cluster.failover_after_ms / 5);
        let Sessions { no_lease_ms, on_timeline_ms, .. } = &self.sessions;
        // A voter without an entry counts as seen at time 0, when the lease ended.
        let is_recent =
            |id: &ServerId| on_timeline_ms.get(id).unwrap_or(&0) + limit_ms > *no_lease_ms;
        let must_end = self.other_voters().filter(is_recent).count() < cluster.rule.standbys;
        let was_ending = std::mem::replace(&mut self.sessions.must_end, must_end);
        if must_end && !was_ending {
            self.log_warning("idle sessions end, because this primary may have been replaced");
        }
    }
}
