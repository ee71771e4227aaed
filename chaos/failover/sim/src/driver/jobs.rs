//! The jobs. Each takes time, and can fail, hang, be canceled, or be cut short by a crash.

use pgraft_failover::{Epoch, Lsn, OperationStage, Position, Timeline};
use pgraft_model_postgres::Data;
use pgraft_supervisor::directory::FoundDirectory;
use pgraft_supervisor::keeper::{
    Event, InspectedDirectory, Job, JobId, JobOutcome, Observation, PostgresEvent, StartMode,
    StopMode,
};
use pgraft_supervisor::{RESEND_MS, release};

use super::{Driver, FOUNDER};
use crate::injection::{Injection, Lasting, Request};
use crate::log;
use crate::network::{LOG, Message};
use crate::outcome::{self, Property};
use crate::planted_bug::PlantedBug;
use crate::world::{Change, Files, Version, World};

/// A job fails if the primary does not answer in this time.
const FETCH_MS: u64 = 1_500;
/// The driver reports a step that hangs after this time.
pub(super) const STUCK_MS: u64 = 10_000;

/// The first replay of a new database can be long.
const SLOW_START_MS: u64 = 80_000;

pub(super) struct Work {
    id: JobId,
    job: Job,
    since_ms: u64,
    due_ms: u64,
    /// Whether it needs the answer of another host.
    waits: bool,
    /// The data of the primary, and whether it has made its checkpoint.
    source: Option<(Data, bool)>,
    fails: bool,
    /// Whether a planted bug has reported its end already.
    is_forgotten: bool,
    pub(super) misses_news: bool,
}

impl Driver {
    pub(super) fn begin_work(&mut self, world: &mut World, id: JobId, job: Job) {
        world.note(format_args!("server {} begins {job:?}", self.id));
        world.check_remedy(self.id, job, self.timed.promoted_in);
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
        let (since_ms, mut due_ms) = (self.now_ms, self.now_ms + world.draw(0..=longest_ms));
        let founds = self
            .keeper
            .operation()
            .is_some_and(|it| (it.server, it.stage) == (self.id, OperationStage::AwaitingQuorum));
        world.server_mut(self.id).is_slow =
            world.has_operator && job == Job::ReadWal && founds && world.one_in(12);
        due_ms += if world.server(self.id).is_slow { SLOW_START_MS } else { 0 };
        let mut fails = world.server(self.id).lasting == Some(Lasting::Fails(job.name()));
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
        let waits = source.is_some() || matches!(job, Job::AwaitCluster | Job::ReadClusterState);
        self.work.push(Work {
            id,
            job,
            since_ms,
            due_ms,
            waits,
            source: None,
            fails,
            is_forgotten: false,
            misses_news: injection == Some(Injection::LateNews),
        });
        self.begin_refilling(world, job);
        if job == Job::Drain {
            self.pause_pools(world);
        }
    }

    /// A thread cannot be stopped, so the job may still have its effect.
    pub(super) fn cancel_work(&mut self, world: &mut World, id: JobId) {
        // News from the end of a job can cancel that very job.
        let Some(work) = self.work.iter_mut().find(|it| it.id == id) else { return };
        work.fails |=
            std::mem::take(&mut work.waits) || matches!(work.job, Job::Stop(_)) || world.one_in(2);
        work.is_forgotten = world.bug == Some(PlantedBug::CanceledJobGoesOn);
        work.due_ms = self.now_ms + world.draw(0..=200);
        if work.is_forgotten {
            self.tell(world, Event::JobDone(id, JobOutcome::Done));
        }
    }

    pub(super) fn on_answer(&mut self, id: JobId, source: Option<(Data, bool)>) {
        let is_enough = self.keeper.cluster().is_some() || self.id == FOUNDER;
        if let Some(work) = self.work.iter_mut().find(|it| it.id == id && it.waits && is_enough) {
            (work.waits, work.source) = (false, source);
            if let Job::AwaitCluster | Job::ReadClusterState = work.job {
                work.due_ms = 0;
            }
        }
    }

    pub(super) fn advance_work(&mut self, world: &mut World) {
        let Some(place) = self.work.iter().position(|it| it.due_ms <= self.now_ms) else { return };
        if world.is_busy && self.is_held_up(world, self.work[place].job, self.work[place].since_ms)
        {
            return;
        }
        let (work, server) = (&mut self.work[place], world.server(self.id));
        let age_ms = self.now_ms - work.since_ms;
        let hangs =
            server.lasting.as_ref().is_some_and(|it| *it == Lasting::Hangs(work.job.name()));
        match work.job {
            Job::Stop(how) if how == StopMode::Immediate || self.keeper.job().is_none() => {}
            Job::Stop(_) if hangs || server.postgres_hangs => return,
            Job::ReadWal if server.files.fails_in_replay && self.keeper.job().is_some() => {
                self.see(world, PostgresEvent::ReplayFailed);
                return self.on_request(world, Request::CrashOfPostgres);
            }
            Job::ReadWal if server.lacks_receiver && self.keeper.job().is_some() => return,
            _ if hangs && age_ms < STUCK_MS => return,
            _ if hangs => {
                work.due_ms = self.now_ms + 1_000;
                return self
                    .tell(world, Event::Observed(Observation::Stuck("it hangs".to_owned())));
            }
            Job::AwaitCluster | Job::ReadClusterState if work.waits => {
                work.due_ms = self.now_ms + u64::from(RESEND_MS);
                return world.mail.send(self.id, LOG, Message::Read(work.id));
            }
            _ if work.waits && age_ms < FETCH_MS => return,
            _ => {}
        }
        let Work { id, job, source, waits, fails, is_forgotten, .. } = self.work.remove(place);
        let outcome = match job {
            Job::Stop(_) if self.keeper.job().is_none() => JobOutcome::Done,
            Job::Stop(how) => self.stop(world, how),
            Job::Rewind(_) => self.rewind(world, source.filter(|_| !fails)),
            _ if fails || waits => JobOutcome::Failed("I/O error".to_owned()),
            _ => self.perform(world, id, job, source.map(|(data, _)| data)),
        };
        // The effect can be on disk although the keeper never hears of it.
        if world.has_faults && world.one_in(300) {
            self.on_request(world, Request::Crash);
        } else if !is_forgotten {
            self.tell(world, Event::JobDone(id, outcome));
        }
    }

    fn perform(
        &mut self,
        world: &mut World,
        id: JobId,
        job: Job,
        source: Option<Data>,
    ) -> JobOutcome {
        let is_rare = world.has_faults && world.one_in(20);
        if world.is_busy {
            self.perform_in_time(world, job);
        }
        if let Job::Configure(StartMode::Standby | StartMode::Archive)
        | Job::Promote(_)
        | Job::Abandon = job
        {
            self.stop_followers(world);
        }
        if world.has_operator && matches!(job, Job::InspectPgdata | Job::Configure(_)) {
            let new =
                self.keeper.delay_ms().filter(|_| job != Job::InspectPgdata).map(|ms| (ms, false));
            let files = &mut world.server_mut(self.id).files;
            files.schedule = files.schedule.or(new);
            self.load_schedule(world);
        }
        let server = world.server_mut(self.id);
        match job {
            Job::InspectPgdata => {
                return JobOutcome::Inspected(examine(server.data.as_ref(), &server.files));
            }
            Job::AwaitCluster | Job::ReadWal if is_rare => return JobOutcome::NeedsStart,
            Job::Configure(StartMode::Alone) => {}
            Job::Configure(StartMode::Standby)
                if server.files.lacks_checkpoint && self.keeper.has_failed_to_start() =>
            {
                return JobOutcome::LacksCheckpoint("a segment".to_owned());
            }
            Job::Configure(_) => {
                (server.files.saved, server.files.clearing) = (None, None);
                return self.mark(world);
            }
            Job::Start(mode) => return self.start(world, id, mode),
            Job::ReadWal | Job::Promote(_) if self.postgres.is_none() => {
                return JobOutcome::Failed("PostgreSQL does not run".to_owned());
            }
            Job::ReadWal => return self.read_wal(world),
            Job::FindArchive => return JobOutcome::HasArchive(server.has_archive),
            Job::Promote(timeline) => return self.promote(world, timeline, is_rare),
            Job::Checkpoint => self.is_checkpointed = world.bug != Some(PlantedBug::NoCheckpoint),
            Job::LowerLimits if server.files.is_shut_down => {
                // The lower limits are written without the standbys.
                world.server_mut(self.id).needs = world.limits;
                world.write(self.id, world.data(self.id).end().timeline, Change::Nothing);
            }
            Job::BecomeOnlyVoter(epoch) => return self.seal(world, epoch),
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
                return self.exchange(world, job);
            }
            Job::AwaitCluster
            | Job::ReadClusterState
            | Job::SyncPgdata
            | Job::PrepareShutdown
            | Job::Drain
            | Job::LowerLimits => {}
            _ => return self.refill(world, job, source),
        }
        JobOutcome::Done
    }

    fn start(&mut self, world: &mut World, id: JobId, mode: StartMode) -> JobOutcome {
        self.claim_directory(world);
        let (version, _) = world.versions[&self.keeper.rollout().written];
        let (limits, is_cured) = (world.limits, mode == StartMode::Archive && world.one_in(2));
        let Files { is_mixed, own_files_of, .. } = world.server(self.id).files;
        if is_mixed || own_files_of != world.server(self.id).expected_files.or(own_files_of) {
            let how = format!("server {} starts with {:?}", self.id, world.server(self.id).files);
            world.violate(Property::WholeFiles, &how);
        }
        if version == Version::Unstartable && mode != StartMode::Alone {
            return JobOutcome::Failed("a setting is wrong".to_owned());
        }
        let server = world.server_mut(self.id);
        (server.files.own_files_of, server.expected_files) = (Some(self.id), Some(self.id));
        (server.limits, server.has_left) =
            (limits.at_least(server.needs), mode == StartMode::Alone);
        (server.files.has_label, server.files.is_shut_down) = (false, false);
        server.files.lacks_checkpoint &= !is_cured;
        server.files.lacks_new_wal &= !is_cured;
        (server.lacks_receiver, self.postgres) = (false, Some(id));
        if world.has_operator && mode == StartMode::Alone {
            world.replicate(self.id, Lsn::INVALID);
        }
        JobOutcome::Started(0)
    }

    fn promote(&mut self, world: &mut World, timeline: Timeline, is_rare: bool) -> JobOutcome {
        if is_rare && self.keeper.job().is_some() && !world.needs_an_operator(Some(self.id)) {
            world.count(outcome::Event::Restore);
            world.server_mut(self.id).files.may_be_copied = true;
            return JobOutcome::WrongTimeline;
        }
        if world.has_operator && self.keeper.job().is_some() {
            self.inherit(world, timeline);
        }
        world.write(self.id, timeline, Change::Nothing);
        let server = world.server_mut(self.id);
        (server.needs, server.files.lacks_new_wal) = (server.limits, false);
        if self.keeper.job().is_some() {
            world.check_promotion(self.id, self.keeper.epoch());
        }
        JobOutcome::Promoted(world.wal(self.id))
    }

    fn stop(&mut self, world: &mut World, how: StopMode) -> JobOutcome {
        let is_clean = how != StopMode::Immediate && self.postgres.is_some();
        world.server_mut(self.id).files.is_shut_down = is_clean;
        self.see(world, PostgresEvent::SentAll);
        self.end_postgres(world);
        JobOutcome::Done
    }

    pub(super) fn end_postgres(&mut self, world: &mut World) {
        (self.postgres, self.is_checkpointed, self.standbys, self.borrowing) = Default::default();
        let server = world.server_mut(self.id);
        (self.timed, server.pace.has_frozen_receiver) = Default::default();
        (server.replayed, server.open_until_ms) = (server.replayed.and(Some(Lsn::INVALID)), 0);
    }

    fn seal(&self, world: &mut World, epoch: Epoch) -> JobOutcome {
        let command = world.cluster().and_then(|cluster| release::last_command(cluster, epoch));
        let Some(command) = command.filter(|_| world.server(self.id).files.is_shut_down) else {
            return JobOutcome::Failed("it is too late".to_owned());
        };
        log::apply(world, command);
        let end = world.data(self.id).end();
        JobOutcome::LastRecord(Position { lsn: end.lsn - 1, ..end })
    }
}

fn examine(data: Option<&Data>, files: &Files) -> InspectedDirectory {
    let Files { marker, has_label, .. } = *files;
    match (files.released, data) {
        (Some(position), _) => InspectedDirectory::Released(position),
        (None, None) => InspectedDirectory::Empty,
        _ if files.is_abandoned => InspectedDirectory::Abandoned,
        (None, Some(data)) => InspectedDirectory::Found(
            FoundDirectory {
                marker,
                system_id: data.system,
                has_backup_label: has_label,
                is_standby: false,
            },
            Position::default(),
        ),
    }
}
