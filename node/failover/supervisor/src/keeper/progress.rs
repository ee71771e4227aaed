//! Tells a slow server from a stuck one. Each remedy that restarts PostgreSQL, replaces a data
//! directory or gives up the primary counts only the time in which this module finds no reason to
//! wait.
//!
//! Each server sums up its state as an [`Activity`]. The primary sends it in its *pulses*
//! (heartbeats), and a standby in its answers. So a primary with a hanging disk gives up only if
//! enough voters (synchronous standbys) could do better.
//!
//! Each observation expires unless the driver, which does the I/O, repeats it. So a check that
//! hangs postpones no remedy.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::ServerId;
use serde::{Deserialize, Serialize};

use super::Keeper;
use crate::health::{ExpectedWork, PROBE_MS, Probe};
use crate::supervisor::Supervisor;

/// How long a standby or a shutdown may be stuck before the next remedy.
pub(super) const STUCK_MS: u32 = 12_000;
/// How long an observation is valid.
pub(super) const OBSERVATION_VALID_MS: u64 = 1_500;

/// What a server says about itself in each pulse or answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// It receives or replays WAL, has finished a slow write, or its shutdown writes.
    Advancing,
    /// A write to one of its disks has not returned.
    AwaitsDisk,
    /// Its replay or its WAL receiver is blocked, so another primary would not help it.
    HeldUp,
    /// None of these. It is stuck if it has work to do.
    #[default]
    #[serde(other)]
    Idle,
}

/// What another server has said about itself, and when that expires.
#[derive(Debug)]
struct ReportedActivity {
    activity: Activity,
    until_ms: u64,
}

/// The recent observations. Each `until_ms` field is the time at which one expires.
#[derive(Debug, Default)]
pub(super) struct RecentActivity {
    pub(super) advancing_until_ms: u64,
    pub(super) blocked_until_ms: u64,
    /// For each health check: its write has not returned.
    pub(super) awaits_disk_until_ms: [u64; Probe::ALL.len()],
    /// A slow write of this standby has returned.
    has_written_until_ms: u64,
    /// This standby has WAL that it has not replayed.
    pub(super) backlog_until_ms: u64,
    /// The Raft node reaches neither a leader nor a majority.
    pub(super) cut_off_until_ms: u64,
    others: BTreeMap<ServerId, ReportedActivity>,
    /// The standbys whose wait for their disk has ended during the present stall of this primary.
    recovered: BTreeSet<ServerId>,
    /// How long that stall has lasted.
    stalled_ms: u32,
    /// The voters that have answered a direct question, and so are known to run. A voter that is
    /// being rewound answers no pulse.
    pub(super) running_until_ms: BTreeMap<ServerId, u64>,
}

impl Keeper {
    /// What this server says about itself in a pulse or an answer.
    pub fn activity(&self) -> Activity {
        let holds = |until_ms: u64| self.now_ms < until_ms;
        if holds(self.activity.has_written_until_ms) {
            Activity::Advancing
        } else if self.activity.awaits_disk_until_ms.into_iter().any(holds) {
            Activity::AwaitsDisk
        } else if holds(self.activity.advancing_until_ms) {
            Activity::Advancing
        } else if holds(self.activity.blocked_until_ms) {
            Activity::HeldUp
        } else {
            Activity::Idle
        }
    }

    /// Records that a health check has returned. A standby with two slow disks always waits for one
    /// of them, and would look as if a disk hung. So it briefly reports `Advancing` after each slow
    /// write.
    pub(super) fn on_probe_done(&mut self, probe: Probe) {
        let until_ms = std::mem::take(&mut self.activity.awaits_disk_until_ms[probe as usize]);
        let has_waited = until_ms > self.now_ms;
        let is_primary = self.gate_leads();
        if has_waited && !is_primary {
            self.activity.has_written_until_ms = self.now_ms + u64::from(PROBE_MS);
        }
    }

    /// Records that PostgreSQL makes progress.
    pub(super) fn on_advance(&mut self) {
        self.activity.advancing_until_ms = self.now_ms + OBSERVATION_VALID_MS;
        self.extend_shutdown_deadline();
    }

    /// Whether a restart of this server would only repeat work, or wait for the same disk.
    pub(super) fn is_only_slow(&self) -> bool {
        matches!(self.activity(), Activity::Advancing | Activity::AwaitsDisk)
    }

    /// Records what another server has said about itself.
    pub(super) fn on_progress_of(&mut self, id: ServerId, progress: Activity) {
        if !self.is_stalled() {
            self.activity.recovered.clear();
        } else if self.activity_of(id) == Activity::AwaitsDisk && progress != Activity::AwaitsDisk {
            self.activity.recovered.insert(id);
        }
        let report =
            ReportedActivity { activity: progress, until_ms: self.now_ms + OBSERVATION_VALID_MS };
        self.activity.others.insert(id, report);
    }

    /// What a server has said in a recent pulse or answer.
    pub(super) fn reported_activity(&self, id: ServerId) -> Option<Activity> {
        let report = self.activity.others.get(&id)?;
        (self.now_ms < report.until_ms).then_some(report.activity)
    }

    fn activity_of(&self, id: ServerId) -> Activity {
        self.reported_activity(id).unwrap_or_default()
    }

    pub(super) fn other_voters(&self) -> impl Iterator<Item = ServerId> {
        let voters = self.cluster.iter().flat_map(|it| &it.rule.voters).copied();
        voters.filter(|id| Some(*id) != self.id)
    }

    fn count_voters_with(&self, progress: Activity) -> usize {
        self.other_voters().filter(|id| self.activity_of(*id) == progress).count()
    }

    /// On a standby: whether the primary may be unable to read its WAL for the moment.
    pub(super) fn primary_awaits_disk(&self) -> bool {
        self.followed_primary().is_some_and(|id| self.activity_of(id) == Activity::AwaitsDisk)
    }

    /// Whether this server is the primary (`gate_leads`) and is *stalled*: it waits for its disk or
    /// its postmaster. Its sessions can still work.
    pub(super) fn is_stalled(&self) -> bool {
        self.gate_leads()
            && (self.activity() == Activity::AwaitsDisk || self.health.lacks_only_postmaster())
    }

    /// Whether this primary has been stalled for so long that the status must show it.
    pub(super) fn has_stalled_for_long(&self) -> bool {
        self.activity.stalled_ms > STUCK_MS
    }

    /// Advances the timeouts of the health checks, at whose end a primary gives up. While the
    /// primary is stalled, a tick counts only if enough other voters could replace it.
    ///
    /// A voter that waits for its own disk is no replacement. But if one of its writes has returned
    /// during this stall (`recovered`), its disk is only slow, and its wait is excused. No wait is
    /// excused in the tick that would make the primary give up.
    pub(super) fn advance_health(&mut self, elapsed_ms: u32, expected_work: ExpectedWork) {
        // The tick is tried on a clone, to see whether it would make a health check fail.
        let mut advanced = self.health.clone();
        let is_stalled = self.is_stalled();
        advanced.on_elapsed(elapsed_ms, expected_work);
        let gives_up = advanced.failure(self.failover_after_ms()).is_some();
        let is_excused = |id: &ServerId| !gives_up && self.activity.recovered.contains(id);
        if !is_stalled || self.has_replacement(is_excused) {
            self.health = advanced;
        }
        self.activity.stalled_ms =
            if is_stalled { self.activity.stalled_ms.saturating_add(elapsed_ms) } else { 0 };
    }

    /// Whether failovers are not paused, and enough other voters run for one. A voter that waits
    /// for its disk counts only if it `is_excused`.
    fn has_replacement(&self, is_excused: impl Fn(&ServerId) -> bool) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|it| !it.paused) else { return false };
        let is_able = |id: &ServerId| match self.reported_activity(*id) {
            Some(activity) => activity != Activity::AwaitsDisk || is_excused(id),
            None => {
                // A voter that answers no pulse still helps if it is known to run, or if it has
                // already reported the end of its WAL for a failover.
                self.activity.running_until_ms.get(id).is_some_and(|until| *until > self.now_ms)
                    || cluster.leave_report(*id).is_some()
            }
        };
        let able = self.other_voters().filter(is_able).count();
        // A commit is on the primary and on `rule.standbys` other voters. So a failover can do
        // without `rule.standbys` voters: it needs two of three, or three of five.
        able + cluster.rule.standbys >= cluster.rule.voters.len()
    }

    /// On the primary: whether commits would wait for the standbys under any other primary, too.
    pub(super) fn are_standbys_slow(&self) -> bool {
        // Only an idle standby could be waiting for this primary. So the primary is suspect only if
        // no standby advances, and enough of them for a commit are idle.
        let needed = self.cluster.as_ref().map_or(0, |it| it.rule.standbys);
        self.count_voters_with(Activity::Advancing) > 0
            || self.count_voters_with(Activity::Idle) < needed
    }

    /// Whether the primary has been silent for half of `failover_after`. The driver then checks for
    /// [unreplayed WAL](super::PostgresEvent::HasUnreplayedWal), and whether the Raft node is [cut
    /// off](super::Observation::NodeCutOff).
    pub fn doubts_primary(&self) -> bool {
        let limit_ms = self.failover_after_ms() / 2;
        self.followed_primary().is_some()
            && self.primary_silence_ms().is_none_or(|elapsed_ms| elapsed_ms > limit_ms.into())
    }

    /// Whether this standby has given the primary up, but cannot *leave* yet: stop streaming, and
    /// report the end of its WAL through Raft.
    pub fn waits_to_leave(&self) -> bool {
        self.supervisor().is_some_and(Supervisor::waits_to_leave)
    }

    /// Whether this standby, which doubts its primary, was recently seen to have WAL to replay.
    pub fn has_unreplayed_wal(&self) -> bool {
        self.now_ms < self.activity.backlog_until_ms
    }

    /// Whether this standby could not report the end of its WAL now.
    pub(super) fn cannot_leave(&self) -> bool {
        self.has_unreplayed_wal() || self.now_ms < self.activity.cut_off_until_ms
    }
}
