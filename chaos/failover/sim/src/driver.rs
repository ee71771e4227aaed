//! The model of `pgraft run`: gives the supervisor its inputs and carries out its effects.

mod jobs;
mod pool;
mod reads;
mod refill;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Cluster, Command, Member, Position, ServerId};
use pgraft_model_postgres::Record;
use pgraft_supervisor::directory::Attempts;
use pgraft_supervisor::pool::Pool;
use pgraft_supervisor::reads::LOAN_MS;
use pgraft_supervisor::rollout::{Patience, Rollout};
use pgraft_supervisor::{
    Answer, Config, Contents, Duty, Effects, Gate, HandedOver, Health, Input, Probe, RESEND_MS,
    STEP_MS_MAX, Start, Supervisor,
};

use self::tasks::Work;
use crate::host::Process;
use crate::network::{LOG, Message, State};
use crate::planted_bug::PlantedBug;
use crate::world::World;

const FOUNDER: ServerId = 0;
const PULSE_MS: u32 = 100;
/// The most records in one message, so that catching up takes time.
const RECORDS_MAX: usize = 8;

/// The state for one run of PostgreSQL. All times are on the server's own clock.
#[derive(Default)]
pub(crate) struct Driver {
    id: ServerId,
    run: u64,
    /// The newest state of the machine that has arrived.
    state: State,
    /// `None` until the linearizable read is answered, and after the stop for a switchover.
    supervisor: Option<Supervisor>,
    now_ms: u64,
    next_pulse_ms: u64,
    next_request_ms: u64,
    work: Option<Work>,
    is_checkpointed: bool,
    /// On the primary: the position that each standby has reported last.
    standbys: BTreeMap<ServerId, Position>,
    /// After the stop for a switchover, with its time.
    handed_over: Option<(HandedOver, u64)>,
    health: Health,
    patience: Patience,
    borrowing: reads::Borrowing,
    /// The end of the primary's WAL in its last pulse.
    primary_end: Position,
}

impl Process for Driver {
    fn tick(&mut self, world: &mut World, inbox: Vec<(ServerId, Message)>) {
        let mut elapsed_ms = self.age_ms(world, self.now_ms);
        self.now_ms = world.clock_ms(self.id);
        if !matches!(world.server(self.id).gate, Gate::Lead { .. }) {
            if elapsed_ms > STEP_MS_MAX && world.bug != Some(PlantedBug::SleepUnnoticed) {
                self.step(world, Input::Overslept);
            }
            elapsed_ms = elapsed_ms.min(STEP_MS_MAX);
        }
        self.step(world, Input::Elapsed(elapsed_ms));
        self.probe(world, elapsed_ms);
        for (from, message) in inbox {
            self.on_message(world, from, message);
        }
        if std::mem::take(&mut world.server_mut(self.id).postgres_crashes) {
            world.note(format_args!("fault: PostgreSQL of server {} crashes", self.id));
            self.restart(world);
        }
        self.advance_work(world);
        self.wait_for_successor(world);
        self.resign(world);
        self.commit(world);
        self.borrow(world);
        self.tend_pool(world, elapsed_ms);
        if self.next_pulse_ms <= self.now_ms {
            self.next_pulse_ms = self.now_ms + u64::from(PULSE_MS);
            self.send_pulses(world);
            self.ask_for_patience(world);
            self.follow_plan(world, PULSE_MS);
        }
        if self.next_request_ms <= self.now_ms {
            self.next_request_ms = self.now_ms + u64::from(RESEND_MS);
            self.send_requests(world);
        }
    }
}

impl Driver {
    /// Begins a new process.
    pub(crate) fn new(world: &mut World, id: ServerId) -> Driver {
        let (now_ms, server) = (world.clock_ms(id), world.server_mut(id));
        server.rollout = Rollout::new(server.rollout.stored);
        server.lent_until_ms = now_ms + u64::from(LOAN_MS);
        (server.resigns, server.returns_in, server.call) = (None, None, None);
        (server.pool, server.attempts) = (Pool::default(), Attempts::default());
        Driver::next_run(world, id)
    }

    fn next_run(world: &mut World, id: ServerId) -> Driver {
        world.stop_postgres(id);
        world.server_mut(id).run += 1;
        Driver { id, run: world.server(id).run, now_ms: world.clock_ms(id), ..Driver::default() }
    }

    fn restart(&mut self, world: &mut World) {
        self.tell_standbys(world);
        *self = Driver::next_run(world, self.id);
    }

    fn probe(&mut self, world: &mut World, elapsed_ms: u32) {
        let server = world.server(self.id);
        let duty = match server.gate {
            Gate::Lead { .. } => Duty::Lead,
            Gate::Follow { .. } => Duty::Store,
            Gate::Closed if self.awaited_in(world).is_some() => Duty::Promote,
            Gate::Closed => Duty::Wait,
        };
        self.health.pass(elapsed_ms, duty);
        let probes = if server.postgres_hangs { &[Probe::Disk][..] } else { &Probe::ALL };
        probes.iter().for_each(|probe| self.health.answered(*probe));
        if duty == Duty::Store && world.data(self.id).end() >= self.primary_end {
            self.health.stored();
        }
        let Some(cluster) = self.cluster() else { return };
        self.step(world, Input::Ailing(self.health.ailments(cluster.failover_after_ms, false)));
    }

    fn cluster(&self) -> Option<&Cluster> {
        self.state.cluster.as_deref()
    }

    fn age_ms(&self, world: &World, since_ms: u64) -> u32 {
        u32::try_from(world.clock_ms(self.id) - since_ms).expect("a run is short")
    }

    fn on_message(&mut self, world: &mut World, from: ServerId, message: Message) {
        let gate = world.server(self.id).gate;
        match message {
            Message::State { state, run } => self.on_state(world, state, run),
            Message::Pause(at) => world.server_mut(self.id).pool.ask(at),
            Message::Pulse { pulse, sent_ms, serves, limits } => {
                if serves {
                    world.server_mut(self.id).pool.on_served((pulse.epoch, sent_ms));
                }
                if gate == (Gate::Follow { primary: from, epoch: pulse.epoch }) {
                    self.replay_limits(world, limits);
                }
                self.primary_end = pulse.wal.end();
                if let Some(answer) = self.step(world, Input::Pulse(pulse)) {
                    world.mail.send(self.id, from, Message::Answer { answer, sent_ms });
                }
                // The WAL receiver has its own connection, and asks for WAL without an answer, too.
                if let Gate::Follow { primary, epoch } = world.server(self.id).gate {
                    let position = world.data(self.id).end();
                    world.mail.send(self.id, primary, Message::Flushed { epoch, position });
                }
            }
            Message::Answer { answer, sent_ms } => {
                let age_ms = self.age_ms(world, sent_ms);
                self.step(world, Input::Answered { from, age_ms, answer });
            }
            Message::Wal { epoch, after, records }
                if gate == (Gate::Follow { primary: from, epoch })
                    && !world.server(self.id).postgres_hangs
                    && self.receive_wal(world, after, &records) =>
            {
                self.health.stored();
                let position = world.data(self.id).end();
                world.mail.send(self.id, from, Message::Flushed { epoch, position });
                self.step(world, Input::Flushed(self.id, position));
            }
            Message::Flushed { epoch, position } if gate == (Gate::Lead { epoch }) => {
                self.standbys.insert(from, position);
                self.send_wal(world, epoch, from, position);
                self.step(world, Input::Flushed(from, position));
                // A fresh copy may have waited for this.
                for (to, position) in &self.standbys {
                    if *to != from
                        && world.server(*to).replayed.is_some()
                        && self.cluster().is_some_and(|it| {
                            it.rule.voters.contains(&from) && !it.rule.voters.contains(to)
                        })
                    {
                        self.send_wal(world, epoch, *to, *position);
                    }
                }
            }
            Message::Ask { epoch, loan, ask } if gate == (Gate::Lead { epoch }) => {
                self.on_ask(world, from, loan, ask);
            }
            Message::Offer { loan, offer } => self.on_offer(world, loan, offer),
            Message::Promoting(epoch) => _ = self.step(world, Input::Promoting(epoch)),
            Message::Stopped { epoch } => _ = self.step(world, Input::Resigned(epoch)),
            Message::Fetch { run } if matches!(gate, Gate::Lead { .. }) => {
                let (data, is_checkpointed) = (world.data(self.id).clone(), self.is_checkpointed);
                world.mail.send(self.id, from, Message::Fetched { run, data, is_checkpointed });
            }
            Message::Fetched { run, data, is_checkpointed } if run == self.run => {
                self.on_fetched(world, data, is_checkpointed);
            }
            // The gate refuses it, or it is for an earlier run.
            _ => {}
        }
    }

    fn on_state(&mut self, world: &mut World, state: State, run: Option<u64>) {
        if state.index > self.state.index {
            self.state = state;
            if let Some(cluster) = self.observed(world) {
                self.step(world, Input::Observed(cluster));
            }
        }
        if run == Some(self.run) && self.is_starting() {
            self.start_with_settings(world);
            let server = world.server(self.id);
            let (voters, failover_after_ms) = (BTreeSet::from([FOUNDER]), server.failover_after_ms);
            let config = Config { id: self.id, founder: FOUNDER, voters, failover_after_ms };
            let start = Start {
                run: self.run,
                system: server.data.as_ref().map(|data| data.system),
                contents: server.contents.unwrap_or(Contents::Blank),
                is_created: true,
                lent_ms: server
                    .lent_until_ms
                    .saturating_sub(self.now_ms)
                    .try_into()
                    .unwrap_or(LOAN_MS),
                consistent_at: Position::default(),
                cluster: self.observed(world),
            };
            let (supervisor, effects) = Supervisor::start(config, start);
            self.supervisor = Some(supervisor);
            self.carry_out(world, effects);
        }
    }

    fn is_starting(&self) -> bool {
        self.supervisor.is_none() && self.handed_over.is_none()
    }

    fn observed(&self, world: &World) -> Option<Cluster> {
        let mut cluster = self.cluster()?.clone();
        let server = world.server(self.id);
        if let (Some(PlantedBug::OwnTimeline), Some(data)) = (world.bug, &server.data) {
            let is_promoted = matches!(server.gate, Gate::Lead { .. });
            cluster.timeline = data.end().timeline + u32::from(!is_promoted);
        }
        Some(cluster)
    }

    fn step(&mut self, world: &mut World, input: Input) -> Option<Answer> {
        let effects = self.supervisor.as_mut()?.step(input);
        self.carry_out(world, effects)
    }

    fn carry_out(&mut self, world: &mut World, effects: Effects) -> Option<Answer> {
        // The clients of the simulation read only with a lease. The models check all standbys.
        self.apply_leases(world, &effects);
        let Effects { gate, lease_ms, confirmed, contents, answer, task, command, .. } = effects;
        let (id, had_lease, bug) = (self.id, world.has_lease(self.id), world.bug);
        if world.server(id).gate != gate {
            world.note(format_args!("the gate of server {id} is {gate:?}"));
        }
        let server = world.server_mut(id);
        let open_until_ms = self.now_ms + u64::from(lease_ms);
        server.open_until_ms = match (bug, lease_ms) {
            (Some(PlantedBug::LongLease), 1..) => open_until_ms + 2_000,
            (Some(PlantedBug::NoMarginForClocks), 1..) => {
                open_until_ms + self.cluster().map_or(0, |it| u64::from(it.failover_after_ms / 5))
            }
            (Some(PlantedBug::LongLease | PlantedBug::NoMarginForClocks), 0) => {
                server.open_until_ms
            }
            _ => open_until_ms,
        };
        (server.gate, server.contents) = (gate, contents.or(server.contents));
        if answer.is_some_and(|it| it.caught_up) {
            (server.attempts, server.was_rewound) = (Attempts::default(), false);
        }
        if lease_ms > 0 && !had_lease {
            world.note(format_args!("server {id} opens"));
            world.check_lease(id);
        }
        if let (Gate::Lead { epoch }, Some(confirmed)) = (gate, confirmed) {
            world.acknowledge(id, epoch, confirmed.lsn);
        }
        if let Some(task) = task {
            self.begin_work(world, task);
        }
        if let Some(command) = command {
            world.mail.send(id, LOG, Message::Command(command));
        }
        answer
    }

    /// Clients commit. They need no lease, because their transaction can have begun during one.
    fn commit(&mut self, world: &mut World) {
        let Gate::Lead { epoch } = world.server(self.id).gate else { return };
        let works = !self.is_stopping() && !world.server(self.id).postgres_hangs;
        if works && world.one_in(world.ticks_per_commit) {
            let content = world.draw(0..=u64::MAX);
            world.append(self.id, world.data(self.id).end().timeline, content);
            for (to, position) in &self.standbys {
                self.send_wal(world, epoch, *to, *position);
            }
            self.step(world, Input::Flushed(self.id, world.data(self.id).end()));
        }
    }

    fn send_wal(&self, world: &mut World, epoch: u64, to: ServerId, after: Position) {
        let may_send = |lsn: &u64| self.supervisor.iter().all(|it| it.may_send(to, *lsn));
        let allowed = (after.lsn + 1..).take(RECORDS_MAX).take_while(may_send).count();
        let records = world.data(self.id).after(after).iter().take(allowed);
        let records: Vec<Record> = records.copied().collect();
        if !records.is_empty() {
            world.mail.send(self.id, to, Message::Wal { epoch, after, records });
        }
    }

    /// Returns whether the WAL has grown.
    fn receive_wal(&self, world: &mut World, mut after: Position, records: &[Record]) -> bool {
        let before = world.data(self.id).end();
        for record in records {
            if world.data(self.id).end() == after {
                world.append(self.id, record.timeline, record.content);
            }
            after = Position { timeline: record.timeline, lsn: after.lsn + 1 };
        }
        world.data(self.id).end() > before
    }

    fn send_pulses(&self, world: &mut World) {
        let Some(pulse) = self.supervisor.as_ref().and_then(Supervisor::pulse) else { return };
        let (serves, limits) = (self.serves(world), world.server(self.id).limits);
        for to in world.ids().filter(|to| *to != self.id) {
            let pulse =
                Message::Pulse { pulse: pulse.clone(), sent_ms: self.now_ms, serves, limits };
            world.mail.send(self.id, to, pulse);
        }
    }

    /// Sends what the driver itself needs from the log.
    fn send_requests(&self, world: &mut World) {
        let (id, server) = (self.id, world.server(self.id));
        let has_caught_up = server.contents == Some(Contents::Complete)
            && matches!(server.gate, Gate::Follow { .. });
        let request = match self.cluster() {
            _ if self.is_starting() => Message::Read { run: self.run },
            Some(cluster) if !cluster.members.contains_key(&id) => {
                let (name, failover_after_ms) = (format!("server{id}"), server.failover_after_ms);
                let member = Member { gate: format!("{name}:7002"), name, failover_after_ms };
                Message::Command(Command::Register(id, member))
            }
            Some(Cluster { wanted_voters, copies, .. })
                if has_caught_up && !wanted_voters.contains(&id) && !copies.contains(&id) =>
            {
                Message::Command(Command::Enlist(id))
            }
            _ => return,
        };
        world.mail.send(id, LOG, request);
    }
}
