//! Decides what a server does next, from the start of `pgraft run` to its end. A [`Keeper`]
//! contains the [`Supervisor`](crate::Supervisor) of each run, and owns the time between two runs.
//! The real driver and the simulation change it only through [`Keeper::step`].
//!
//! Four rules keep the work on the data directory in order:
//!
//! 1. One [`Job`] runs at a time. The next one begins after [`Event::JobDone`], which the driver sends
//!    when the threads and processes of the job have ended.
//! 2. No job calls another one. `transitions` chooses the next job, which waits until the [`PersistentState`] are
//!    on disk.
//! 3. A [`PostgresEvent`] about an earlier start of PostgreSQL is dropped.
//! 4. An accepted [`PendingRequest`] stays in the notes until it is fulfilled, or is reported as failed.
//!
//! | module | content |
//! |---|---|
//! | `events`, `job`, `view` | the input, the output, and what the driver can read |
//! | `job_queue` | the running job and the next one |
//! | `persistent_state` | what is stored outside of the data directory |
//! | `transitions`, `resync` | the job that follows each outcome |
//! | `flush_watermark` | how far the WAL must reach |
//! | `progress` | whether a server is slow or stuck |
//! | `escalation` | the remedies for a standby that gets no further |
//! | `resync_rollback` | the return of the old files after a copy has failed |
//! | `requests` | the commands of the operator, and the end of the program |
//! | `run`, `observations` | the inputs of the supervisor, and its tasks |
//! | `tenure` | when a primary steps back, and what its standbys are told |
//! | `successor` | how long a primary serves before a switchover |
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
    DriftEvent, Event, KeeperRequest, LogLine, Observation, Orders, PostgresEvent, ServingPrimary,
    SettingsEvent, Setup,
};
use self::failures::Failures;
pub use self::flush_watermark::FlushWatermark;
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
use crate::reads::LOAN_MS;
use crate::rollout::{Rollout, StoredVersions};
use crate::switchover::HandedOver;
use crate::wal::WalHistory;

/// The decisions of one process `pgraft run`.
#[derive(Debug, Default)]
pub struct Keeper {
    setup: Setup,
    now_ms: u64,
    ticked_ms: u64,
    /// The result of the present step.
    orders: Orders,

    id: Option<ServerId>,
    is_excluded: bool,
    /// The state of the machine, and the index of the log at which it was read.
    index: u64,
    cluster: Option<Cluster>,
    settings: SettingsState,
    is_old_machine: bool,
    /// The last command that no supervisor has sent, and its time.
    registered: Option<(Command, u64)>,
    /// The end of the primary's WAL in its last pulse, and the time of that pulse.
    last_pulse: Option<(Position, u64)>,
    /// The epoch and the WAL in that pulse.
    source: (Epoch, WalHistory),
    last_serving: Option<(ServingPrimary, u64)>,
    lag_tracker: LagTracker,
    is_replaced: bool,

    jobs: JobQueue,
    persistent: StateWriter,
    /// The last one in the orders.
    watermark: FlushWatermark,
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
    /// After the stop for a switchover, with the time at which PostgreSQL had ended.
    handed_over: Option<(HandedOver, u64)>,
    /// `Abandoned` or `Released`, if the server has left the cluster.
    final_phase: Option<Phase>,
    shutdown: Option<Shutdown>,
    /// Whether this process has created the data directory.
    has_created: bool,
    /// Until then, a standby may rely on a read lease of this server.
    read_lease_until_ms: u64,

    health: Health,
    observations: progress::RecentActivity,
    /// Why this server could not work as the primary, and when that was last seen.
    obstacle: Option<(String, u64)>,
    failures: Failures,
    attempts: RepairAttempts,
    pool: Pool,
    rollout: Rollout,
}

impl Keeper {
    /// Begins a process with what the last one has stored.
    pub fn new(
        setup: Setup,
        notes: PersistentState,
        settings: StoredVersions,
        now_ms: u64,
    ) -> Keeper {
        Keeper {
            setup,
            now_ms,
            ticked_ms: now_ms,
            jobs: JobQueue::beginning_with(Job::InspectPgdata),
            persistent: StateWriter::new(notes),
            // The last process may have been the primary.
            read_lease_until_ms: now_ms + u64::from(LOAN_MS),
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
            Event::Postgres(start, fact) if self.jobs.postgres == Some(start) => {
                self.on_postgres_event(fact)
            }
            Event::Postgres(..) => {}
            Event::Observed(news) => self.on_observation(news),
            Event::Requested(goal) => self.orders.refusal = self.on_request(goal).err(),
            Event::StateStored(result) => self.on_stored(result),
            Event::JobDone(id, outcome) => {
                if let Some(job) = self.jobs.finish(id) {
                    self.on_done(job, outcome);
                }
            }
        }
        if !is_frequent {
            self.give_up_reinit_if_appointed();
            self.note_choice();
            self.check_health();
            self.await_successor();
            self.stop_if_due();
            self.restart_if_delay_changed();
            self.restart_to_drop_slots();
            self.advance_requests();
            self.register();
        }
        self.close_if_sent();
        self.note_own_service();
        self.give_orders()
    }

    fn give_orders(&mut self) -> Orders {
        self.finish_move_first();
        let may_begin = self.jobs.next.is_some_and(|job| self.may_begin(job));
        self.orders.begin = self.jobs.begin(self.now_ms, may_begin);
        if let Some((_, Job::Configure(StartMode::Standby | StartMode::Archive))) =
            self.orders.begin
        {
            let version = self.rollout.for_start(&self.settings, self.id.unwrap_or_default());
            self.rollout.on_starting(version);
        }
        if let Some((_, job)) = self.orders.begin {
            self.begin_discard(job);
        }
        self.orders.cancel = self.jobs.take_cancellation();
        self.orders.watermark = self.changed_watermark();
        if self.jobs.postgres.is_none() || !self.persistent.can_wait(self.now_ms) {
            self.orders.store = self.persistent.begin_write(self.now_ms);
        }
        let (answer, offer) =
            (self.run.effects.pulse_reply.take(), self.run.effects.lease_grant.take());
        let mut effects = Effects { lease_grant: offer, ..self.run.effects.clone() };
        effects.is_readable |= self.replays_late();
        if self.persistent.has_stored_contents() {
            effects.pulse_reply = answer;
            self.orders.commands.extend(self.run.command.take());
        }
        if self.is_stopping() || self.passes_appointment_on() {
            (effects.lease_ms, effects.is_readable) = (0, false);
        }
        Orders { effects, ..std::mem::take(&mut self.orders) }
    }

    fn may_begin(&mut self, job: Job) -> bool {
        if let (Some((stopped, at_ms)), Some(cluster)) = (&mut self.handed_over, &self.cluster) {
            if self.jobs.postgres.is_some() || self.run.closing.is_some() {
                *at_ms = self.now_ms;
            } else if stopped.may_start(cluster, short(self.now_ms - *at_ms)) {
                self.handed_over = None;
            }
        }
        let needs_node =
            self.final_phase.is_none() && !matches!(job, Job::InspectPgdata | Job::Abandon);
        self.handed_over.is_none()
            && self.run.closing.is_none()
            && (self.read_lease_ms() == 0 || !matches!(job, Job::BeginEra { .. }))
            && self.persistent.is_settled()
            && (self.id.is_some() || !needs_node)
            && !self.is_shutting_down()
            && !self.is_replaced
    }

    fn inform(&mut self, text: impl Into<String>) {
        self.orders.log.push(LogLine::Info(text.into()));
    }

    fn warn(&mut self, text: impl Into<String>) {
        self.orders.log.push(LogLine::Warning(text.into()));
    }
}

fn short(ms: u64) -> u32 {
    u32::try_from(ms).unwrap_or(u32::MAX)
}
