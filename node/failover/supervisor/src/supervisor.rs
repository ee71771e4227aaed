//! The roles of a server during one run of PostgreSQL, and the changes between them.

use pgraft_failover::{Cluster, Command, Fitness, Left, Position, Statement, Ticket};

use crate::interface::{Answer, Config, Contents, Effects, Gate, Input, Pulse, Start, Task};
use crate::primary::Primary;
use crate::wal::Wal;

/// A command that has had no effect for this time is sent again.
pub const RESEND_MS: u32 = 500;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Role {
    /// The gate is closed, and the driver reads the WAL.
    Reading,
    /// The gate is closed, and the WAL does not change.
    Closed(Wal),
    /// The gate is open. Until the server has flushed the position, it has not caught up.
    Following(Option<Position>),
    Promoting,
    Primary(Primary),
    /// A task runs after which this supervisor is replaced.
    Ending,
}

/// The decisions for one run of one PostgreSQL server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Supervisor {
    config: Config,
    run: u64,
    system: Option<u64>,
    contents: Contents,
    cluster: Option<Cluster>,
    role: Role,
    /// Whether this standby may show all WAL that it has, and all that its gate lets in.
    is_readable: bool,
    /// The time since the last sign of life of the primary, up to `failover_after_ms`.
    silence_ms: u32,
    /// The last pulse in this epoch, while the gate is closed and the primary is not silent.
    pulse: Option<Pulse>,
    /// The highest ticket that a statement on its way can have, also one of an earlier run.
    last_ticket: Ticket,
    /// The last command, and the time until it may be sent again.
    sent: Option<(Command, u32)>,
}

impl Supervisor {
    /// Begins a run. The silence begins now, because the previous run may have answered a pulse.
    pub fn start(config: Config, start: Start) -> (Supervisor, Effects) {
        let Start { run, system, contents, cluster } = start;
        let is_lost = system.is_none() && contents == Contents::Complete;
        let contents = if is_lost { Contents::Blank } else { contents };
        let last_ticket = cluster.as_ref().map(|it| it.ticket(config.id)).unwrap_or_default();
        let role = if system.is_some() { Role::Reading } else { Role::Closed(Wal::default()) };
        let effects = Effects { task: system.map(|_| Task::ReadWal), ..Effects::default() };
        let (silence_ms, pulse, sent) = (0, None, None);
        let mut supervisor = Supervisor {
            config,
            run,
            system,
            contents,
            cluster,
            role,
            is_readable: false,
            silence_ms,
            pulse,
            last_ticket,
            sent,
        };
        let effects = supervisor.advance(effects);
        (supervisor, effects)
    }

    /// Handles one input.
    pub fn step(&mut self, input: Input) -> Effects {
        let mut effects = Effects::default();
        let is_pulse = matches!(&input, Input::Pulse(pulse) if Some(pulse.epoch) == self.epoch());
        match (input, &mut self.role, &self.cluster) {
            (Input::Elapsed(ms), ..) => self.on_elapsed(ms),
            (Input::Observed(cluster), ..) => self.on_observed(cluster, &mut effects),
            (Input::WalRead(wal), Role::Reading, _) => self.role = Role::Closed(wal),
            (Input::Promoted(wal), Role::Promoting, Some(cluster)) => {
                self.role = Role::Primary(Primary::new(cluster, wal));
                effects.task = Some(Task::Checkpoint);
            }
            (Input::Checkpointed, Role::Primary(primary), _) => primary.pulse.checkpointed = true,
            (Input::Flushed(server, position), Role::Primary(primary), Some(cluster)) => {
                primary.on_flushed(cluster, server, position);
            }
            (Input::Flushed(_, position), Role::Following(missing), _) => {
                *missing = missing.filter(|missing| *missing > position);
                self.silence_ms = 0;
            }
            (Input::Answered { from, age_ms, answer }, Role::Primary(primary), Some(cluster))
                if answer.epoch == cluster.epoch =>
            {
                primary.on_answer(cluster, from, age_ms, answer.caught_up);
            }
            (Input::Pulse(pulse), ..) if is_pulse => {
                (self.pulse, self.silence_ms) = (Some(pulse), 0);
            }
            // The input belongs to an earlier role or to another epoch.
            _ => {}
        }
        let mut effects = self.advance(effects);
        if let (Role::Following(missing), Some(epoch)) = (&self.role, self.epoch()) {
            effects.answer = is_pulse.then_some(Answer { epoch, caught_up: missing.is_none() });
            self.pulse = None;
        }
        effects
    }

    /// The pulse that the driver sends, if this server is the primary.
    pub fn pulse(&self) -> Option<&Pulse> {
        match &self.role {
            Role::Primary(primary) => Some(&primary.pulse),
            _ => None,
        }
    }

    fn epoch(&self) -> Option<u64> {
        self.cluster.as_ref().map(|cluster| cluster.epoch)
    }

    fn on_elapsed(&mut self, ms: u32) {
        let sent = self.sent.take().filter(|(_, wait_ms)| *wait_ms > ms);
        self.sent = sent.map(|(command, wait_ms)| (command, wait_ms - ms));
        match (&mut self.role, &self.cluster) {
            (Role::Primary(primary), _) => primary.on_elapsed(ms),
            (_, Some(Cluster { failover_after_ms, .. })) => {
                self.silence_ms = self.silence_ms.saturating_add(ms).min(*failover_after_ms);
                self.pulse.take_if(|_| self.silence_ms == *failover_after_ms);
            }
            (_, None) => {}
        }
    }

    fn on_observed(&mut self, cluster: Cluster, effects: &mut Effects) {
        assert!(self.epoch() <= Some(cluster.epoch), "the epoch went back to {}", cluster.epoch);
        if self.epoch() != Some(cluster.epoch) {
            (self.pulse, self.silence_ms, self.sent) = (None, 0, None);
            match self.role {
                Role::Following(_) => self.close(effects),
                Role::Promoting | Role::Primary(_) => self.end(Task::Restart, effects),
                Role::Reading | Role::Closed(_) | Role::Ending => {}
            }
        }
        self.cluster = Some(cluster);
    }

    /// Does what the role and the state of the machine now require.
    fn advance(&mut self, mut effects: Effects) -> Effects {
        let Some(cluster) = self.cluster.take() else {
            self.found(&mut effects);
            return effects;
        };
        let is_foreign = self.system.is_some_and(|system| system != cluster.system);
        let may_leave = !cluster.paused || cluster.successor.is_some();
        let is_silent = self.silence_ms == cluster.failover_after_ms && may_leave;
        // A primary that has left has no lease.
        let must_leave = is_silent || cluster.left(cluster.primary).is_some();
        match &mut self.role {
            Role::Ending => {}
            _ if is_foreign => self.end(Task::Refuse, &mut effects),
            Role::Reading | Role::Promoting => {}
            Role::Following(_) if must_leave => self.close(&mut effects),
            Role::Following(_) => {}
            Role::Closed(wal) => {
                let wal = wal.clone();
                self.advance_closed(&cluster, &wal, must_leave, &mut effects);
            }
            Role::Primary(primary) => {
                let rule = primary.advance(&cluster);
                effects.gate = Gate::Lead { epoch: cluster.epoch };
                effects.lease_ms = primary.lease_ms(&cluster);
                effects.confirmed = primary.confirmed();
                if let Some(rule) = rule {
                    self.state(&cluster, Statement::Quorum(rule), &mut effects);
                }
            }
        }
        if let Role::Following(missing) = self.role {
            effects.gate = Gate::Follow { primary: cluster.primary, epoch: cluster.epoch };
            if missing.is_none() {
                self.store(Contents::Complete, &mut effects);
            }
            let is_established = self.pulse.as_ref().is_some_and(|pulse| pulse.is_established);
            self.is_readable |= is_established || missing.is_none();
        }
        self.is_readable &= !matches!(self.role, Role::Promoting | Role::Ending);
        effects.is_readable = self.is_readable;
        self.cluster = Some(cluster);
        effects
    }

    fn advance_closed(&mut self, cluster: &Cluster, wal: &Wal, leave: bool, effects: &mut Effects) {
        let id = self.config.id;
        if (cluster.primary, cluster.run) == (id, self.run) {
            self.store(Contents::Complete, effects);
            (self.role, effects.task) = (Role::Promoting, Some(Task::Promote(cluster.timeline)));
            return;
        }
        if leave || cluster.primary == id {
            let (position, fitness) = match self.contents {
                Contents::Complete => (wal.end(), Fitness::Fit),
                Contents::Rewound(kept) => (wal.end().max(kept), Fitness::Unfit),
                Contents::Blank => (wal.end(), Fitness::Blank),
            };
            let left = Left { position, fitness, run: self.run };
            if cluster.left(id) != Some(left) {
                self.state(cluster, Statement::Leave(left), effects);
            }
            return;
        }
        let Some(pulse) = &self.pulse else { return };
        let (shared, end) = (wal.shared_with(&pulse.wal), pulse.wal.end());
        if self.system.is_none() {
            self.end(Task::Copy(cluster.primary), effects);
        } else if shared != wal.end() && wal.end().timeline != end.timeline {
            if pulse.checkpointed {
                self.begin_rewind(shared, effects);
                self.end(Task::Rewind(cluster.primary), effects);
            }
        } else if cluster.ticket(id) > self.last_ticket && cluster.left(id).is_none() {
            // Records of earlier timelines would arrive first, and a later primary may lack them.
            self.is_readable &= pulse.wal.0.iter().rev().nth(1) <= Some(&wal.end());
            self.role = Role::Following(Some(end).filter(|end| *end > wal.end()));
        } else {
            self.state(cluster, Statement::Follow, effects);
        }
    }

    /// The WAL after `shared` contains no acknowledged commit, because the primary lacks it.
    fn begin_rewind(&mut self, shared: Position, effects: &mut Effects) {
        match self.contents {
            Contents::Complete => self.store(Contents::Rewound(shared), effects),
            Contents::Rewound(kept) => self.store(Contents::Rewound(kept.max(shared)), effects),
            Contents::Blank => {}
        }
    }

    fn found(&mut self, effects: &mut Effects) {
        let Config { id, founder, ref voters, failover_after_ms } = self.config;
        match (&self.role, self.system) {
            (Role::Closed(_), None) if id == founder => self.end(Task::Create, effects),
            (Role::Closed(wal), Some(system)) if id == founder => {
                let (run, timeline, wanted_voters) = (self.run, wal.end().timeline, voters.clone());
                self.store(Contents::Complete, effects);
                let found = Command::Found {
                    founder,
                    run,
                    system,
                    timeline,
                    wanted_voters,
                    failover_after_ms,
                };
                self.send(found, effects);
            }
            _ => {}
        }
    }

    fn close(&mut self, effects: &mut Effects) {
        (self.role, effects.task) = (Role::Reading, Some(Task::ReadWal));
    }

    fn end(&mut self, task: Task, effects: &mut Effects) {
        (self.role, effects.task) = (Role::Ending, Some(task));
    }

    fn store(&mut self, contents: Contents, effects: &mut Effects) {
        if self.contents != contents {
            (self.contents, effects.contents) = (contents, Some(contents));
        }
    }

    fn state(&mut self, cluster: &Cluster, statement: Statement, effects: &mut Effects) {
        let (from, ticket) = (self.config.id, cluster.ticket(self.config.id));
        self.last_ticket = ticket;
        self.send(Command::State { from, ticket, statement }, effects);
    }

    fn send(&mut self, command: Command, effects: &mut Effects) {
        if self.sent.as_ref().is_none_or(|(sent, _)| *sent != command) {
            self.sent = Some((command.clone(), RESEND_MS));
            effects.command = Some(command);
        }
    }
}
