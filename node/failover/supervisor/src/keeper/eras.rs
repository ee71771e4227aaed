//! A server's part in an *operation* that replaces the cluster's database: a restore, a major
//! upgrade, or the undoing of one. The time in which the cluster uses one database is an *era*.
//!
//! The failover state machine records the operation's stage:
//!
//! - `Preparing`, `Ready`, `Accepted`: `operation.server` makes the new database beside the running
//!   one. The operator can look at a restored database, and accepts it.
//! - `StopPrimary`: the primary of the old database stops.
//! - `AwaitingQuorum`: the new era has begun, with `operation.server` as its primary. That server
//!   refuses clients until a quorum has the database. If it or enough others *give up* waiting, the
//!   cluster returns to the former database.
//! - `Open`: the new primary takes commits, and finishes the operation.
//!
//! Each server follows one rule. If its database is not that of the cluster's era, it moves the
//! database and its persistent state to an *era folder* beside the data directory. It then moves
//! the right database in from another era folder, or else takes a base backup of the primary.
//!
//! A *job* is one step of the work on PostgreSQL or its files. The *supervisor* runs the failover
//! protocol; a server has none while its PostgreSQL fails to start.

use pgraft_failover::{
    Cluster, Command, Era, EraChange, Eras, Fitness, LeaveReport, Operation, OperationKind,
    OperationStage, Position, ServerId, Statement, Timeline, UndoLoss,
};

use super::Keeper;
use super::job::{Job, JobOutcome, StopMode};
use super::persistent_state::{OldFiles, PersistentState, PgdataCondition};
use crate::directory::{Marker, RepairAttempts};
use crate::interface::{Contents, Input};
use crate::phase::Phase;

/// A server gives up a new database that has taken no commits after this many own failures.
const FAILURES_MAX: u64 = 5;
/// It also gives up when the new primary has not run for this time. The start after a restore has
/// no limit, because it can replay any amount of WAL.
const SILENCE_MS_MAX: u32 = 60_000;
/// The longest time for which an operation prolongs the pause of the connection poolers.
const POOL_PAUSE_MS_MAX: u32 = 600_000;

/// Timers for the period from the stop of the primary until the new database takes commits.
#[derive(Debug, Default)]
pub(super) struct EraSwitch {
    /// The time since the operation has asked the primary to stop.
    age_ms: u32,
    /// How long the new era's primary has given no sign that it runs.
    pub(super) silent_ms: u32,
    /// How long this server has taken no part in the failover protocol, in an operation or not.
    pub(super) absent_ms: u32,
    /// The number of this server's failures before the new era began.
    failures_before: u64,
}

/// A server whose PostgreSQL does not start.
#[derive(Clone, Copy, Debug)]
pub struct UnstartableServer {
    /// Its id.
    pub id: ServerId,
    /// The number by which its report identifies a start of PostgreSQL.
    pub run: u64,
    /// How long it has taken no part in the protocol.
    pub absent_ms: u32,
    /// How long the read leases that it has granted to standbys still last.
    pub read_lease_ms: u32,
}

impl UnstartableServer {
    /// The command by which this server *leaves* the primary: it promises to confirm no more WAL. A
    /// restore needs enough such reports, and damaged data directories must not hold it up. The
    /// report is *blank*, which means that it names no WAL position. So it is sent only for an
    /// operation that may lose commits anyway.
    ///
    /// Returns `None` while clients may still be served under a *lease*, a permission for a limited
    /// time, that depends on this server.
    pub fn leave_command(self, cluster: &Cluster) -> Option<Command> {
        let UnstartableServer { id: from, run, absent_ms, read_lease_ms } = self;
        let operation =
            cluster.eras.operation.as_ref().filter(|it| it.stage == OperationStage::StopPrimary)?;
        let may_lose_commits = matches!(
            operation.kind,
            OperationKind::Restore { .. } | OperationKind::Undo(UndoLoss::Commits)
        );
        // A primary's lease lasts at most `failover_after`. This waits twice as long.
        let have_leases_expired = absent_ms / 2 > cluster.failover_after_ms && read_lease_ms == 0;
        let is_due =
            may_lose_commits && have_leases_expired && cluster.leave_report(from).is_none();
        let report = LeaveReport { position: Position::default(), fitness: Fitness::Blank, run };
        let ticket = cluster.ticket(from);
        let statement = Statement::Leave(report);
        is_due.then_some(Command::State { from, ticket, statement })
    }
}

impl Keeper {
    /// The eras of the cluster.
    pub fn eras(&self) -> Option<&Eras> {
        self.cluster.as_ref().map(|cluster| &*cluster.eras)
    }

    /// The restore or upgrade that runs.
    pub fn operation(&self) -> Option<&Operation> {
        self.eras()?.operation.as_ref()
    }

    /// Whether the data directory may have the database of another era than the cluster.
    pub fn is_in_other_era(&self) -> bool {
        let PersistentState { era, next_era, .. } = self.persistent.latest;
        // `next_era` is set while the databases are being exchanged.
        next_era.is_some() || self.eras().is_some_and(|eras| eras.current.number != era)
    }

    /// The operation for which this server has work to do beside its jobs. The work of each stage
    /// ends with [`EraChange::StageDone`] or [`EraChange::Cancel`].
    pub fn staging_operation(&self) -> Option<&Operation> {
        // `operation.server` makes the new database. The new primary does the last stage.
        let has_work = |operation: &&Operation| match operation.stage {
            OperationStage::Preparing | OperationStage::Ready | OperationStage::Accepted => {
                Some(operation.server) == self.id
            }
            OperationStage::StopPrimary | OperationStage::AwaitingQuorum => false,
            OperationStage::Open => self.takes_commits(),
        };
        let can_work =
            !(self.is_in_other_era() || self.is_leaving_cluster() || self.is_shutting_down());
        if can_work { self.operation().filter(has_work) } else { None }
    }

    /// The server whose new database this one waits for.
    pub fn awaited_era_primary(&self) -> Option<ServerId> {
        let new_primary =
            self.operation().filter(|it| it.stage == OperationStage::AwaitingQuorum)?.server;
        (Some(new_primary) != self.id).then_some(new_primary)
    }

    /// Whether the folder of this era is to be deleted now. The cluster must never need the era
    /// again. In addition, a server in the cluster's era waits until the present primary has
    /// served. A delayed standby, which stays in a former era on purpose, does not wait for that,
    /// but spares its own era. A server that has yet to change its database deletes nothing.
    pub fn must_delete_era(&self, era: Era) -> bool {
        let is_served = self.last_serving_primary().is_some_and(|it| it.at.epoch == self.epoch());
        let keeps_other_database =
            !self.must_switch_database() && era != self.persistent.latest.era;
        let is_safe = if self.is_in_other_era() { keeps_other_database } else { is_served };
        is_safe && self.eras().is_some_and(|eras| eras.is_obsolete(era))
    }

    /// The number of the operation for which the primary must stop.
    pub(super) fn operation_awaiting_stop(&self) -> Option<Era> {
        self.operation()
            .filter(|it| it.stage == OperationStage::StopPrimary)
            .map(|it| it.era.number)
    }

    /// Restarts PostgreSQL if the cluster's era has changed, or if the operation for which this
    /// primary has stopped is canceled. Called for each new state of the state machine.
    pub(super) fn restart_if_era_changed(&mut self, has_era_changed: bool) {
        let due = self.operation_awaiting_stop();
        // The stopped primary runs `FinishDatabase` with the number of its operation.
        let is_canceled =
            matches!(self.jobs.current(), Some(Job::FinishDatabase(it)) if Some(it) != due);
        let is_moving = self.persistent.latest.next_era.is_some();
        if (is_canceled || (has_era_changed && !is_moving)) && !self.is_leaving_cluster() {
            self.tenure.keeps_standbys_waiting = false;
            self.start_again(if self.gate_leads() { StopMode::Immediate } else { StopMode::Fast });
        }
        if has_era_changed {
            // The last switchover and the last heartbeat belong to the former database.
            self.handed_over = None;
            self.last_pulse = None;
        }
    }

    /// Begins the orderly stop of the primary when an operation needs it.
    pub(super) fn stop_for_operation_if_due(&mut self) {
        if self.operation_awaiting_stop().is_some() && self.phase() == Phase::Primary {
            self.step_supervisor(Input::RestartAsPrimary);
        }
    }

    /// Advances the timers at each tick. Returns whether the poolers are to stay paused.
    pub(super) fn advance_era_switch(&mut self, elapsed_ms: u32) -> bool {
        let stage = self.eras().and_then(Eras::stage);
        let replays_restore = self.operation().is_some_and(|it| {
            Some(it.server) == self.id && matches!(it.kind, OperationKind::Restore { .. })
        });
        // The new primary itself counts as running when it is ready to acknowledge commits, and at
        // any time in a restore. The other servers go by its heartbeats.
        let new_primary_runs = self.run.receives_confirmations
            || replays_restore
            || self.live_primary_wal_end().is_some();
        let timers = &mut self.era_switch;
        let is_closed = stage == Some(OperationStage::AwaitingQuorum);
        timers.silent_ms = if is_closed && !new_primary_runs {
            timers.silent_ms.saturating_add(elapsed_ms)
        } else {
            0
        };
        let is_absent = self.run.supervisor.is_none();
        timers.absent_ms = if is_absent { timers.absent_ms.saturating_add(elapsed_ms) } else { 0 };
        if !is_closed {
            timers.failures_before = self.failures.count;
        }
        timers.age_ms = if stage.is_some_and(|it| it >= OperationStage::StopPrimary) {
            timers.age_ms.saturating_add(elapsed_ms)
        } else {
            0
        };
        // `age_ms` is positive from the stage `StopPrimary` on.
        let is_switching = timers.age_ms > 0 && stage != Some(OperationStage::Open);
        is_switching && timers.age_ms < POOL_PAUSE_MS_MAX
    }

    /// While the new era's primary is closed: the command that opens it because it needs no
    /// standby, or the command by which this server gives up waiting for it.
    pub(super) fn new_era_command(&self) -> Option<Command> {
        let id = self.id?;
        let cluster = self.cluster.as_ref()?;
        let operation = self.operation().filter(|it| it.stage == OperationStage::AwaitingQuorum)?;
        // `is_alone` allows commits before a standby has the database. The `objectors` are the
        // servers that have already given up.
        let is_alone = operation.is_alone || cluster.wanted_voters.iter().all(|voter| *voter == id);
        let change = if is_alone && self.run.receives_confirmations {
            EraChange::StageDone(OperationStage::AwaitingQuorum, String::new())
        } else if operation.objectors.contains(&id) {
            return None;
        } else if self.failures.count >= self.era_switch.failures_before + FAILURES_MAX {
            EraChange::GiveUpWaiting(id, format!("on {}, {}", self.setup.name, self.failures.last))
        } else if self.era_switch.silent_ms > SILENCE_MS_MAX {
            let name = self.name_of(operation.server);
            let seconds = SILENCE_MS_MAX / 1_000;
            EraChange::GiveUpWaiting(
                id,
                format!("{name} has not run the new database for {seconds} s"),
            )
        } else {
            return None;
        };
        Some(Command::Era(operation.era.number, change))
    }

    /// The [`UnstartableServer::leave_command`] of this server, if its PostgreSQL fails to start.
    pub(super) fn leave_if_unstartable(&self) -> Option<Command> {
        let is_broken = self.run.supervisor.is_none() && self.failures.since_start > 0;
        if !is_broken || self.is_leaving_cluster() {
            return None;
        }
        let cluster = self.cluster.as_ref()?;
        let run = self.setup.first_run;
        let absent_ms = self.era_switch.absent_ms;
        UnstartableServer { id: self.id?, run, absent_ms, read_lease_ms: self.read_lease_ms() }
            .leave_command(cluster)
    }

    /// Puts an interrupted move of files before the inspection of the data directory, which must
    /// not see a half-moved database.
    pub(super) fn finish_move_first(&mut self) {
        let PersistentState { era, next_era, .. } = self.persistent.latest;
        if self.jobs.next != Some(Job::InspectPgdata) {
            return;
        }
        if let Some(next) = next_era {
            let has_moved_out = next == era;
            self.jobs.next = Some(if has_moved_out { Job::MoveEraIn } else { Job::MoveEraOut });
        } else if let Some(job) = self.rollback_job() {
            // The old files must return after a failed base backup.
            self.jobs.next = Some(job);
        }
    }

    /// Stops PostgreSQL, and returns the job for a linearizable read. The local replica of the
    /// state machine can be behind, so no file is moved before this read.
    pub(super) fn read_cluster_state(&mut self) -> Job {
        self.stop_postgres(StopMode::Fast);
        Job::ReadClusterState
    }

    /// Returns the job that follows a job of an operation. Passes other jobs on to `resync`.
    pub(super) fn after_era_job(&mut self, job: Job, outcome: JobOutcome) -> Option<Job> {
        Some(match (job, outcome) {
            // The stopped primary completes the new database, and begins its era.
            (Job::FinishDatabase(number), JobOutcome::SystemId(system)) => {
                Job::BeginEra { number, epoch: self.tenure.epoch, system }
            }
            (Job::BeginEra { .. }, JobOutcome::Done) => Job::InspectPgdata,
            // Each server exchanges its database in these four steps. `Ruined` keeps the half-moved
            // data directory from being started.
            (Job::ReadClusterState, JobOutcome::Done) => self.on_cluster_state_read(),
            (Job::SaveEraState(to), JobOutcome::Done) => {
                let state = &mut self.persistent.latest;
                state.next_era = Some(to);
                state.condition = PgdataCondition::Ruined;
                Job::MoveEraOut
            }
            (Job::MoveEraOut, JobOutcome::Done) => {
                self.persistent.latest.era = self.persistent.latest.next_era?;
                Job::MoveEraIn
            }
            (Job::MoveEraIn, JobOutcome::EraMovedIn(found)) => {
                self.on_era_moved_in(found);
                Job::InspectPgdata
            }
            (_, outcome) => return self.after_resync_job(job, outcome),
        })
    }

    /// Decides after the linearizable read whether the database moves to an era folder.
    fn on_cluster_state_read(&mut self) -> Job {
        let state = self.persistent.latest;
        let eras = self.eras().cloned().unwrap_or_default();
        // A server that has never started PostgreSQL in this cluster has no database of a former
        // era to keep, and only adopts the era's number. The exception is a new primary, which has
        // restored the cluster's database.
        let is_new = state.marker.starts == 0
            && self.cluster.as_ref().is_none_or(|it| Some(it.primary) != self.id);
        // An era has the number of its operation, so a higher one is not from this cluster.
        let is_unknown_era = state.era > eras.last_operation;
        if is_new || is_unknown_era || state.era == eras.current.number {
            self.persistent.latest.era = eras.current.number;
            return Job::InspectPgdata;
        }
        self.log_info("the cluster has another database now; keeping this one beside it");
        Job::SaveEraState(eras.current.number)
    }

    /// The persistent state that [`Job::SaveEraState`] stores with the present database.
    pub fn state_for_era_folder(&self) -> PersistentState {
        let mut state = PersistentState { old_files: OldFiles::Unneeded, ..self.persistent.latest };
        // The `reinit` of a delayed standby is fulfilled by the change of its database.
        if self.delay.stored_ms.is_some() {
            state.pending_request = None;
        }
        let former = self.eras().and_then(|eras| eras.former.as_ref());
        match former.filter(|it| it.era.number == state.era && Some(it.primary) == self.id) {
            Some(former) if former.is_linked => {
                // This server was the primary, and `pg_upgrade --link` has reused its files, so
                // they must never start again. `given_up` keeps the end of their WAL. After an
                // undo, the server reports that position, which lets a single standby with the same
                // WAL become the primary.
                let contents = state.contents.given_up(self.exact_flush_position());
                PersistentState { condition: PgdataCondition::Ruined, contents, ..state }
            }
            _ => state,
        }
    }

    /// The persistent state for a database that this server has made. The archive needs none of its
    /// WAL, but may still lack history files of the present era.
    pub fn state_for_new_era(&self, era: Era, system: u64, flushed: Position) -> PersistentState {
        // `archived` says that the archive has the history files up to its timeline, and the WAL up
        // to its LSN. The LSN becomes that of `flushed`. The timeline is the cluster's, or the one
        // recorded so far if that is lower.
        let archived_timeline =
            self.persistent.latest.archived.map_or(Timeline::MAX, |it| it.timeline);
        let timeline = self.cluster.as_ref().map(|it| it.timeline.min(archived_timeline));
        let archived = timeline.map(|timeline| Position { timeline, ..flushed });
        let contents = Contents::Complete;
        let discarded = self.persistent.latest.slots_dropped_for;
        PersistentState {
            system_id: system,
            flushed,
            archived,
            contents,
            slots_dropped_for: discarded,
            ..self.initial_state(era)
        }
    }

    /// The first state of an era. Its marker differs from those of other eras, so that their data
    /// directories are never mistaken for each other.
    fn initial_state(&self, era: Era) -> PersistentState {
        let identity = self.setup.first_run ^ era.0;
        PersistentState {
            marker: Marker { identity, starts: 1 },
            era,
            ..PersistentState::default()
        }
    }

    /// Adopts the state that was `found` in the era folder, and forgets the former database.
    fn on_era_moved_in(&mut self, found: Option<PersistentState>) {
        // Without an era folder, a base backup follows. It must not start before it has got the
        // server's own configuration files.
        let empty = PersistentState {
            condition: PgdataCondition::Ruined,
            ..self.initial_state(self.persistent.latest.era)
        };
        self.persistent.latest =
            PersistentState { failed_appointments: 0, ..found.unwrap_or(empty) };
        self.attempts = RepairAttempts::default();
        self.drift = Default::default();
        self.escalation = Default::default();
        self.knows_flush_lsn = false;
        self.failures.resolve_all();
    }
}
