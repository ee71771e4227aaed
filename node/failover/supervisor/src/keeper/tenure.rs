//! A server's time as the primary. These rules look only at results, so they hold for any cause:
//!
//! - A primary that gets no commit acknowledged steps back, if another server can do better.
//! - A server whose last appointment has led to no commits lets the others try first.
//! - A stop without progress is cut short while no server takes commits, or if it is a remedy.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Epoch, Position, ServerId};

use super::Keeper;
use super::job::{Job, StopMode};
use super::progress::STUCK_MS;
use crate::health::Probe;
use crate::interface::Input;
use crate::phase::Phase;

/// How long commits may wait for stuck standbys, unless `failover_after` is longer. The fault may
/// be the primary's, so it acts before they do. The time doubles when stepping back has not helped,
/// because that also interrupts their remedies.
const STALL_MS: u32 = STUCK_MS - 2_000;
/// An appointment has succeeded when the primary has taken commits for this time.
const PROOF_MS: u32 = 2_000;
/// How long the others get for their appointment. It doubles with each failed turn, four times.
const YIELD_MS: u32 = 3_000;
const DOUBLINGS_MAX: u32 = 8;
/// How long a report of a stuck step is valid, and how long it is ignored after an appointment.
const STEP_REPORT_MS: u64 = 3_000;
const STEP: &str = "the work as the primary";

#[derive(Debug, Default)]
pub(super) struct Tenure {
    /// The last epoch in which this process was appointed, and the time.
    pub(super) epoch: Epoch,
    pub(super) since_ms: u64,
    /// Whether the standbys are to wait although PostgreSQL stops.
    pub(super) returns: bool,
    /// For each standby: the end of its WAL, and the time of its last answer.
    standbys: BTreeMap<ServerId, (Position, u64)>,
    blank: BTreeSet<ServerId>,
    stalled_ms: u32,
    /// How often it has stepped back for that reason since a primary took commits.
    stalls: u32,
    served_ms: u32,
    was_open: bool,
    stuck: Option<(String, u64)>,
    /// An epoch, and how long this server has let the others try in it.
    yielded: (Epoch, u32),
    pub(super) hurried_stops: u32,
    /// When a stop was last seen to be only slow.
    slow_stop_ms: u64,
}

impl Tenure {
    pub(super) fn on_answer(&mut self, from: ServerId, now_ms: u64) {
        self.standbys.entry(from).or_default().1 = now_ms;
    }

    pub(super) fn on_blank(&mut self, from: ServerId, is_blank: bool) {
        self.blank.remove(&from);
        self.blank.extend(is_blank.then_some(from));
    }

    pub(super) fn on_flushed(&mut self, from: ServerId, position: Position) {
        let (known, _) = self.standbys.entry(from).or_default();
        if *known < position {
            (*known, self.stalled_ms) = (position, 0);
        }
    }
}

impl Keeper {
    /// What a server that sends no pulses tells the standbys of its last epoch as the primary:
    /// [`Input::Promoting`], [`Input::Resigned`] or nothing.
    pub fn announcement(&self) -> Option<Input> {
        let epoch = self.tenure.epoch;
        if epoch == Epoch(0) || self.gate_leads() {
            None
        } else if self.is_awaited() {
            (!self.health_problems().hangs && self.stuck().is_none())
                .then_some(Input::Promoting(epoch))
        } else {
            (self.read_lease_ms() == 0 || epoch != self.epoch()).then_some(Input::Resigned(epoch))
        }
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.tenure.epoch == self.epoch() && (self.run.is_appointed || self.tenure.returns)
    }

    fn stuck(&self) -> Option<&str> {
        let (what, at_ms) = self.tenure.stuck.as_ref()?;
        (self.tenure.since_ms + STEP_REPORT_MS..at_ms + STEP_REPORT_MS)
            .contains(&self.now_ms)
            .then_some(what)
    }

    pub(super) fn on_stuck(&mut self, what: String) {
        use Job::{Configure, InspectPgdata, LowerLimits, ReadWal, Start};
        if let Some(InspectPgdata | Configure(_) | Start(_) | ReadWal | LowerLimits) =
            self.jobs.current()
        {
            self.give_up_restart(&what);
        }
        self.tenure.stuck = Some((what, self.now_ms));
    }

    pub(super) fn begin_tenure(&mut self) {
        let stalls = self.tenure.stalls;
        self.tenure =
            Tenure { epoch: self.epoch(), since_ms: self.now_ms, stalls, ..Tenure::default() };
        (self.run.is_appointed, self.escalation.has_restarted) = (true, false);
        self.failures.forget_other_work();
        // It is counted in advance, because the turn can end with a crash.
        self.persistent.latest.failed_appointments =
            self.persistent.latest.failed_appointments.saturating_add(1);
    }

    /// Stops a primary that no standby is to replace. A crash or a failure ends their wait.
    pub(super) fn stop_and_be_awaited(&mut self, how: StopMode) {
        self.stop_postgres(how);
        (self.tenure.returns, self.persistent.latest.failed_appointments) = (true, 0);
    }

    /// The supervisor has ended the role.
    pub(super) fn end_tenure(&mut self) {
        match self.promotion_obstacle().or(self.failed_probe()).or(self.stuck()).map(str::to_owned)
        {
            Some(why) => self.step_back(&why),
            None => {
                self.warn("another appointment has ended this server's time as the primary");
                self.start_again(StopMode::Immediate);
            }
        }
    }

    fn step_back(&mut self, why: &str) {
        self.failures.overcome(STEP);
        let causes = Vec::from_iter([why].into_iter().chain(self.failures()));
        self.record_failure(STEP, &format!("it resigns, because {}", causes.join("; ")));
        self.persistent.latest.failed_appointments =
            self.persistent.latest.failed_appointments.max(1);
        // A checkpoint could remove WAL that the rewind needs.
        self.start_again(StopMode::Immediate);
    }

    /// Whether it states its position as unfit, so that another server is appointed if one can be.
    pub fn defers_to_others(&self) -> bool {
        let turns = self.persistent.latest.failed_appointments.max(self.stands_back().into());
        let (Some(cluster), 1..) = (&self.cluster, turns) else {
            return false;
        };
        let limit_ms = YIELD_MS << (turns - 1).min(4);
        let has_choice = cluster.rule.standbys > 0 && !cluster.paused;
        has_choice && !self.run.is_appointed && self.tenure.yielded < (cluster.epoch, limit_ms)
    }

    pub(super) fn check_tenure(&mut self, ms: u32) {
        self.judge_service(ms);
        self.hurry_stop();
        let (Some(cluster), Some(id)) = (&self.cluster, self.id) else { return };
        if cluster.leave_report(id).is_some() {
            let (epoch, so_far_ms) = self.tenure.yielded.max((cluster.epoch, 0));
            let all_have_left =
                cluster.rule.voters.iter().all(|id| cluster.leave_report(*id).is_some());
            let ms = if all_have_left { u32::MAX } else { ms };
            self.tenure.yielded = (epoch, so_far_ms.saturating_add(ms));
        }
        // A primary with a failed disk gets no answers while its standbys wait to take over.
        if !self.can_be_replaced(cluster.failover_after_ms + STALL_MS / 2) {
            self.health.on_probe_success(Probe::Tables);
            self.health.on_probe_success(Probe::Fork);
        }
        if self.phase() != Phase::Primary || self.commit_lsn() >= self.run.flushed.lsn {
            self.tenure.stalled_ms = 0;
        } else if self.can_be_replaced(cluster.failover_after_ms) && !self.are_standbys_slow() {
            self.tenure.stalled_ms += ms;
        }
        // The primary of two voters must first get the time to continue alone.
        let factor = if cluster.rule.voters.len() == 2 { 3 } else { 1 };
        if self.persistent.latest.failed_appointments == 0 {
            self.tenure.stalls = 0;
        }
        let limit_ms = STALL_MS << self.tenure.stalls.min(DOUBLINGS_MAX);
        if self.tenure.stalled_ms > limit_ms.max(factor * cluster.failover_after_ms) {
            self.tenure.stalls += 1;
            self.step_back("it gets no commit acknowledged although its standbys answer");
        }
    }

    /// Whether enough standbys for a failover have answered within this time. The position of a
    /// blank one does not count for an appointment, so too many of them would leave no primary.
    fn can_be_replaced(&self, within_ms: u32) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|it| !it.paused) else { return false };
        let standbys = cluster.rule.voters.iter().filter_map(|id| self.tenure.standbys.get(id));
        let answering = standbys.filter(|(_, at_ms)| self.now_ms < at_ms + u64::from(within_ms));
        answering.count() + cluster.rule.standbys >= cluster.rule.voters.len()
            && cluster.rule.voters.intersection(&self.tenure.blank).count() <= cluster.rule.standbys
    }

    fn judge_service(&mut self, ms: u32) {
        let is_open = self.takes_commits();
        match (std::mem::replace(&mut self.tenure.was_open, is_open), is_open) {
            (false, true) => {
                self.inform("this server is the primary, and takes commits");
                self.on_working();
            }
            (true, true) => self.tenure.served_ms = self.tenure.served_ms.saturating_add(ms),
            (true, false) if self.phase() == Phase::Primary => {
                let why = self.failed_probe().unwrap_or("too few standbys answer");
                self.warn(format!("the primary is closed, because {why}"));
            }
            (_, false) => {}
        }
        if is_open && self.tenure.served_ms >= PROOF_MS {
            self.persistent.latest.failed_appointments = 0;
        }
    }

    /// The limit doubles each time, because a rewind needs one clean shutdown.
    fn hurry_stop(&mut self) {
        let Some((Job::Stop(StopMode::Fast | StopMode::Patient), since_ms)) = self.jobs.running()
        else {
            return;
        };
        if self.is_only_slow() {
            self.tenure.slow_stop_ms = self.now_ms;
        }
        // The process that has held up a standby also holds up its shutdown.
        let is_remedy = self.escalation.has_restarted && self.jobs.next == Some(Job::InspectPgdata);
        let served_ms = self.last_serving.filter(|_| !is_remedy).map_or(0, |(_, at_ms)| at_ms);
        let is_needed = (is_remedy || self.id.is_some_and(|id| self.is_voter(id)))
            && self.jobs.next.is_some_and(|it| !matches!(it, Job::Release(_)))
            && self.final_phase.is_none();
        let limit_ms = u64::from(STUCK_MS) << self.tenure.hurried_stops.min(DOUBLINGS_MAX);
        if is_needed
            && self.now_ms > since_ms.max(served_ms).max(self.tenure.slow_stop_ms) + limit_ms
        {
            self.warn("PostgreSQL is slow to stop, and makes no progress; ending it at once");
            self.tenure.hurried_stops += 1;
            self.resync.was_hurried = self.tenure.hurried_stops <= DOUBLINGS_MAX;
            self.jobs.stop(StopMode::Immediate);
        }
    }
}
