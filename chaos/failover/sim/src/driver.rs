//! Simulates one process of `pgraft run`. The real keeper makes all decisions of the server,
//! without I/O. This driver gives the keeper its events in each tick, and carries out its orders on
//! the simulated [`World`]: it runs jobs, writes the persistent state, and sends messages.
//!
//! The gate is the server's replication proxy, and a pulse is the primary's heartbeat. A run is one
//! simulation; in the kind that is called a busy day, replay, disks and links take time. In a
//! take-over, the survivors of a lost majority found a new Raft cluster, which *replaces* the old
//! one. A planted bug is a deliberate mistake that the checker must find.
//!
//! The driver also keeps two flags for the checker, in whose names a copy is a base backup:
//! `may_be_copied` says that one would be justified, and `owes_copy` that one must follow.

mod archive;
mod damage;
mod duties;
mod eras;
mod follow;
mod gate;
mod jobs;
mod lead;
mod pool;
mod reads;
mod resync;
mod settings;
mod timed;

use std::collections::BTreeMap;

use pgraft_failover::{Cluster, Generation, Place, Position, ServerId, Timeline};
use pgraft_supervisor::keeper::{
    DriftEvent, Event, Job, JobId, Keeper, KeeperRequest, KeeperSetup, LogLine, Observation,
    Orders, PendingRequest, PersistentState, PgdataCondition, PostgresEvent, VIOLATED_INVARIANT,
};
use pgraft_supervisor::pool::PoolCall;
use pgraft_supervisor::rollout::TaskWatchdog;
use pgraft_supervisor::{Contents, Effects, Gate, Input, Probe, STEP_MS_MAX};

use self::jobs::SimulatedJob;
use crate::host::Process;
use crate::injection::Request;
use crate::network::{LOG, Message};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::sites;
use crate::world::connections::Purpose;
use crate::world::{TakeOverRole, World};

/// The server that bootstraps the cluster.
const FOUNDER: ServerId = 0;
/// The interval of the pulses, and of the other periodic tasks.
const PULSE_MS: u32 = 100;
const NS_PER_MS: u64 = 1_000_000;
/// How long a replaced server needs to write a take-over to disk.
const STORE_TAKE_OVER_MS: u64 = 3_000;

/// An event that a slow check reports late, possibly after PostgreSQL has restarted.
struct LateEvent {
    /// The job that had started the observed PostgreSQL.
    start: JobId,
    event: PostgresEvent,
    due_ms: u64,
}

/// A write of the keeper's persistent state that has not ended yet.
struct StateWrite {
    state: PersistentState,
    due_ms: u64,
}

/// One process. All times are on the server's own clock.
#[derive(Default)]
pub(crate) struct Driver {
    id: ServerId,
    keeper: Keeper,
    now_ms: u64,
    /// The time that a planted bug has hidden from the keeper.
    slept_ms: u64,
    next_pulse_ms: u64,
    /// The jobs that run. Without a planted bug, there is at most one.
    jobs: Vec<SimulatedJob>,
    state_write: Option<StateWrite>,
    /// The job that has started PostgreSQL, or `None` while PostgreSQL does not run.
    postgres: Option<JobId>,
    late_event: Option<LateEvent>,
    /// Whether the primary has made the checkpoint that `pg_rewind` needs after a promotion.
    is_checkpointed: bool,
    /// On the primary: the position that each standby has reported last.
    standbys: BTreeMap<ServerId, Position>,
    /// The last timeline whose history the failover state machine is known to have.
    reported_timeline: Timeline,
    /// On the primary: gives up a restart or a trial of settings that does not end.
    task_watchdog: TaskWatchdog,
    archiving: archive::Archiving,
    lease_client: reads::LeaseClient,
    /// The running command for the connection pool, and the time at which it ends.
    pool_call: Option<(PoolCall, u64)>,
    /// The last message that this server has sent instead of pulses, such as its resignation.
    announcement: Option<Input>,
    /// When this process shuts down, after it has learned of a take-over.
    replaced_until_ms: Option<u64>,
    /// The take-over during which this process has started, and the server's role in it.
    transition: Option<(Generation, TakeOverRole)>,
    is_readable: bool,
    /// On a busy day: the attempts to open the connection for pulses.
    pulse_dial: follow::Dial,
    /// On a busy day: the state of the running PostgreSQL.
    timed: timed::TimedPostgres,
}

impl Process for Driver {
    fn tick(&mut self, world: &mut World, inbox: Vec<(ServerId, Message)>) {
        if world.server(self.id).is_off {
            return;
        } else if std::mem::take(&mut world.server_mut(self.id).loses_disk) {
            world.empty_pgdata(self.id);
            *self = Driver::new(world, self.id);
        }
        // With this bug, the keeper's clock advances by at most `STEP_MS_MAX` in a tick, so a
        // standby does not notice that its process was suspended.
        if world.bug == Some(PlantedBug::SleepUnnoticed) && !self.keeper.gate_leads() {
            self.slept_ms += u64::from(self.age_ms(world, self.now_ms).saturating_sub(STEP_MS_MAX));
        }
        self.now_ms = world.clock_ms(self.id);
        self.handle(world, Event::Tick);
        // The keeper has no id until it has first heard from its Raft node.
        if world.has_operator && self.keeper.id().is_none() {
            self.read_node(world);
        }
        for (from, message) in inbox {
            self.on_message(world, from, message);
        }
        if let Some(request) = world.server_mut(self.id).request.take() {
            self.on_request(world, request);
        }
        if self.replaced_until_ms.is_some_and(|it| it <= self.now_ms) {
            self.handle(world, Event::Requested(KeeperRequest::ShutDown(Vec::new())));
        }
        self.finish_state_write(world);
        self.advance_jobs(world);
        if world.is_busy {
            self.tick_busy_day(world);
        } else {
            self.commit(world);
        }
        self.request_read_lease(world);
        self.advance_pool_call(world);
        let is_due = self.next_pulse_ms <= self.now_ms;
        self.send_announcement(world, is_due);
        if is_due {
            self.next_pulse_ms = self.now_ms + u64::from(PULSE_MS);
            // A defect is something that the server lacks, such as a library.
            let defects = world.server(self.id).defect.into_iter().collect();
            self.on_drift(world, DriftEvent::OwnDefects { defects, has_checked_all: true });
            if !world.is_busy {
                self.probe(world);
                self.watch_replay(world);
            }
            self.report_forks(world);
            self.advance_era_operation(world);
            self.send_pulses(world);
            self.advance_settings(world, PULSE_MS);
            if world.has_operator {
                self.do_duties(world);
            }
        }
        if world.has_operator && world.now_ms.is_multiple_of(crate::operator::POLL_MS) {
            self.publish_status(world);
        }
        if let Some(result) = self.keeper.exit_result() {
            world.trace(format_args!("server {} ends with {result:?}", self.id));
            world.check_exit(self.id, result.is_ok(), self.postgres.is_some());
            *self = Driver::new(world, self.id);
        }
    }
}

impl Driver {
    /// Begins a new process.
    pub(crate) fn new(world: &mut World, id: ServerId) -> Driver {
        world.stop_postgres(id);
        world.mail.reset_connections(id);
        let now_ms = world.clock_ms(id);
        let first_run = world.draw(0..=u64::MAX);
        let place = if world.has_sites {
            sites::place(id)
        } else {
            Place { site: world.server(id).site.to_owned(), zone: String::new() }
        };
        let joins_as_voter = world.bug == Some(PlantedBug::FarServersVote);
        let gate = format!("server{}:7002", world.address_of(id));
        let server = world.server_mut(id);
        // `Ruined` means that the data directory cannot be started, as after half a rewind.
        server.files.may_be_copied |= server.persistent.condition == PgdataCondition::Ruined;
        server.is_down = false;
        let name = format!("server{id}");
        let setup = KeeperSetup {
            gate_address: gate,
            name,
            failover_after_ms: server.failover_after_ms,
            has_copy_command: server.has_archive,
            first_run,
            place,
            joins_as_voter,
            ..KeeperSetup::default()
        };
        // The watermark records how far the server has flushed. Unlike the persistent state, it
        // survives no power cut.
        let mut keeper = Keeper::new(setup, server.persistent, server.stored_settings, now_ms);
        if let Some(watermark) = server.watermark
            && world.bug != Some(PlantedBug::OnlyNotes)
        {
            keeper.restore_watermark(watermark);
        }
        Driver { id, keeper, now_ms, ..Driver::default() }
    }

    fn on_request(&mut self, world: &mut World, request: Request) {
        world.trace(format_args!("server {} gets {request:?}", self.id));
        let standbys = self.standbys.keys().copied().collect();
        // A release ends the cluster. The primary goes first, and the standbys then get the
        // position of its last record.
        let released = self.keeper.cluster().and_then(|it| world.server(it.primary).files.released);
        let keeper_request = match request {
            Request::Crash => return *self = Driver::new(world, self.id),
            Request::CrashOfPostgres => {
                self.on_postgres_event(world, PostgresEvent::Exited("it has crashed".to_owned()));
                return self.end_postgres(world);
            }
            // A server that has left the cluster ignores a take-over.
            Request::Replaced if self.keeper.final_phase().is_some() => return,
            Request::Replaced => {
                self.replaced_until_ms = Some(self.now_ms + STORE_TAKE_OVER_MS);
                if world.bug != Some(PlantedBug::ReplacedEndsCleanly) {
                    return self.handle(world, Event::Observed(Observation::ClusterReplaced));
                }
                KeeperRequest::ShutDown(Vec::new())
            }
            Request::Restart => KeeperRequest::Restart,
            Request::Reinit => KeeperRequest::Reinit,
            Request::Release => released
                .map_or(KeeperRequest::ReleasePrimary(standbys), KeeperRequest::ReleaseStandby),
            Request::Abandon => KeeperRequest::Abandon,
            Request::End => KeeperRequest::ShutDown(standbys),
        };
        self.handle(world, Event::Requested(keeper_request));
    }

    /// Reports the health probes that succeed. It also reports one event after a random delay,
    /// because the keeper must ignore events of an earlier start of PostgreSQL.
    fn probe(&mut self, world: &mut World) {
        let probes = if world.server(self.id).postgres_hangs {
            &[Probe::WalDisk, Probe::DataDisks][..]
        } else {
            &Probe::ALL
        };
        probes
            .iter()
            .for_each(|probe| self.on_postgres_event(world, PostgresEvent::ProbeSucceeded(*probe)));
        if let Some(LateEvent { start, event, .. }) =
            self.late_event.take_if(|late| late.due_ms <= self.now_ms)
        {
            let start = match self.postgres {
                Some(present) if world.bug == Some(PlantedBug::OldFactsKept) => present,
                _ => start,
            };
            self.handle(world, Event::Postgres(start, event));
        }
        if let (None, Some(start)) = (&self.late_event, self.postgres) {
            let event = match self.keeper.gate_leads() && world.one_in(2) {
                true => PostgresEvent::Promoted,
                false => PostgresEvent::ReplayableUpTo(world.data(self.id).end()),
            };
            self.late_event =
                Some(LateEvent { start, event, due_ms: self.now_ms + world.draw(0..=1_500) });
        }
    }

    fn age_ms(&self, world: &World, since_ms: u64) -> u32 {
        u32::try_from(world.clock_ms(self.id) - since_ms).expect("a run is short")
    }

    /// Returns `cluster` unchanged, unless a planted bug lets the server choose its own timeline.
    fn cluster_with_bug(&self, world: &World, mut cluster: Cluster) -> Cluster {
        let server = world.server(self.id);
        if let (Some(PlantedBug::OwnTimeline), Some(data)) = (world.bug, &server.data) {
            let is_promoted = matches!(server.gate, Gate::Lead { .. });
            cluster.timeline = data.end().timeline + u32::from(!is_promoted);
        }
        cluster
    }

    fn on_postgres_event(&mut self, world: &mut World, event: PostgresEvent) {
        let is_hidden = world.bug.is_some_and(|bug| bug.hides(&event));
        if let Some(start) = self.postgres
            && !is_hidden
        {
            self.handle(world, Event::Postgres(start, event));
        }
    }

    fn on_input(&mut self, world: &mut World, input: Input) {
        self.handle(world, Event::Protocol(input));
    }

    fn handle(&mut self, world: &mut World, event: Event) {
        let _applied = self.step_keeper(world, event);
    }

    /// Gives the keeper an event, and carries out its orders. Returns the effects, which are
    /// already applied, so that the caller can send the replies in them.
    fn step_keeper(&mut self, world: &mut World, event: Event) -> Effects {
        let orders = self.keeper.step(self.now_ms - self.slept_ms, event);
        let Orders {
            watermark,
            effects,
            store,
            cancel,
            begin,
            commands,
            log,
            refusal,
            transition: job_pair,
        } = orders;
        if watermark.is_some() {
            world.server_mut(self.id).watermark = watermark;
        }
        self.apply_effects(world, &effects);
        // A server that knows of a take-over must serve nothing, and begin no job but a stop.
        let Effects { gate, is_readable, lease_ms, fresh_ms, .. } = effects;
        let is_open = gate != Gate::Closed || is_readable || lease_ms + fresh_ms > 0;
        let job = begin.map(|(_, job)| job).filter(|job| !matches!(job, Job::Stop(_)));
        if self.replaced_until_ms.is_some() && (is_open || job.is_some()) {
            let how = format!("server {} has {effects:?}, and begins {job:?}", self.id);
            world.violate(Property::ReplacedCloses, &how);
        }
        let lines = log.into_iter().map(|(LogLine::Info(text) | LogLine::Warning(text))| text);
        for line in lines.chain(refusal) {
            if line.starts_with("reinit has failed") {
                // The checker no longer expects the base backup of that request.
                world.server_mut(self.id).owes_copy = false;
            }
            world.trace(format_args!("server {}: {line}", self.id));
            if line.contains(VIOLATED_INVARIANT) {
                world.violate(Property::WholeFiles, &line);
            }
        }
        // The outcome records which job has followed which.
        world.outcome.rows.extend(job_pair.map(|(from, to)| (from.name(), to.name())));
        commands.into_iter().for_each(|it| world.mail.send(self.id, LOG, Message::Command(it)));
        begin.into_iter().for_each(|(id, job)| self.begin_job(world, id, job));
        cancel.into_iter().for_each(|id| self.cancel_job(world, id));
        if let Some(state) = store {
            // The planted bug reports the write as done at once, although it is slow.
            let is_early = world.bug == Some(PlantedBug::JobBeforeNotes);
            let longest_ms =
                if is_early || (world.one_in(40) && !world.is_busy) { 1_000 } else { 0 };
            self.state_write =
                Some(StateWrite { state, due_ms: self.now_ms + world.draw(0..=longest_ms) });
            if is_early {
                self.handle(world, Event::StateStored(Ok(())));
            }
        }
        effects
    }

    /// Ends the write of the persistent state if it is due. A write that fails may still have
    /// reached the disk.
    fn finish_state_write(&mut self, world: &mut World) {
        let Some(StateWrite { mut state, .. }) =
            self.state_write.take_if(|write| world.has_synced(self.id, write.due_ms))
        else {
            return;
        };
        if world.bug == Some(PlantedBug::RequestNotStored) {
            state.pending_request = None;
        }
        let fails = world.has_faults && world.one_in(100);
        let had_reinit = self.keeper.has_stored_request(PendingRequest::Reinit);
        if !fails || world.one_in(2) {
            let server = world.server_mut(self.id);
            server.persistent = state;
            // The three flags are only for the checker. `is_restored` means that a fault has
            // swapped the data directory. It ends when the stored state admits that commits may be
            // missing, that is, when it is no longer `Complete`.
            server.is_restored &= state.contents == Contents::Complete;
            // A stored request, such as `reinit`, justifies a base backup. So does a write that has
            // marked the directory as unusable, although it is reported as failed.
            server.files.may_be_copied |= state.pending_request.is_some()
                || (fails && state.condition != PgdataCondition::Usable);
            // `is_copy` marks a base backup that the keeper has never called complete.
            server.files.is_copy &= self.keeper.persistent_state().contents != Contents::Complete;
        }
        if world.bug != Some(PlantedBug::JobBeforeNotes) {
            self.handle(
                world,
                Event::StateStored(if fails { Err("I/O error".into()) } else { Ok(()) }),
            );
        }
        // Once a `reinit` is stored, the checker expects its base backup.
        world.server_mut(self.id).owes_copy |=
            !had_reinit && self.keeper.has_stored_request(PendingRequest::Reinit);
    }

    /// Sets the gate and the leases as the keeper has ordered, and acknowledges confirmed commits.
    fn apply_effects(&mut self, world: &mut World, effects: &Effects) {
        // This call handles a standby's read lease. `lease_ms` below is the primary's lease: the
        // time for which it may serve clients.
        self.apply_leases(world, effects);
        let Effects { gate, lease_ms, confirmed, pulse_reply, .. } = *effects;
        let id = self.id;
        let had_lease = world.has_lease(self.id);
        let bug = world.bug;
        if world.server(id).gate != gate {
            world.trace(format_args!("the gate of server {id} is {gate:?}"));
            world.hang_up(id, Purpose::Wal);
        }
        let server = world.server_mut(id);
        let open_until_ms = self.now_ms + u64::from(lease_ms);
        // Both planted bugs lengthen the primary's lease, and ignore its end (a length of 0).
        server.lease_until_ms = match (bug, lease_ms) {
            (Some(PlantedBug::LongLease), 1..) => open_until_ms + 2_000,
            (Some(PlantedBug::NoMarginForClocks), 1..) => {
                open_until_ms + u64::from(self.keeper.failover_after_ms() / 5)
            }
            (Some(PlantedBug::LongLease | PlantedBug::NoMarginForClocks), 0) => {
                server.lease_until_ms
            }
            _ => open_until_ms,
        };
        server.gate = gate;
        self.is_readable = effects.is_readable;
        // The database works, so earlier faults no longer justify a base backup. Only a pending
        // request still does, or WAL that the primary cannot send.
        if pulse_reply.is_some_and(|it| it.caught_up) || lease_ms > 0 {
            server.files.has_worked = true;
            server.files.may_be_copied &=
                server.persistent.pending_request.is_some() || server.files.lacks_new_wal;
        }
        if lease_ms > 0 && !had_lease {
            world.trace(format_args!("server {id} opens"));
            world.check_lease(id);
        }
        if let (Gate::Lead { epoch }, Some(confirmed)) = (gate, confirmed) {
            world.acknowledge(id, epoch, confirmed.lsn);
        }
    }
}
