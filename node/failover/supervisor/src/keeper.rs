//! The *keeper* decides what one server does next, from the start of `pgraft run` to its end. It
//! does no I/O. A *driver*, the real one or the simulation's, passes each event to
//! [`Keeper::step`], and carries out the [`Orders`] that it returns.
//!
//! A *run* is the time in which one start of PostgreSQL takes part in the failover protocol. For
//! each run, the keeper creates a [`Supervisor`](crate::Supervisor), which implements that protocol
//! and controls the *gate*, the server's replication proxy. Between runs, the keeper checks,
//! rewinds or replaces the data directory. The failover state machine, which Raft replicates,
//! *appoints* the primary; each appointment begins a new *epoch*.
//!
//! Four rules keep the work on the data directory in order:
//!
//! 1. One [`Job`] runs at a time. The next one begins after [`Event::JobDone`], which the driver
//!    sends when the threads and processes of the job have ended.
//! 2. No job calls another one. `transitions` chooses the next job, which waits until the
//!    [`PersistentState`] is on disk.
//! 3. A [`PostgresEvent`] about an earlier start of PostgreSQL is dropped.
//! 4. An accepted [`PendingRequest`] stays in the persistent state until it is fulfilled, or is
//!    reported as failed.
//!
//! | module | content |
//! |---|---|
//! | `events`, `job`, `view` | the input, the output, and what the driver can read |
//! | `job_queue` | the running job and the next one |
//! | `persistent_state` | what is stored outside of the data directory |
//! | `transitions`, `resync` | the job that follows each outcome |
//! | `invariants` | what must hold before a job deletes or replaces data |
//! | `flush_watermark` | how far the WAL was flushed, which reveals damaged WAL |
//! | `progress` | whether a server is slow or stuck |
//! | `escalation` | the remedies for a standby that gets no further |
//! | `resync_rollback` | the return of the old files after a copy has failed |
//! | `requests` | the commands of the operator, and the end of the program |
//! | `run`, `observations` | the inputs of the supervisor, and its tasks |
//! | `tenure` | when a primary resigns, and what its standbys are told |
//! | `planned`, `successor` | to which standby a primary hands over, and when |
//! | `sessions` | when a closed primary ends its idle sessions |
//! | `drift` | how a server with a defect gives way to an intact one |
//! | `eras` | how a server changes its database in a restore or a major upgrade |
//! | `discards` | how logical replication is stopped after a loss of commits |
//! | `delay` | how a delayed standby runs without a supervisor |
//! | `failures`, `status` | what the status reports |

mod delay;
mod discards;
mod drift;
mod eras;
mod escalation;
mod events;
mod failures;
mod flush_watermark;
mod invariants;
mod job;
mod job_queue;
mod observations;
mod persistent_state;
mod planned;
mod progress;
mod requests;
mod resync;
mod resync_rollback;
mod run;
mod sessions;
mod status;
mod successor;
mod tenure;
mod transitions;
mod view;

use pgraft_failover::{Cluster, Command, Epoch, Position, ServerId, SettingsState};

use self::drift::Drift;
pub use self::eras::UnstartableServer;
pub use self::events::{
    DriftEvent, Event, KeeperRequest, KeeperSetup, LogLine, Observation, Orders, PostgresEvent,
    ServingPrimary, SettingsEvent,
};
use self::failures::Failures;
pub use self::flush_watermark::FlushWatermark;
pub use self::invariants::{VIOLATED_INVARIANT, invariant};
pub use self::job::{
    Clearing, EndOfWal, FolderContents, InspectedDirectory, Job, JobId, JobOutcome, StartMode,
    StopMode,
};
use self::job_queue::JobQueue;
use self::persistent_state::StateWriter;
pub use self::persistent_state::{OldFiles, PendingRequest, PersistentState, PgdataCondition};
pub use self::progress::Activity;
use self::requests::Shutdown;
use self::resync::Resync;
use self::run::RunState;
use self::tenure::Tenure;
use crate::directory::RepairAttempts;
use crate::health::Health;
use crate::interface::Effects;
use crate::lag::LagTracker;
use crate::phase::Phase;
use crate::pool::Pool;
use crate::reads::READ_LEASE_MS_MAX;
use crate::rollout::{Rollout, StoredVersions};
use crate::switchover::HandedOver;
use crate::wal::WalHistory;

/// A value, and the time at which the keeper has recorded it.
#[derive(Clone, Copy, Debug)]
struct Timestamped<T> {
    value: T,
    at_ms: u64,
}

/// The flushed WAL of a primary, as one of its pulses (heartbeats) has described it.
#[derive(Debug, Default)]
struct PrimaryWal {
    epoch: Epoch,
    history: WalHistory,
}

/// The state from which one process `pgraft run` makes all its decisions.
#[derive(Debug, Default)]
pub struct Keeper {
    setup: KeeperSetup,
    now_ms: u64,
    /// The time of the last [`Event::Tick`].
    ticked_ms: u64,
    /// The orders that the present step has collected so far.
    orders: Orders,

    /// The id of this server's Raft node, once the node has joined.
    id: Option<ServerId>,
    /// Whether that node has lost data, and must join anew before it takes part.
    is_excluded: bool,
    /// The index of the Raft log at which `cluster` and `settings` were read.
    raft_index: u64,
    /// The state of the failover state machine, or `None` if no cluster is known yet.
    cluster: Option<Cluster>,
    settings: SettingsState,
    /// Whether the state machine has version 1.0, which stores no settings.
    is_old_machine: bool,
    /// The last command by which the keeper has reported on this server to the state machine.
    last_report: Option<Timestamped<Command>>,
    /// The end of the primary's WAL in its last pulse.
    last_pulse: Option<Timestamped<Position>>,
    /// The epoch and the timelines in the last pulse.
    primary_wal: PrimaryWal,
    /// The last primary that was seen to take new transactions. It can be this server.
    last_serving: Option<Timestamped<ServingPrimary>>,
    lag_tracker: LagTracker,
    /// Whether other servers have formed a new cluster without this one, by a take-over.
    is_replaced: bool,

    jobs: JobQueue,
    persistent: StateWriter,
    /// The last flush watermark that the driver was ordered to save.
    watermark: FlushWatermark,
    /// Whether [`PersistentState::flushed`] is exact. After a power cut, it is a lower bound.
    knows_flush_lsn: bool,
    escalation: escalation::Escalation,
    run: RunState,
    resync: Resync,
    tenure: Tenure,
    sessions: sessions::Sessions,
    drift: Drift,
    delay: delay::DelayState,
    era_switch: eras::EraSwitch,
    discard: discards::DiscardState,
    /// The switchover for which this primary has stopped, and when PostgreSQL had ended.
    handed_over: Option<Timestamped<HandedOver>>,
    /// `Abandoned` or `Released`, if the server has left the cluster.
    final_phase: Option<Phase>,
    shutdown: Option<Shutdown>,
    /// Whether this process has created the data directory.
    has_run_initdb: bool,
    /// The time until which a standby may serve fresh reads under a lease from this server.
    read_lease_until_ms: u64,

    health: Health,
    activity: progress::RecentActivity,
    /// Why this server could not work as the primary, and when that was last seen.
    obstacle: Option<Timestamped<String>>,
    failures: Failures,
    attempts: RepairAttempts,
    /// Decides when the connection pooler is paused and resumed.
    pool: Pool,
    /// Decides how this server applies the cluster's PostgreSQL settings.
    rollout: Rollout,
}

impl Keeper {
    /// Creates the keeper of a new process, from the state that the last process has stored.
    pub fn new(
        setup: KeeperSetup,
        state: PersistentState,
        settings: StoredVersions,
        now_ms: u64,
    ) -> Keeper {
        Keeper {
            setup,
            now_ms,
            ticked_ms: now_ms,
            jobs: JobQueue::beginning_with(Job::InspectPgdata),
            persistent: StateWriter::new(state),
            // The last process may have been the primary, and may have granted a read lease.
            read_lease_until_ms: now_ms + u64::from(READ_LEASE_MS_MAX),
            rollout: Rollout::new(settings),
            ..Keeper::default()
        }
    }

    /// Handles one event. `now_ms` never decreases, and also counts while the computer sleeps.
    pub fn step(&mut self, now_ms: u64, event: Event) -> Orders {
        let is_frequent = event.is_frequent();
        self.advance_clock(now_ms);
        match event {
            Event::Tick => {
                self.check_idle_sessions();
                self.on_tick();
            }
            Event::Protocol(input) => self.on_protocol(input),
            // Rule 3: `jobs.postgres` identifies the start whose process may still exist.
            Event::Postgres(start, event) if self.jobs.postgres == Some(start) => {
                self.on_postgres_event(event)
            }
            Event::Postgres(..) => {}
            Event::Observed(observation) => self.on_observation(observation),
            Event::Requested(request) => self.orders.refusal = self.on_request(request).err(),
            Event::StateStored(result) => self.on_stored(result),
            Event::JobDone(id, outcome) => {
                if let Some(job) = self.jobs.finish(id) {
                    self.on_job_done(job, outcome);
                }
            }
        }
        // A frequent event can come with each commit. These checks can wait for the next tick.
        if !is_frequent {
            self.give_up_reinit_if_appointed();
            self.note_planned_appointment();
            self.check_health();
            self.await_successor();
            self.stop_for_operation_if_due();
            self.restart_if_delay_changed();
            self.restart_to_drop_slots();
            self.advance_requests();
            self.report_to_state_machine();
        }
        self.close_gate_if_due();
        self.note_own_service();
        self.take_orders()
    }

    /// Orders the next job if it may begin, and the cancellation of the running one if that is due.
    fn order_jobs(&mut self) {
        // An interrupted move of the database's files goes before their inspection.
        self.finish_move_first();
        if self.jobs.next.is_some() {
            self.advance_wait_after_hand_over();
        }
        let may_begin = self.jobs.next.is_some_and(|job| self.may_begin(job))
            && self.jobs.due(self.now_ms).is_some_and(|job| self.passes_invariants(job));
        self.orders.begin = self.jobs.begin(self.now_ms, may_begin);
        if let Some((_, Job::Configure(StartMode::Standby | StartMode::Archive))) =
            self.orders.begin
        {
            // This job writes PostgreSQL's configuration, so choose the version of the settings.
            let version =
                self.rollout.version_for_start(&self.settings, self.id.unwrap_or_default());
            self.rollout.on_starting(version);
        }
        if let Some((_, job)) = self.orders.begin {
            self.choose_discard_for(job);
        }
        self.orders.cancel = self.jobs.take_cancellation();
    }

    /// Completes the orders of this step: the jobs, the writes, and the supervisor's effects.
    fn take_orders(&mut self) -> Orders {
        self.order_jobs();
        self.orders.watermark = self.changed_watermark();
        // While PostgreSQL runs, a write that would only advance WAL positions is put off briefly.
        if self.jobs.postgres.is_none() || !self.persistent.can_defer_write(self.now_ms) {
            self.orders.store = self.persistent.begin_write(self.now_ms);
        }
        // A reply is sent only once. The other effects describe a state, and are repeated.
        let pulse_reply = self.run.effects.pulse_reply.take();
        let lease_grant = self.run.effects.lease_grant.take();
        let mut effects = Effects { lease_grant, ..self.run.effects.clone() };
        effects.is_readable |= self.runs_as_delayed_standby();
        // Others rely on what this server says about its data, so that must be on disk first.
        if self.persistent.has_stored_contents() {
            effects.pulse_reply = pulse_reply;
            self.orders.commands.extend(self.run.command.take());
        }
        // Without a lease and without permission to read, PostgreSQL refuses all clients.
        // A primary passes its appointment on if it may have a defect that another server lacks.
        if self.is_stopping() || self.passes_appointment_on() {
            effects.lease_ms = 0;
            effects.is_readable = false;
        }
        Orders { effects, ..std::mem::take(&mut self.orders) }
    }

    /// After a switchover, the old primary delays its next start, so that its successor is
    /// appointed first. This ends the delay when it is over.
    fn advance_wait_after_hand_over(&mut self) {
        if let (Some(hand_over), Some(cluster)) = (&mut self.handed_over, &self.cluster) {
            // The delay counts from the moment at which PostgreSQL has ended and the gate is
            // closed.
            if self.jobs.postgres.is_some() || self.run.gate_closes_at_ms.is_some() {
                hand_over.at_ms = self.now_ms;
                return;
            }
            let stopped_ms = saturating_u32(self.now_ms - hand_over.at_ms);
            if hand_over.value.may_start(cluster, stopped_ms) {
                self.handed_over = None;
            }
        }
    }

    fn may_begin(&self, job: Job) -> bool {
        // No standby may serve fresh reads from a database that a restore or upgrade has replaced.
        let awaits_read_leases = self.read_lease_ms() > 0 && matches!(job, Job::BeginEra { .. });
        // Most jobs wait until the Raft node has joined, which gives this server its id.
        let needs_node =
            self.final_phase.is_none() && !matches!(job, Job::InspectPgdata | Job::Abandon);
        self.handed_over.is_none()
            && self.run.gate_closes_at_ms.is_none()
            && !awaits_read_leases
            && self.persistent.is_safely_stored()
            && (self.id.is_some() || !needs_node)
            && !self.is_shutting_down()
            && !self.is_replaced
    }

    fn timestamped<T>(&self, value: T) -> Timestamped<T> {
        Timestamped { value, at_ms: self.now_ms }
    }

    fn log_info(&mut self, text: impl Into<String>) {
        self.orders.log.push(LogLine::Info(text.into()));
    }

    fn log_warning(&mut self, text: impl Into<String>) {
        self.orders.log.push(LogLine::Warning(text.into()));
    }
}

fn saturating_u32(ms: u64) -> u32 {
    u32::try_from(ms).unwrap_or(u32::MAX)
}
