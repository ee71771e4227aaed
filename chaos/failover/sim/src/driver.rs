//! The model of the I/O of `pgraft run`: gives the shipped keeper its events, and carries out its
//! orders.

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
mod refill;
mod settings;
mod timed;

use std::collections::BTreeMap;

use pgraft_failover::{Cluster, Generation, Place, Position, ServerId, Timeline};
use pgraft_supervisor::keeper::{
    DriftEvent, Event, Job, JobId, Keeper, KeeperRequest, LogLine, Observation, Orders,
    PendingRequest, PersistentState, PgdataCondition, PostgresEvent, Setup,
};
use pgraft_supervisor::pool::PoolCall;
use pgraft_supervisor::rollout::TaskWatchdog;
use pgraft_supervisor::{Contents, Effects, Gate, Input, Probe, STEP_MS_MAX};

use self::jobs::Work;
use crate::host::Process;
use crate::injection::Request;
use crate::network::{LOG, Message};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::sites;
use crate::world::connections::Purpose;
use crate::world::{Transition, World};

const FOUNDER: ServerId = 0;
const PULSE_MS: u32 = 100;
const NS_PER_MS: u64 = 1_000_000;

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
    work: Vec<Work>,
    /// The notes that are being written, and when that ends.
    storing: Option<(PersistentState, u64)>,
    /// The start of the PostgreSQL that runs.
    postgres: Option<JobId>,
    /// What a slow duty has seen, and when it reports that.
    late: Option<(JobId, PostgresEvent, u64)>,
    is_checkpointed: bool,
    /// On the primary: the position that each standby has reported last.
    standbys: BTreeMap<ServerId, Position>,
    /// The last timeline whose forks the machine knew.
    reported: Timeline,
    patience: TaskWatchdog,
    archiving: archive::Archiving,
    borrowing: reads::Borrowing,
    /// The running command for the pool, and its end.
    call: Option<(PoolCall, u64)>,
    /// The last message instead of a pulse.
    sign: Option<Input>,
    /// After the news of a take-over: when the note about it is on disk.
    replaced_until_ms: Option<u64>,
    /// The part in a take-over with which this process has started.
    transition: Option<(Generation, Transition)>,
    is_readable: bool,
    /// These two matter only on a busy day.
    pulses: follow::Dial,
    timed: timed::Timed,
}

impl Process for Driver {
    fn tick(&mut self, world: &mut World, inbox: Vec<(ServerId, Message)>) {
        if world.server(self.id).is_off {
            return;
        } else if std::mem::take(&mut world.server_mut(self.id).loses_disk) {
            world.restore(self.id, true);
            *self = Driver::new(world, self.id);
        }
        if world.bug == Some(PlantedBug::SleepUnnoticed) && !self.keeper.gate_leads() {
            self.slept_ms += u64::from(self.age_ms(world, self.now_ms).saturating_sub(STEP_MS_MAX));
        }
        self.now_ms = world.clock_ms(self.id);
        self.tell(world, Event::Tick);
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
            self.tell(world, Event::Requested(KeeperRequest::ShutDown(Vec::new())));
        }
        self.advance_storing(world);
        self.advance_work(world);
        if world.is_busy {
            self.pass_time(world);
        } else {
            self.commit(world);
        }
        self.borrow(world);
        self.tend_pool(world);
        let is_due = self.next_pulse_ms <= self.now_ms;
        self.send_sign(world, is_due);
        if is_due {
            self.next_pulse_ms = self.now_ms + u64::from(PULSE_MS);
            let defects = world.server(self.id).defect.into_iter().collect();
            self.compare(world, DriftEvent::Own(defects, true));
            if !world.is_busy {
                self.probe(world);
                self.watch_replay(world);
            }
            self.report_forks(world);
            self.work_beside(world);
            self.send_pulses(world);
            self.follow_plan(world, PULSE_MS);
            if world.has_operator {
                self.do_duties(world);
            }
        }
        if world.has_operator && world.now_ms.is_multiple_of(crate::operator::POLL_MS) {
            self.publish(world);
        }
        if let Some(result) = self.keeper.exit_result() {
            world.note(format_args!("server {} ends with {result:?}", self.id));
            world.check_end(self.id, result.is_ok(), self.postgres.is_some());
            *self = Driver::new(world, self.id);
        }
    }
}

impl Driver {
    /// Begins a new process.
    pub(crate) fn new(world: &mut World, id: ServerId) -> Driver {
        world.stop_postgres(id);
        world.mail.reset_connections(id);
        let (now_ms, first_run) = (world.clock_ms(id), world.draw(0..=u64::MAX));
        let place = if world.has_sites {
            sites::place(id)
        } else {
            Place { site: world.server(id).site.to_owned(), zone: String::new() }
        };
        let joins_as_voter = world.bug == Some(PlantedBug::FarServersVote);
        let gate = format!("server{}:7002", world.address_of(id));
        let server = world.server_mut(id);
        server.files.may_be_copied |= server.notes.condition == PgdataCondition::Ruined;
        server.is_down = false;
        let name = format!("server{id}");
        let setup = Setup {
            gate,
            name,
            failover_after_ms: server.failover_after_ms,
            has_copy_command: server.has_archive,
            first_run,
            place,
            joins_as_voter,
            ..Setup::default()
        };
        let mut keeper = Keeper::new(setup, server.notes, server.stored_settings, now_ms);
        if let Some(reach) = server.reach.filter(|_| world.bug != Some(PlantedBug::OnlyNotes)) {
            keeper.restore_watermark(reach);
        }
        Driver { id, keeper, now_ms, ..Driver::default() }
    }

    fn on_request(&mut self, world: &mut World, request: Request) {
        world.note(format_args!("server {} gets {request:?}", self.id));
        let standbys = self.standbys.keys().copied().collect();
        let released = self.keeper.cluster().and_then(|it| world.server(it.primary).files.released);
        let goal = match request {
            Request::Crash => return *self = Driver::new(world, self.id),
            Request::CrashOfPostgres => {
                self.see(world, PostgresEvent::Exited("it has crashed".to_owned()));
                return self.end_postgres(world);
            }
            Request::Replaced if self.keeper.final_phase().is_some() => return,
            Request::Replaced => {
                self.replaced_until_ms = Some(self.now_ms + 3_000);
                if world.bug != Some(PlantedBug::ReplacedEndsCleanly) {
                    return self.tell(world, Event::Observed(Observation::Replaced));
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
        self.tell(world, Event::Requested(goal));
    }

    fn probe(&mut self, world: &mut World) {
        let probes = if world.server(self.id).postgres_hangs {
            &[Probe::Disk, Probe::Tables][..]
        } else {
            &Probe::ALL
        };
        probes.iter().for_each(|probe| self.see(world, PostgresEvent::ProbeSucceeded(*probe)));
        if let Some((start, fact, _)) = self.late.take_if(|(.., due_ms)| *due_ms <= self.now_ms) {
            let relabeled = self.postgres.filter(|_| world.bug == Some(PlantedBug::OldFactsKept));
            self.tell(world, Event::Postgres(relabeled.unwrap_or(start), fact));
        }
        if let (None, Some(start)) = (&self.late, self.postgres) {
            let fact = match self.keeper.gate_leads() && world.one_in(2) {
                true => PostgresEvent::Promoted,
                false => PostgresEvent::Reached(world.data(self.id).end()),
            };
            self.late = Some((start, fact, self.now_ms + world.draw(0..=1_500)));
        }
    }

    fn age_ms(&self, world: &World, since_ms: u64) -> u32 {
        u32::try_from(world.clock_ms(self.id) - since_ms).expect("a run is short")
    }

    fn observed(&self, world: &World, mut cluster: Cluster) -> Cluster {
        let server = world.server(self.id);
        if let (Some(PlantedBug::OwnTimeline), Some(data)) = (world.bug, &server.data) {
            let is_promoted = matches!(server.gate, Gate::Lead { .. });
            cluster.timeline = data.end().timeline + u32::from(!is_promoted);
        }
        cluster
    }

    fn see(&mut self, world: &mut World, fact: PostgresEvent) {
        if let Some(start) = self.postgres.filter(|_| !world.bug.is_some_and(|it| it.hides(&fact)))
        {
            self.tell(world, Event::Postgres(start, fact));
        }
    }

    fn step(&mut self, world: &mut World, input: Input) {
        self.tell(world, Event::Protocol(input));
    }

    fn tell(&mut self, world: &mut World, event: Event) {
        let _applied = self.answer(world, event);
    }

    fn answer(&mut self, world: &mut World, event: Event) -> Effects {
        let Orders {
            watermark: reach,
            effects,
            store,
            cancel,
            begin,
            commands,
            log,
            refusal,
            transition: row,
        } = self.keeper.step(self.now_ms - self.slept_ms, event);
        if reach.is_some() {
            world.server_mut(self.id).reach = reach;
        }
        self.apply(world, &effects);
        let Effects { gate, is_readable, lease_ms, fresh_ms, .. } = effects;
        let is_open = gate != Gate::Closed || is_readable || lease_ms + fresh_ms > 0;
        let job = begin.map(|(_, job)| job).filter(|job| !matches!(job, Job::Stop(_)));
        if self.replaced_until_ms.is_some() && (is_open || job.is_some()) {
            let how = format!("server {} has {effects:?}, and begins {job:?}", self.id);
            world.violate(Property::ReplacedCloses, &how);
        }
        let lines = log.into_iter().map(|(LogLine::Info(text) | LogLine::Warning(text))| text);
        for line in lines.chain(refusal) {
            world.server_mut(self.id).owes_copy &= !line.starts_with("reinit has failed");
            world.note(format_args!("server {}: {line}", self.id));
        }
        world.outcome.rows.extend(row.map(|(from, to)| (from.name(), to.name())));
        commands.into_iter().for_each(|it| world.mail.send(self.id, LOG, Message::Command(it)));
        begin.into_iter().for_each(|(id, job)| self.begin_work(world, id, job));
        cancel.into_iter().for_each(|id| self.cancel_work(world, id));
        if let Some(notes) = store {
            let is_early = world.bug == Some(PlantedBug::JobBeforeNotes);
            let longest_ms =
                if is_early || (world.one_in(40) && !world.is_busy) { 1_000 } else { 0 };
            self.storing = Some((notes, self.now_ms + world.draw(0..=longest_ms)));
            if is_early {
                self.tell(world, Event::StateStored(Ok(())));
            }
        }
        effects
    }

    /// A write that fails may have reached the disk.
    fn advance_storing(&mut self, world: &mut World) {
        let Some((mut notes, _)) =
            self.storing.take_if(|(_, due_ms)| world.has_synced(self.id, *due_ms))
        else {
            return;
        };
        notes.pending_request.take_if(|_| world.bug == Some(PlantedBug::WishNotStored));
        let (fails, had_wish) = (
            world.has_faults && world.one_in(100),
            self.keeper.has_stored_request(PendingRequest::Reinit),
        );
        if !fails || world.one_in(2) {
            let server = world.server_mut(self.id);
            server.notes = notes;
            server.is_restored &= notes.contents == Contents::Complete;
            server.files.may_be_copied |= notes.pending_request.is_some()
                || (fails && notes.condition != PgdataCondition::Usable);
            server.files.is_copy &= self.keeper.persistent_state().contents != Contents::Complete;
        }
        if world.bug != Some(PlantedBug::JobBeforeNotes) {
            self.tell(
                world,
                Event::StateStored(if fails { Err("I/O error".into()) } else { Ok(()) }),
            );
        }
        world.server_mut(self.id).owes_copy |=
            !had_wish && self.keeper.has_stored_request(PendingRequest::Reinit);
    }

    fn apply(&mut self, world: &mut World, effects: &Effects) {
        // The clients of the simulation read only with a lease. The models check all standbys.
        self.apply_leases(world, effects);
        let Effects { gate, lease_ms, confirmed, pulse_reply: answer, .. } = *effects;
        let (id, had_lease, bug) = (self.id, world.has_lease(self.id), world.bug);
        if world.server(id).gate != gate {
            world.note(format_args!("the gate of server {id} is {gate:?}"));
            world.hang_up(id, Purpose::Wal);
        }
        let server = world.server_mut(id);
        let open_until_ms = self.now_ms + u64::from(lease_ms);
        server.open_until_ms = match (bug, lease_ms) {
            (Some(PlantedBug::LongLease), 1..) => open_until_ms + 2_000,
            (Some(PlantedBug::NoMarginForClocks), 1..) => {
                open_until_ms + u64::from(self.keeper.failover_after_ms() / 5)
            }
            (Some(PlantedBug::LongLease | PlantedBug::NoMarginForClocks), 0) => {
                server.open_until_ms
            }
            _ => open_until_ms,
        };
        (server.gate, self.is_readable) = (gate, effects.is_readable);
        if answer.is_some_and(|it| it.caught_up) || lease_ms > 0 {
            server.files.has_worked = true;
            server.files.may_be_copied &=
                server.notes.pending_request.is_some() || server.files.lacks_new_wal;
        }
        if lease_ms > 0 && !had_lease {
            world.note(format_args!("server {id} opens"));
            world.check_lease(id);
        }
        if let (Gate::Lead { epoch }, Some(confirmed)) = (gate, confirmed) {
            world.acknowledge(id, epoch, confirmed.lsn);
        }
    }
}
