//! The driver: the main loop of a node. It passes each event to the replica as an input, and
//! carries out the effects that the replica returns. Effects go to the log writer, the applier, the
//! transport or a waiting request. The Raft algorithm is in the replica, not in the driver.

mod batch;
mod commit_notices;
mod duties;
mod leader_watch;
mod lease;
mod log_clock;
mod members;
pub mod status;
mod ticker;
mod waiters;

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use pgraft_host::Applied;
use pgraft_membership::Member;
use pgraft_replica::{
    Committed, Effects, Index, Input, Message, MessageKind, NodeId, Persist, Proposal, Refusal,
    Replica, Role, RoleChange, Stop, Ticket,
};
use pgraft_transport::{AnyNet, ConnectionRefusal, NetworkEvent, Transport};
use pgraft_watch as watch;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Duration, Instant, sleep_until};

use crate::clients::gateway::{Gateway, Leadership};
use crate::consensus::log_writer::{LogJob, LogWriter};
use crate::consensus::{DriverEvent, DriverRequest};
use crate::environment::{Environment, Observer};
use crate::machines::MEMBERSHIP;
use crate::state::ApplierReport;
use crate::state::applier::{ApplyJob, ApplyWorker};
use crate::state::checkpointer::CheckpointWorker;
use crate::state::readers::Readers;
use crate::state::snapshots::{ReportTo, Snapshots};

use batch::Batch;
use commit_notices::CommitNotices;
use duties::Duties;
use leader_watch::LeaderWatch;
use lease::Lease;
use log_clock::LogClock;
use status::{Counts, Status, StatusSink};
use ticker::{TICKS_PER_STEP, Ticker};
use waiters::Waiter;

/// Maximum number of network events, and of other events, that are handled in one turn. The
/// commands of one turn are packed into as few log entries as possible.
const TURN_EVENTS_MAX: usize = 1024;
/// Ticks between two publications of the status. A change of role is published at once.
const PUBLISH_TICKS: u64 = 4;
/// Ticks between two checks for duties of the leader.
const DUTY_TICKS: u64 = 10;
/// Ticks between two checks whether this node can connect to the leader.
const LEADER_CHECK_TICKS: u64 = 500;

/// Reason why the driver ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The node was asked to stop.
    Stopped,
    /// This node is not a member any more. Starting it again does not help.
    Removed,
    /// A fault of this node. Starting it again may help.
    Failed(String),
}

/// The components that a driver uses.
pub(crate) struct Parts {
    pub(crate) env: Arc<dyn Environment>,
    pub(crate) replica: Replica,
    pub(crate) transport: Transport<AnyNet>,
    pub(crate) net: mpsc::Receiver<NetworkEvent>,
    pub(crate) inbox: mpsc::UnboundedReceiver<DriverEvent>,
    /// Sends events to `inbox`.
    pub(crate) events: mpsc::UnboundedSender<DriverEvent>,
    pub(crate) log: LogWriter,
    pub(crate) applier: ApplyWorker,
    pub(crate) checkpointer: CheckpointWorker,
    pub(crate) readers: Readers,
    pub(crate) snapshots: Snapshots,
    pub(crate) gateway: Gateway,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) applied: watch::Sender<Index>,
    pub(crate) status_sink: Arc<dyn StatusSink>,
    pub(crate) members: Vec<Member>,
    /// Sends the addresses of the known members to the task that asks them for the current member
    /// list (`refresh_members` in `node/run.rs`).
    pub(crate) member_list_requests: watch::Sender<Vec<String>>,
    pub(crate) report: ApplierReport,
    pub(crate) genesis: Bytes,
    pub(crate) incarnation: u128,
    pub(crate) election_timeout: Duration,
    pub(crate) heartbeat_ticks: u32,
}

pub(crate) struct Driver {
    parts: Parts,
    observer: Option<Arc<dyn Observer>>,
    waiters: HashMap<Ticket, Waiter>,
    next_ticket: u64,
    /// Entries that the applier is working on, in log order, with the tickets of their commands.
    applying: VecDeque<(Index, Vec<Ticket>)>,
    /// When the applier last made progress, or had nothing to do; milliseconds of CLOCK_BOOTTIME.
    applier_progress_ms: u64,
    /// Leadership was handed over because the applier made no progress, and it still makes none.
    handed_over_for_applier: bool,
    proposals: Batch<Proposal>,
    /// Whether `proposals` contains a command that another node has forwarded.
    has_forwarded: bool,
    reads: Batch<Ticket>,
    commit_notices: CommitNotices,
    duties: Duties,
    duty_in_flight: Option<Ticket>,
    received_generation: Option<u64>,
    /// The index at which `parts.members` was read.
    members_at: Index,
    /// Members that another node reported. They may be missing in this node's log.
    reported_members: Vec<Member>,
    lease: Lease,
    log_clock: LogClock,
    ticker: Ticker,
    ticks: u64,
    last_tick_ms: u64,
    stalled: bool,
    transferring: Vec<Ticket>,
    draining: Option<Instant>,
    /// This node is handing over leadership, so its status must not show it as the leader any more.
    stepping_aside: bool,
    counts: Counts,
    leader_watch: LeaderWatch,
    /// Id of this process. It is kept because asking for it is a system call.
    pid: u64,
    end: Option<End>,
}

impl Driver {
    pub(crate) fn new(parts: Parts) -> Driver {
        let members_at = parts.replica.view().applied;
        let (observer, last_tick_ms) = (parts.env.observer(), parts.env.boottime_ms());
        let mut log_clock = LogClock::default();
        log_clock.observe(parts.report.time_ms, last_tick_ms);
        Driver {
            ticker: Ticker::new(parts.env.tick(), parts.heartbeat_ticks, Instant::now()),
            parts,
            observer,
            waiters: HashMap::new(),
            next_ticket: 0,
            applying: VecDeque::new(),
            applier_progress_ms: last_tick_ms,
            handed_over_for_applier: false,
            proposals: Batch::new(),
            has_forwarded: false,
            reads: Batch::new(),
            commit_notices: CommitNotices::new(Instant::now()),
            duties: Duties::default(),
            duty_in_flight: None,
            received_generation: None,
            members_at,
            reported_members: Vec::new(),
            lease: Lease::default(),
            log_clock,
            ticks: 0,
            last_tick_ms,
            stalled: false,
            transferring: Vec::new(),
            draining: None,
            stepping_aside: false,
            counts: Counts::default(),
            leader_watch: LeaderWatch::default(),
            pid: u64::from(std::process::id()),
            end: None,
        }
    }

    /// Runs until the node stops, fails or is removed.
    pub(crate) async fn run(mut self) -> End {
        let mut timer = pin!(sleep_until(self.wake_at()));
        self.update_peers();
        self.publish();
        while self.end.is_none() {
            if timer.deadline() != self.wake_at() {
                // After `reset`, tokio would also wake the thread at the old deadline.
                timer.set(sleep_until(self.wake_at()));
            }
            tokio::select! {
                biased;
                () = &mut timer => self.pass_due_ticks(),
                Some(event) = self.parts.net.recv() => {
                    self.pass_due_ticks();
                    self.on_network_event(event);
                }
                Some(event) = self.parts.inbox.recv() => {
                    self.pass_due_ticks();
                    self.on_event(event);
                }
            }
            self.drain();
            self.flush();
            if self.draining.is_some() {
                self.ticker.end_sleep();
            }
        }
        self.close().await;
        self.end.expect("the loop ended because there is an end")
    }

    /// When the driver has work to do even without an event.
    fn wake_at(&self) -> Instant {
        let due = [self.proposals.due_at(), self.reads.due_at(), self.commit_notices.due_at()];
        due.into_iter().flatten().fold(self.ticker.wake_at(), Instant::min)
    }

    fn pass_due_ticks(&mut self) {
        let (steps, before) = (self.ticker.take_due(Instant::now()), self.ticks);
        // The planned sleep does not count as a suspension.
        self.last_tick_ms += self.ticker.step_ms() * u64::from(steps.saturating_sub(1));
        (0..steps).for_each(|_| self.tick());
        if self.ticks / PUBLISH_TICKS > before / PUBLISH_TICKS {
            self.publish();
        }
    }

    /// Handles the events that are already queued, so that their commands are replicated together.
    fn drain(&mut self) {
        for _ in 0..TURN_EVENTS_MAX {
            let Ok(event) = self.parts.net.try_recv() else { break };
            self.on_network_event(event);
        }
        for _ in 0..TURN_EVENTS_MAX {
            let Ok(event) = self.parts.inbox.try_recv() else { break };
            self.on_event(event);
        }
    }

    /// Passes the collected commands to the replica in one input, and the reads in another.
    fn flush(&mut self) {
        let now = Instant::now();
        let are_notices_due = self.commit_notices.due_at().is_some_and(|due| due <= now);
        if let Some(proposals) = self.proposals.take(now) {
            tracing::trace!(commands = proposals.len(), "way of a write: ② replica");
            self.commit_notices.on_proposed(now, std::mem::take(&mut self.has_forwarded));
            self.step(Input::Propose(proposals));
        }
        if are_notices_due {
            self.send_commit_notices();
        }
        if let Some(reads) = self.reads.take(now) {
            self.step(Input::Read(reads));
        }
    }

    fn tick(&mut self) {
        self.ticks += u64::from(TICKS_PER_STEP);
        let now_ms = self.parts.env.boottime_ms();
        let gap_ms = now_ms.saturating_sub(self.last_tick_ms);
        self.last_tick_ms = now_ms;
        if u128::from(gap_ms) > self.parts.election_timeout.as_millis() / 2 {
            tracing::warn!(
                gap_ms,
                "this process was suspended or got no CPU time; if it was the leader, it steps down"
            );
            self.parts.log.discount_pause(gap_ms);
            self.step(Input::TimeJumped);
        }
        self.watch_disk();
        self.watch_applier(now_ms);
        self.watch_leader(now_ms);
        for _ in 0..TICKS_PER_STEP {
            let wall_ms = self.log_now_ms();
            self.step(Input::Tick { wall_ms });
        }
        if self.ticks.is_multiple_of(DUTY_TICKS) {
            self.do_duties();
        }
        if self.ticks.is_multiple_of(LEADER_CHECK_TICKS) && self.unreachable_leader().is_some() {
            self.request_member_list();
        }
        self.finish_stopping();
    }

    /// The timestamp for a log entry created now.
    fn log_now_ms(&mut self) -> u64 {
        let (leads, env) = (self.leads(), &self.parts.env);
        self.log_clock.now_ms(leads, env.wall_ms(), env.boottime_ms())
    }

    /// Stores the applier's report about a batch.
    fn on_report(&mut self, report: ApplierReport) {
        let now_ms = self.parts.env.boottime_ms();
        self.log_clock.observe(report.time_ms, now_ms);
        self.applier_progress_ms = now_ms;
        self.handed_over_for_applier = false;
        self.parts.report = report;
    }

    /// While the node is stopping: repeats a leadership transfer that was refused. Ends the driver
    /// when another node is the leader and no command waits for an answer, or when the time is up.
    fn finish_stopping(&mut self) {
        let Some(until) = self.draining else { return };
        let answered = !self.waiters.values().any(Waiter::is_for_command);
        let other_leads = self.parts.replica.view().leader.is_some() && !self.leads();
        if Instant::now() >= until || (other_leads && answered) {
            self.end.get_or_insert(End::Stopped);
        } else if self.leads() && self.transferring.is_empty() {
            self.hand_over();
        }
    }

    fn watch_disk(&mut self) {
        let for_ms = self.parts.log.busy_ms();
        let stalled = u128::from(for_ms) > self.parts.election_timeout.as_millis() / 4;
        if stalled || self.stalled {
            let for_ms = if stalled { for_ms } else { 0 };
            self.stalled = stalled;
            self.step(Input::DiskStalled { for_ms });
        }
    }

    /// Hands over leadership if the applier makes no progress, because this leader cannot answer
    /// clients. It is done only once until the applier makes progress again: the machines may be as
    /// slow on other nodes.
    fn watch_applier(&mut self, now_ms: u64) {
        if self.applying.is_empty() {
            self.applier_progress_ms = now_ms;
            return;
        }
        let for_ms = now_ms.saturating_sub(self.applier_progress_ms);
        let is_stuck = u128::from(for_ms) > self.parts.election_timeout.as_millis();
        if is_stuck && !self.handed_over_for_applier && self.leads() {
            tracing::warn!(for_ms, "committed entries are not applied; leadership is handed over");
            self.handed_over_for_applier = true;
            self.hand_over();
        }
    }

    fn on_network_event(&mut self, event: NetworkEvent) {
        match event {
            NetworkEvent::Received(mut message) => {
                let is_own_term = message.term.0 == self.parts.leadership.borrow().term;
                self.lease.answered(&mut message, is_own_term);
                let kind = message.kind;
                let is_for_read = !message.context.is_empty();
                self.step(Input::Received(message));
                match kind {
                    MessageKind::Heartbeat if is_own_term => {
                        self.ticker.on_heartbeat_received(Instant::now())
                    }
                    // A heartbeat response can extend the lease, so the status is published.
                    // Responses for reads are skipped, because they are too frequent.
                    MessageKind::HeartbeatResponse if is_for_read => {}
                    MessageKind::HeartbeatResponse => self.publish(),
                    _ => self.ticker.end_sleep(),
                }
            }
            NetworkEvent::Unreachable(peer) => self.step(Input::Unreachable(peer)),
            NetworkEvent::Rpc { from, body, reply } => self.on_peer_request(from, body, reply),
            NetworkEvent::SnapshotBegin { from, message, sink } => {
                let from_node = self.name_of(from);
                tracing::info!(from = from_node, "receiving snapshot");
                let _gone = sink.send(self.parts.snapshots.receive(message));
            }
            NetworkEvent::RefusedBy { peer, why } => self.on_refused_by(peer, &why),
            NetworkEvent::UnknownNode(_) => self.request_member_list(),
            NetworkEvent::Join { request, reply } => {
                let _gone = reply.send(self.admit(&request));
            }
        }
    }

    fn on_refused_by(&mut self, peer: NodeId, why: &ConnectionRefusal) {
        match why {
            ConnectionRefusal::Removed => self.step(Input::RemovedByPeers),
            // This refusal is fatal only while the member list does not contain this data
            // directory. Once it does, the mistake is on the side of `peer`, which may belong to an
            // earlier cluster.
            ConnectionRefusal::Incarnation if !self.is_announced() => {
                self.end.get_or_insert(End::Failed(format!(
                    "node {peer} refuses connections from this node: another data directory with \
                     this node's id has been in the cluster; remove the member and add it again"
                )));
            }
            other => {
                let node = self.name_of(peer);
                tracing::warn!(node, why = %other, "peer refuses connections from this node");
            }
        }
    }

    /// Handles an event from another part of this node.
    fn on_event(&mut self, event: DriverEvent) {
        self.ticker.end_sleep();
        match event {
            DriverEvent::Request(request) => self.on_request(request),
            DriverEvent::Persisted(number) => self.step(Input::Persisted { number }),
            DriverEvent::Fetched { low, entries } => self.step(Input::Fetched { low, entries }),
            DriverEvent::Applied { applied, report } => self.on_applied(applied, report),
            DriverEvent::Durable(index) => self.step(Input::StateCheckpointed { index }),
            DriverEvent::Members { index, members } if index >= self.members_at => {
                self.members_at = index;
                self.parts.members = members;
                self.update_peers();
            }
            DriverEvent::Members { .. } => {}
            DriverEvent::Welcomed(members) => self.on_welcomed(members),
            DriverEvent::SnapshotReceived { message, generation } => {
                self.received_generation = Some(generation);
                self.step(Input::Received(message));
                // The replica may install the snapshot later, when its pending writes are done. If
                // it is not installing one, it does not need the snapshot, and the file is deleted.
                if self.received_generation.is_some() && !self.parts.replica.view().installing {
                    self.received_generation = None;
                    self.parts.snapshots.received(None);
                }
            }
            DriverEvent::SnapshotLost => self.parts.snapshots.lost(),
            DriverEvent::SnapshotProgress { to, meta } => {
                self.step(Input::SnapshotReady { to, meta });
            }
            DriverEvent::SnapshotSent { to, delivered } => {
                self.counts.snapshot_sent(delivered);
                self.step(Input::SnapshotSent { to, delivered });
            }
            DriverEvent::Installed { task, generation } => {
                self.parts.applier.submit(ApplyJob::Switch { task, generation });
            }
            DriverEvent::Switched { task, generation, report } => {
                self.on_switched(&task, generation, report);
            }
            DriverEvent::Failed(why) => {
                self.end.get_or_insert(End::Failed(why));
            }
            DriverEvent::DiskFull => {
                // The log writer owns the ballast file, but may not have noticed the full disk.
                self.parts.log.submit(LogJob::ReleaseBallast);
                self.hand_over();
            }
            DriverEvent::Stop => self.stop(),
        }
    }

    fn on_request(&mut self, request: DriverRequest) {
        match request {
            DriverRequest::Propose { command, reply } => {
                self.propose(command, Waiter::Command(reply));
            }
            DriverRequest::ReadIndex { reply } => {
                let ticket = self.wait(Waiter::Read(reply));
                self.reads.push(ticket);
            }
            DriverRequest::Transfer { to, reply } => self.transfer(to, reply),
            DriverRequest::State { to, reply } => {
                let _gone = reply.send(self.send_state_to(to));
            }
            DriverRequest::Voters { reply } => {
                let view = self.parts.replica.view();
                let _gone = reply.send((view.id, view.voters));
            }
            DriverRequest::Status { reply } => {
                let _gone = reply.send(self.report_json());
            }
            DriverRequest::Log { entries, reply } => {
                self.parts.log.submit(LogJob::Show { entries, reply });
            }
        }
    }

    /// Sends this node's state to a member that has lost its own. The replica is not involved: for
    /// Raft, that member is only a slow follower.
    fn send_state_to(&mut self, to: NodeId) -> Result<(), Refusal> {
        let Some(meta) = self.parts.snapshots.pin(to) else { return Err(Refusal::Busy) };
        let view = self.parts.replica.view();
        let mut message = Message::new(MessageKind::Snapshot, view.id, to, view.term);
        message.snapshot = Some(meta);
        self.parts.snapshots.send(&self.parts.transport, message, ReportTo::Nobody);
        Ok(())
    }

    fn step(&mut self, input: Input) {
        let watched = self.observer.as_ref().map(|observer| (Arc::clone(observer), input.clone()));
        if let Some((observer, input)) = &watched {
            observer.stepping(input);
        }
        let effects = self.parts.replica.step(input);
        if let Some((observer, input)) = watched {
            observer.stepped(&input, &effects, &self.parts.replica);
        }
        self.carry_out(effects);
    }

    fn carry_out(&mut self, effects: Effects) {
        // No `..` here: a new kind of effect must fail to compile until it is carried out.
        let Effects {
            send,
            persist,
            fetch,
            prepare_snapshot,
            apply,
            reads,
            refused,
            role,
            truncate,
            stop,
        } = effects;
        send.into_iter().for_each(|message| self.send(message));
        persist.into_iter().for_each(|task| self.persist(task));
        fetch.into_iter().for_each(|fetch| self.parts.log.submit(LogJob::Fetch(fetch)));
        self.apply(apply);
        for (ticket, index) in reads {
            self.answer_read(ticket, index);
        }
        refused.into_iter().for_each(|(ticket, why)| self.refuse(ticket, why));
        if let Some(change) = role {
            self.on_role_changed(&change);
        }
        if let Some(index) = truncate {
            self.parts.log.submit(LogJob::Truncate(index));
        }
        if let Some(why) = stop {
            self.stop_because(&why);
        }
        // This must come last, because it calls `step` again.
        prepare_snapshot.into_iter().for_each(|to| self.pin(to));
    }

    fn send(&mut self, mut message: Message) {
        if message.kind == MessageKind::TimeoutNow {
            // The receiver can become the leader at once. This node must not appear as the leader.
            self.publish();
        }
        if message.kind == MessageKind::Snapshot {
            self.parts.snapshots.send(&self.parts.transport, message, ReportTo::Replica);
        } else {
            if message.kind == MessageKind::Append && !message.entries.is_empty() {
                tracing::trace!(to = %message.to, "way of a write: ④ transport");
            }
            if message.kind == MessageKind::Heartbeat && message.context.is_empty() {
                self.ticker.on_heartbeat_sent();
            }
            Lease::stamp(&mut message, self.parts.env.boottime_ns());
            if let Some(message) = self.commit_notices.filter(message, Instant::now()) {
                self.parts.transport.send(message);
            }
        }
    }

    fn send_commit_notices(&mut self) {
        self.commit_notices.take().into_iter().for_each(|one| self.parts.transport.send(one));
    }

    fn persist(&mut self, task: Persist) {
        if task.snapshot.is_none() {
            return self.parts.log.submit(LogJob::Write(task));
        }
        let generation = self.received_generation.take();
        let generation = generation.expect("the replica persists only a snapshot that came");
        self.parts.log.submit(LogJob::Install { task, generation });
    }

    fn pin(&mut self, to: NodeId) {
        // The same step may have ended this node's leadership.
        if self.parts.replica.view().role != Role::Leader {
            return;
        }
        if let Some(meta) = self.parts.snapshots.pin(to) {
            self.step(Input::SnapshotReady { to, meta });
        }
    }

    fn apply(&mut self, mut entries: Vec<Committed>) {
        if entries.is_empty() {
            return;
        }
        for committed in &mut entries {
            let tickets = std::mem::take(&mut committed.tickets);
            self.applying.push_back((committed.entry.index, tickets));
        }
        tracing::trace!(entries = entries.len(), "way of a write: ⑤ committed");
        let changes_conf = entries.iter().any(|one| one.conf_change.is_some());
        self.parts.applier.submit(ApplyJob::Apply(entries));
        // The applier may delay entries, except in two cases. On the leader, clients wait for the
        // replies. And a node cannot start an election while a change of the members is unapplied.
        if self.leads() || changes_conf {
            self.parts.applier.committed.request_entries();
        }
        if changes_conf {
            // A member that is removed must get its notice before its connection is closed.
            self.send_commit_notices();
        }
    }

    fn on_applied(&mut self, applied: Vec<Applied>, report: ApplierReport) {
        if let Some(observer) = &self.observer {
            observer.applied(&applied, &report.digests);
        }
        self.on_report(report);
        self.proposals.stop_waiting();
        self.commit_notices.on_applied(Instant::now());
        let mut members_changed = false;
        let (mut last, mut events) = (None, Vec::new());
        for one in applied {
            last = Some(one.index);
            members_changed |=
                one.conf.is_some() || one.events.iter().any(|event| event.machine == MEMBERSHIP);
            events.extend(one.events);
            let (index, tickets) = self.applying.pop_front().expect("applied what was given");
            assert_eq!(index, one.index, "the applier answers in order");
            for (ticket, outcome) in tickets.into_iter().zip(one.outcomes) {
                self.answer_command(ticket, index, outcome);
            }
        }
        let Some(index) = last else { return };
        self.step(Input::Applied { index });
        self.parts.gateway.key_events().add(events, || _ = self.parts.applied.send_replace(index));
        if members_changed {
            self.read_member_list();
        }
    }

    fn on_switched(&mut self, task: &Persist, generation: u64, report: ApplierReport) {
        let meta = task.snapshot.as_ref().expect("a switch follows a snapshot");
        tracing::info!(index = %meta.index, generation, "snapshot installed");
        self.counts.snapshots_received += 1;
        self.on_report(report);
        self.parts.readers.switch(generation);
        self.parts.checkpointer.switch(generation);
        self.parts.snapshots.received(Some(generation));
        self.step(Input::Persisted { number: task.number });
        self.step(Input::Applied { index: meta.index });
        self.parts.gateway.key_events().skip(|| _ = self.parts.applied.send_replace(meta.index));
        // The outcome of commands whose entries are in the snapshot is unknown. Dropping their
        // waiters makes the gateway repeat them with the same request id.
        self.waiters
            .retain(|_, waiter| !waiter.is_for_command() && !matches!(waiter, Waiter::Duty));
        self.duty_in_flight = None;
        self.read_member_list();
        self.publish();
    }

    fn on_role_changed(&mut self, change: &RoleChange) {
        let RoleChange { role, term, leader } = *change;
        self.counts.leader_seen(leader);
        self.log_role(change);
        self.parts.leadership.send_replace(Leadership::of(role, term.0, leader));
        self.lease.clear();
        self.stepping_aside = false;
        if role != Role::Leader {
            // Another leader may carry out the duty, or a snapshot may contain its entry. In both
            // cases this node gets no answer.
            self.duty_in_flight = None;
            self.parts.snapshots.unpin();
            for ticket in std::mem::take(&mut self.transferring) {
                if let Some(Waiter::Transfer(reply)) = self.waiters.remove(&ticket) {
                    let _gone = reply.send(Ok(()));
                }
            }
        }
        self.publish();
    }

    fn leads(&self) -> bool {
        self.parts.leadership.borrow().own
    }

    /// Stops the node. A leader hands over leadership first, so that clients need not wait for an
    /// election.
    fn stop(&mut self) {
        if !self.leads() || self.parts.members.len() < 2 {
            self.end.get_or_insert(End::Stopped);
            return;
        }
        self.draining = Some(Instant::now() + self.parts.election_timeout);
        self.hand_over();
    }

    /// Transfers leadership to the follower that the replica selects, if there is one.
    fn hand_over(&mut self) {
        if !self.leads() {
            return;
        }
        let (reply, _nobody) = oneshot::channel();
        self.transfer(None, reply);
    }

    fn transfer(&mut self, to: Option<NodeId>, reply: oneshot::Sender<Result<(), Refusal>>) {
        // During the transfer, the replica would refuse the collected commands.
        self.proposals.stop_waiting();
        self.flush();
        let ticket = self.wait(Waiter::Transfer(reply));
        self.transferring.push(ticket);
        self.step_aside();
        self.step(Input::Transfer { ticket, to });
    }

    fn stop_because(&mut self, why: &Stop) {
        let end = match why {
            Stop::Removed => End::Removed,
            Stop::LogLost { commit, last } => End::Failed(format!(
                "the cluster has committed index {commit}, but this log ends at {last}: \
                 acknowledged entries were lost here (another disk, or an old copy). Move the \
                 data directory away, remove the member and add it again"
            )),
            Stop::DiskStalled { for_ms } => {
                End::Failed(format!("the disk has not answered for {for_ms} ms"))
            }
        };
        self.end.get_or_insert(end);
    }

    async fn close(&mut self) {
        let closed = Leadership { closed: true, ..Leadership::default() };
        self.parts.leadership.send_replace(closed);
        self.parts.status_sink.publish(&Status { pid: self.pid, ..Status::default() });
        self.parts.readers.close();
        self.parts.transport.shutdown().await;
    }
}
