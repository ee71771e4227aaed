//! The failover protocol of one server during one *run* (one start of PostgreSQL). It does no I/O:
//! the *driver* passes each [`Input`] in, and carries out the [`Effects`].
//!
//! Each run begins as a standby whose *gate* (replication proxy) is closed, and finds the end of
//! its WAL. If it hears the primary's *pulses* (heartbeats), it follows, after a rewind or base
//! backup if necessary. If the primary is silent, it *leaves*: it closes the gate, and reports the
//! end of its WAL to the failover state machine. That machine appoints the next primary, which
//! begins an *epoch*. A server's *statements* to the machine (`Leave`, `Follow`, `Quorum`) each use
//! up a numbered *ticket*, so a late one has no effect.
//!
//! The *voters* are the servers that count for commits. By answering a pulse, a standby promises
//! not to leave for `failover_after_ms`. Enough such promises are the primary's *lease*, without
//! which it refuses clients. A *read lease* is something else: the primary grants it to a standby
//! for *fresh* (linearizable) reads, and commits then wait for that standby's replay.

use pgraft_failover::{
    Cluster, Command, Epoch, Era, Fitness, LeaveReport, Lsn, OperationStage, Position, ServerId,
    Statement, Ticket, Timeline,
};

use crate::health::HealthProblems;
use crate::interface::{
    Contents, Effects, Gate, Input, Pulse, PulseReply, RunStart, SupervisorConfig, Task, WalDamage,
};
use crate::primary::Primary;
use crate::reads::{LeaseRequest, StandbyLease};
use crate::switchover::Switchover;
use crate::wal::WalHistory;

/// A command that has had no effect for this time is sent again.
pub const RESEND_MS: u32 = 500;
/// A bootstrap from an existing data directory skips this number of timelines. One of its former
/// standbys may have used the next number, from the same position.
const BOOTSTRAP_TIMELINE_GAP: u32 = 9;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum SupervisorRole {
    /// The gate is closed, and the driver reads the WAL.
    ReadingWal,
    /// The gate is closed, and the WAL does not change.
    Closed(WalHistory),
    /// The gate is open. The server has caught up when it has flushed this position; then `None`.
    Following(Option<Position>),
    /// The machine has appointed this run, and the driver promotes PostgreSQL.
    Promoting,
    Primary(Primary),
    /// A task runs after which this supervisor is replaced.
    Ending,
}

/// The last command to the machine, which is not repeated for a while.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SentCommand {
    command: Command,
    resend_in_ms: u32,
}

/// The decisions for one run of one PostgreSQL server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Supervisor {
    config: SupervisorConfig,
    run: u64,
    /// PostgreSQL's system identifier, or `None` without a usable data directory.
    system_id: Option<u64>,
    /// Whether the data directory has all commits that this server has confirmed. A `Blank` one may
    /// have lost some, and does not count in a failover until it has caught up.
    contents: Contents,
    /// The damage that the last replay has found in the WAL, until the server has caught up.
    damage: Option<WalDamage>,
    /// Whether `initdb` has just made the data directory.
    is_created: bool,
    /// Where the data directory becomes consistent after a rewind or a base backup.
    consistent_at: Position,
    health: HealthProblems,
    /// The last known state of the machine; `None` before the bootstrap.
    cluster: Option<Cluster>,
    role: SupervisorRole,
    switchover: Switchover,
    /// Whether the primary has *resigned* (announced that it has stopped serving for good), and
    /// this server waits for its turn to leave.
    primary_has_resigned: bool,
    /// Whether clients may read on this standby. They must see no commit that a failover can undo.
    is_readable: bool,
    /// The read lease of a standby that serves linearizable reads, while its gate is open.
    standby_lease: Option<StandbyLease>,
    /// How long the read leases that an earlier run has granted can still last.
    read_lease_ms: u32,
    /// The time since the last sign of life of the primary, up to `failover_after_ms`.
    silence_ms: u32,
    /// The last pulse in this epoch, while the gate is closed and the primary is not silent.
    pulse: Option<Pulse>,
    /// The highest ticket that a statement on its way can have, also one of an earlier run.
    last_ticket: Ticket,
    sent: Option<SentCommand>,
}

impl Supervisor {
    /// Begins a run. The primary's silence is counted from now, because the previous run may just
    /// have answered a pulse, and its promise still holds.
    pub fn start(config: SupervisorConfig, start: RunStart) -> (Supervisor, Effects) {
        let RunStart {
            run,
            system_id,
            contents,
            is_created,
            consistent_at,
            read_lease_ms,
            cluster,
        } = start;
        let is_lost = system_id.is_none() && contents == Contents::Complete;
        let contents = if is_lost { Contents::Blank } else { contents };
        let last_ticket = cluster.as_ref().map(|it| it.ticket(config.id)).unwrap_or_default();
        let role = if system_id.is_some() {
            SupervisorRole::ReadingWal
        } else {
            SupervisorRole::Closed(WalHistory::default())
        };
        let effects = Effects { task: system_id.map(|_| Task::ReadWal), ..Effects::default() };
        let mut supervisor = Supervisor {
            config,
            run,
            system_id,
            contents,
            damage: None,
            is_created,
            consistent_at,
            health: HealthProblems::default(),
            cluster,
            role,
            switchover: Switchover::Unasked,
            primary_has_resigned: false,
            is_readable: false,
            standby_lease: None,
            read_lease_ms,
            silence_ms: 0,
            pulse: None,
            last_ticket,
            sent: None,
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
            (Input::WalRead(wal), SupervisorRole::ReadingWal, _) => {
                (self.role, self.damage) = (SupervisorRole::Closed(wal), None);
            }
            (Input::WalDamaged(wal, damage), SupervisorRole::ReadingWal, _) => {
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
                self.switchover = Switchover::Sending { end: primary.pulse.wal.end(), age_ms: 0 };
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
            (Input::Flushed(_, position), SupervisorRole::Following(catch_up_to), _) => {
                *catch_up_to = catch_up_to.filter(|target| *target > position);
                self.silence_ms = 0;
            }
            (
                Input::PulseAnswered { from, age_ms, answer },
                SupervisorRole::Primary(primary),
                Some(cluster),
            ) if answer.epoch == cluster.epoch => {
                primary.on_pulse_reply(cluster, from, age_ms, answer.caught_up);
            }
            (Input::Pulse(pulse), ..) if is_pulse => {
                (self.pulse, self.silence_ms) = (Some(pulse), 0);
            }
            (Input::Promoting(epoch), _, Some(it)) if epoch == it.epoch => self.silence_ms = 0,
            (Input::Resigned(epoch), _, Some(it)) if epoch == it.epoch => {
                self.primary_has_resigned = true
            }
            (Input::Health(problems), ..) => self.health = problems,
            (input, ..) => self.on_fresh_reads_input(&input, &mut effects),
        }
        let mut effects = self.advance(effects);
        if let (SupervisorRole::Following(catch_up_to), Some(cluster)) = (&self.role, &self.cluster)
        {
            let stores = !self.health.stores_nothing;
            // With two voters, a standby that cannot store WAL stays silent, so that the primary
            // goes on alone. With more, it answers, because the primary could otherwise lose its
            // lease.
            let answers = is_pulse && (stores || cluster.rule.voters.len() != 2);
            let caught_up = catch_up_to.is_none() && stores;
            effects.pulse_reply = answers.then_some(PulseReply { epoch: cluster.epoch, caught_up });
            self.pulse = None;
        }
        effects
    }

    /// Handles the inputs about read leases, with which a standby serves linearizable reads.
    fn on_fresh_reads_input(&mut self, input: &Input, effects: &mut Effects) {
        let Some(cluster) = &self.cluster else { return };
        match (input, &mut self.role) {
            (Input::Replayed(id, lsn), SupervisorRole::Primary(primary)) => {
                primary.read_leases.on_replayed(*id, *lsn)
            }
            (Input::LeaseRequested(holder, request), SupervisorRole::Primary(primary)) => {
                let may_grant = self.switchover != Switchover::Stopping;
                effects.lease_grant =
                    Some(primary.on_lease_request(cluster, *holder, *request, may_grant));
            }
            (Input::Replayed(_, lsn), SupervisorRole::Following(None)) => {
                self.standby_lease.get_or_insert_default().on_replayed(*lsn);
            }
            (Input::RequestingLease { at, declines_lease }, _) => {
                // With a lease, each commit would wait for the other site.
                let declines = *declines_lease || cluster.is_remote_standby(self.config.id);
                self.standby_lease.iter_mut().for_each(|lease| lease.on_request(*at, declines));
            }
            (Input::LeaseGranted { grant, age_ms }, _) if grant.epoch == cluster.epoch => {
                self.standby_lease.iter_mut().for_each(|lease| lease.on_grant(*grant, *age_ms));
            }
            (Input::Suspended, _) => {
                self.standby_lease.iter_mut().for_each(StandbyLease::fall_behind)
            }
            (Input::FreshReadsOff, _) => self.standby_lease = None,
            // The input belongs to an earlier role or to another epoch.
            _ => {}
        }
    }

    /// On a standby with fresh reads: its next request for a read lease.
    pub fn lease_request(&self) -> LeaseRequest {
        self.standby_lease.as_ref().map(StandbyLease::request).unwrap_or_default()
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

    /// Whether this standby keeps its gate open although the primary is silent.
    pub(crate) fn waits_to_leave(&self) -> bool {
        matches!(self.role, SupervisorRole::Following(_))
            && self.cluster.iter().any(|it| self.is_primary_silent(it))
    }

    /// Whether the primary has been silent for `failover_after_ms`. While the operator has paused
    /// failovers, silence counts only during a switchover.
    fn is_primary_silent(&self, cluster: &Cluster) -> bool {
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
        self.standby_lease.iter_mut().for_each(|lease| lease.on_elapsed(ms));
        let sent = self.sent.take().filter(|sent| sent.resend_in_ms > ms);
        self.sent = sent.map(|sent| SentCommand { resend_in_ms: sent.resend_in_ms - ms, ..sent });
        match (&mut self.role, &self.cluster) {
            (SupervisorRole::Primary(primary), _) => primary.on_elapsed(ms),
            (_, Some(Cluster { failover_after_ms, .. })) => {
                self.silence_ms = self.silence_ms.saturating_add(ms).min(*failover_after_ms);
                if self.silence_ms == *failover_after_ms {
                    self.pulse = None;
                }
            }
            (_, None) => {}
        }
    }

    /// Takes a new state of the machine. A new epoch ends all replication of the old one, and a new
    /// era (another database, after a restore or an upgrade) ends the run.
    fn on_observed(&mut self, cluster: Cluster, effects: &mut Effects) {
        assert!(self.epoch() <= Some(cluster.epoch), "the epoch went back to {}", cluster.epoch);
        if self.epoch() != Some(cluster.epoch) {
            self.pulse = None;
            self.silence_ms = 0;
            self.sent = None;
            self.primary_has_resigned = false;
            let era = self.cluster.as_ref().map_or(Era(0), |it| it.eras.current.number);
            match self.role {
                _ if era != cluster.eras.current.number => self.end_run(Task::Restart, effects),
                SupervisorRole::Following(_) => self.close_gate(effects),
                SupervisorRole::Promoting | SupervisorRole::Primary(_) => {
                    self.end_run(Task::Restart, effects)
                }
                SupervisorRole::ReadingWal | SupervisorRole::Closed(_) | SupervisorRole::Ending => {
                }
            }
        }
        self.cluster = Some(cluster);
    }

    /// Does what the role and the state of the machine now require.
    fn advance(&mut self, mut effects: Effects) -> Effects {
        let Some(cluster) = self.cluster.take() else {
            self.bootstrap(&mut effects);
            return effects;
        };
        self.leave_after_resignation(&cluster);
        let HealthProblems { cannot_lead, cannot_release_commits, hangs, cannot_leave, .. } =
            self.health;
        let is_foreign = self.system_id.is_some_and(|system| system != cluster.system_id);
        // A primary that has left serves no clients, so no standby need wait for its lease to end.
        let primary_has_left = cluster.leave_report(cluster.primary).is_some();
        let must_leave = self.is_primary_silent(&cluster) || primary_has_left;
        match &mut self.role {
            SupervisorRole::Ending => {}
            _ if is_foreign => self.end_run(Task::RefuseForeignDirectory, &mut effects),
            SupervisorRole::ReadingWal | SupervisorRole::Promoting => {}
            // A standby cannot leave while it has WAL to replay, or reaches no Raft majority. It
            // could not reopen its gate either, so it keeps it open in case the primary returns.
            SupervisorRole::Following(_) if cannot_leave && !primary_has_left => {}
            SupervisorRole::Following(_) if must_leave => self.close_gate(&mut effects),
            SupervisorRole::Following(_) => {}
            SupervisorRole::Closed(wal) => {
                let wal = wal.clone();
                self.advance_closed(&cluster, &wal, must_leave, &mut effects);
            }
            // A primary restarts, and so leaves, if it cannot acknowledge commits, or if it lacks
            // something that a primary needs and too few standbys store its WAL.
            SupervisorRole::Primary(primary)
                if cannot_release_commits || (cannot_lead && !primary.is_followed(&cluster)) =>
            {
                self.end_run(Task::Restart, &mut effects);
            }
            SupervisorRole::Primary(primary) => {
                // A primary that hangs keeps the quorum rule. If it made itself the only voter, no
                // standby could replace it.
                let wanted_rule = primary.advance(&cluster);
                let rule = if hangs { None } else { wanted_rule };
                effects.gate = Gate::Lead { epoch: cluster.epoch };
                effects.lease_ms = primary.lease_ms(&cluster);
                effects.read_lease_ms = Some(primary.read_leases.longest_ms());
                effects.confirmed = primary.released(&cluster);
                effects.task = self.switchover.advance(primary, &cluster).or(effects.task);
                if let Some(rule) = rule {
                    self.send_statement(&cluster, Statement::Quorum(rule), &mut effects);
                } else if self.switchover.has_failed(&cluster) {
                    self.send(Command::Switch { epoch: cluster.epoch, to: None }, &mut effects);
                }
            }
        }
        if let SupervisorRole::Following(catch_up_to) = self.role {
            effects.gate = Gate::Follow { primary: cluster.primary, epoch: cluster.epoch };
            if catch_up_to.is_none() {
                self.damage = None;
                self.store_contents(Contents::Complete, &mut effects);
            }
            // Once a quorum has a record of the primary's timeline, that timeline is *established*:
            // no failover can lose the WAL with which it began.
            let is_established = self.pulse.as_ref().is_some_and(|pulse| pulse.is_established);
            self.is_readable |= is_established || catch_up_to.is_none();
        }
        self.is_readable &=
            !matches!(self.role, SupervisorRole::Promoting | SupervisorRole::Ending);
        // A restored or upgraded database can still be given up while it waits for its quorum, so
        // no client may read it yet.
        effects.is_readable =
            self.is_readable && cluster.eras.stage() != Some(OperationStage::AwaitingQuorum);
        effects.fresh_ms = self.standby_lease.as_ref().map_or(0, StandbyLease::fresh_ms);
        effects.fresh_as_of = self.standby_lease.as_ref().map_or(0, |lease| lease.covered);
        effects.assert_consistent();
        self.cluster = Some(cluster);
        effects
    }

    /// Treats a primary that has resigned as silent. The successor of a switchover leaves first,
    /// because another server could otherwise be appointed.
    fn leave_after_resignation(&mut self, cluster: &Cluster) {
        let is_turn = |id| id == self.config.id || cluster.leave_report(id).is_some();
        if self.primary_has_resigned && cluster.successor.is_none_or(is_turn) {
            self.primary_has_resigned = false;
            self.pulse = None;
            self.silence_ms = cluster.failover_after_ms;
        }
    }

    /// With a closed gate and a known end of the WAL: promotes, leaves, resyncs or follows.
    fn advance_closed(
        &mut self,
        cluster: &Cluster,
        wal: &WalHistory,
        must_leave: bool,
        effects: &mut Effects,
    ) {
        let id = self.config.id;
        // An appointment holds for one run. A primary that has restarted must leave like the
        // others.
        if (cluster.primary, cluster.run) == (id, self.run) {
            self.damage = None;
            self.store_contents(Contents::Complete, effects);
            self.role = SupervisorRole::Promoting;
            effects.task = Some(Task::Promote(cluster.timeline));
            return;
        }
        if must_leave || cluster.primary == id {
            let left = self.leave_report_at(wal.end());
            // The primary's `leave` lets the others go on at once, so its read leases must be over.
            let may_leave = cluster.primary != id || self.read_lease_ms == 0;
            if cluster.leave_report(id) != Some(left) && may_leave {
                self.send_statement(cluster, Statement::Leave(left), effects);
            }
            return;
        }
        let Some(pulse) = &self.pulse else { return };
        let shared = wal.shared_with(&pulse.wal);
        let end = pulse.wal.end();
        // The WAL that the data directory still lacks to become consistent, if any.
        let needed = Some(self.consistent_at).filter(|needed| needed.lsn > wal.end().lsn);
        let first_timeline = crate::take_over::first_timeline(cluster).unwrap_or(Timeline(0));
        let is_other_timeline = wal.end().timeline != end.timeline;
        // Whether some WAL was written outside of the cluster. A rewind would silently remove it.
        let is_from_outside = wal.is_from_outside(&pulse.wal, first_timeline);
        if self.damage.is_some() && (is_other_timeline || is_from_outside) {
            // The tables can have changes from the damaged WAL, which `pg_rewind` would not find.
            self.end_run(Task::BaseBackup(cluster.primary), effects);
        } else if is_from_outside {
            self.end_run(Task::RefuseForeignWal, effects);
        } else if self.system_id.is_none() || needed.is_some_and(|it| !pulse.wal.leads_to(it)) {
            self.end_run(Task::BaseBackup(cluster.primary), effects);
        } else if shared != wal.end() && is_other_timeline {
            // `pg_rewind` sees the primary's new timeline only after a checkpoint.
            if pulse.checkpointed {
                self.begin_rewind(shared, effects);
                self.end_run(Task::Rewind(cluster.primary), effects);
            }
        } else if self.damage == Some(WalDamage::Unbounded) && self.contents != Contents::Blank {
            // It is unknown how much confirmed WAL is lost. That is stored before any WAL arrives,
            // because a partial repair would hide the damage from the next replay.
            self.store_contents(Contents::Blank, effects);
        } else if cluster.ticket(id) > self.last_ticket && cluster.leave_report(id).is_none() {
            // No `leave` is in effect or on its way, so the gate may open. Reads stop if records of
            // earlier timelines will arrive first, because a later primary may lack them.
            let WalHistory(timeline_ends) = &pulse.wal;
            let last_fork = timeline_ends.iter().rev().nth(1);
            self.is_readable &= last_fork.is_none_or(|fork| *fork <= wal.end());
            // To be consistent, it can need WAL that the primary has not flushed yet.
            let target = needed.map_or(end, |needed| needed.max(end));
            self.role = SupervisorRole::Following((target > wal.end()).then_some(target));
        } else {
            // This withdraws a `Leave`, and uses up the ticket of any that is still on its way.
            // When the machine shows the next ticket, the branch above opens the gate.
            self.send_statement(cluster, Statement::Follow, effects);
        }
    }

    /// What this server reports when it leaves, if its readable WAL ends at `end`.
    /// The position must cover all that it has ever confirmed, also if damage or a rewind has
    /// removed it. An `Unfit` server counts with its position, but is not fit for promotion.
    fn leave_report_at(&self, end: Position) -> LeaveReport {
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

    /// Records that the server counts with its WAL up to `shared` during a rewind. The later WAL
    /// contains no acknowledged commit, because the primary lacks it.
    fn begin_rewind(&mut self, shared: Position, effects: &mut Effects) {
        match self.contents {
            Contents::Complete => self.store_contents(Contents::Rewound(shared), effects),
            Contents::Rewound(kept) => {
                self.store_contents(Contents::Rewound(kept.max(shared)), effects)
            }
            Contents::Blank => {}
        }
    }

    /// On the founder (the first primary): runs `initdb` if necessary, then creates the cluster.
    fn bootstrap(&mut self, effects: &mut Effects) {
        let SupervisorConfig { id, founder, ref voters, failover_after_ms } = self.config;
        match (&self.role, self.system_id) {
            (SupervisorRole::Closed(_), None) if id == founder => {
                self.end_run(Task::InitDb, effects)
            }
            (SupervisorRole::Closed(wal), Some(system)) if id == founder => {
                let timeline =
                    wal.end().timeline + if self.is_created { 0 } else { BOOTSTRAP_TIMELINE_GAP };
                let run = self.run;
                let wanted_voters = voters.clone();
                self.store_contents(Contents::Complete, effects);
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

    fn close_gate(&mut self, effects: &mut Effects) {
        self.role = SupervisorRole::ReadingWal;
        self.standby_lease = None;
        effects.task = Some(Task::ReadWal);
    }

    fn end_run(&mut self, task: Task, effects: &mut Effects) {
        self.role = SupervisorRole::Ending;
        self.standby_lease = None;
        effects.task = Some(task);
    }

    fn store_contents(&mut self, contents: Contents, effects: &mut Effects) {
        if self.contents != contents {
            (self.contents, effects.contents) = (contents, Some(contents));
        }
    }

    fn send_statement(&mut self, cluster: &Cluster, statement: Statement, effects: &mut Effects) {
        let (from, ticket) = (self.config.id, cluster.ticket(self.config.id));
        self.last_ticket = ticket;
        self.send(Command::State { from, ticket, statement }, effects);
    }

    /// Sends a command to the machine, unless it repeats the last one within [`RESEND_MS`].
    fn send(&mut self, command: Command, effects: &mut Effects) {
        if self.sent.as_ref().is_none_or(|sent| sent.command != command) {
            self.sent = Some(SentCommand { command: command.clone(), resend_in_ms: RESEND_MS });
            effects.command = Some(command);
        }
    }
}
