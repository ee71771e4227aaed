//! One run of PostgreSQL: gives its supervisor the inputs, and turns its tasks into jobs.

use pgraft_failover::{Command, Lsn, Position, ServerId, Timeline};

use super::events::PostgresEvent;
use super::failures::START;
use super::job::{Job, StopMode};
use super::persistent_state::{OldFiles, PgdataCondition};
use super::progress::SEEN_MS;
use super::successor::Successor;
use super::{Keeper, short};
use crate::directory::DirectoryVerdict;
use crate::health::{ExpectedWork, HealthProblems, Probe, STEP_MS_MAX};
use crate::interface::{Config, Contents, Effects, Gate, Input, RunStart, Task};
use crate::phase::Phase;
use crate::supervisor::Supervisor;
use crate::switchover::HandedOver;
use crate::wal::WalHistory;

/// How long the standbys wait for a shutdown. If they go on without its last WAL, it is rewound.
const CLOSING_MS: u64 = 10_000;

/// What is forgotten when a run ends.
#[derive(Debug, Default)]
pub(super) struct RunState {
    /// What the files have shown. The worth is `None` if the notes call them unusable.
    pub(super) verdict: Option<DirectoryVerdict>,
    pub(super) system_id: Option<u64>,
    pub(super) consistent_at: Position,
    /// What the last replay has found.
    pub(super) is_consistent: bool,
    /// Whether PostgreSQL gets WAL from the archive.
    pub(super) restores: bool,
    pub(super) port: u16,
    pub(super) supervisor: Option<Supervisor>,
    /// Whether this is the run of a delayed standby, which has no supervisor.
    pub(super) is_delayed: bool,
    /// Its last effects, and its command while that waits for the notes.
    pub(super) effects: Effects,
    pub(super) command: Option<Command>,
    health_problems: HealthProblems,
    /// Whether it has been appointed, and whether PostgreSQL takes the gate's confirmations.
    pub(super) is_appointed: bool,
    pub(super) is_counting: bool,
    /// On a primary that stops: the time at which its gate closes.
    pub(super) closing: Option<u64>,
    /// The WAL when it was last read with a closed gate.
    pub(super) wal: WalHistory,
    /// The end of the flushed WAL. No confirmation in this run was for a later position.
    pub(super) flushed: Position,
    pub(super) replayed: Lsn,
    /// Whether this standby's last answer said that it has caught up.
    pub(super) caught_up: bool,
    /// The timeline of the last primary whose pulse it has answered.
    pub(super) followed_timeline: Timeline,
    /// What the last replay has found wrong.
    pub(super) damage: Option<String>,
    /// How long the replay has stood at the end of its WAL without saying so.
    pub(super) unended_ms: u32,
    pub(super) successor: Successor,
}

impl Keeper {
    pub(super) fn begin_run(&mut self) {
        let id = self.id.expect("only a member is admitted");
        // Without a cluster, only the founder is admitted.
        let founder = if self.cluster.is_none() { id } else { ServerId::MAX };
        let (voters, failover_after_ms) = ([id].into(), self.setup.failover_after_ms);
        let runs = self.jobs.postgres.is_some();
        let start = RunStart {
            run: self.setup.first_run.wrapping_add(self.jobs.last.0),
            system_id: self.run.system_id.filter(|_| runs),
            contents: self.contents(),
            is_created: self.has_created,
            consistent_at: if runs { self.run.consistent_at } else { Position::default() },
            read_lease_ms: self.read_lease_ms(),
            cluster: self.cluster.clone(),
        };
        let config = Config { id, founder, voters, failover_after_ms };
        let (supervisor, effects) = Supervisor::start(config, start);
        self.run.supervisor = Some(supervisor);
        self.apply(effects);
    }

    /// Ends the run and the present job, and stops PostgreSQL. A primary keeps its gate open for a
    /// while, so that the standbys get its last WAL.
    pub(super) fn stop_postgres(&mut self, how: StopMode) {
        self.jobs.replace(None);
        self.jobs.stop(how);
        if how == StopMode::Immediate || !self.gate_leads() {
            return self.end_run();
        }
        let at_ms = if how == StopMode::Last { u64::MAX } else { self.now_ms + CLOSING_MS };
        self.run.closing = Some(self.run.closing.map_or(at_ms, |earlier| earlier.min(at_ms)));
    }

    pub(super) fn start_again(&mut self, how: StopMode) -> Job {
        self.stop_postgres(how);
        (self.resync.kind, self.jobs.next) = (None, Some(Job::InspectPgdata));
        Job::InspectPgdata
    }

    fn end_run(&mut self) {
        self.run = RunState::default();
    }

    /// Only a primary can take read leases back. Afterwards, it must wait for their end.
    pub(super) fn close_if_sent(&mut self) {
        let is_due = |at_ms| at_ms <= self.now_ms || self.jobs.postgres.is_none();
        if self.run.closing.is_some_and(is_due) && !(self.is_draining() && self.read_lease_ms() > 0)
        {
            self.end_run();
        }
    }

    /// A pause of this process is little silence, so a standby that wakes up reads its pulses
    /// before it leaves.
    pub(super) fn advance_clock(&mut self, now_ms: u64) {
        assert!(self.now_ms <= now_ms, "the time went back from {} to {now_ms}", self.now_ms);
        let ms = short(now_ms - std::mem::replace(&mut self.now_ms, now_ms));
        let limit = if self.gate_leads() { u32::MAX } else { STEP_MS_MAX };
        if ms > limit {
            self.step_supervisor(Input::Suspended);
        }
        if ms > 0 {
            self.step_supervisor(Input::Elapsed(ms.min(limit)));
        }
    }

    pub(super) fn on_tick(&mut self) {
        let before_ms = std::mem::replace(&mut self.ticked_ms, self.now_ms);
        let ms = short(self.now_ms - before_ms).min(STEP_MS_MAX);
        let duty = match self.gate() {
            Gate::Lead { .. } if self.is_stopping() => ExpectedWork::Stop,
            Gate::Lead { .. } => ExpectedWork::Lead,
            Gate::Follow { .. } => ExpectedWork::Store,
            Gate::Closed if matches!(self.job(), Some(Job::FinishDatabase(_))) => {
                ExpectedWork::Wait
            }
            Gate::Closed if self.is_awaited() && self.final_phase.is_none() => {
                ExpectedWork::Promote
            }
            Gate::Closed => ExpectedWork::Wait,
        };
        self.advance_health(ms, duty);
        if self.advance_era_switch(ms) {
            self.pool.prolong();
        }
        self.pool.on_elapsed(ms);
        // A primary without a quorum keeps its last WAL from the copies.
        let is_copy = self.cluster.as_ref().zip(self.id).is_some_and(|(it, id)| it.is_copy(id));
        let is_withheld = self.primary_awaits_disk()
            || (is_copy && self.last_serving.is_none_or(|(_, at_ms)| at_ms + 1_000 < self.now_ms));
        let has_all = self.last_pulse.is_some_and(|(end, _)| self.run.flushed >= end);
        if is_withheld || has_all || self.doubts_primary() {
            self.health.on_wal_stored();
        }
        if let Some(end) =
            if self.gate_leads() { Some(self.run.flushed) } else { self.last_pulse() }
        {
            self.lag_tracker.note(end.lsn, self.now_ms);
        }
        self.check_drift(ms);
        self.check_tenure(ms);
        self.check_replay_progress(ms, is_withheld);
        self.give_up_silent_source();
        self.give_up_unfinished_copy(ms);
    }

    pub(super) fn check_health(&mut self) {
        let mut ailments = self.health_problems();
        ailments.cannot_lead |= self.defers_to_others();
        ailments.cannot_lead &= !(self.gate_leads() && self.are_standbys_slow());
        ailments.cannot_leave = self.cannot_leave();
        if self.run.supervisor.is_some() && self.run.health_problems != ailments {
            self.run.health_problems = ailments;
            self.step_supervisor(Input::Health(ailments));
        }
    }

    pub(super) fn on_protocol(&mut self, input: Input) {
        match &input {
            Input::Pulse(pulse) if pulse.epoch == self.epoch() => {
                self.last_pulse = Some((pulse.wal.end(), self.now_ms));
                self.source = (pulse.epoch, pulse.wal.clone());
            }
            Input::PulseAnswered { from, .. } => {
                self.tenure.on_answer(*from, self.now_ms);
                self.on_follower(*from);
            }
            Input::Flushed(from, position) if self.is_voter(*from) => {
                self.tenure.on_flushed(*from, *position);
            }
            _ => {}
        }
        self.step_supervisor(input);
    }

    pub(super) fn on_postgres_event(&mut self, fact: PostgresEvent) {
        let until_ms = self.now_ms + SEEN_MS;
        match fact {
            PostgresEvent::AwaitsDisk(probe) => {
                self.observations.awaits_disk[probe as usize] = until_ms
            }
            PostgresEvent::Advancing => self.on_advance(),
            PostgresEvent::Blocked => self.observations.held_up = until_ms,
            PostgresEvent::HasUnreplayedWal(exists) => {
                self.observations.backlog = if exists { until_ms } else { 0 }
            }
            PostgresEvent::ProbeSucceeded(probe) => {
                self.on_probe_done(probe);
                self.health.on_probe_success(probe);
                self.run.is_counting |= probe == Probe::Counter && self.gate_leads();
            }
            PostgresEvent::Flushed(end)
                if end > self.run.flushed && self.run.supervisor.is_some() =>
            {
                self.run.flushed = end;
                self.note_flush(end);
                self.health.on_wal_stored();
                self.step_supervisor(Input::Flushed(self.id.unwrap_or_default(), end));
            }
            PostgresEvent::SentAll => self.run.closing = self.run.closing.and(Some(0)),
            _ if self.is_stopping() => {}
            PostgresEvent::Replayed(lsn) => {
                self.run.replayed = lsn;
                self.note_replay(lsn);
            }
            PostgresEvent::Reached(position) if self.run.is_delayed => self.run.flushed = position,
            PostgresEvent::Reached(position) if self.run.supervisor.is_some() => {
                self.persistent.latest.on_flushed(position, &self.source.1);
                // A standby without a stream has no receiver that would report it.
                if self.waits_to_leave() {
                    self.run.replayed = position.lsn;
                }
                self.note_replay(position.lsn);
            }
            PostgresEvent::LacksSlots => self.on_lack_of_slots(),
            PostgresEvent::LacksWal(lsn) => {
                self.note_replay(lsn);
                self.escalation.on_starved(self.now_ms);
            }
            PostgresEvent::ReplayFailed => self.escalation.on_failed_replay(),
            PostgresEvent::StreamFailed => {
                self.observations.advancing = 0;
                self.escalation.on_error(self.now_ms);
            }
            PostgresEvent::Obstacle(why) => {
                if let (None, Some(why)) = (self.promotion_obstacle(), &why) {
                    self.warn(format!("this server is not fit to be the primary: {why}"));
                }
                self.obstacle = why.map(|why| (why, self.now_ms));
            }
            PostgresEvent::Promoted if self.final_phase == Some(Phase::Abandoned) => {
                self.failures.overcome_all()
            }
            PostgresEvent::Promoted if !self.run.is_appointed => {
                self.note_unusable(PgdataCondition::Promoted, self.confirmed());
                self.warn(
                    "PostgreSQL was promoted without an appointment; this server will be copied \
                     from the primary, unless you run `pgraft failover abandon`",
                );
                self.start_later();
            }
            PostgresEvent::NeedsStart(why) => {
                self.warn(format!("PostgreSQL must start again, because {why}"));
                self.start_later();
            }
            PostgresEvent::Exited(why) => {
                self.fail(if self.has_run() { "the server" } else { START }, &why);
                self.copy_if_replay_fails();
            }
            PostgresEvent::Flushed(_) | PostgresEvent::Reached(_) | PostgresEvent::Promoted => {}
        }
    }

    pub(super) fn step_supervisor(&mut self, input: Input) {
        if let Some(effects) = self.run.supervisor.as_mut().map(|it| it.step(input)) {
            self.apply(effects);
        }
    }

    fn apply(&mut self, mut effects: Effects) {
        if effects.gate != self.gate() {
            self.run.caught_up = false;
            if let Gate::Follow { primary, .. } = effects.gate {
                self.inform(format!("following {}", self.name_of(primary)));
            } else if self.followed_primary().is_some() {
                self.inform("no longer following: the primary is silent or has ended");
            }
        }
        if let Some(ms) = effects.read_lease_ms {
            self.read_lease_until_ms = self.now_ms + u64::from(ms);
        }
        if let Some(contents) = effects.contents.take() {
            self.persistent.latest.contents = contents;
            self.persistent.latest.is_new_copy &= contents != Contents::Complete;
            self.persistent.latest.old_files = OldFiles::Unneeded;
            self.knows_flush_lsn |= contents == Contents::Complete;
        }
        if effects.pulse_reply.is_some() {
            self.run.followed_timeline = self.source.1.end().timeline;
        }
        if let Some(answer) = effects.pulse_reply
            && !std::mem::replace(&mut self.run.caught_up, answer.caught_up)
            && answer.caught_up
        {
            self.on_working();
        }
        if let Some(Command::Switch { to: None, .. }) = effects.command {
            self.warn("no switchover, because the successor is silent or too far behind");
        }
        self.run.command = effects.command.take().or(self.run.command.take());
        let task = effects.task.take();
        self.run.effects = effects;
        match task {
            Some(_) if self.run.closing.is_some() && self.gate_leads() => {}
            Some(_) if self.run.closing.is_some() => self.end_run(),
            Some(task) => self.on_task(task),
            None => {}
        }
    }

    /// The server has caught up, or takes commits.
    pub(super) fn on_working(&mut self) {
        self.attempts.after_catching_up();
        self.tenure.hurried_stops = 0;
        self.failures.overcome_all();
    }

    fn on_task(&mut self, task: Task) {
        self.resync.kind = None;
        let job = match task {
            Task::ReadWal => {
                self.run.unended_ms = 0;
                Job::ReadWal
            }
            Task::Promote(timeline) => {
                self.begin_tenure();
                self.consider_detour();
                Job::Promote(timeline)
            }
            Task::Checkpoint => Job::Checkpoint,
            Task::PrepareShutdown => Job::PrepareShutdown,
            Task::Drain => Job::Drain,
            Task::HandOver(_) if let Some(number) = self.due_operation() => {
                self.inform("PostgreSQL stops, because the cluster gets another database");
                self.stop_and_be_awaited(StopMode::Fast);
                Job::FinishDatabase(number)
            }
            Task::HandOver(to) if Some(to) == self.id => {
                self.inform("restarting PostgreSQL; this server stays the primary");
                self.stop_and_be_awaited(StopMode::Fast);
                self.rollout.retry();
                Job::LowerLimits
            }
            Task::HandOver(to) => {
                self.inform(format!("handing over to {}", self.name_of(to)));
                self.handed_over = Some((HandedOver::new(self.epoch(), to), self.now_ms));
                self.persistent.latest.failed_appointments = 0;
                self.start_again(StopMode::Fast)
            }
            Task::Restart => return self.end_tenure(),
            Task::InitDb => {
                self.stop_postgres(StopMode::Fast);
                self.make_blank("it is empty");
                Job::InitDb
            }
            Task::BaseBackup(source) => self.begin_copy(source, false),
            Task::Rewind(source) => self.begin_rewind(source),
            Task::Refuse => return assert!(self.refuses_foreign(self.persistent.latest.system_id)),
            Task::RefuseWal => {
                return self.shut_down(Err(format!(
                    "{} has WAL that was not written in this cluster, and that the primary lacks; \
                     if you do not need it, empty the folder to have it copied, and otherwise \
                     found the cluster from this server",
                    self.setup.pgdata
                )));
            }
        };
        self.jobs.replace(Some(job));
    }
}
