//! Watches a server's *tenure*, its time as the primary. A tenure begins with an *appointment* by
//! the failover state machine, and each appointment has a new *epoch* number. These rules look only
//! at results, so they hold for any cause:
//!
//! - A primary that gets no commit acknowledged resigns, if another server can do better.
//! - A server whose last appointment has led to no commits lets the others try first.
//! - A stop of PostgreSQL that makes no progress becomes an immediate one, if no server takes
//!   commits, or if the stop is to repair a stuck standby.
//!
//! This file also decides what the standbys are told while their primary is promoted or restarts.
//!
//! A *voter* is a server that counts for commits. Standbys give up a primary that is silent for
//! `failover_after`. A stuck standby tries its own *remedies*, first a restart after `STUCK_MS`.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Epoch, Position, ServerId};

use super::job::{Job, StopMode};
use super::progress::STUCK_MS;
use super::{Keeper, Timestamped};
use crate::health::Probe;
use crate::interface::Input;
use crate::phase::Phase;

/// How long commits may wait for stuck standbys before the primary resigns, unless `failover_after`
/// is longer. The fault may be the primary's, so it resigns two seconds before the standbys would
/// try a remedy. A resignation interrupts their remedies, so the time doubles if it has not helped.
const STALL_MS: u32 = STUCK_MS - 2_000;
/// An appointment has succeeded when the primary has taken commits for this time.
const SUCCESS_AFTER_MS: u32 = 2_000;
/// How long the others get for their appointment. It doubles with each further failed appointment.
const DEFER_MS: u32 = 3_000;
const DEFER_DOUBLINGS_MAX: u8 = 4;
/// How often the limits for waiting commits and for slow stops can double.
const DOUBLINGS_MAX: u32 = 8;
/// How long a report of a stuck step is valid, and how long it is ignored after an appointment.
const STUCK_REPORT_MS: u64 = 3_000;
/// With two voters, commits may wait for this many times `failover_after`, because the primary
/// must first get the time to continue alone.
const TWO_VOTERS_FACTOR: u32 = 3;
/// The name under which the status shows a resignation.
const PRIMARY_STEP: &str = "the work as the primary";

/// What the primary has last heard from a standby.
#[derive(Debug, Default)]
struct StandbyContact {
    flushed: Position,
    answered_at_ms: u64,
}

/// How long this server has let the others try in an epoch. A later epoch compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Deferral {
    epoch: Epoch,
    waited_ms: u32,
}

#[derive(Debug, Default)]
pub(super) struct Tenure {
    /// The last epoch in which this process was appointed, or 0.
    pub(super) epoch: Epoch,
    /// The time of that appointment.
    pub(super) since_ms: u64,
    /// Whether the standbys are to wait although PostgreSQL stops.
    pub(super) keeps_standbys_waiting: bool,
    standbys: BTreeMap<ServerId, StandbyContact>,
    /// The standbys that are *blank*: they may lack WAL that they have confirmed.
    blank: BTreeSet<ServerId>,
    /// How long commits have waited although the standbys answer.
    stalled_ms: u32,
    /// How often this server has resigned for that reason since a primary took commits.
    stalls: u32,
    /// How long it has taken commits in this tenure.
    served_ms: u32,
    /// Whether it took commits at the last tick.
    was_open: bool,
    /// The last report of a write or a program that hangs.
    stuck_work: Option<Timestamped<String>>,
    deferral: Deferral,
    /// How many stops were made immediate since this server last worked in its role.
    pub(super) hurried_stops: u32,
    /// When a stop was last seen to be only slow.
    slow_stop_ms: u64,
}

impl Tenure {
    pub(super) fn on_answer(&mut self, from: ServerId, now_ms: u64) {
        self.standbys.entry(from).or_default().answered_at_ms = now_ms;
    }

    pub(super) fn on_blank(&mut self, from: ServerId, is_blank: bool) {
        if is_blank {
            self.blank.insert(from);
        } else {
            self.blank.remove(&from);
        }
    }

    pub(super) fn on_flushed(&mut self, from: ServerId, position: Position) {
        let standby = self.standbys.entry(from).or_default();
        if standby.flushed < position {
            standby.flushed = position;
            self.stalled_ms = 0;
        }
    }
}

impl Keeper {
    /// What this server tells the standbys of its last tenure while it sends no heartbeats.
    ///
    /// - [`Input::Promoting`] makes them wait, during its promotion or a planned stop. If the
    ///   server hangs, it says nothing, so that they give it up.
    /// - [`Input::Resigned`] lets them fail over at once. Unless the next epoch has begun, it is
    ///   held back while a standby may still serve reads under a lease from this server.
    pub fn announcement(&self) -> Option<Input> {
        let epoch = self.tenure.epoch;
        let was_never_appointed = epoch == Epoch(0);
        let sends_heartbeats = self.gate_leads();
        if was_never_appointed || sends_heartbeats {
            None
        } else if self.do_standbys_wait() {
            (!self.health_problems().hangs && self.stuck_work().is_none())
                .then_some(Input::Promoting(epoch))
        } else {
            (self.read_lease_ms() == 0 || epoch != self.epoch()).then_some(Input::Resigned(epoch))
        }
    }

    /// Whether the standbys are to wait for this server: it is appointed, or in a planned stop.
    pub(super) fn do_standbys_wait(&self) -> bool {
        self.tenure.epoch == self.epoch()
            && (self.run.is_appointed || self.tenure.keeps_standbys_waiting)
    }

    /// The write or program that hangs, if the report of it is valid.
    fn stuck_work(&self) -> Option<&str> {
        let Timestamped { value: what, at_ms } = self.tenure.stuck_work.as_ref()?;
        let is_newly_appointed = self.now_ms < self.tenure.since_ms + STUCK_REPORT_MS;
        let is_recent = self.now_ms < at_ms + STUCK_REPORT_MS;
        (is_recent && !is_newly_appointed).then_some(what)
    }

    /// Records that a write or a program hangs. If it holds up a requested restart, that fails.
    pub(super) fn on_stuck(&mut self, what: String) {
        use Job::{Configure, InspectPgdata, LowerLimits, ReadWal, Start};
        if let Some(InspectPgdata | Configure(_) | Start(_) | ReadWal | LowerLimits) =
            self.jobs.current()
        {
            self.give_up_restart(&what);
        }
        self.tenure.stuck_work = Some(self.timestamped(what));
    }

    pub(super) fn begin_tenure(&mut self) {
        let stalls = self.tenure.stalls;
        self.tenure =
            Tenure { epoch: self.epoch(), since_ms: self.now_ms, stalls, ..Tenure::default() };
        self.run.is_appointed = true;
        self.escalation.has_restarted = false;
        self.failures.forget_background_work();
        // The appointment counts as failed until it has succeeded, because it can end in a crash.
        self.persistent.latest.failed_appointments =
            self.persistent.latest.failed_appointments.saturating_add(1);
    }

    /// Stops a primary that no standby is to replace. A crash or a failure ends their wait.
    pub(super) fn stop_without_failover(&mut self, how: StopMode) {
        self.stop_postgres(how);
        self.tenure.keeps_standbys_waiting = true;
        self.persistent.latest.failed_appointments = 0;
    }

    /// Restarts as a standby, because the failover protocol has ended this server's tenure.
    pub(super) fn end_tenure(&mut self) {
        let own_problem = self.promotion_obstacle().or(self.failed_probe()).or(self.stuck_work());
        match own_problem.map(str::to_owned) {
            Some(why) => self.resign(&why),
            None => {
                self.log_warning("another appointment has ended this server's time as the primary");
                self.start_again(StopMode::Immediate);
            }
        }
    }

    /// Gives up the role of the primary, and counts this appointment as failed.
    fn resign(&mut self, why: &str) {
        self.failures.resolve(PRIMARY_STEP);
        let causes = Vec::from_iter([why].into_iter().chain(self.failures()));
        self.record_failure(PRIMARY_STEP, &format!("it resigns, because {}", causes.join("; ")));
        self.persistent.latest.failed_appointments =
            self.persistent.latest.failed_appointments.max(1);
        // A checkpoint could remove WAL that the rewind needs.
        self.start_again(StopMode::Immediate);
    }

    /// Whether this server reports itself as unfit in a failover, so that another one is appointed
    /// if possible. It does so for a limited time, after a failed appointment or with a defect.
    pub fn defers_to_others(&self) -> bool {
        let failed_appointments = match self.persistent.latest.failed_appointments {
            // A defect or a pending `reinit` counts like one failed appointment.
            0 if self.has_reason_to_defer() => 1,
            0 => return false,
            count => count,
        };
        let Some(cluster) = &self.cluster else { return false };
        let limit_ms = DEFER_MS << (failed_appointments - 1).min(DEFER_DOUBLINGS_MAX);
        let can_fail_over = cluster.rule.standbys > 0 && !cluster.paused;
        // The deferral is below this limit if it is from an earlier epoch, or has waited less.
        let limit = Deferral { epoch: cluster.epoch, waited_ms: limit_ms };
        can_fail_over && !self.run.is_appointed && self.tenure.deferral < limit
    }

    /// Applies the three rules of this module at each tick.
    pub(super) fn check_tenure(&mut self, elapsed_ms: u32) {
        self.track_service(elapsed_ms);
        self.hurry_stop();
        let (Some(cluster), Some(id)) = (&self.cluster, self.id) else { return };
        // The deferral runs from this server's *leave* report, which gives its WAL position for a
        // failover. It ends at once when all voters have reported, because no better one can come.
        if cluster.leave_report(id).is_some() {
            // In a new epoch, the wait begins again at 0.
            let Deferral { epoch, waited_ms } =
                self.tenure.deferral.max(Deferral { epoch: cluster.epoch, waited_ms: 0 });
            let all_have_left =
                cluster.rule.voters.iter().all(|id| cluster.leave_report(*id).is_some());
            let elapsed_ms = if all_have_left { u32::MAX } else { elapsed_ms };
            self.tenure.deferral =
                Deferral { epoch, waited_ms: waited_ms.saturating_add(elapsed_ms) };
        }
        // A primary that cannot be replaced must not give up because a data disk hangs, or because
        // the postmaster cannot fork a process. So these two health checks then count as passed.
        // Answers older than `failover_after` count here, because a primary with a failed disk gets
        // no new ones while its standbys wait to take over.
        if !self.can_be_replaced(cluster.failover_after_ms + STALL_MS / 2) {
            self.health.on_probe_success(Probe::DataDisks);
            self.health.on_probe_success(Probe::Fork);
        }
        // Commits wait while the quorum (`commit_lsn`) is behind the primary's own WAL.
        if self.phase() != Phase::Primary || self.commit_lsn() >= self.run.flushed.lsn {
            self.tenure.stalled_ms = 0;
        } else if self.can_be_replaced(cluster.failover_after_ms) && !self.are_standbys_slow() {
            self.tenure.stalled_ms += elapsed_ms;
        }
        let factor = if cluster.rule.voters.len() == 2 { TWO_VOTERS_FACTOR } else { 1 };
        if self.persistent.latest.failed_appointments == 0 {
            self.tenure.stalls = 0;
        }
        let limit_ms = STALL_MS << self.tenure.stalls.min(DOUBLINGS_MAX);
        if self.tenure.stalled_ms > limit_ms.max(factor * cluster.failover_after_ms) {
            self.tenure.stalls += 1;
            self.resign("it gets no commit acknowledged although its standbys answer");
        }
    }

    /// Whether enough standbys for a failover have answered within this time. The position of a
    /// blank one does not count for an appointment, so too many of them would leave no primary.
    fn can_be_replaced(&self, within_ms: u32) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|it| !it.paused) else { return false };
        let standbys = cluster.rule.voters.iter().filter_map(|id| self.tenure.standbys.get(id));
        let answering =
            standbys.filter(|it| self.now_ms < it.answered_at_ms + u64::from(within_ms));
        // A commit is on the primary and on `rule.standbys` other voters. So a failover can do
        // without `rule.standbys` voters: it needs two of three, or three of five.
        answering.count() + cluster.rule.standbys >= cluster.rule.voters.len()
            && cluster.rule.voters.intersection(&self.tenure.blank).count() <= cluster.rule.standbys
    }

    /// Logs when this primary begins or ceases to take commits, and notes a successful appointment.
    fn track_service(&mut self, elapsed_ms: u32) {
        let is_open = self.takes_commits();
        let was_open = std::mem::replace(&mut self.tenure.was_open, is_open);
        match (was_open, is_open) {
            (false, true) => {
                self.log_info("this server is the primary, and takes commits");
                self.on_working();
            }
            (true, true) => {
                self.tenure.served_ms = self.tenure.served_ms.saturating_add(elapsed_ms)
            }
            (true, false) if self.phase() == Phase::Primary => {
                let why = self.failed_probe().unwrap_or("too few standbys answer");
                self.log_warning(format!("the primary is closed, because {why}"));
            }
            (_, false) => {}
        }
        if is_open && self.tenure.served_ms >= SUCCESS_AFTER_MS {
            self.persistent.latest.failed_appointments = 0;
        }
    }

    /// Makes a stop without progress an immediate one. The limit doubles each time, because a
    /// rewind needs one clean shutdown.
    fn hurry_stop(&mut self) {
        let Some((Job::Stop(StopMode::Fast | StopMode::Patient), since_ms)) = self.jobs.running()
        else {
            return;
        };
        if self.is_only_slow() {
            self.tenure.slow_stop_ms = self.now_ms;
        }
        // A remedy is the restart of a stuck standby; `InspectPgdata` is the first job of a start.
        // The process that has held up that standby also holds up its shutdown.
        let is_remedy = self.escalation.has_restarted && self.jobs.next == Some(Job::InspectPgdata);
        // Any other stop may take its time for as long as some primary serves.
        let served_ms = if is_remedy { 0 } else { self.last_serving.map_or(0, |it| it.at_ms) };
        // A stop is hurried only if something waits for the next start: the remedy, or a failover
        // that may need this voter. Nothing waits for a server that is about to quit the cluster
        // (`Job::Release`), or has done so (`final_phase`).
        let is_start_awaited = (is_remedy || self.id.is_some_and(|id| self.is_voter(id)))
            && self.jobs.next.is_some_and(|it| !matches!(it, Job::Release(_)))
            && self.final_phase.is_none();
        let limit_ms = u64::from(STUCK_MS) << self.tenure.hurried_stops.min(DOUBLINGS_MAX);
        let stuck_since_ms = since_ms.max(served_ms).max(self.tenure.slow_stop_ms);
        if is_start_awaited && self.now_ms > stuck_since_ms + limit_ms {
            self.log_warning(
                "PostgreSQL is slow to stop, and makes no progress; ending it at once",
            );
            self.tenure.hurried_stops += 1;
            // `pg_rewind` can fail after an immediate stop. If it has changed nothing, that does
            // not count as an attempt, as long as the next stop gets more time.
            self.resync.was_hurried = self.tenure.hurried_stops <= DOUBLINGS_MAX;
            self.jobs.stop(StopMode::Immediate);
        }
    }
}
