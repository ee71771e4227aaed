//! A server's part after a *discard*: an operator's command, such as a forced failover or a
//! restore, has given up acknowledged commits. Logical replication may already have passed them on.
//! So each server drops its logical slots before it runs as a primary or standby again, and the
//! primary disables its subscriptions. The failover state machine identifies a discard by the
//! timeline that follows it.
//!
//! This file also reports to the state machine where a replaced database ends and which timelines
//! the WAL archive has, and decides how long a standby keeps WAL that the archive lacks.
//!
//! A *job* is one step of the work on PostgreSQL or its files. A *voter* is a server that counts
//! for commits. To *abandon* the cluster is to become a standalone server, which is a discard of
//! its own unless that server was the serving primary.

use pgraft_failover::{Command, DiscardChange, Era, Timeline, WalTail};

use super::Keeper;
use super::job::{Job, StartMode, StopMode};
use super::persistent_state::PendingRequest;

/// Stands for "none", and is lower than each real timeline.
const NO_TIMELINE: Timeline = Timeline(0);

#[derive(Debug, Default)]
pub(super) struct DiscardState {
    /// The discard for which the running job drops the logical slots, or [`NO_TIMELINE`].
    timeline: Timeline,
    /// Whether this server took commits until it abandoned its cluster, and so lacks none.
    pub(super) has_all_commits: bool,
}

impl Keeper {
    fn last_discard(&self) -> Timeline {
        self.cluster.as_ref().map_or(NO_TIMELINE, |it| it.discards.timeline)
    }

    /// Whether the running job must drop all logical slots. `Configure`, which prepares a start,
    /// and `Promote` must do so if there was a discard since this server last dropped them.
    pub fn must_drop_logical_slots(&self) -> bool {
        match self.running_job() {
            Some(Job::Abandon) => !self.discard.has_all_commits,
            _ => self.persistent.latest.slots_dropped_for < self.discard.timeline,
        }
    }

    /// Whether the running `Promote` or `Abandon` must keep the subscriptions from connecting.
    pub fn must_block_subscriptions(&self) -> bool {
        self.cluster.as_ref().is_some_and(|it| it.must_disable_subscriptions())
            || (self.running_job() == Some(Job::Abandon) && self.must_drop_logical_slots())
    }

    /// The command that this primary is to send when it has disabled its subscriptions. Returns
    /// `None` if it need not disable them, or takes no commits yet.
    pub fn subscriptions_disabled_command(&self) -> Option<Command> {
        let is_due = self.takes_commits() && self.must_block_subscriptions();
        is_due.then(|| Command::Discard(DiscardChange::Settled(self.epoch())))
    }

    /// The command that reports the end of the WAL of a former database (an *era*) that this server
    /// keeps. Returns `None` if the state machine would learn nothing from it.
    pub fn kept_database_command(&self, era: Era, tail: WalTail) -> Option<Command> {
        let (timeline, known) = self.cluster.as_ref()?.discards.end_of_era(era)?;
        let id = self.id?;
        // Try the report on a clone, to see whether it changes anything.
        let mut updated = known.clone();
        updated.add_report(id, tail);
        (updated != *known).then_some(Command::Discard(DiscardChange::Kept(id, timeline, tail)))
    }

    /// The highest timeline that the cluster or another program has used. Returns `None` if the
    /// state machine is too old to record this.
    pub fn last_taken_timeline(&self) -> Option<Timeline> {
        let cluster = self.cluster.as_ref().filter(|it| !it.discards.is_unsupported)?;
        Some(cluster.timeline.max(cluster.discards.last_foreign_timeline))
    }

    /// The command that keeps the cluster from reusing a timeline that another program has begun in
    /// the WAL archive. `last` is the highest one that a search has found there. With `skips_one`,
    /// a failover leaves out one number, which such a program may have taken since that search.
    /// Returns `None` if the state machine knows both values, or cannot record them.
    pub fn archive_timelines_command(&self, last: Timeline, skips_one: bool) -> Option<Command> {
        let is_new = last > self.last_taken_timeline()?;
        let foreign_timeline = if is_new { last } else { NO_TIMELINE };
        let is_due = is_new || skips_one != self.cluster.as_ref()?.discards.skips_one;
        is_due.then_some(Command::Discard(DiscardChange::Archive(foreign_timeline, skips_one)))
    }

    /// The primary's archive lacks WAL, and the primary has been asking this server for it for
    /// `asked_ms`. Returns whether this server goes on keeping that WAL.
    ///
    /// Keeping it delays a rewind or fills the disk. So a voter gives it up if the primary is alive
    /// but takes no commits, because the primary may be waiting for this voter.
    pub fn keeps_unarchived_wal(&self, asked_ms: u64) -> bool {
        let heartbeat_at_ms = self.last_pulse.map_or(0, |it| it.at_ms);
        let served_at_ms = self.last_serving.map_or(0, |it| it.at_ms);
        let asked_at_ms = self.now_ms.saturating_sub(asked_ms);
        // For this long since its request, the primary has sent heartbeats but taken no commits.
        let closed_ms = heartbeat_at_ms.saturating_sub(served_at_ms.max(asked_at_ms));
        let commits_may_wait = self.id.is_some_and(|id| self.is_voter(id))
            && closed_ms > u64::from(self.failover_after_ms());
        let is_standby_in_cluster = !self.gate_leads() && self.final_phase.is_none();
        !commits_may_wait
            && is_standby_in_cluster
            && !self.has_stored_request(PendingRequest::Reinit)
    }

    /// Notes, when a job begins, the discard for which it will drop the slots. Its success counts
    /// only for that discard, so one that becomes known during the job needs another job.
    pub(super) fn choose_discard_for(&mut self, job: Job) {
        let can_drop_slots = matches!(
            job,
            Job::Configure(StartMode::Standby | StartMode::Archive) | Job::Promote(_)
        );
        self.discard.timeline = if can_drop_slots { self.last_discard() } else { NO_TIMELINE };
    }

    /// Records that the job which has just succeeded has dropped the logical slots.
    pub(super) fn note_dropped_slots(&mut self) {
        self.persistent.latest.slots_dropped_for =
            self.persistent.latest.slots_dropped_for.max(self.discard.timeline);
    }

    /// Restarts a standby after a discard, because a running standby cannot drop the slots that it
    /// has synchronized from a primary.
    pub(super) fn restart_to_drop_slots(&mut self) {
        let is_standby = self.run.supervisor.is_some()
            && self.jobs.postgres.is_some()
            && self.cluster.as_ref().is_some_and(|it| Some(it.primary) != self.id);
        // A stop, a rewind and a base backup are followed by a start anyway.
        let may_restart = !self.is_stopping() && self.resync.kind.is_none();
        if is_standby
            && may_restart
            && self.persistent.latest.slots_dropped_for < self.last_discard()
        {
            self.log_info("starting again without logical slots, because commits were discarded");
            self.start_again(StopMode::Fast);
        }
    }
}
