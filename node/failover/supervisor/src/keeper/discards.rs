//! A server's part when commits are discarded, whatever the command. A data directory loses its
//! logical slots before it serves or follows, and the primary disables its subscriptions.

use pgraft_failover::{Command, DiscardChange, Era, Timeline, WalTail};

use super::Keeper;
use super::job::{Job, StartMode, StopMode};
use super::persistent_state::PendingRequest;

#[derive(Debug, Default)]
pub(super) struct DiscardState {
    /// The last discard that the running job knows.
    timeline: Timeline,
    /// Whether this server took commits until it abandoned its cluster, and so lacks none.
    pub(super) has_all: bool,
}

impl Keeper {
    fn last_discard(&self) -> Timeline {
        self.cluster.as_ref().map_or(Timeline(0), |it| it.discards.timeline)
    }

    /// Whether the running `Configure`, `Promote` or `Abandon` must drop all logical slots.
    pub fn drops_slots(&self) -> bool {
        match self.job() {
            Some(Job::Abandon) => !self.discard.has_all,
            _ => self.persistent.latest.discarded < self.discard.timeline,
        }
    }

    /// Whether the running `Promote` or `Abandon` must keep the subscriptions from connecting.
    pub fn holds_subscriptions(&self) -> bool {
        self.cluster.as_ref().is_some_and(|it| it.is_unsettled())
            || (self.job() == Some(Job::Abandon) && self.drops_slots())
    }

    /// If this primary must disable its subscriptions: the command that reports it afterwards.
    pub fn subscriptions_disabled_command(&self) -> Option<Command> {
        let is_due = self.takes_commits() && self.holds_subscriptions();
        is_due.then(|| Command::Discard(DiscardChange::Settled(self.epoch())))
    }

    /// The command that tells the machine of a kept database, unless the machine knows as much.
    pub fn kept_database_command(&self, era: Era, tail: WalTail) -> Option<Command> {
        let (timeline, known) = self.cluster.as_ref()?.discards.ending_of(era)?;
        let (id, mut new) = (self.id?, known.clone());
        new.add(id, tail);
        (new != *known).then_some(Command::Discard(DiscardChange::Kept(id, timeline, tail)))
    }

    /// The last timeline of the cluster or of another program, if the machine can record that.
    pub fn last_taken_timeline(&self) -> Option<Timeline> {
        let cluster = self.cluster.as_ref().filter(|it| !it.discards.is_unsupported)?;
        Some(cluster.timeline.max(cluster.discards.last_foreign_timeline))
    }

    /// The command that tells the machine of the archive's timelines, unless it knows as much.
    pub fn archive_timelines_command(&self, last: Timeline, skips_one: bool) -> Option<Command> {
        let taken = if last > self.last_taken_timeline()? { last } else { Timeline(0) };
        (taken > Timeline(0) || skips_one != self.cluster.as_ref()?.discards.skips_one)
            .then_some(Command::Discard(DiscardChange::Archive(taken, skips_one)))
    }

    /// Whether this server keeps WAL for which the primary has been asking for this time, although
    /// that delays its rewind or fills its disk. It does not if commits may be waiting for it.
    pub fn keeps_owed_wal(&self, asked_ms: u64) -> bool {
        let pulse_ms = self.last_pulse.map_or(0, |(_, at_ms)| at_ms);
        let served_ms = self.last_serving.map_or(0, |(_, at_ms)| at_ms);
        let closed_ms =
            pulse_ms.saturating_sub(served_ms.max(self.now_ms.saturating_sub(asked_ms)));
        let is_needed = self.id.is_some_and(|id| self.is_voter(id))
            && closed_ms > u64::from(self.failover_after_ms());
        !is_needed
            && !self.gate_leads()
            && self.final_phase.is_none()
            && !self.has_stored_request(PendingRequest::Reinit)
    }

    pub(super) fn begin_discard(&mut self, job: Job) {
        let can_drop = matches!(
            job,
            Job::Configure(StartMode::Standby | StartMode::Archive) | Job::Promote(_)
        );
        self.discard.timeline = if can_drop { self.last_discard() } else { Timeline(0) };
    }

    /// The running job has succeeded.
    pub(super) fn note_dropped_slots(&mut self) {
        self.persistent.latest.discarded =
            self.persistent.latest.discarded.max(self.discard.timeline);
    }

    /// A running standby cannot drop the slots that it has copied from a primary.
    pub(super) fn restart_to_drop_slots(&mut self) {
        let is_standby = self.run.supervisor.is_some()
            && self.jobs.postgres.is_some()
            && self.cluster.as_ref().is_some_and(|it| Some(it.primary) != self.id);
        let is_free = !self.is_stopping() && self.resync.kind.is_none();
        if is_standby && is_free && self.persistent.latest.discarded < self.last_discard() {
            self.inform("starting again without logical slots, because commits were discarded");
            self.start_again(StopMode::Fast);
        }
    }
}
