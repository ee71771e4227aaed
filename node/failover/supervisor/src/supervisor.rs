//! The roles of a server during one run of PostgreSQL, and the changes between them.

use pgraft_failover::{
    Cluster, Command, Epoch, Era, Fitness, LeaveReport, Lsn, OperationStage, Position, ServerId,
    Statement, Ticket, Timeline,
};

use crate::health::HealthProblems;
use crate::interface::{
    Config, Contents, Effects, Gate, Input, Pulse, PulseReply, RunStart, Task, WalDamage,
};
use crate::primary::Primary;
use crate::reads::{LeaseRequest, StandbyLease};
use crate::switchover::Switchover;
use crate::wal::WalHistory;

/// A command that has had no effect for this time is sent again.
pub const RESEND_MS: u32 = 500;
/// A founder with an existing data directory skips this number of timelines. One of its former
/// standbys may have used the next number, from the same position.
const FOUNDING_GAP: u32 = 9;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum SupervisorRole {
    /// The gate is closed, and the driver reads the WAL.
    Reading,
    /// The gate is closed, and the WAL does not change.
    Closed(WalHistory),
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
    /// The finding of the last replay, until the server has caught up.
    damage: Option<WalDamage>,
    is_created: bool,
    consistent_at: Position,
    health: HealthProblems,
    cluster: Option<Cluster>,
    role: SupervisorRole,
    switchover: Switchover,
    /// Whether the primary has resigned, and this server waits for its turn to leave.
    is_told: bool,
    /// Whether this standby may show all WAL that it has, and all that its gate lets in.
    is_readable: bool,
    /// On a standby with fresh reads, while its gate is open.
    reader: Option<StandbyLease>,
    /// How long the loans of an earlier run can last.
    read_lease_ms: u32,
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
    pub fn start(config: Config, start: RunStart) -> (Supervisor, Effects) {
        let RunStart {
            run,
            system_id: system,
            contents,
            is_created,
            consistent_at,
            read_lease_ms: lent_ms,
            cluster,
        } = start;
        let is_lost = system.is_none() && contents == Contents::Complete;
        let contents = if is_lost { Contents::Blank } else { contents };
        let last_ticket = cluster.as_ref().map(|it| it.ticket(config.id)).unwrap_or_default();
        let role = if system.is_some() {
            SupervisorRole::Reading
        } else {
            SupervisorRole::Closed(WalHistory::default())
        };
        let effects = Effects { task: system.map(|_| Task::ReadWal), ..Effects::default() };
        let (silence_ms, pulse, sent) = (0, None, None);
        let mut supervisor = Supervisor {
            config,
            run,
            system,
            contents,
            damage: None,
            is_created,
            consistent_at,
            health: HealthProblems::default(),
            cluster,
            role,
            switchover: Switchover::Unasked,
            is_told: false,
            is_readable: false,
            reader: None,
            read_lease_ms: lent_ms,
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
            (Input::WalRead(wal), SupervisorRole::Reading, _) => {
                (self.role, self.damage) = (SupervisorRole::Closed(wal), None);
            }
            (Input::WalDamaged(wal, damage), SupervisorRole::Reading, _) => {
                (self.role, self.damage) = (SupervisorRole::Closed(wal), Some(damage));
            }
            (Input::Promoted(wal), SupervisorRole::Promoting, Some(cluster)) => {
                self.role = SupervisorRole::Primary(Primary::new(cluster, wal));
                effects.task = Some(Task::Checkpoint);
            }
            (Input::Checkpointed, SupervisorRole::Primary(primary), _) => {
                primary.pulse.checkpointed = true
            }
            (Input::Prepared, SupervisorRole::Primary(primary), _) => {
                assert_eq!(self.switchover, Switchover::Preparing, "nothing was to be prepared");
                self.switchover = Switchover::Sending(primary.pulse.wal.end(), 0);
            }
            (Input::Drained, SupervisorRole::Primary(_), _) => {
                self.switchover = Switchover::Drained
            }
            (Input::RestartAsPrimary, SupervisorRole::Primary(primary), _) => {
                primary.restarts_as_primary = true
            }
            (Input::Flushed(server, position), SupervisorRole::Primary(primary), Some(cluster)) => {
                primary.on_flushed(cluster, server, position);
            }
            (Input::Flushed(_, position), SupervisorRole::Following(missing), _) => {
                *missing = missing.filter(|missing| *missing > position);
                self.silence_ms = 0;
            }
            (
                Input::PulseAnswered { from, age_ms, answer },
                SupervisorRole::Primary(primary),
                Some(cluster),
            ) if answer.epoch == cluster.epoch => {
                primary.on_answer(cluster, from, age_ms, answer.caught_up);
            }
            (Input::Pulse(pulse), ..) if is_pulse => {
                (self.pulse, self.silence_ms) = (Some(pulse), 0);
            }
            (Input::Promoting(epoch), _, Some(it)) if epoch == it.epoch => self.silence_ms = 0,
            (Input::Resigned(epoch), _, Some(it)) if epoch == it.epoch => self.is_told = true,
            (Input::Health(ailments), ..) => self.health = ailments,
            (input, ..) => self.on_reads(&input, &mut effects),
        }
        let mut effects = self.advance(effects);
        if let (SupervisorRole::Following(missing), Some(cluster)) = (&self.role, &self.cluster) {
            let stores = !self.health.stores_nothing;
            // Without an answer, the primary of two continues alone. A primary of more would close.
            let answers = is_pulse && (stores || cluster.rule.voters.len() != 2);
            let caught_up = missing.is_none() && stores;
            effects.pulse_reply = answers.then_some(PulseReply { epoch: cluster.epoch, caught_up });
            self.pulse = None;
        }
        effects
    }

    fn on_reads(&mut self, input: &Input, effects: &mut Effects) {
        let Some(cluster) = &self.cluster else { return };
        match (input, &mut self.role) {
            (Input::Replayed(id, lsn), SupervisorRole::Primary(it)) => {
                it.read_leases.on_replayed(*id, *lsn)
            }
            (Input::LeaseRequested(by, ask), SupervisorRole::Primary(primary)) => {
                let lends = self.switchover != Switchover::Stopping;
                effects.lease_grant = Some(primary.on_ask(cluster, *by, *ask, lends));
            }
            (Input::Replayed(_, lsn), SupervisorRole::Following(None)) => {
                self.reader.get_or_insert_default().on_replayed(*lsn);
            }
            (Input::RequestingLease { at, declines_lease }, _) => {
                // With a lease, each commit would wait for the line.
                let declines = *declines_lease || cluster.is_remote_standby(self.config.id);
                self.reader.iter_mut().for_each(|reader| reader.on_request(*at, declines));
            }
            (Input::LeaseGranted(offer, age_ms), _) if offer.epoch == cluster.epoch => {
                self.reader.iter_mut().for_each(|reader| reader.on_grant(*offer, *age_ms));
            }
            (Input::Suspended, _) => self.reader.iter_mut().for_each(StandbyLease::fall_behind),
            (Input::FreshReadsOff, _) => self.reader = None,
            // The input belongs to an earlier role or to another epoch.
            _ => {}
        }
    }

    /// On a standby with fresh reads: its next question.
    pub fn lease_request(&self) -> LeaseRequest {
        self.reader.as_ref().map(StandbyLease::request).unwrap_or_default()
    }

    /// On the primary: whether a standby may get the WAL up to this position now. One that hangs
    /// sends none, because WAL is a sign of life, and a running statement can go on writing it.
    pub fn may_send(&self, to: ServerId, lsn: Lsn) -> bool {
        let SupervisorRole::Primary(primary) = &self.role else { return false };
        !self.health.hangs && self.cluster.iter().any(|it| primary.may_send(it, to, lsn))
    }

    /// On the primary: how far enough voters have flushed its WAL.
    pub fn commit_lsn(&self) -> Lsn {
        let SupervisorRole::Primary(primary) = &self.role else { return Lsn::INVALID };
        primary.confirmed().unwrap_or_default().lsn
    }

    /// The pulse that the driver sends, if this server is the primary. One that hangs sends none,
    /// so that the standbys take over.
    pub fn pulse(&self) -> Option<&Pulse> {
        match &self.role {
            SupervisorRole::Primary(primary) if !self.health.hangs => Some(&primary.pulse),
            _ => None,
        }
    }

    /// On the primary: whether a standby answers, and has nearly all WAL.
    pub fn is_nearly_caught_up(&self, id: ServerId) -> bool {
        let SupervisorRole::Primary(primary) = &self.role else { return false };
        self.cluster.as_ref().is_some_and(|cluster| primary.is_nearly_caught_up(cluster, id))
    }

    /// On the primary: whether it would hand over to this server.
    pub fn can_succeed(&self, id: ServerId) -> bool {
        let SupervisorRole::Primary(primary) = &self.role else { return false };
        self.cluster.as_ref().is_some_and(|cluster| primary.can_succeed(cluster, id))
    }

    /// Whether this primary holds new transactions back, because it is about to stop.
    pub fn is_draining(&self) -> bool {
        matches!(self.switchover, Switchover::Draining | Switchover::Stopping)
    }

    /// On the primary: whether a standby answers, and stores WAL.
    pub(crate) fn answers(&self, id: ServerId) -> bool {
        let SupervisorRole::Primary(primary) = &self.role else { return false };
        self.cluster.as_ref().is_some_and(|cluster| primary.answers(cluster, id))
    }

    /// Whether this primary has got [`Input::RestartAsPrimary`].
    pub(crate) fn restarts_as_primary(&self) -> bool {
        matches!(&self.role, SupervisorRole::Primary(primary) if primary.restarts_as_primary)
    }

    pub(crate) fn give_up_restart(&mut self) {
        if let SupervisorRole::Primary(primary) = &mut self.role {
            primary.restarts_as_primary = false;
        }
    }

    pub(crate) fn waits_to_leave(&self) -> bool {
        matches!(self.role, SupervisorRole::Following(_))
            && self.cluster.iter().any(|it| self.is_silent(it))
    }

    fn is_silent(&self, cluster: &Cluster) -> bool {
        let may_leave = !cluster.paused || cluster.successor.is_some();
        self.silence_ms == cluster.failover_after_ms && may_leave
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.damage.is_some()
    }

    fn epoch(&self) -> Option<Epoch> {
        self.cluster.as_ref().map(|cluster| cluster.epoch)
    }

    fn on_elapsed(&mut self, ms: u32) {
        self.switchover.on_elapsed(ms);
        self.read_lease_ms = self.read_lease_ms.saturating_sub(ms);
        self.reader.iter_mut().for_each(|reader| reader.on_elapsed(ms));
        let sent = self.sent.take().filter(|(_, wait_ms)| *wait_ms > ms);
        self.sent = sent.map(|(command, wait_ms)| (command, wait_ms - ms));
        match (&mut self.role, &self.cluster) {
            (SupervisorRole::Primary(primary), _) => primary.on_elapsed(ms),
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
            (self.pulse, self.silence_ms, self.sent, self.is_told) = (None, 0, None, false);
            let era = self.cluster.as_ref().map_or(Era(0), |it| it.eras.current.number);
            match self.role {
                _ if era != cluster.eras.current.number => self.end(Task::Restart, effects),
                SupervisorRole::Following(_) => self.close(effects),
                SupervisorRole::Promoting | SupervisorRole::Primary(_) => {
                    self.end(Task::Restart, effects)
                }
                SupervisorRole::Reading | SupervisorRole::Closed(_) | SupervisorRole::Ending => {}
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
        self.take_turn(&cluster);
        let HealthProblems {
            cannot_lead,
            cannot_release_commits: cannot_count,
            hangs,
            cannot_leave,
            ..
        } = self.health;
        let is_foreign = self.system.is_some_and(|system| system != cluster.system_id);
        // A primary that has left has no lease.
        let has_left = cluster.leave_report(cluster.primary).is_some();
        let must_leave = self.is_silent(&cluster) || has_left;
        match &mut self.role {
            SupervisorRole::Ending => {}
            _ if is_foreign => self.end(Task::Refuse, &mut effects),
            SupervisorRole::Reading | SupervisorRole::Promoting => {}
            // The primary may return. To open a closed gate needs the whole replay and a majority.
            SupervisorRole::Following(_) if cannot_leave && !has_left => {}
            SupervisorRole::Following(_) if must_leave => self.close(&mut effects),
            SupervisorRole::Following(_) => {}
            SupervisorRole::Closed(wal) => {
                let wal = wal.clone();
                self.advance_closed(&cluster, &wal, must_leave, &mut effects);
            }
            SupervisorRole::Primary(it)
                if cannot_count || (cannot_lead && !it.is_followed(&cluster)) =>
            {
                self.end(Task::Restart, &mut effects);
            }
            SupervisorRole::Primary(primary) => {
                // If it went on alone, no standby could take over.
                let rule = primary.advance(&cluster).filter(|_| !hangs);
                effects.gate = Gate::Lead { epoch: cluster.epoch };
                effects.lease_ms = primary.lease_ms(&cluster);
                effects.read_lease_ms = Some(primary.read_leases.longest_ms());
                effects.confirmed = primary.released(&cluster);
                effects.task = self.switchover.advance(primary, &cluster).or(effects.task);
                if let Some(rule) = rule {
                    self.state(&cluster, Statement::Quorum(rule), &mut effects);
                } else if self.switchover.has_failed(&cluster) {
                    self.send(Command::Switch { epoch: cluster.epoch, to: None }, &mut effects);
                }
            }
        }
        if let SupervisorRole::Following(missing) = self.role {
            effects.gate = Gate::Follow { primary: cluster.primary, epoch: cluster.epoch };
            if missing.is_none() {
                self.damage = None;
                self.store(Contents::Complete, &mut effects);
            }
            let is_established = self.pulse.as_ref().is_some_and(|pulse| pulse.is_established);
            self.is_readable |= is_established || missing.is_none();
        }
        self.is_readable &=
            !matches!(self.role, SupervisorRole::Promoting | SupervisorRole::Ending);
        // Until a new database opens, the cluster can give it up with all that it contains.
        effects.is_readable =
            self.is_readable && cluster.eras.stage() != Some(OperationStage::AwaitingQuorum);
        effects.fresh_ms = self.reader.as_ref().map_or(0, StandbyLease::fresh_ms);
        effects.covered = self.reader.as_ref().map_or(0, |reader| reader.covered);
        effects.assert_consistent();
        self.cluster = Some(cluster);
        effects
    }

    /// After a resignation, the successor leaves first. Otherwise another one could be appointed.
    fn take_turn(&mut self, cluster: &Cluster) {
        let is_turn = |id| id == self.config.id || cluster.leave_report(id).is_some();
        if self.is_told && cluster.successor.is_none_or(is_turn) {
            (self.is_told, self.pulse, self.silence_ms) = (false, None, cluster.failover_after_ms);
        }
    }

    fn advance_closed(
        &mut self,
        cluster: &Cluster,
        wal: &WalHistory,
        leave: bool,
        effects: &mut Effects,
    ) {
        let id = self.config.id;
        if (cluster.primary, cluster.run) == (id, self.run) {
            self.damage = None;
            self.store(Contents::Complete, effects);
            (self.role, effects.task) =
                (SupervisorRole::Promoting, Some(Task::Promote(cluster.timeline)));
            return;
        }
        if leave || cluster.primary == id {
            let left = self.statement_about(wal.end());
            if cluster.leave_report(id) != Some(left)
                && (cluster.primary != id || self.read_lease_ms == 0)
            {
                self.state(cluster, Statement::Leave(left), effects);
            }
            return;
        }
        let Some(pulse) = &self.pulse else { return };
        let (shared, end) = (wal.shared_with(&pulse.wal), pulse.wal.end());
        let needed = Some(self.consistent_at).filter(|needed| needed.lsn > wal.end().lsn);
        let first_timeline = crate::take_over::first_timeline(cluster).unwrap_or(Timeline(0));
        let is_other_timeline = wal.end().timeline != end.timeline;
        let is_from_outside = wal.is_from_outside(&pulse.wal, first_timeline);
        if self.damage.is_some() && (is_other_timeline || is_from_outside) {
            // The tables can have changes of the lost WAL, which no rewind would find.
            self.end(Task::BaseBackup(cluster.primary), effects);
        } else if is_from_outside {
            self.end(Task::RefuseWal, effects);
        } else if self.system.is_none() || needed.is_some_and(|it| !pulse.wal.leads_to(it)) {
            self.end(Task::BaseBackup(cluster.primary), effects);
        } else if shared != wal.end() && is_other_timeline {
            if pulse.checkpointed {
                self.begin_rewind(shared, effects);
                self.end(Task::Rewind(cluster.primary), effects);
            }
        } else if self.damage == Some(WalDamage::Unbounded) && self.contents != Contents::Blank {
            // A part of the repair would hide the damage from the next replay.
            self.store(Contents::Blank, effects);
        } else if cluster.ticket(id) > self.last_ticket && cluster.leave_report(id).is_none() {
            // Records of earlier timelines would arrive first, and a later primary may lack them.
            self.is_readable &= pulse.wal.0.iter().rev().nth(1) <= Some(&wal.end());
            // To be consistent, it can need WAL that the primary has not flushed yet.
            self.role =
                SupervisorRole::Following(Some(end).max(needed).filter(|end| *end > wal.end()));
        } else {
            self.state(cluster, Statement::Follow, effects);
        }
    }

    fn statement_about(&self, end: Position) -> LeaveReport {
        let end = match self.damage {
            Some(WalDamage::Before(flushed)) => end.max(flushed),
            Some(WalDamage::Unbounded) | None => end,
        };
        let is_able = self.damage.is_none() && !self.health.cannot_lead;
        let (position, fitness) = match self.contents {
            _ if self.damage == Some(WalDamage::Unbounded) => (end, Fitness::Blank),
            Contents::Complete if is_able => (end, Fitness::Fit),
            Contents::Complete => (end, Fitness::Unfit),
            Contents::Rewound(kept) => (end.max(kept), Fitness::Unfit),
            Contents::Blank => (end, Fitness::Blank),
        };
        LeaveReport { position, fitness, run: self.run }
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
            (SupervisorRole::Closed(_), None) if id == founder => self.end(Task::InitDb, effects),
            (SupervisorRole::Closed(wal), Some(system)) if id == founder => {
                let timeline = wal.end().timeline + if self.is_created { 0 } else { FOUNDING_GAP };
                let (run, wanted_voters) = (self.run, voters.clone());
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
        (self.role, self.reader, effects.task) =
            (SupervisorRole::Reading, None, Some(Task::ReadWal));
    }

    fn end(&mut self, task: Task, effects: &mut Effects) {
        (self.role, self.reader, effects.task) = (SupervisorRole::Ending, None, Some(task));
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
