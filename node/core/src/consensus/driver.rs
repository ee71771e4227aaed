//! The driver: the main loop of a node. It passes each event to the replica as an input, and
//! carries out the effects that the replica returns. Effects go to the log writer, the applier, the
//! transport or a waiting request. The Raft algorithm is in the replica, not in the driver.
//!
//! This file has the loop. `events.rs` handles what arrives, `effects.rs` what the replica returns,
//! and `lifecycle.rs` the end.

mod applying;
mod batch;
mod commit_notices;
mod duties;
mod effects;
mod events;
mod leader_watch;
mod lifecycle;
mod log_clock;
mod members;
pub mod status;
mod ticker;
mod waiters;
mod watchdog;

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use pgraft_membership::Member;
use pgraft_replica::{Index, Input, Lease, Proposal, ReadLease, Replica, StoredCommit, Ticket};
use pgraft_transport::{AnyNet, NetworkEvent, Transport};
use pgraft_watch as watch;
use tokio::sync::mpsc;
use tokio::time::{Duration, Instant, sleep_until};

use crate::clients::gateway::{Gateway, Leadership};
use crate::consensus::DriverEvent;
use crate::consensus::log_writer::LogWriter;
use crate::consensus::overlap::{self, FAR, Overlap};
use crate::environment::{Environment, Observer};
use crate::state::ApplierReport;
use crate::state::applier::ApplyWorker;
use crate::state::checkpointer::CheckpointWorker;
use crate::state::readers::Readers;
use crate::state::snapshots::Snapshots;

use batch::Batch;
use commit_notices::CommitNotices;
use duties::Duties;
use leader_watch::LeaderWatch;
pub(crate) use lifecycle::End;
use lifecycle::Lifecycle;
use log_clock::LogClock;
use status::{Counts, StatusSink};
use ticker::{TICKS_PER_STEP, Ticker};
use waiters::Waiter;
use watchdog::Watchdog;

/// Maximum number of network events, and of other events, that are handled in one turn. The
/// commands of one turn are packed into as few log entries as possible.
const TURN_EVENTS_MAX: usize = 1024;
/// Ticks between two publications of the status. A change of role is published at once.
const PUBLISH_TICKS: u64 = 4;
/// Ticks between two checks for duties of the leader.
const DUTY_TICKS: u64 = 10;
/// Ticks between two looks at the round trips to the peers.
const ROUND_TRIP_TICKS: u64 = 100;
/// Ticks between two checks whether this node can connect to the leader.
const LEADER_CHECK_TICKS: u64 = 500;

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
    /// list (`refresh_members` in `node/assembly.rs`).
    pub(crate) member_list_requests: watch::Sender<Vec<String>>,
    pub(crate) report: ApplierReport,
    pub(crate) genesis: Bytes,
    pub(crate) incarnation: u128,
    /// See [`Settings::first_members`](crate::settings::Settings::first_members).
    pub(crate) first_members: Vec<String>,
    /// For the status of a node under `pgraft run`.
    pub(crate) founding: Option<watch::Receiver<pgraft_founding::Report>>,
    pub(crate) election_timeout: Duration,
    pub(crate) heartbeat_ticks: u32,
}

pub(crate) struct Driver {
    parts: Parts,
    lifecycle: Lifecycle,
    observer: Option<Arc<dyn Observer>>,
    waiters: HashMap<Ticket, Waiter>,
    next_ticket: u64,
    /// Entries that the applier is working on, in log order, with the tickets of their commands.
    applying: VecDeque<(Index, Vec<Ticket>)>,
    proposals: Batch<Proposal>,
    /// Whether `proposals` contains a command that another node has forwarded.
    has_forwarded: bool,
    reads: Batch<Ticket>,
    /// See [`overlap::round_trip`]; zero if it is not known.
    round_trip: Duration,
    entry_overlap: Overlap,
    commit_notices: CommitNotices,
    duties: Duties,
    received_generation: Option<u64>,
    /// The index at which `parts.members` was read.
    members_at: Index,
    /// Members that another node reported. They may be missing in this node's log.
    reported_members: Vec<Member>,
    stored_commit: StoredCommit,
    lease: Lease,
    /// The lease that readers were last told of.
    read_lease: Option<ReadLease>,
    log_clock: LogClock,
    ticker: Ticker,
    ticks: u64,
    watchdog: Watchdog,
    /// The requests to transfer leadership that are in progress. While there is one, the status
    /// does not show this node as the leader.
    transferring: Vec<Ticket>,
    counts: Counts,
    leader_watch: LeaderWatch,
    /// Id of this process. It is kept because asking for it is a system call.
    pid: u64,
}

impl Driver {
    pub(crate) fn new(parts: Parts) -> Driver {
        let members_at = parts.replica.view().applied;
        let (observer, now_ms) = (parts.env.observer(), parts.env.boottime_ms());
        let mut log_clock = LogClock::default();
        log_clock.observe(parts.report.time_ms, now_ms);
        parts.gateway.set_applied_term(parts.report.term);
        let timeout_ms = parts.election_timeout.as_millis() as u64;
        let lease = Lease::new(timeout_ms, parts.replica.view().term, parts.env.boottime_ns());
        Driver {
            ticker: Ticker::new(parts.env.tick(), parts.heartbeat_ticks, Instant::now()),
            stored_commit: StoredCommit::new(parts.replica.view().last_index),
            parts,
            lifecycle: Lifecycle::Running,
            observer,
            waiters: HashMap::new(),
            next_ticket: 0,
            applying: VecDeque::new(),
            proposals: Batch::new(),
            has_forwarded: false,
            reads: Batch::new(),
            round_trip: Duration::ZERO,
            entry_overlap: Overlap::default(),
            commit_notices: CommitNotices::new(Instant::now()),
            duties: Duties::default(),
            received_generation: None,
            members_at,
            reported_members: Vec::new(),
            lease,
            read_lease: None,
            log_clock,
            ticks: 0,
            watchdog: Watchdog::new(now_ms),
            transferring: Vec::new(),
            counts: Counts::default(),
            leader_watch: LeaderWatch::default(),
            pid: u64::from(std::process::id()),
        }
    }

    /// Runs until the node stops, fails or is removed.
    pub(crate) async fn run(mut self) -> End {
        let mut timer = pin!(sleep_until(self.wake_at()));
        self.update_peers();
        self.publish();
        let end = loop {
            match &self.lifecycle {
                Lifecycle::Running => {}
                Lifecycle::Draining { .. } => self.ticker.end_sleep(),
                Lifecycle::Ended(end) => break end.clone(),
            }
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
        };
        self.close().await;
        end
    }

    /// When the driver has work to do even without an event.
    fn wake_at(&self) -> Instant {
        let due = [self.proposals.due_at(), self.reads.due_at(), self.commit_notices.due_at()];
        due.into_iter().flatten().fold(self.ticker.wake_at(), Instant::min)
    }

    fn pass_due_ticks(&mut self) {
        let (steps, before) = (self.ticker.take_due(Instant::now()), self.ticks);
        self.watchdog.on_slept(self.ticker.step_ms() * u64::from(steps.saturating_sub(1)));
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
        if self.round_trip >= FAR {
            // The gateways and the replica limit the number of rounds.
            self.reads.stop_waiting();
        }
        if self.overlaps_entries()
            && let Some(entries) = self.parts.replica.entries_in_progress()
            && self.entry_overlap.may_begin(entries, self.proposals.len(), self.waiters.len())
        {
            self.proposals.stop_waiting();
        }
        if let Some(proposals) = self.proposals.take(now) {
            tracing::trace!(commands = proposals.len(), "way of a write: ② replica");
            self.commit_notices.on_proposed(now, std::mem::take(&mut self.has_forwarded));
            self.entry_overlap.on_begun();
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
        self.watch();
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
        if self.ticks.is_multiple_of(ROUND_TRIP_TICKS) {
            self.update_round_trip();
        }
        self.finish_stopping();
    }

    fn update_round_trip(&mut self) {
        let (view, peers) = (self.parts.replica.view(), self.parts.transport.status());
        let peers = peers.iter().filter_map(|it| Some((it.node, it.least_round_trip?))).collect();
        let with = |leader| overlap::round_trip((view.id, leader), &view.voters, &peers);
        self.round_trip = view.leader.and_then(with).unwrap_or_default();
        self.parts.gateway.set_far(self.round_trip >= FAR);
    }

    /// With a longer round trip, the time limit of a batch lets more entries overlap.
    fn overlaps_entries(&self) -> bool {
        (FAR..batch::WAIT_MAX).contains(&self.round_trip)
    }

    /// The timestamp for a log entry created now.
    fn log_now_ms(&mut self) -> u64 {
        let (leads, env) = (self.leads(), &self.parts.env);
        self.log_clock.now_ms(leads, env.wall_ms(), env.boottime_ms())
    }

    fn leads(&self) -> bool {
        self.parts.leadership.borrow().own
    }
}
