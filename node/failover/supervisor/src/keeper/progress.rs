//! Tells a slow server from a stuck one. Each remedy that ends PostgreSQL, copies a server or gives
//! up the primary counts only the time in which this module finds no reason to wait.
//!
//! The driver repeats an observation while it holds. So a check that hangs postpones no remedy.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::ServerId;
use serde::{Deserialize, Serialize};

use super::Keeper;
use crate::health::{ExpectedWork, PROBE_MS, Probe};
use crate::supervisor::Supervisor;

/// How long a standby or a shutdown may be stuck before the next remedy.
pub(super) const STUCK_MS: u32 = 12_000;
/// How long an observation is valid.
pub(super) const SEEN_MS: u64 = 1_500;

/// What a server says about itself in each pulse or answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// It receives or replays WAL, has finished a slow write, or its shutdown writes.
    Advancing,
    /// A write to one of its disks has not returned.
    AwaitsDisk,
    /// It could use no more WAL, whichever primary sent it.
    HeldUp,
    /// None of these. It is stuck if it has work to do.
    #[default]
    #[serde(other)]
    Idle,
}

/// The times until which the observations are valid.
#[derive(Debug, Default)]
pub(super) struct RecentActivity {
    pub(super) advancing: u64,
    pub(super) held_up: u64,
    pub(super) awaits_disk: [u64; Probe::ALL.len()],
    has_written: u64,
    pub(super) backlog: u64,
    pub(super) cut_off: u64,
    others: BTreeMap<ServerId, (Activity, u64)>,
    /// The standbys whose wait for their disk has ended during the present stall of this primary.
    recovered: BTreeSet<ServerId>,
    /// How long that stall has lasted.
    stalled_ms: u32,
    /// The voters that have answered a question. One that is being rewound answers no pulse.
    pub(super) running: BTreeMap<ServerId, u64>,
}

impl Keeper {
    /// What this server tells the others.
    pub fn progress(&self) -> Activity {
        let holds = |until_ms: u64| self.now_ms < until_ms;
        if holds(self.observations.has_written) {
            Activity::Advancing
        } else if self.observations.awaits_disk.into_iter().any(holds) {
            Activity::AwaitsDisk
        } else if holds(self.observations.advancing) {
            Activity::Advancing
        } else if holds(self.observations.held_up) {
            Activity::HeldUp
        } else {
            Activity::Idle
        }
    }

    /// With two slow disks, a standby always waits for one. Some answers must show that it gets on.
    pub(super) fn on_probe_done(&mut self, probe: Probe) {
        let has_waited =
            std::mem::take(&mut self.observations.awaits_disk[probe as usize]) > self.now_ms;
        if has_waited && !self.gate_leads() {
            self.observations.has_written = self.now_ms + u64::from(PROBE_MS);
        }
    }

    pub(super) fn on_advance(&mut self) {
        self.observations.advancing = self.now_ms + SEEN_MS;
        self.prolong_end();
    }

    /// Whether a restart of this server would only repeat work, or wait for the same disk.
    pub(super) fn is_only_slow(&self) -> bool {
        matches!(self.progress(), Activity::Advancing | Activity::AwaitsDisk)
    }

    pub(super) fn on_progress_of(&mut self, id: ServerId, progress: Activity) {
        if !self.is_stalled() {
            self.observations.recovered.clear();
        } else if self.progress_of(id) == Activity::AwaitsDisk && progress != Activity::AwaitsDisk {
            self.observations.recovered.insert(id);
        }
        self.observations.others.insert(id, (progress, self.now_ms + SEEN_MS));
    }

    /// What a server has said in a recent pulse or answer.
    pub(super) fn said_by(&self, id: ServerId) -> Option<Activity> {
        let said =
            self.observations.others.get(&id).filter(|(_, until_ms)| self.now_ms < *until_ms);
        said.map(|(progress, _)| *progress)
    }

    fn progress_of(&self, id: ServerId) -> Activity {
        self.said_by(id).unwrap_or_default()
    }

    pub(super) fn other_voters(&self) -> impl Iterator<Item = ServerId> {
        let voters = self.cluster.iter().flat_map(|it| &it.rule.voters).copied();
        voters.filter(|id| Some(*id) != self.id)
    }

    fn voters_with(&self, progress: Activity) -> usize {
        self.other_voters().filter(|id| self.progress_of(*id) == progress).count()
    }

    /// On a standby: whether the primary may be unable to read its WAL for the moment.
    pub(super) fn primary_awaits_disk(&self) -> bool {
        self.followed_primary().is_some_and(|id| self.progress_of(id) == Activity::AwaitsDisk)
    }

    /// Whether this primary waits for its disk or its postmaster. Its sessions can still work.
    pub(super) fn is_stalled(&self) -> bool {
        self.gate_leads()
            && (self.progress() == Activity::AwaitsDisk || self.health.lacks_only_postmaster())
    }

    /// Whether an operator should hear of that stall.
    pub(super) fn has_stalled_for_long(&self) -> bool {
        self.observations.stalled_ms > STUCK_MS
    }

    /// The time of a stall counts only while other servers could replace the primary. Standbys with
    /// slow disks can, but the primary gives up only at a moment at which they do not wait.
    pub(super) fn advance_health(&mut self, ms: u32, duty: ExpectedWork) {
        let (mut later, is_stalled) = (self.health.clone(), self.is_stalled());
        later.on_elapsed(ms, duty);
        let gives_up = later.failure(self.failover_after_ms()).is_some();
        if !is_stalled
            || self.has_replacement(|id| !gives_up && self.observations.recovered.contains(id))
        {
            self.health = later;
        }
        self.observations.stalled_ms =
            if is_stalled { self.observations.stalled_ms.saturating_add(ms) } else { 0 };
    }

    /// Whether enough voters for a failover run, and do not wait for their disks unless they may.
    fn has_replacement(&self, may_wait: impl Fn(&ServerId) -> bool) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|it| !it.paused) else { return false };
        let is_able = |id: &ServerId| match self.said_by(*id) {
            Some(said) => said != Activity::AwaitsDisk || may_wait(id),
            None => {
                self.observations.running.get(id) > Some(&self.now_ms)
                    || cluster.leave_report(*id).is_some()
            }
        };
        let able = self.other_voters().filter(is_able).count();
        able + cluster.rule.standbys >= cluster.rule.voters.len()
    }

    /// On the primary: whether commits would wait for the standbys under any other primary, too.
    pub(super) fn are_standbys_slow(&self) -> bool {
        let needed = self.cluster.as_ref().map_or(0, |it| it.rule.standbys);
        self.voters_with(Activity::Advancing) > 0 || self.voters_with(Activity::Idle) < needed
    }

    /// Whether the driver must look for a [backlog](super::Fact::HasUnreplayedWal), and whether its node is
    /// [cut off](super::News::CutOff).
    pub fn doubts_primary(&self) -> bool {
        let limit_ms = self.failover_after_ms() / 2;
        self.followed_primary().is_some() && self.silence_ms().is_none_or(|ms| ms > limit_ms.into())
    }

    /// Whether this standby has given up the primary, but cannot state its position yet.
    pub fn waits_to_leave(&self) -> bool {
        self.supervisor().is_some_and(Supervisor::waits_to_leave)
    }

    /// Whether it has been seen to have WAL to replay, since it doubts its primary.
    pub fn has_backlog(&self) -> bool {
        self.now_ms < self.observations.backlog
    }

    pub(super) fn cannot_leave(&self) -> bool {
        self.has_backlog() || self.now_ms < self.observations.cut_off
    }
}
