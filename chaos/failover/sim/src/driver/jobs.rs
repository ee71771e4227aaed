//! Simulates the jobs that the keeper (the decisions of one server, without I/O) orders, such as a
//! start, a promotion or a rewind. Each job takes a random time, and can fail, hang, be canceled,
//! or be cut short by a crash. Most have their effect on the [`World`] when they end.
//!
//! A canceled job runs on for a moment. `keeper.running_job()` is `None` meanwhile, which is how
//! this file recognizes it.
//!
//! The *marker* is the file by which `pgraft run` recognizes its data directory. *Limits* are
//! settings such as `max_connections`, which must be as high on a standby as on its primary. A
//! *release* ends the cluster in order, and `Abandon` takes one server out of it. On a *busy day*,
//! which is one kind of simulation, the disk and the replay determine how long a job takes.

use pgraft_failover::{Epoch, Lsn, OperationStage, Position, Timeline};
use pgraft_model_postgres::Data;
use pgraft_supervisor::directory::FoundDirectory;
use pgraft_supervisor::keeper::{
    Event, InspectedDirectory, Job, JobId, JobOutcome, Observation, PostgresEvent, StartMode,
    StopMode,
};
use pgraft_supervisor::{RESEND_MS, release};

use super::{Driver, FOUNDER};
use crate::injection::{Injection, LastingFault, Request};
use crate::log;
use crate::network::{LOG, Message, PrimaryData};
use crate::outcome::{self, Property};
use crate::planted_bug::PlantedBug;
use crate::world::{Change, Files, ReplayDelay, SettingsEffect, World};

/// A job fails if the primary does not answer in this time.
const FETCH_MS: u64 = 1_500;
/// The driver reports a step that hangs after this time.
pub(super) const STUCK_MS: u64 = 10_000;

/// The first replay of a new database can be long.
const SLOW_START_MS: u64 = 80_000;

pub(super) struct SimulatedJob {
    id: JobId,
    job: Job,
    since_ms: u64,
    due_ms: u64,
    /// Whether it needs the answer of another host.
    awaits_reply: bool,
    /// The primary's reply, for a job that reads from the primary.
    source: Option<PrimaryData>,
    fails: bool,
    /// Whether a planted bug has reported its end already.
    is_forgotten: bool,
    /// Whether the server gets no state from the Raft log while this job runs.
    pub(super) misses_log: bool,
}

impl Driver {
    /// Draws the duration of a job and its faults, and sends its request to the primary, if it has
    /// one.
    pub(super) fn begin_job(&mut self, world: &mut World, id: JobId, job: Job) {
        world.trace(format_args!("server {} begins {job:?}", self.id));
        world.check_job_is_needed(self.id, job, self.timed.promoted_in);
        // A job takes up to 15 ms, but one in so many takes up to 1.5 s.
        let slow_one_in = match job {
            Job::Stop(_) if self.keeper.gate_leads() => 2,
            Job::Promote(_)
            | Job::Checkpoint
            | Job::PrepareShutdown
            | Job::Drain
            | Job::Rewind(_) => 8,
            _ => 30,
        };
        let longest_ms = if world.one_in(slow_one_in) && !world.is_busy { 1_500 } else { 15 };
        let since_ms = self.now_ms;
        let mut due_ms = self.now_ms + world.draw(0..=longest_ms);
        // Whether this server is the first primary after a restore or a major upgrade.
        let begins_era = self
            .keeper
            .operation()
            .is_some_and(|it| (it.server, it.stage) == (self.id, OperationStage::AwaitingQuorum));
        world.server_mut(self.id).is_slow =
            world.has_operator && job == Job::ReadWal && begins_era && world.one_in(12);
        due_ms += if world.server(self.id).is_slow { SLOW_START_MS } else { 0 };
        let mut fails =
            world.server(self.id).lasting_fault == Some(LastingFault::Fails(job.name()));
        // A fault can be aimed at this job. With `LateNews`, the job is slow, and the server hears
        // nothing from the Raft log. With a request, the job lasts until that has arrived.
        let injection = world.injection_at(job);
        match injection {
            Some(Injection::LateNews) => due_ms = since_ms + 1_500,
            Some(Injection::Failure) => fails = true,
            Some(Injection::Request(request)) => {
                world.server_mut(self.id).request = Some(request);
                due_ms = due_ms.max(since_ms + 50);
            }
            None => {}
        }
        let source = match job {
            Job::CheckSpace(it)
            | Job::InspectFolders(it)
            | Job::Rewind(it)
            | Job::BaseBackup(it) => Some(it),
            Job::RunCopyCommand => self.keeper.cluster().map(|cluster| cluster.primary),
            _ => None,
        };
        source.into_iter().for_each(|to| world.mail.send(self.id, to, Message::Fetch(id)));
        let awaits_reply =
            source.is_some() || matches!(job, Job::AwaitCluster | Job::ReadClusterState);
        self.jobs.push(SimulatedJob {
            id,
            job,
            since_ms,
            due_ms,
            awaits_reply,
            source: None,
            fails,
            is_forgotten: false,
            misses_log: injection == Some(Injection::LateNews),
        });
        self.begin_resync_job(world, job);
        if job == Job::Drain {
            self.pause_pools(world);
        }
    }

    /// Lets a job end within 200 ms. A real job's thread cannot be stopped, so the job may still
    /// have its effect.
    pub(super) fn cancel_job(&mut self, world: &mut World, id: JobId) {
        // An event at the end of a job can cancel that very job.
        let Some(work) = self.jobs.iter_mut().find(|it| it.id == id) else { return };
        // A canceled stop has no effect, nor has a job that still waits for a reply. Any other job
        // has its effect in half of the cases.
        let was_waiting = std::mem::take(&mut work.awaits_reply);
        work.fails |= was_waiting || matches!(work.job, Job::Stop(_)) || world.one_in(2);
        work.is_forgotten = world.bug == Some(PlantedBug::CanceledJobGoesOn);
        work.due_ms = self.now_ms + world.draw(0..=200);
        if work.is_forgotten {
            self.handle(world, Event::JobDone(id, JobOutcome::Done));
        }
    }

    /// The Raft log or the primary has answered a job. All servers but the first go on waiting
    /// until a cluster exists.
    pub(super) fn on_job_reply(&mut self, id: JobId, source: Option<PrimaryData>) {
        let is_enough = self.keeper.cluster().is_some() || self.id == FOUNDER;
        if let Some(work) =
            self.jobs.iter_mut().find(|it| it.id == id && it.awaits_reply && is_enough)
        {
            (work.awaits_reply, work.source) = (false, source);
            if let Job::AwaitCluster | Job::ReadClusterState = work.job {
                work.due_ms = 0;
            }
        }
    }

    /// Ends a job that is due, unless it hangs or waits, and reports its outcome to the keeper.
    pub(super) fn advance_jobs(&mut self, world: &mut World) {
        let Some(index) = self.jobs.iter().position(|it| it.due_ms <= self.now_ms) else { return };
        if world.is_busy && self.is_held_up(world, self.jobs[index].job, self.jobs[index].since_ms)
        {
            return;
        }
        let work = &mut self.jobs[index];
        let server = world.server(self.id);
        let age_ms = self.now_ms - work.since_ms;
        let hangs = server
            .lasting_fault
            .as_ref()
            .is_some_and(|it| *it == LastingFault::Hangs(work.job.name()));
        let is_canceled = self.keeper.running_job().is_none();
        // An arm that returns leaves the job running.
        match work.job {
            Job::Stop(how) if how == StopMode::Immediate || is_canceled => {}
            Job::Stop(_) if hangs || server.postgres_hangs => return,
            Job::ReadWal if server.files.fails_in_replay && !is_canceled => {
                self.on_postgres_event(world, PostgresEvent::ReplayFailed);
                return self.on_request(world, Request::CrashOfPostgres);
            }
            Job::ReadWal if server.lacks_receiver && !is_canceled => return,
            _ if hangs && age_ms < STUCK_MS => return,
            _ if hangs => {
                work.due_ms = self.now_ms + 1_000;
                return self
                    .handle(world, Event::Observed(Observation::WorkHangs("it hangs".to_owned())));
            }
            Job::AwaitCluster | Job::ReadClusterState if work.awaits_reply => {
                work.due_ms = self.now_ms + u64::from(RESEND_MS);
                return world.mail.send(self.id, LOG, Message::Read(work.id));
            }
            _ if work.awaits_reply && age_ms < FETCH_MS => return,
            _ => {}
        }
        let SimulatedJob { id, job, source, awaits_reply, fails, is_forgotten, .. } =
            self.jobs.remove(index);
        let outcome = match job {
            Job::Stop(_) if is_canceled => JobOutcome::Done,
            Job::Stop(how) => self.stop(world, how),
            Job::Rewind(_) => self.rewind(world, if fails { None } else { source }),
            _ if fails || awaits_reply => JobOutcome::Failed("I/O error".to_owned()),
            _ => self.perform(world, id, job, source.map(|source| source.data)),
        };
        // The effect can be on disk although the keeper never hears of it.
        if world.has_faults && world.one_in(300) {
            self.on_request(world, Request::Crash);
        } else if !is_forgotten {
            self.handle(world, Event::JobDone(id, outcome));
        }
    }

    /// Applies the effect of a job that has not failed.
    fn perform(
        &mut self,
        world: &mut World,
        id: JobId,
        job: Job,
        source: Option<Data>,
    ) -> JobOutcome {
        let has_rare_fault = world.has_faults && world.one_in(20);
        if world.is_busy {
            self.perform_on_busy_day(world, job);
        }
        self.apply_discards_and_delay(world, job);
        let server = world.server_mut(self.id);
        match job {
            Job::InspectPgdata => {
                return JobOutcome::Inspected(inspect_pgdata(server.data.as_ref(), &server.files));
            }
            Job::AwaitCluster | Job::ReadWal if has_rare_fault => return JobOutcome::NeedsRestart,
            Job::Configure(StartMode::Standalone) => {}
            Job::Configure(StartMode::Standby)
                if server.files.lacks_checkpoint && self.keeper.has_failed_to_start() =>
            {
                return JobOutcome::LacksCheckpoint("a segment".to_owned());
            }
            // Any rewind or base backup is over, so the records of its progress are removed.
            Job::Configure(_) => {
                server.files.saved_config_of = None;
                server.files.clearing = None;
                return self.write_marker(world);
            }
            Job::Start(mode) => return self.start(world, id, mode),
            Job::ReadWal | Job::Promote(_) if self.postgres.is_none() => {
                return JobOutcome::Failed("PostgreSQL does not run".to_owned());
            }
            Job::ReadWal => return self.read_wal(world),
            Job::FindArchive => return JobOutcome::HasArchive(server.has_archive),
            Job::Promote(timeline) => return self.promote(world, timeline, has_rare_fault),
            Job::Checkpoint => self.is_checkpointed = world.bug != Some(PlantedBug::NoCheckpoint),
            Job::LowerLimits if server.files.is_shut_down => {
                // The stopped primary writes the lowered limits into its WAL. Its next start, which
                // is as a standby, then no longer requires the old ones.
                world.server_mut(self.id).required_limits = world.limits;
                world.write_record(self.id, world.data(self.id).end().timeline, Change::Nothing);
            }
            Job::BecomeOnlyVoter(epoch) => return self.become_only_voter(world, epoch),
            Job::Release(position) => {
                server.files.released = Some(position);
                world.check_read(self.id);
            }
            Job::RemoveMarkers => (server.files.marker, server.has_left) = (None, true),
            Job::Abandon if server.data.is_none() => {
                return JobOutcome::Failed("it is empty".to_owned());
            }
            Job::Abandon => server.files.is_abandoned = true,
            Job::FinishDatabase(_)
            | Job::BeginEra { .. }
            | Job::SaveEraState(_)
            | Job::MoveEraOut
            | Job::MoveEraIn => {
                return self.perform_era_job(world, job);
            }
            Job::AwaitCluster
            | Job::ReadClusterState
            | Job::SyncPgdata
            | Job::PrepareShutdown
            | Job::Drain
            | Job::LowerLimits => {}
            _ => return self.perform_resync_job(world, job, source),
        }
        JobOutcome::Done
    }

    /// Applies two side effects of jobs. Before a start, a promotion or `Abandon`, logical
    /// replication is stopped if the operator has given up commits. `Configure` stores the delay of
    /// a new delayed standby, and both it and `InspectPgdata` tell the keeper the stored delay.
    fn apply_discards_and_delay(&mut self, world: &mut World, job: Job) {
        if let Job::Configure(StartMode::Standby | StartMode::Archive)
        | Job::Promote(_)
        | Job::Abandon = job
        {
            self.stop_logical_replication(world);
        }
        if world.has_operator && matches!(job, Job::InspectPgdata | Job::Configure(_)) {
            let files = &mut world.server_mut(self.id).files;
            if job != Job::InspectPgdata && files.delay.is_none() {
                files.delay = self.keeper.delay_ms().map(ReplayDelay::new);
            }
            self.load_delay(world);
        }
    }

    /// Starts PostgreSQL, and checks that the data directory is whole and has its own
    /// configuration.
    fn start(&mut self, world: &mut World, id: JobId, mode: StartMode) -> JobOutcome {
        self.check_pgdata_unused(world);
        let (effect, _) = world.settings_versions[&self.keeper.rollout().written];
        let limits = world.limits;
        // Half of the starts with `restore_command` find the WAL that the server lacks.
        let archive_has_wal = mode == StartMode::Archive && world.one_in(2);
        // `is_mixed` means that a rewind or a move is half done. `config_of` names the server whose
        // configuration files the directory has. After the first start, that must be this one.
        let Files { is_mixed, config_of, .. } = world.server(self.id).files;
        let expected = world.server(self.id).expected_files;
        let has_wrong_config = expected.is_some() && config_of != expected;
        if is_mixed || has_wrong_config {
            let how = format!("server {} starts with {:?}", self.id, world.server(self.id).files);
            world.violate(Property::WholeFiles, &how);
        }
        if effect == SettingsEffect::Unstartable && mode != StartMode::Standalone {
            return JobOutcome::Failed("a setting is wrong".to_owned());
        }
        let server = world.server_mut(self.id);
        server.files.config_of = Some(self.id);
        server.expected_files = Some(self.id);
        server.limits = limits.at_least(server.required_limits);
        server.has_left = mode == StartMode::Standalone;
        server.files.has_backup_label = false;
        server.files.is_shut_down = false;
        server.files.lacks_checkpoint &= !archive_has_wal;
        server.files.lacks_new_wal &= !archive_has_wal;
        server.lacks_receiver = false;
        self.postgres = Some(id);
        if world.has_operator && mode == StartMode::Standalone {
            world.replicate_logically(self.id, Lsn::INVALID);
        }
        JobOutcome::Started(0)
    }

    fn promote(
        &mut self,
        world: &mut World,
        timeline: Timeline,
        has_rare_fault: bool,
    ) -> JobOutcome {
        // The rare fault is a promotion to a wrong timeline. It costs the server its data
        // directory, so it is counted like a restored disk, and justifies a base backup. It is left
        // out if no other server is sure to have all acknowledged commits.
        if has_rare_fault
            && self.keeper.running_job().is_some()
            && !world.needs_an_operator(Some(self.id))
        {
            world.count(outcome::Event::Restore);
            world.server_mut(self.id).files.may_be_copied = true;
            return JobOutcome::WrongTimeline;
        }
        if world.has_operator && self.keeper.running_job().is_some() {
            self.inherit_unarchived_wal(world, timeline);
        }
        world.write_record(self.id, timeline, Change::Nothing);
        let server = world.server_mut(self.id);
        server.required_limits = server.limits;
        server.files.lacks_new_wal = false;
        if self.keeper.running_job().is_some() {
            world.check_promotion(self.id, self.keeper.epoch());
        }
        JobOutcome::Promoted(world.wal(self.id))
    }

    fn stop(&mut self, world: &mut World, how: StopMode) -> JobOutcome {
        let is_clean = how != StopMode::Immediate && self.postgres.is_some();
        world.server_mut(self.id).files.is_shut_down = is_clean;
        self.on_postgres_event(world, PostgresEvent::SentAllWal);
        self.end_postgres(world);
        JobOutcome::Done
    }

    /// Resets all state that ends with the PostgreSQL process.
    pub(super) fn end_postgres(&mut self, world: &mut World) {
        (self.postgres, self.is_checkpointed, self.standbys, self.lease_client) =
            Default::default();
        let server = world.server_mut(self.id);
        (self.timed, server.pace.has_frozen_receiver) = Default::default();
        // `None` means that the server offers no fresh reads, which a restart does not change.
        if server.replayed.is_some() {
            server.replayed = Some(Lsn::INVALID);
        }
        server.lease_until_ms = 0;
    }

    /// Makes the stopped primary the only voter before it leaves the cluster, so that no standby
    /// can be promoted afterwards.
    fn become_only_voter(&self, world: &mut World, epoch: Epoch) -> JobOutcome {
        let command = world.cluster().and_then(|cluster| release::last_command(cluster, epoch));
        let Some(command) = command.filter(|_| world.server(self.id).files.is_shut_down) else {
            return JobOutcome::Failed("it is too late".to_owned());
        };
        log::apply(world, command);
        let end = world.data(self.id).end();
        // The result is the start of the last record, and each simulated record has the length 1.
        JobOutcome::LastRecord(Position { lsn: end.lsn - 1, ..end })
    }
}

fn inspect_pgdata(data: Option<&Data>, files: &Files) -> InspectedDirectory {
    let Files { marker, has_backup_label, .. } = *files;
    match (files.released, data) {
        (Some(position), _) => InspectedDirectory::Released(position),
        (None, None) => InspectedDirectory::Empty,
        _ if files.is_abandoned => InspectedDirectory::Abandoned,
        (None, Some(data)) => InspectedDirectory::Found(
            FoundDirectory { marker, system_id: data.system, has_backup_label, is_standby: false },
            Position::default(),
        ),
    }
}
