//! The state of a model of the failover, and the actions that change it. A [`World`] has the
//! servers, the failover state machine, which stands for the Raft log, and what each primary has
//! acknowledged. A [`Scope`] limits the actions.
//!
//! Each server runs the real supervisor, which implements the protocol, and sets its gate
//! (replication proxy). A pulse is the primary's heartbeat, an epoch is one choice of a primary,
//! and a *copy* is an asynchronous standby. A *blank* server may have lost commits. An era is one
//! database of the cluster; a restore or a major upgrade begins the next.
//!
//! `cluster` is the state of the machine. Its *rule* names the *voters* (the primary and its
//! synchronous standbys), and how many `standbys` must confirm a commit. For a failover, servers
//! *leave* the primary: each sends the machine a *statement* with the end of its WAL. A statement
//! needs its sender's current *ticket*, and uses it up, so that a late one is refused.
//!
//! The *line* is the network between two sites. A *walk* is a random search, in contrast to an
//! exhaustive one.

mod line;

use std::collections::BTreeMap;

use pgraft_failover::{
    Cluster, Command, Epoch, Lsn, OperationStage, QuorumRule, ServerId, Statement, decide,
};
use pgraft_model_postgres::Record;
use pgraft_supervisor::{Contents, Gate, HealthProblems, Input, Supervisor};

pub(super) use self::line::{Knowledge, Line, SiteAction, Sites};
use super::planted_bug::PlantedBug;
use super::server::{Release, Server};

pub(super) const FAILOVER_AFTER_MS: u32 = 2_000;
/// The content of the first commit record. A promotion's record has the id of its server instead.
pub(super) const FIRST_COMMIT: u64 = 100;

/// What may happen in a model. Server 0 is the founder, which bootstraps the cluster.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    pub(super) servers: u64,
    /// The first servers are voters, and the others are copies.
    pub(super) voters: u64,
    /// Whether the model begins with empty disks instead of a running cluster.
    pub(super) from_empty: bool,
    /// Whether it begins after two failovers, whose primaries have different WAL.
    pub(super) begins_forked: bool,
    pub(super) budget: Budget,
    /// What the operator does, in this order.
    pub(super) orders: Vec<Command>,
    /// The commands that are applied before the search, to bring an *operation* (a point-in-time
    /// restore or a major upgrade) to the stage in which the primary must stop.
    pub(super) operation: Vec<Command>,
    /// Whether that operation is complete, and the machine has just undone it.
    pub(super) begins_undone: bool,
    /// Whether servers can become unable to start while the operation waits for that stop.
    pub(super) breaks: bool,
    /// Whether a fault of a disk damages a record, instead of setting the disk back.
    pub(super) damages: bool,
    /// For random walks: every task takes a step of its own, servers can see old states of the
    /// machine, and a server can be cut off for many steps.
    pub(super) is_walk: bool,
    /// Whether the operator *releases* the founder: ends the cluster, and makes that server an
    /// ordinary PostgreSQL server.
    pub(super) releases: bool,
    /// The standbys with fresh reads, which must show every acknowledged commit.
    pub(super) readers: Vec<ServerId>,
    /// Whether the `readers` take no read lease, during which commits would wait for their replay.
    /// They then ask the primary how far they must replay, as with Raft's read index.
    pub(super) declines_lease: bool,
    pub(super) sites: Option<Sites>,
    pub(super) checks_progress: bool,
    pub(super) bug: Option<PlantedBug>,
}

/// How often each of these may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) commits: u8,
    pub(super) silences: u8,
    pub(super) restarts: u8,
    /// Faults of a disk: it is set back, damaged, wiped or not mounted.
    pub(super) restores: u8,
}

/// How a server goes down. A power cut also loses the newest stored flush position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Crash {
    Kill,
    PowerCut,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// A client commits on this primary, and waits.
    Commit(ServerId),
    /// The client cancels its wait, and its commit is acknowledged. Only a planted bug allows this.
    Cancel(ServerId),
    /// A standby gets one record, and confirms it.
    Stream(ServerId),
    /// A standby with fresh reads replays its WAL.
    Replay(ServerId),
    RequestReadLease(ServerId),
    /// A pulse goes from the first server to the second.
    Pulse(ServerId, ServerId),
    /// The time `failover_after_ms` passes.
    Silence,
    /// A command takes effect in the log.
    Apply(Command),
    /// The operator's next command takes effect.
    Order,
    /// The next step of the release of a primary.
    Release(ServerId),
    /// The primary stops for a restore or an upgrade.
    StopForEra(ServerId),
    /// The first primary of the new era gives up waiting for standbys, so the former era returns.
    GiveUpEra,
    /// PostgreSQL ends, and does not start again until the operation has replaced its files.
    Break(ServerId),
    /// A broken server reports that it is blank, or starts with the other database.
    Retry(ServerId),
    /// A server starts before its disk is mounted.
    Unmount(ServerId),
    Mount(ServerId),
    /// A standby learns that its primary has stopped, and does not wait for the silence.
    HearResignation(ServerId, Epoch),
    /// The health of a server changes.
    SetHealth(ServerId, HealthProblems),
    /// A server reads the machine, but does not act on it yet.
    Fetch(ServerId),
    /// A server acts on the state that it has fetched, or else on the newest one.
    Observe(ServerId),
    /// The task of a server is done.
    Finish(ServerId),
    Restart(ServerId),
    /// One server's disk is set back: it restarts without its last record. The era stays the same.
    Restore(ServerId),
    /// A server crashes, and restarts with a damaged record.
    Damage(ServerId, Crash),
    /// A server is restarted with empty disks.
    Wipe(ServerId),
    /// A server is cut off from the others and from the log, or nobody is.
    Isolate(Option<ServerId>),
    Site(SiteAction),
}

/// What the primary of an epoch began with, and what it has acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct EpochInfo {
    pub(super) began_with: Vec<Record>,
    pub(super) acknowledged: Vec<Record>,
    /// The longest WAL that clients could read on a standby before it was acknowledged. Every later
    /// primary must begin with these records. `note_shown` says which standbys count.
    pub(super) shown: Vec<Record>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) cluster: Option<Cluster>,
    /// Commands on their way to the log.
    pub(super) commands: Vec<Command>,
    pub(super) epochs: BTreeMap<Epoch, EpochInfo>,
    pub(super) budget: Budget,
    pub(super) orders_done: usize,
    pub(super) isolated: Option<ServerId>,
    pub(super) line: Line,
    /// The last epoch whose primary has stopped for a switchover or a release.
    pub(super) handed_over: Option<Epoch>,
    pub(super) servers: Vec<Server>,
}

impl World {
    pub(super) fn new(scope: &Scope) -> World {
        let mut world = World {
            cluster: None,
            commands: Vec::new(),
            epochs: BTreeMap::new(),
            budget: scope.budget,
            orders_done: 0,
            isolated: None,
            line: Line::default(),
            handed_over: None,
            servers: (0..scope.servers).map(|_| Server::default()).collect(),
        };
        (0..scope.servers).for_each(|id| world.start(scope, id));
        world
    }

    pub(super) fn server(&self, id: ServerId) -> &Server {
        &self.servers[usize::try_from(id).expect("few servers")]
    }

    pub(super) fn server_mut(&mut self, id: ServerId) -> &mut Server {
        &mut self.servers[usize::try_from(id).expect("few servers")]
    }

    /// The steps that happen by themselves when nothing fails.
    pub(super) fn fair_actions(&self, actions: &mut Vec<Action>) {
        let is_connected = |id| self.isolated != Some(id);
        let commands = self.commands.iter().filter(|command| is_connected(sender(command)));
        // While the line is cut, only commands from the site with the Raft majority arrive. A
        // `Switch` names no sender, so the primary's site decides.
        let commands = commands.filter(|command| match (command, &self.cluster) {
            (Command::Switch { .. }, Some(cluster)) => self.line.reaches_log(cluster.primary),
            _ => self.line.reaches_log(sender(command)),
        });
        actions.extend(commands.cloned().map(Action::Apply));
        if self.next_vote().is_some() {
            actions.push(Action::Site(SiteAction::Vote));
        }
        for (id, server) in (0..).zip(&self.servers) {
            if server.task.is_some() {
                actions.push(Action::Finish(id));
            }
            if server.unmounted.is_some() {
                actions.push(Action::Mount(id));
            }
            if !is_connected(id) {
                continue;
            }
            if self.line.reaches_log(id) {
                actions.push(Action::Observe(id));
            }
            if server.broken_ms.is_some() {
                actions.push(Action::Retry(id));
            }
            match server.gate {
                Gate::Follow { primary, .. }
                    if is_connected(primary) && self.line.connects(id, primary) =>
                {
                    actions.push(Action::Stream(id));
                }
                Gate::Lead { .. } => {
                    if self.stage() == Some(OperationStage::StopPrimary) {
                        actions.push(Action::StopForEra(id));
                    }
                    let others = (0..self.servers.len() as u64).filter(|to| *to != id);
                    let others =
                        others.filter(|to| is_connected(*to) && self.line.connects(id, *to));
                    actions.extend(others.map(|to| Action::Pulse(id, to)));
                }
                Gate::Closed | Gate::Follow { .. } => {}
            }
        }
    }

    /// What clients, the operator and faults can do. `add` takes a condition, a weight and an
    /// action. A walk picks evenly from the list, so the action is repeated `weight` times.
    pub(super) fn other_actions(&self, scope: &Scope, actions: &mut Vec<Action>) {
        let Budget { commits, silences, restarts, restores } = self.budget;
        let mut add = |possible: bool, weight: usize, action| {
            let copies = if scope.is_walk { weight } else { 1 };
            actions.extend(std::iter::repeat_n(action, copies * usize::from(possible)));
        };
        add(silences > 0, 12, Action::Silence);
        add(self.orders_done < scope.orders.len() && self.cluster.is_some(), 2, Action::Order);
        add(self.stage() == Some(OperationStage::AwaitingQuorum), 4, Action::GiveUpEra);
        add(self.isolated.is_some(), 2, Action::Isolate(None));
        // One lost disk is repaired before the next one is lost.
        let is_blank = |server: &Server| server.contents.is_none() || server.unmounted.is_some();
        let may_restore = restores > 0 && (scope.from_empty || !self.servers.iter().any(is_blank));
        let is_whole = |it: &Server| it.lost.is_none() && it.contents == Some(Contents::Complete);
        let may_damage = scope.damages && restores > 0 && self.servers.iter().all(is_whole);
        let may_restore = may_restore && !scope.damages;
        // After one site has replaced the other, the servers in `gone` act in a separate world.
        for (id, server) in (0..).zip(&self.servers).filter(|(id, _)| !self.line.gone.contains(id))
        {
            match server.gate {
                Gate::Lead { epoch } => {
                    add(scope.releases && epoch == Epoch(1), 1, Action::Release(id))
                }
                Gate::Follow { primary, epoch } => {
                    // A primary must let its read leases expire before it says that it has stopped.
                    let may_resign = self.server(primary).granted_lease_ms == 0
                        || scope.bug == Some(PlantedBug::ResignedWithLoan);
                    add(
                        self.handed_over == Some(epoch) && may_resign,
                        4,
                        Action::HearResignation(id, epoch),
                    );
                    add(scope.readers.contains(&id), 40, Action::Replay(id));
                    add(
                        scope.readers.contains(&id) && self.isolated != Some(id),
                        60,
                        Action::RequestReadLease(id),
                    );
                }
                Gate::Closed => add(
                    matches!(server.release, Some(Release { is_complete: false, .. })),
                    1,
                    Action::Release(id),
                ),
            }
            let is_idle = server.data.is_some() && server.task.is_none();
            add(scope.is_walk && may_restore && is_idle, 1, Action::Unmount(id));
            // A transaction that began during the lease can commit after it.
            let leads = matches!(server.gate, Gate::Lead { .. });
            add(leads && commits > 0, 20, Action::Commit(id));
            add(leads && scope.bug == Some(PlantedBug::CancelAllowed), 1, Action::Cancel(id));
            add(scope.is_walk && server.fetched.is_none(), 4, Action::Fetch(id));
            add(scope.is_walk, 3, Action::Isolate(Some(id)));
            let well = HealthProblems::default();
            let ill = HealthProblems { hangs: leads, stores_nothing: !leads, ..well };
            add(scope.is_walk, 1, Action::SetHealth(id, ill));
            add(
                scope.is_walk,
                1,
                Action::SetHealth(id, HealthProblems { cannot_lead: true, ..well }),
            );
            add(
                scope.is_walk,
                1,
                Action::SetHealth(id, HealthProblems { cannot_leave: true, ..well }),
            );
            add(scope.is_walk, 6, Action::SetHealth(id, well));
            add(restarts > 0, 2, Action::Restart(id));
            add(restarts > 0 && self.can_break(scope, id), 40, Action::Break(id));
            // A fault must leave one record. A power cut removes two, and the others remove one.
            add(may_restore && server.records().len() > 1, 1, Action::Restore(id));
            add(may_damage && server.records().len() > 1, 4, Action::Damage(id, Crash::Kill));
            add(may_damage && server.records().len() > 2, 4, Action::Damage(id, Crash::PowerCut));
            add(may_restore && server.system().is_some(), 1, Action::Wipe(id));
        }
    }

    pub(super) fn act(&mut self, scope: &Scope, action: Action) {
        match action {
            Action::Commit(id) => self.commit(scope, id),
            Action::Cancel(id) => self.acknowledge(id, self.server(id).wal().end().lsn),
            Action::Stream(id) => self.stream(scope, id),
            Action::Replay(id) => self.server_mut(id).replayed = self.server(id).records().len(),
            Action::RequestReadLease(id) => self.request_read_lease(scope, id),
            Action::Pulse(from, to) => self.pulse(scope, from, to),
            Action::Silence => {
                self.budget.silences -= 1;
                self.advance_time(scope, FAILOVER_AFTER_MS);
            }
            Action::Apply(command) => self.apply(scope, command),
            Action::Order => self.order(scope),
            Action::Release(id) => self.release(scope, id),
            Action::StopForEra(id) => self.stop_for_era(scope, id),
            Action::GiveUpEra => self.give_up_era(scope),
            Action::Break(id) => self.break_down(id),
            Action::Retry(id) => self.retry_start(scope, id),
            Action::Unmount(id) => {
                self.budget.restores -= 1;
                self.remount(scope, id);
            }
            Action::Mount(id) if self.server(id).unmounted.is_none() => {}
            Action::Mount(id) => self.remount(scope, id),
            Action::HearResignation(id, epoch) => self.step(scope, id, Input::Resigned(epoch)),
            Action::SetHealth(id, problems) => self.step(scope, id, Input::Health(problems)),
            Action::Fetch(id) => self.server_mut(id).fetched = self.cluster.clone(),
            Action::Observe(id) => self.observe(scope, id),
            Action::Finish(id) => self.finish_task(scope, id),
            Action::Isolate(id) => self.isolated = id,
            Action::Site(action) => self.act_at_sites(scope, action),
            Action::Restart(id) => {
                self.budget.restarts -= 1;
                self.start(scope, id);
            }
            Action::Damage(id, crash) => {
                self.budget.restores -= 1;
                self.damage(scope, id, crash);
            }
            Action::Restore(id) | Action::Wipe(id) => {
                self.budget.restores -= 1;
                self.restore(scope, id, matches!(action, Action::Wipe(_)));
            }
        }
    }

    pub(super) fn advance_time(&mut self, scope: &Scope, ms: u32) {
        for id in 0..scope.servers {
            let server = self.server_mut(id);
            server.lease_ms = server.lease_ms.saturating_sub(ms);
            server.granted_lease_ms = server.granted_lease_ms.saturating_sub(ms);
            // The cap keeps the number of states finite.
            server.broken_ms = server.broken_ms.map(|it| (it + ms).min(3 * FAILOVER_AFTER_MS));
            self.step(scope, id, Input::Elapsed(ms));
        }
    }

    fn commit(&mut self, scope: &Scope, id: ServerId) {
        // Each commit gets a content of its own, so that diverged WAL differs.
        let content = FIRST_COMMIT + u64::from(scope.budget.commits - self.budget.commits);
        self.budget.commits -= 1;
        let server = self.server_mut(id);
        server.append(server.wal().end().timeline, content);
        self.step(scope, id, Input::Flushed(id, self.server(id).wal().end()));
    }

    /// Records that this primary has acknowledged its WAL up to `lsn`.
    pub(super) fn acknowledge(&mut self, id: ServerId, lsn: Lsn) {
        let server = self.server(id);
        let Gate::Lead { epoch } = server.gate else { panic!("server {id} is not the primary") };
        // In the model, an LSN is a number of records.
        let records: Vec<Record> = (0..lsn.0).zip(server.records()).map(|(_, it)| *it).collect();
        let acknowledged = &mut self.epochs.entry(epoch).or_default().acknowledged;
        if records.len() > acknowledged.len() {
            *acknowledged = records;
        }
    }

    /// All records that any primary has acknowledged.
    pub(super) fn acknowledged(&self) -> &[Record] {
        let all = self.epochs.values().map(|epoch| epoch.acknowledged.as_slice());
        all.max_by_key(|records| records.len()).unwrap_or_default()
    }

    /// Records in `shown` the unacknowledged WAL that clients can read on this standby. Two kinds
    /// of standby promise that it will last. A voter among at most three servers forms a quorum
    /// with the primary. A copy with fresh reads gets only WAL that a quorum has; it is checked
    /// only in scopes without `orders`, where no role changes.
    pub(super) fn note_shown(&mut self, scope: &Scope, id: ServerId) {
        let server = self.server(id);
        let Gate::Follow { epoch, .. } = server.gate else { return };
        let is_voter = self.cluster.iter().any(|it| it.rule.voters.contains(&id));
        let shows_more =
            |it: &EpochInfo| server.records().len() > it.acknowledged.len().max(it.shown.len());
        let serves_fresh_reads = server.read_lease_ms > 0 || server.read_index > 0;
        let is_fresh_copy = serves_fresh_reads && !is_voter && scope.orders.is_empty();
        if (is_fresh_copy || (scope.servers <= 3 && is_voter))
            && server.is_readable
            && self.epochs.get(&epoch).is_some_and(shows_more)
        {
            self.epochs.entry(epoch).or_default().shown = server.records().to_vec();
        }
    }

    fn stream(&mut self, scope: &Scope, id: ServerId) {
        let Gate::Follow { primary, epoch } = self.server(id).gate else { return };
        if self.server(primary).gate != (Gate::Lead { epoch }) {
            return;
        }
        let source = self.server(primary).data.as_ref();
        let end = self.server(id).wal().end();
        let next = source.and_then(|data| data.after(end).first().copied());
        let may_send =
            self.server(primary).supervisor.iter().all(|it| it.may_send(id, end.lsn + 1));
        let is_sent = may_send || scope.bug == Some(PlantedBug::CopyAhead);
        let next = if is_sent { next } else { None };
        if let Some(record) = next {
            self.server_mut(id).append(record.timeline, record.content);
        }
        let flushed = Input::Flushed(id, self.server(id).wal().end());
        self.step(scope, primary, flushed.clone());
        if next.is_some() {
            self.step(scope, id, flushed);
        }
    }

    fn pulse(&mut self, scope: &Scope, from: ServerId, to: ServerId) {
        let Some(pulse) = self.server(from).supervisor.as_ref().and_then(Supervisor::pulse) else {
            return;
        };
        let pulse = Input::Pulse(pulse.clone());
        let effects = self.step_supervisor(to, pulse);
        let answer = effects.pulse_reply;
        self.carry_out(scope, to, effects);
        if let Some(answer) = answer {
            self.step(scope, from, Input::PulseAnswered { from: to, age_ms: 0, answer });
        }
    }

    /// Applies a command with the real machine. A planted bug falsifies its input.
    pub(super) fn apply(&mut self, scope: &Scope, mut command: Command) {
        self.commands.retain(|other| *other != command);
        let mut before = self.cluster.clone();
        let mut extra_standbys = 0;
        if let (Command::State { from, ticket, statement }, Some(cluster)) =
            (&mut command, &mut before)
        {
            match (scope.bug, statement) {
                // A ticket lets the machine refuse a late statement. This makes each look new.
                (Some(PlantedBug::TicketIgnored), _) => {
                    ticket.number = cluster.ticket(*from).number
                }
                // A server leaves a lost primary by stating its LSN. This reverses their order.
                (Some(PlantedBug::SecondBest), Statement::Leave(left)) => {
                    left.position.lsn = Lsn::MAX - left.position.lsn.0;
                }
                // If commits seem to be on one more standby, one voter fewer must leave.
                (Some(PlantedBug::TooFewLeft), Statement::Leave(_)) => extra_standbys = 1,
                _ => {}
            }
            cluster.rule.standbys += extra_standbys;
        }
        let Ok(mut after) = decide(before, command) else { return };
        after.rule.standbys -= extra_standbys;
        // Commands that would now be refused are dropped, so that fewer states differ.
        self.commands.retain(|other| match other {
            Command::State { .. } if scope.bug == Some(PlantedBug::TicketIgnored) => true,
            Command::State { from, ticket, .. } => *ticket == after.ticket(*from),
            Command::Era(..) => after.eras.stage() == Some(OperationStage::StopPrimary),
            _ => false,
        });
        self.cluster = Some(after);
    }

    fn order(&mut self, scope: &Scope) {
        self.orders_done += 1;
        self.apply(scope, scope.orders[self.orders_done - 1].clone());
        if let (Some(PlantedBug::RuleChangedAtOnce), Some(cluster)) = (scope.bug, &mut self.cluster)
        {
            cluster.rule = QuorumRule::majority(cluster.wanted_voters.clone());
        }
    }

    fn observe(&mut self, scope: &Scope, id: ServerId) {
        let fetched = self.server_mut(id).fetched.take();
        let Some(mut cluster) = fetched.or_else(|| self.cluster.clone()) else { return };
        // With this bug, a primary takes the timeline after its own, not the assigned one.
        if scope.bug == Some(PlantedBug::OwnTimeline) && cluster.primary == id {
            let server = self.server(id);
            let is_promoted = matches!(server.gate, Gate::Lead { .. });
            cluster.timeline = server.wal().end().timeline + u32::from(!is_promoted);
        }
        if scope.bug == Some(PlantedBug::FounderOpensAlone) {
            cluster.eras.operation = None;
        }
        self.step(scope, id, Input::Observed(cluster));
    }
}

/// The server that has sent a statement about itself. All other commands count as from server 0.
pub(super) fn sender(command: &Command) -> ServerId {
    match command {
        Command::State { from, .. } => *from,
        _ => 0,
    }
}
