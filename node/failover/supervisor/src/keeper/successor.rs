//! Keeps the primary serving before a switchover, until the standbys have nearly replayed its WAL.
//! A standby can be chosen as the primary only at the end of its replay, and the clients would
//! otherwise wait for that. A primary that restarts in its role is its own successor.
//!
//! The wait begins after the checkpoint of [`Job::PrepareShutdown`]. It ends with
//! [`Input::Prepared`], which lets the supervisor (the failover protocol) go on. If the successor
//! is silent or the replay does not catch up, the switchover is withdrawn, or the restart is
//! refused.

use std::collections::BTreeMap;

use pgraft_failover::{Cluster, Command, Lsn, ServerId};

use super::Keeper;
use super::job::Job;
use crate::interface::Input;
use crate::supervisor::{RESEND_MS, Supervisor};

/// How far the replay may be behind at first. Under a steady load, it may never come so near. So
/// this grows by a quarter of the wait, up to `failover_after_ms`.
const LAG_MS: u64 = 500;
/// The request is withdrawn when the replay has come no closer for this time. The flushed WAL of an
/// idle primary can end inside a record for 15 seconds.
const NO_CLOSER_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(super) struct SuccessorWait {
    /// How far each standby has replayed.
    pub(super) replay_lsns: BTreeMap<ServerId, Lsn>,
    wait: Option<ReplayWait>,
    /// Whether the checkpoint has been repeated after a long wait.
    has_prepared_twice: bool,
}

#[derive(Clone, Copy, Debug)]
struct ReplayWait {
    /// The end of the WAL after the checkpoint.
    checkpoint: Lsn,
    /// When the wait began.
    since_ms: u64,
    /// The least WAL that was left to replay so far.
    least_bytes: u64,
    /// When `least_bytes` last decreased.
    closer_ms: u64,
    /// When the successor last answered.
    answered_ms: u64,
    /// When the command that withdraws the switchover was last sent.
    withdrawn_ms: Option<u64>,
}

impl Keeper {
    /// Whether a switchover or a restart is planned, so that the standbys' [replay
    /// LSNs](super::Observation::StandbyReplayed) must be reported.
    pub fn plans_hand_over(&self) -> bool {
        self.planned_successor().is_some()
    }

    /// Whether this standby must end a pause of its replay, because the primary waits for that
    /// replay. The change of the primary would end the pause anyway.
    pub fn must_resume_replay(&self) -> bool {
        let is_voter = self.id.is_some_and(|id| self.is_voter(id));
        if !is_voter {
            return false;
        }
        let Some(primary) = self.followed_primary() else { return false };
        let is_switchover_planned = self.cluster.iter().any(|it| it.successor.is_some());
        // A task of the cluster's settings is either a restart, or a trial of new settings.
        let is_restart_planned = self.settings.task.iter().any(|task| task.server == primary)
            && !self.settings.is_trial_running();
        is_switchover_planned || is_restart_planned
    }

    /// The target of the switchover, or this server if it restarts. A stop for a restore or an
    /// upgrade has none: the standbys get another database, so their replay does not matter.
    fn planned_successor(&self) -> Option<ServerId> {
        let restarts = self.supervisor().is_some_and(Supervisor::restarts_as_primary)
            && self.operation_awaiting_stop().is_none();
        match self.cluster.as_ref()?.successor {
            None if restarts => self.id,
            successor => successor,
        }
    }

    /// Begins the wait, when [`Job::PrepareShutdown`] is done.
    pub(super) fn on_prepared(&mut self) {
        self.run.successor.wait = Some(ReplayWait {
            checkpoint: self.run.flushed.lsn,
            since_ms: self.now_ms,
            least_bytes: u64::MAX,
            closer_ms: self.now_ms,
            answered_ms: self.now_ms,
            withdrawn_ms: None,
        });
    }

    /// The lowest replay LSN among the successor `to` and the furthest voters that its promotion
    /// and its first commit need. Voters that are silent or far behind are left out.
    fn replayed_for(&self, cluster: &Cluster, to: ServerId) -> Lsn {
        let replay_lsn =
            |id| self.run.successor.replay_lsns.get(&id).copied().unwrap_or(Lsn::INVALID);
        let others =
            cluster.rule.voters.iter().filter(|id| **id != to && self.is_nearly_caught_up(**id));
        let mut others = Vec::from_iter(others.map(|id| replay_lsn(*id)));
        others.sort_unstable();
        // A commit needs `rule.standbys` standbys. A primary that restarts has all its own WAL.
        let (needed, successor_lsn) = if to == cluster.primary {
            (cluster.rule.standbys, self.run.flushed.lsn)
        } else {
            // This server becomes one of the needed standbys, unless its process ends.
            let rejoins = self.shutdown.is_none();
            (cluster.rule.standbys.saturating_sub(rejoins.into()), replay_lsn(to))
        };
        others.into_iter().rev().take(needed).fold(successor_lsn, Lsn::min)
    }

    /// Decides whether the wait goes on, has succeeded, or is given up.
    pub(super) fn await_successor(&mut self) {
        // The wait is put back at the end, so each early return ends it.
        let Some(mut wait) = self.run.successor.wait.take() else { return };
        let Some(cluster) = &self.cluster else { return };
        if self.is_stopping() {
            return self.end_wait();
        }
        let Some(to) = self.planned_successor() else {
            return self.end_wait();
        };
        let now_ms = self.now_ms;
        let failover_ms = u64::from(cluster.failover_after_ms);
        let lsn = self.replayed_for(cluster, to);
        let waited_ms = now_ms - wait.since_ms;
        let backlog_bytes = self.run.flushed.lsn.bytes_since(lsn);
        if backlog_bytes < wait.least_bytes {
            wait.least_bytes = backlog_bytes;
            wait.closer_ms = now_ms;
        }
        let is_restart = cluster.successor.is_none();
        if is_restart || (self.is_voter(to) && self.supervisor().is_some_and(|it| it.answers(to))) {
            wait.answered_ms = now_ms;
        }
        let is_silent = now_ms > wait.answered_ms + failover_ms;
        let allowed_lag_ms = (LAG_MS + waited_ms / 4).min(failover_ms.max(LAG_MS));
        let has_caught_up = lsn >= wait.checkpoint
            && (is_restart || self.is_nearly_caught_up(to))
            && self.lag_ms(lsn) <= allowed_lag_ms;
        let is_replay_stuck = now_ms > wait.closer_ms + NO_CLOSER_MS;
        if is_restart && is_replay_stuck {
            return self.refuse_restart();
        } else if is_replay_stuck && !is_silent && self.shutdown.is_some() {
            // The end of `pgraft run` cannot be refused, and a failover could choose a server that
            // lacks the operator's replication slots.
            self.log_warning("handing over although the replay of the standbys does not catch up");
            return self.end_wait();
        } else if is_silent || is_replay_stuck {
            let why = match is_silent {
                true => "the successor is silent",
                false => "the replay of the standbys does not catch up",
            };
            self.withdraw_switchover(&mut wait, why);
        } else if has_caught_up && waited_ms > failover_ms && !self.run.successor.has_prepared_twice
        {
            // The shutdown would have to write all that has changed during the wait.
            self.run.successor.has_prepared_twice = true;
            return self.jobs.replace(Some(Job::PrepareShutdown));
        } else if has_caught_up {
            return self.end_wait();
        }
        self.run.successor.wait = Some(wait);
    }

    /// Asks the failover state machine to cancel the switchover. A command can be lost, so it
    /// repeats.
    fn withdraw_switchover(&mut self, wait: &mut ReplayWait, why: &str) {
        if wait.withdrawn_ms.is_none() {
            self.log_warning(format!("no switchover, because {why}"));
        }
        if wait.withdrawn_ms.is_none_or(|at_ms| at_ms + u64::from(RESEND_MS) <= self.now_ms) {
            wait.withdrawn_ms = Some(self.now_ms);
            self.orders.commands.push(Command::Switch { epoch: self.epoch(), to: None });
        }
    }

    fn refuse_restart(&mut self) {
        let why = "its restart would stop the commits, because the replay of the standbys does not \
                   catch up; cancel any query that holds it up, and try again";
        self.log_warning(format!("PostgreSQL keeps running: {why}"));
        self.rollout.on_action_failed(&self.settings, why);
        self.run.supervisor.iter_mut().for_each(Supervisor::give_up_restart);
        self.end_wait();
    }

    fn end_wait(&mut self) {
        self.run.successor = SuccessorWait::default();
        self.step_supervisor(Input::Prepared);
    }
}
