//! A server's part in a restore or a major upgrade. One rule covers both, and their undoing: a
//! server whose database is not that of the cluster's era puts it on a *shelf*, together with its
//! notes. It then takes the database of that era from its shelf, or else copies the primary.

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

/// A server gives up a new database that has taken no commits after so many failures of its own, or
/// when the new primary has not answered for this time. The start after an upgrade has the same
/// limit. That after a restore has none, because it replays any amount of WAL.
const FAILURES_MAX: u64 = 5;
const SILENCE_MS_MAX: u32 = 60_000;
/// How long the pools stay paused, besides their own limit.
const PAUSE_MS_MAX: u32 = 600_000;

/// The time from the stop of the primary until the new database takes commits.
#[derive(Debug, Default)]
pub(super) struct EraSwitch {
    age_ms: u32,
    pub(super) silent_ms: u32,
    /// How long this server has taken no part in the protocol.
    pub(super) absent_ms: u32,
    failures_before: u64,
}

/// A server whose PostgreSQL does not start.
#[derive(Clone, Copy, Debug)]
pub struct UnstartableServer {
    /// Its id.
    pub id: ServerId,
    /// A number for its run.
    pub run: u64,
    /// How long it has taken no part in the protocol.
    pub absent_ms: u32,
    /// How long the read leases last that it has given.
    pub lent_ms: u32,
}

impl UnstartableServer {
    /// Damaged data directories must not hold up the operation that replaces them. When its leases
    /// and promises are over, such a server states what a blank one would.
    pub fn command(self, cluster: &Cluster) -> Option<Command> {
        let UnstartableServer { id: from, run, absent_ms, lent_ms } = self;
        let it =
            cluster.eras.operation.as_ref().filter(|it| it.stage == OperationStage::StopPrimary)?;
        let is_due = matches!(
            it.kind,
            OperationKind::Restore { .. } | OperationKind::Undo(UndoLoss::Commits)
        ) && absent_ms / 2 > cluster.failover_after_ms
            && lent_ms == 0
            && cluster.leave_report(from).is_none();
        let left = LeaveReport { position: Position::default(), fitness: Fitness::Blank, run };
        let (ticket, statement) = (cluster.ticket(from), Statement::Leave(left));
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
        next_era.is_some() || self.eras().is_some_and(|eras| eras.current.number != era)
    }

    /// The operation for which this server has work to do beside its jobs. The work of each stage
    /// ends with [`EraChange::StageDone`] or [`EraChange::Cancel`].
    pub fn staging_operation(&self) -> Option<&Operation> {
        let has_work = |it: &&Operation| match it.stage {
            OperationStage::Preparing | OperationStage::Ready | OperationStage::Accepted => {
                Some(it.server) == self.id
            }
            OperationStage::StopPrimary | OperationStage::AwaitingQuorum => false,
            OperationStage::Open => self.takes_commits(),
        };
        let can_work = !(self.is_in_other_era() || self.is_leaving() || self.is_shutting_down());
        self.operation().filter(has_work).filter(|_| can_work)
    }

    /// The server whose new database this one waits for.
    pub fn awaited_founder(&self) -> Option<ServerId> {
        let founder =
            self.operation().filter(|it| it.stage == OperationStage::AwaitingQuorum)?.server;
        (Some(founder) != self.id).then_some(founder)
    }

    /// Whether the shelf of this era is to be deleted now.
    pub fn must_delete_era(&self, era: Era) -> bool {
        let is_served = self.last_serving_primary().is_some_and(|it| it.at.0 == self.epoch());
        let stays = !self.changes_database() && era != self.persistent.latest.era;
        let is_safe = if self.is_in_other_era() { stays } else { is_served };
        is_safe && self.eras().is_some_and(|eras| eras.is_obsolete(era))
    }

    /// The number of the operation for which the primary must stop.
    pub(super) fn due_operation(&self) -> Option<Era> {
        self.operation()
            .filter(|it| it.stage == OperationStage::StopPrimary)
            .map(|it| it.era.number)
    }

    /// Called before the supervisor sees a new state of the machine.
    pub(super) fn notice_eras(&mut self, has_changed: bool) {
        let due = self.due_operation();
        let is_void =
            matches!(self.jobs.current(), Some(Job::FinishDatabase(it)) if Some(it) != due);
        let is_moving = self.persistent.latest.next_era.is_some();
        if (is_void || (has_changed && !is_moving)) && !self.is_leaving() {
            self.tenure.returns = false;
            self.start_again(if self.gate_leads() { StopMode::Immediate } else { StopMode::Fast });
        }
        if has_changed {
            (self.handed_over, self.last_pulse) = (None, None);
        }
    }

    pub(super) fn stop_if_due(&mut self) {
        if self.due_operation().is_some() && self.phase() == Phase::Primary {
            self.step_supervisor(Input::RestartAsPrimary);
        }
    }

    /// Returns whether the pools are to stay paused.
    pub(super) fn advance_era_switch(&mut self, ms: u32) -> bool {
        let stage = self.eras().and_then(Eras::stage);
        let replays = self.operation().is_some_and(|it| {
            Some(it.server) == self.id && matches!(it.kind, OperationKind::Restore { .. })
        });
        let works = self.run.is_counting || replays || self.primary_end().is_some();
        let (gap, is_closed) =
            (&mut self.era_switch, stage == Some(OperationStage::AwaitingQuorum));
        gap.silent_ms = if is_closed && !works { gap.silent_ms.saturating_add(ms) } else { 0 };
        let is_absent = self.run.supervisor.is_none();
        gap.absent_ms = if is_absent { gap.absent_ms.saturating_add(ms) } else { 0 };
        if !is_closed {
            gap.failures_before = self.failures.count;
        }
        gap.age_ms = if stage >= Some(OperationStage::StopPrimary) {
            gap.age_ms.saturating_add(ms)
        } else {
            0
        };
        (1..PAUSE_MS_MAX).contains(&gap.age_ms) && stage != Some(OperationStage::Open)
    }

    /// What this server tells the machine while the new primary is closed.
    pub(super) fn verdict_on_era(&self) -> Option<Command> {
        let (id, cluster) = (self.id?, self.cluster.as_ref()?);
        let it = self.operation().filter(|it| it.stage == OperationStage::AwaitingQuorum)?;
        let is_alone = it.is_alone || cluster.wanted_voters.iter().all(|voter| *voter == id);
        let step = if is_alone && self.run.is_counting {
            EraChange::StageDone(OperationStage::AwaitingQuorum, String::new())
        } else if it.objectors.contains(&id) {
            return None;
        } else if self.failures.count >= self.era_switch.failures_before + FAILURES_MAX {
            EraChange::GiveUpWaiting(id, format!("on {}, {}", self.setup.name, self.failures.last))
        } else if self.era_switch.silent_ms > SILENCE_MS_MAX {
            let (name, seconds) = (self.name_of(it.server), SILENCE_MS_MAX / 1_000);
            EraChange::GiveUpWaiting(
                id,
                format!("{name} has not run the new database for {seconds} s"),
            )
        } else {
            return None;
        };
        Some(Command::Era(it.era.number, step))
    }

    pub(super) fn leave_if_broken(&self) -> Option<Command> {
        let is_broken = self.run.supervisor.is_none() && self.failures.since_start > 0;
        let cluster = self.cluster.as_ref().filter(|_| is_broken && !self.is_leaving())?;
        let (run, absent_ms) = (self.setup.first_run, self.era_switch.absent_ms);
        UnstartableServer { id: self.id?, run, absent_ms, lent_ms: self.read_lease_ms() }
            .command(cluster)
    }

    /// A data directory that is half moved must not be examined.
    pub(super) fn finish_move_first(&mut self) {
        let PersistentState { era, next_era, .. } = self.persistent.latest;
        if let (Some(Job::InspectPgdata), Some(next)) = (self.jobs.next, next_era) {
            self.jobs.next = Some(if next == era { Job::MoveEraIn } else { Job::MoveEraOut });
        } else if self.jobs.next == Some(Job::InspectPgdata) {
            self.jobs.next = self.rollback_job().or(self.jobs.next);
        }
    }

    /// The own copy of the machine can be behind, so no file is moved on its word alone.
    pub(super) fn read_cluster_state(&mut self) -> Job {
        self.stop_postgres(StopMode::Fast);
        Job::ReadClusterState
    }

    pub(super) fn after_era_job(&mut self, job: Job, outcome: JobOutcome) -> Option<Job> {
        Some(match (job, outcome) {
            (Job::FinishDatabase(number), JobOutcome::SystemId(system)) => {
                Job::BeginEra { number, epoch: self.tenure.epoch, system }
            }
            (Job::BeginEra { .. }, JobOutcome::Done) => Job::InspectPgdata,
            (Job::ReadClusterState, JobOutcome::Done) => self.on_consulted(),
            (Job::SaveEraState(to), JobOutcome::Done) => {
                let notes = &mut self.persistent.latest;
                (notes.next_era, notes.condition) = (Some(to), PgdataCondition::Ruined);
                Job::MoveEraOut
            }
            (Job::MoveEraOut, JobOutcome::Done) => {
                self.persistent.latest.era = self.persistent.latest.next_era?;
                Job::MoveEraIn
            }
            (Job::MoveEraIn, JobOutcome::EraMovedIn(found)) => {
                self.on_unshelved(found);
                Job::InspectPgdata
            }
            (_, outcome) => return self.after_resync_job(job, outcome),
        })
    }

    fn on_consulted(&mut self) -> Job {
        let (notes, eras) = (self.persistent.latest, self.eras().cloned().unwrap_or_default());
        // A server that is new in this cluster is blank, whatever its data directory has. But it
        // can have restored the database of the cluster.
        let is_new = notes.marker.starts == 0
            && self.cluster.as_ref().is_none_or(|it| Some(it.primary) != self.id);
        if is_new || notes.era > eras.last_operation || notes.era == eras.current.number {
            self.persistent.latest.era = eras.current.number;
            return Job::InspectPgdata;
        }
        self.inform("the cluster has another database now; keeping this one beside it");
        Job::SaveEraState(eras.current.number)
    }

    /// The notes that [`Job::SaveEraState`] stores for the present data directory.
    pub fn state_for_era_folder(&self) -> PersistentState {
        let mut notes = PersistentState { old_files: OldFiles::Unneeded, ..self.persistent.latest };
        // The `reinit` of a delayed standby is fulfilled by the change of its database.
        notes.pending_request.take_if(|_| self.delay.stored_ms.is_some());
        let former = self.eras().and_then(|eras| eras.former.as_ref());
        match former.filter(|it| (it.era.number, Some(it.primary)) == (notes.era, self.id)) {
            Some(former) if former.is_linked => {
                // It still counts with its position, so one standby with the same WAL is enough.
                let contents = notes.contents.given_up(self.confirmed());
                PersistentState { condition: PgdataCondition::Ruined, contents, ..notes }
            }
            _ => notes,
        }
    }

    /// The notes for a database that this server has made. The archive needs none of its WAL, but
    /// may still lack history files of the present era.
    pub fn state_for_new_era(&self, era: Era, system: u64, reached: Position) -> PersistentState {
        let known = self.persistent.latest.archived.map_or(Timeline::MAX, |it| it.timeline);
        let timeline = self.cluster.as_ref().map(|it| it.timeline.min(known));
        let archived = timeline.map(|timeline| Position { timeline, ..reached });
        let (contents, discarded) = (Contents::Complete, self.persistent.latest.discarded);
        PersistentState {
            system_id: system,
            flushed: reached,
            archived,
            contents,
            discarded,
            ..self.new_notes(era)
        }
    }

    /// With its own identity, a data directory of another era is never taken for this one.
    fn new_notes(&self, era: Era) -> PersistentState {
        let identity = self.setup.first_run ^ era.0;
        PersistentState {
            marker: Marker { identity, starts: 1 },
            era,
            ..PersistentState::default()
        }
    }

    fn on_unshelved(&mut self, found: Option<PersistentState>) {
        // A copy must not start before it has got the server's own files.
        let empty = PersistentState {
            condition: PgdataCondition::Ruined,
            ..self.new_notes(self.persistent.latest.era)
        };
        self.persistent.latest =
            PersistentState { failed_appointments: 0, ..found.unwrap_or(empty) };
        (self.attempts, self.drift) = (RepairAttempts::default(), Default::default());
        (self.escalation, self.knows_flush_lsn) = Default::default();
        self.failures.overcome_all();
    }
}
