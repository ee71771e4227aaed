//! Connects the keeper, which makes all decisions of a server, with the [`Supervisor`], which
//! implements the failover protocol. A *run* is the life of one supervisor, usually from a start of
//! PostgreSQL to its stop.
//!
//! This file begins and ends runs. It passes the time, the messages of other servers and the events
//! of PostgreSQL to the supervisor, and turns the supervisor's tasks into jobs for the driver,
//! which does the I/O. The supervisor controls the *gate*, the server's replication proxy, which is
//! closed, follows a primary, or leads. A *pulse* is a heartbeat of the primary, and a server is
//! *appointed* when the cluster chooses it as the primary.
//!
//! The primary may serve only under a *lease*, which the answers to its pulses renew. It grants
//! *read leases*, under which standbys serve linearizable reads for a limited time. A *copy* is a
//! new base backup.

use pgraft_failover::{Command, Lsn, Position, ServerId, Timeline};

use super::events::PostgresEvent;
use super::failures::START_STEP;
use super::job::{Job, StopMode};
use super::persistent_state::{OldFiles, PgdataCondition};
use super::progress::OBSERVATION_VALID_MS;
use super::resync::IfCopyCannotBegin;
use super::successor::SuccessorWait;
use super::{Keeper, PrimaryWal, saturating_u32};
use crate::directory::DirectoryVerdict;
use crate::health::{ExpectedWork, HealthProblems, Probe, STEP_MS_MAX};
use crate::interface::{Contents, Effects, Gate, Input, RunStart, SupervisorConfig, Task};
use crate::phase::Phase;
use crate::supervisor::Supervisor;
use crate::switchover::HandedOver;
use crate::wal::WalHistory;

/// How long a stopping primary keeps its gate open. If the standbys go on without its last WAL, it
/// needs a rewind.
const CLOSING_MS: u64 = 10_000;
/// A primary that has not been seen to serve for this time is assumed to lack a quorum.
const SERVING_VALID_MS: u64 = 1_000;
/// An id that no server has, so that none bootstraps a cluster.
const NO_FOUNDER: ServerId = ServerId::MAX;
/// A deadline that never comes.
const NEVER_MS: u64 = u64::MAX;
/// A deadline that has always passed.
const AT_ONCE_MS: u64 = 0;

/// The state of one run and of the start that leads to it. It is reset when the run ends.
#[derive(Debug, Default)]
pub(super) struct RunState {
    /// The result of the data directory's inspection; `None` if it is known to be unusable.
    pub(super) verdict: Option<DirectoryVerdict>,
    pub(super) system_id: Option<u64>,
    /// The position at which a rewound or copied data directory becomes consistent.
    pub(super) consistent_at: Position,
    /// Whether the last replay has reached a state in which the server could be promoted.
    pub(super) is_consistent: bool,
    /// Whether PostgreSQL gets WAL from the archive.
    pub(super) uses_archive: bool,
    pub(super) port: u16,
    pub(super) supervisor: Option<Supervisor>,
    /// Whether this is the run of a delayed standby, which has no supervisor.
    pub(super) is_delayed: bool,
    /// The supervisor's last effects.
    pub(super) effects: Effects,
    /// The supervisor's command, while it waits until the persistent state is on disk.
    pub(super) command: Option<Command>,
    /// The problems that were last passed to the supervisor.
    health_problems: HealthProblems,
    /// Whether this server has been appointed in this run.
    pub(super) is_appointed: bool,
    /// Whether the gate's connection to this primary works, through which it tells PostgreSQL that
    /// a quorum has a commit.
    pub(super) receives_confirmations: bool,
    /// On a primary that stops: the time at which its gate closes.
    pub(super) gate_closes_at_ms: Option<u64>,
    /// The WAL when it was last read with a closed gate.
    pub(super) wal: WalHistory,
    /// The end of the flushed WAL. No confirmation in this run was for a later position.
    pub(super) flushed: Position,
    pub(super) replayed: Lsn,
    /// Whether this standby's last answer said that it has caught up.
    pub(super) caught_up: bool,
    /// The timeline of the last primary whose pulse it has answered.
    pub(super) followed_timeline: Timeline,
    /// The message about damaged WAL that the last replay has found.
    pub(super) damage: Option<String>,
    /// How long the replay has stood at the end of its WAL without asking for more.
    pub(super) end_of_replay_wait_ms: u32,
    pub(super) successor: SuccessorWait,
}

impl Keeper {
    /// Creates the supervisor. PostgreSQL runs by now, unless the data directory is unusable.
    pub(super) fn begin_run(&mut self) {
        let id = self.id.expect("only a member is admitted");
        // Without a cluster, only the server that bootstraps it gets this far.
        let founder = if self.cluster.is_none() { id } else { NO_FOUNDER };
        let voters = [id].into();
        let failover_after_ms = self.setup.failover_after_ms;
        let is_postgres_running = self.jobs.postgres.is_some();
        let start = RunStart {
            // A random base and the count of jobs give each run its own number.
            run: self.setup.first_run.wrapping_add(self.jobs.last.0),
            system_id: if is_postgres_running { self.run.system_id } else { None },
            contents: self.contents(),
            is_created: self.has_run_initdb,
            consistent_at: if is_postgres_running {
                self.run.consistent_at
            } else {
                Position::default()
            },
            read_lease_ms: self.read_lease_ms(),
            cluster: self.cluster.clone(),
        };
        let config = SupervisorConfig { id, founder, voters, failover_after_ms };
        let (supervisor, effects) = Supervisor::start(config, start);
        self.run.supervisor = Some(supervisor);
        self.apply_effects(effects);
    }

    /// Ends the run and the present job, and stops PostgreSQL. A primary keeps its gate open for a
    /// while, so that the standbys get its last WAL.
    pub(super) fn stop_postgres(&mut self, how: StopMode) {
        self.jobs.replace(None);
        self.jobs.stop(how);
        if how == StopMode::Immediate || !self.gate_leads() {
            return self.end_run();
        }
        // `failover release` takes the server out of the cluster, so it cannot send any WAL later.
        // Its gate therefore gets no deadline.
        let at_ms = if how == StopMode::ForRelease { NEVER_MS } else { self.now_ms + CLOSING_MS };
        self.run.gate_closes_at_ms =
            Some(self.run.gate_closes_at_ms.map_or(at_ms, |earlier| earlier.min(at_ms)));
    }

    /// Stops PostgreSQL, gives up any rewind or copy, and queues and returns a start's first job.
    pub(super) fn start_again(&mut self, how: StopMode) -> Job {
        self.stop_postgres(how);
        self.resync.kind = None;
        self.jobs.next = Some(Job::InspectPgdata);
        Job::InspectPgdata
    }

    fn end_run(&mut self) {
        self.run = RunState::default();
    }

    /// Ends the run of a stopping primary when its WAL is sent or its time is over. In a
    /// switchover, the run lasts until the standbys have given their read leases back. With a
    /// closed gate, the server could only wait for the leases to expire.
    pub(super) fn close_gate_if_due(&mut self) {
        let is_due = |at_ms| at_ms <= self.now_ms || self.jobs.postgres.is_none();
        let awaits_read_leases = || self.is_draining() && self.read_lease_ms() > 0;
        if self.run.gate_closes_at_ms.is_some_and(is_due) && !awaits_read_leases() {
            self.end_run();
        }
    }

    /// Passes the elapsed time to the supervisor. If the process was suspended, a standby counts at
    /// most `STEP_MS_MAX` of that time. It so reads the pulses that have arrived meanwhile before
    /// it gives the primary up. A primary counts all the time, because its lease must expire.
    pub(super) fn advance_clock(&mut self, now_ms: u64) {
        assert!(self.now_ms <= now_ms, "the time went back from {} to {now_ms}", self.now_ms);
        let ms = saturating_u32(now_ms - self.now_ms);
        self.now_ms = now_ms;
        let limit = if self.gate_leads() { u32::MAX } else { STEP_MS_MAX };
        if ms > limit {
            self.step_supervisor(Input::Suspended);
        }
        if ms > 0 {
            self.step_supervisor(Input::Elapsed(ms.min(limit)));
        }
    }

    /// Advances all timers, and acts on those that have run out.
    pub(super) fn on_tick(&mut self) {
        let before_ms = std::mem::replace(&mut self.ticked_ms, self.now_ms);
        let ms = saturating_u32(self.now_ms - before_ms).min(STEP_MS_MAX);
        self.advance_health(ms, self.expected_work());
        // The connection poolers stay paused while a restore or an upgrade changes the database.
        let keeps_poolers_paused = self.advance_era_switch(ms);
        if keeps_poolers_paused {
            self.pool.prolong_pause();
        }
        self.pool.on_elapsed(ms);
        let is_withheld = self.is_wal_withheld();
        let has_all_wal = self.last_pulse.is_some_and(|end| self.run.flushed >= end.value);
        // A standby has nothing to store if the primary withholds its WAL, has no more, or is
        // falling silent. `on_wal_stored` resets the timer by which it would count as stuck.
        if is_withheld || has_all_wal || self.doubts_primary() {
            self.health.on_wal_stored();
        }
        let primary_end =
            if self.gate_leads() { Some(self.run.flushed) } else { self.wal_end_in_last_pulse() };
        if let Some(end) = primary_end {
            self.lag_tracker.record(end.lsn, self.now_ms);
        }
        self.check_drift(ms);
        self.check_tenure(ms);
        self.check_replay_progress(ms, is_withheld);
        self.give_up_silent_source();
        self.give_up_unfinished_copy(ms);
    }

    /// The work in which the health checks expect progress now.
    fn expected_work(&self) -> ExpectedWork {
        match self.gate() {
            Gate::Lead { .. } if self.is_stopping() => ExpectedWork::Stop,
            Gate::Lead { .. } => ExpectedWork::Lead,
            Gate::Follow { .. } => ExpectedWork::Store,
            // This job can run `pg_upgrade`, so it must not count as a hanging promotion.
            Gate::Closed if matches!(self.running_job(), Some(Job::FinishDatabase(_))) => {
                ExpectedWork::Wait
            }
            Gate::Closed if self.do_standbys_wait() && self.final_phase.is_none() => {
                ExpectedWork::Promote
            }
            Gate::Closed => ExpectedWork::Wait,
        }
    }

    /// Whether the primary may not be sending its last WAL to this standby. It may wait for its
    /// disk, and it sends an asynchronous standby only the WAL that a quorum has.
    fn is_wal_withheld(&self) -> bool {
        let is_async =
            self.id.is_some_and(|id| self.cluster().is_some_and(|it| it.is_async_standby(id)));
        let lacks_quorum =
            self.last_serving.is_none_or(|it| it.at_ms + SERVING_VALID_MS < self.now_ms);
        self.primary_awaits_disk() || (is_async && lacks_quorum)
    }

    /// Tells the supervisor when this server's health problems have changed.
    pub(super) fn check_health(&mut self) {
        let mut problems = self.health_problems();
        // After a failed appointment or with a defect, a server lets the others try first.
        problems.cannot_lead |= self.defers_to_others();
        // A primary does not give way to standbys that could do no better.
        if self.gate_leads() && self.are_standbys_slow() {
            problems.cannot_lead = false;
        }
        // To *leave* is to stop following, and to report the end of the WAL for a failover.
        problems.cannot_leave = self.cannot_leave();
        if self.run.supervisor.is_some() && self.run.health_problems != problems {
            self.run.health_problems = problems;
            self.step_supervisor(Input::Health(problems));
        }
    }

    /// Records what the keeper needs from another server's message, and passes the message on.
    pub(super) fn on_protocol(&mut self, input: Input) {
        match &input {
            Input::Pulse(pulse) if pulse.epoch == self.epoch() => {
                self.last_pulse = Some(self.timestamped(pulse.wal.end()));
                self.primary_wal = PrimaryWal { epoch: pulse.epoch, history: pulse.wal.clone() };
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

    pub(super) fn on_postgres_event(&mut self, event: PostgresEvent) {
        let until_ms = self.now_ms + OBSERVATION_VALID_MS;
        match event {
            PostgresEvent::AwaitsDisk(probe) => {
                self.activity.awaits_disk_until_ms[probe as usize] = until_ms
            }
            PostgresEvent::Advancing => self.on_advance(),
            PostgresEvent::Blocked => self.activity.blocked_until_ms = until_ms,
            PostgresEvent::HasUnreplayedWal(exists) => {
                self.activity.backlog_until_ms = if exists { until_ms } else { 0 }
            }
            PostgresEvent::ProbeSucceeded(probe) => {
                self.on_probe_done(probe);
                self.health.on_probe_success(probe);
                self.run.receives_confirmations |= probe == Probe::WalSender && self.gate_leads();
            }
            PostgresEvent::Flushed(end)
                if end > self.run.flushed && self.run.supervisor.is_some() =>
            {
                self.run.flushed = end;
                self.note_flush(end);
                self.health.on_wal_stored();
                self.step_supervisor(Input::Flushed(self.id.unwrap_or_default(), end));
            }
            // The gate of a stopping primary may close at once.
            PostgresEvent::SentAllWal => {
                if let Some(at_ms) = &mut self.run.gate_closes_at_ms {
                    *at_ms = AT_ONCE_MS;
                }
            }
            _ if self.is_stopping() => {}
            _ => self.on_event_while_running(event),
        }
    }

    /// Handles the events that no longer matter once PostgreSQL is being stopped.
    fn on_event_while_running(&mut self, event: PostgresEvent) {
        match event {
            PostgresEvent::Replayed(lsn) => {
                self.run.replayed = lsn;
                self.note_replay(lsn);
            }
            PostgresEvent::ReplayableUpTo(position) if self.run.is_delayed => {
                self.run.flushed = position
            }
            PostgresEvent::ReplayableUpTo(position) if self.run.supervisor.is_some() => {
                self.persistent.latest.on_flushed(position, &self.primary_wal.history);
                // This standby has given its primary up, and may still be replaying. It has no WAL
                // receiver that would report the replay's position, so this event stands in.
                if self.waits_to_leave() {
                    self.run.replayed = position.lsn;
                }
                self.note_replay(position.lsn);
            }
            PostgresEvent::LacksSlots => self.on_lack_of_slots(),
            PostgresEvent::LacksWal(lsn) => {
                self.note_replay(lsn);
                self.escalation.on_replay_lacks_wal(self.now_ms);
            }
            PostgresEvent::ReplayFailed => self.escalation.on_failed_replay(),
            PostgresEvent::StreamFailed => {
                self.activity.advancing_until_ms = 0;
                self.escalation.on_stream_error(self.now_ms);
            }
            PostgresEvent::PromotionObstacle(why) => {
                if let (None, Some(why)) = (self.promotion_obstacle(), &why) {
                    self.log_warning(format!("this server is not fit to be the primary: {why}"));
                }
                self.obstacle = why.map(|why| self.timestamped(why));
            }
            PostgresEvent::Promoted if self.final_phase == Some(Phase::Abandoned) => {
                self.failures.resolve_all()
            }
            PostgresEvent::Promoted if !self.run.is_appointed => {
                self.note_unusable(PgdataCondition::Promoted, self.exact_flush_position());
                self.log_warning(
                    "PostgreSQL was promoted without an appointment; this server will be copied \
                     from the primary, unless you run `pgraft failover abandon`",
                );
                self.start_again_after_backoff();
            }
            PostgresEvent::NeedsRestart(why) => {
                self.log_warning(format!("PostgreSQL must start again, because {why}"));
                self.start_again_after_backoff();
            }
            PostgresEvent::Exited(why) => {
                self.fail_and_start_again(
                    if self.has_active_run() { "the server" } else { START_STEP },
                    &why,
                );
                self.copy_if_replay_fails();
            }
            PostgresEvent::Flushed(_)
            | PostgresEvent::ReplayableUpTo(_)
            | PostgresEvent::Promoted => {}
            // `on_postgres_event` has handled these.
            PostgresEvent::AwaitsDisk(_)
            | PostgresEvent::Advancing
            | PostgresEvent::Blocked
            | PostgresEvent::HasUnreplayedWal(_)
            | PostgresEvent::ProbeSucceeded(_)
            | PostgresEvent::SentAllWal => {}
        }
    }

    /// Gives the supervisor an input. Between two runs, the input is dropped.
    pub(super) fn step_supervisor(&mut self, input: Input) {
        if let Some(effects) = self.run.supervisor.as_mut().map(|it| it.step(input)) {
            self.apply_effects(effects);
        }
    }

    /// Records the supervisor's effects, and begins its task.
    fn apply_effects(&mut self, mut effects: Effects) {
        if effects.gate != self.gate() {
            self.run.caught_up = false;
            if let Gate::Follow { primary, .. } = effects.gate {
                self.log_info(format!("following {}", self.name_of(primary)));
            } else if self.followed_primary().is_some() {
                self.log_info("no longer following: the primary is silent or has ended");
            }
        }
        if let Some(ms) = effects.read_lease_ms {
            self.read_lease_until_ms = self.now_ms + u64::from(ms);
        }
        if let Some(contents) = effects.contents.take() {
            self.persistent.latest.contents = contents;
            // A copy keeps the former files, to put them back if it fails. They must not be put
            // back once the supervisor has judged the contents of the new ones.
            self.persistent.latest.old_files = OldFiles::Unneeded;
            // `Complete` means that the server has every commit that it has confirmed.
            if contents == Contents::Complete {
                self.persistent.latest.is_new_copy = false;
                self.knows_flush_lsn = true;
            }
        }
        if let Some(answer) = effects.pulse_reply {
            self.run.followed_timeline = self.primary_wal.history.end().timeline;
            let had_caught_up = std::mem::replace(&mut self.run.caught_up, answer.caught_up);
            if answer.caught_up && !had_caught_up {
                self.on_working();
            }
        }
        // A `Switch` without a target withdraws the switchover.
        if let Some(Command::Switch { to: None, .. }) = effects.command {
            self.log_warning("no switchover, because the successor is silent or too far behind");
        }
        if let Some(command) = effects.command.take() {
            self.run.command = Some(command);
        }
        let task = effects.task.take();
        self.run.effects = effects;
        match task {
            // A stopping primary begins no task. Its run ends when the supervisor closes the gate.
            Some(_) if self.run.gate_closes_at_ms.is_some() && self.gate_leads() => {}
            Some(_) if self.run.gate_closes_at_ms.is_some() => self.end_run(),
            Some(task) => self.on_task(task),
            None => {}
        }
    }

    /// Resets the counts of failures, because the server has caught up or takes commits.
    pub(super) fn on_working(&mut self) {
        self.attempts.after_catching_up();
        self.tenure.hurried_stops = 0;
        self.failures.resolve_all();
    }

    /// Replaces the present job by the first job of the supervisor's task.
    fn on_task(&mut self, task: Task) {
        self.resync.kind = None;
        let job = match task {
            Task::ReadWal => {
                self.run.end_of_replay_wait_ms = 0;
                Job::ReadWal
            }
            Task::Promote(timeline) => {
                self.begin_tenure();
                self.decide_on_passing_on();
                Job::Promote(timeline)
            }
            Task::Checkpoint => Job::Checkpoint,
            Task::PrepareShutdown => Job::PrepareShutdown,
            Task::Drain => Job::Drain,
            // `HandOver` is any planned stop of the primary: for a restore or an upgrade (an
            // operation), for a restart, or for a switchover.
            Task::HandOver(_) if let Some(number) = self.operation_awaiting_stop() => {
                self.log_info("PostgreSQL stops, because the cluster gets another database");
                self.stop_without_failover(StopMode::Fast);
                Job::FinishDatabase(number)
            }
            Task::HandOver(to) if Some(to) == self.id => {
                self.log_info("restarting PostgreSQL; this server stays the primary");
                self.stop_without_failover(StopMode::Fast);
                self.rollout.retry();
                Job::LowerLimits
            }
            Task::HandOver(to) => {
                self.log_info(format!("handing over to {}", self.name_of(to)));
                self.handed_over = Some(self.timestamped(HandedOver::new(self.epoch(), to)));
                self.persistent.latest.failed_appointments = 0;
                self.start_again(StopMode::Fast)
            }
            Task::Restart => return self.end_tenure(),
            Task::InitDb => {
                self.stop_postgres(StopMode::Fast);
                self.make_blank("it is empty");
                Job::InitDb
            }
            Task::BaseBackup(source) => self.begin_copy(source, IfCopyCannotBegin::Restart),
            Task::Rewind(source) => self.begin_rewind(source),
            Task::RefuseForeignDirectory => {
                // The call begins the shutdown. The supervisor has found a foreign system
                // identifier, so the call must find it, too.
                return assert!(self.shut_down_if_foreign(self.persistent.latest.system_id));
            }
            Task::RefuseForeignWal => {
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
