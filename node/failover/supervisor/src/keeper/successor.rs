//! Before a switchover, the primary serves until the standbys have nearly replayed its WAL. A
//! server states its position only at the end of its replay, and the writers would wait for that.
//! A primary that restarts in its role is its own successor.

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
pub(super) struct Successor {
    /// How far each standby has replayed.
    pub(super) applied: BTreeMap<ServerId, Lsn>,
    wait: Option<ReplayWait>,
    has_prepared_twice: bool,
}

#[derive(Clone, Copy, Debug)]
struct ReplayWait {
    /// The end of the WAL after the checkpoint, and the time.
    checkpoint: Lsn,
    since_ms: u64,
    /// The least WAL that was left to replay, and when.
    least_bytes: u64,
    closer_ms: u64,
    /// When the successor last answered.
    answered_ms: u64,
    withdrawn_ms: Option<u64>,
}

impl Keeper {
    /// Whether the driver must report how far the standbys have [replayed](super::News::Applied).
    pub fn plans_hand_over(&self) -> bool {
        self.planned_successor().is_some()
    }

    /// Whether this standby must end a pause of its replay, because the primary waits for that
    /// replay. The change of the primary would end the pause anyway.
    pub fn must_resume_replay(&self) -> bool {
        let is_voter = self.id.is_some_and(|id| self.is_voter(id));
        let Some(primary) = self.followed_primary().filter(|_| is_voter) else { return false };
        self.cluster.iter().any(|it| it.successor.is_some())
            || (self.settings.task.iter().any(|job| job.server == primary)
                && !self.settings.is_trying())
    }

    /// After a restore or an upgrade, the standbys get another database, so nobody waits for them.
    fn planned_successor(&self) -> Option<ServerId> {
        let restarts = self.supervisor().is_some_and(Supervisor::restarts_as_primary)
            && self.due_operation().is_none();
        self.cluster.as_ref()?.successor.or(self.id.filter(|_| restarts))
    }

    /// [`Job::PrepareShutdown`] is done.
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

    /// How far the successor has replayed, and the voters that its appointment and its first commit
    /// need. This server is one of them after its restart. Nobody waits for a silent one.
    fn replayed_for(&self, cluster: &Cluster, to: ServerId) -> Lsn {
        let applied = |id| self.run.successor.applied.get(&id).copied().unwrap_or(Lsn::INVALID);
        let others =
            cluster.rule.voters.iter().filter(|id| **id != to && self.is_nearly_caught_up(**id));
        let mut others = Vec::from_iter(others.map(|id| applied(*id)));
        others.sort_unstable();
        let (needed, own) = match to == cluster.primary {
            true => (cluster.rule.standbys, self.run.flushed.lsn),
            false => {
                (cluster.rule.standbys.saturating_sub(self.shutdown.is_none().into()), applied(to))
            }
        };
        others.into_iter().rev().take(needed).fold(own, Lsn::min)
    }

    pub(super) fn await_successor(&mut self) {
        let (Some(mut wait), Some(cluster)) = (self.run.successor.wait.take(), &self.cluster)
        else {
            return;
        };
        let Some(to) = self.planned_successor().filter(|_| !self.is_stopping()) else {
            return self.end_wait();
        };
        let (now_ms, failover_ms) = (self.now_ms, u64::from(cluster.failover_after_ms));
        let (lsn, waited_ms) = (self.replayed_for(cluster, to), now_ms - wait.since_ms);
        let bytes = self.run.flushed.lsn.bytes_since(lsn);
        if bytes < wait.least_bytes {
            (wait.least_bytes, wait.closer_ms) = (bytes, now_ms);
        }
        let stays = cluster.successor.is_none();
        if stays || (self.is_voter(to) && self.supervisor().is_some_and(|it| it.answers(to))) {
            wait.answered_ms = now_ms;
        }
        let is_silent = now_ms > wait.answered_ms + failover_ms;
        let is_near = lsn >= wait.checkpoint
            && (stays || self.is_nearly_caught_up(to))
            && self.lag_ms(lsn) <= (LAG_MS + waited_ms / 4).min(failover_ms.max(LAG_MS));
        let is_in_vain = now_ms > wait.closer_ms + NO_CLOSER_MS;
        if stays && is_in_vain {
            return self.refuse_restart();
        } else if is_in_vain && !is_silent && self.shutdown.is_some() {
            // A stop cannot be refused, and a failover could choose a server without the slots.
            self.warn("handing over although the replay of the standbys does not catch up");
            return self.end_wait();
        } else if is_silent || is_in_vain {
            let why = match is_silent {
                true => "the successor is silent",
                false => "the replay of the standbys does not catch up",
            };
            self.withdraw(&mut wait, why);
        } else if is_near && waited_ms > failover_ms && !self.run.successor.has_prepared_twice {
            // The shutdown would have to write all that has changed during the wait.
            self.run.successor.has_prepared_twice = true;
            return self.jobs.replace(Some(Job::PrepareShutdown));
        } else if is_near {
            return self.end_wait();
        }
        self.run.successor.wait = Some(wait);
    }

    fn withdraw(&mut self, wait: &mut ReplayWait, why: &str) {
        if wait.withdrawn_ms.is_none() {
            self.warn(format!("no switchover, because {why}"));
        }
        if wait.withdrawn_ms.is_none_or(|at_ms| at_ms + u64::from(RESEND_MS) <= self.now_ms) {
            wait.withdrawn_ms = Some(self.now_ms);
            self.orders.commands.push(Command::Switch { epoch: self.epoch(), to: None });
        }
    }

    fn refuse_restart(&mut self) {
        let why = "its restart would stop the commits, because the replay of the standbys does not \
                   catch up; cancel any query that holds it up, and try again";
        self.warn(format!("PostgreSQL keeps running: {why}"));
        self.rollout.on_obstacle(&self.settings, why);
        self.run.supervisor.iter_mut().for_each(Supervisor::give_up_restart);
        self.end_wait();
    }

    fn end_wait(&mut self) {
        self.run.successor = Successor::default();
        self.step_supervisor(Input::Prepared);
    }
}
