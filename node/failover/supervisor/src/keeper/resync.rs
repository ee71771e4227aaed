//! The rows of the table for rewinds and copies. Nothing is changed before PostgreSQL has stopped,
//! the primary has answered after that, and the server's own files are saved.

use pgraft_failover::{
    Command, Fitness, LeaveReport, Lsn, Position, ServerId, Statement, Timeline,
};

use super::Keeper;
use super::job::{Clearing, FolderContents, Job, JobOutcome, StopMode};
use super::persistent_state::{OldFiles, PendingRequest, PgdataCondition};
use crate::directory::RewindResult;
use crate::interface::Contents;
use crate::phase::Phase;

/// The time until a running standby tries again to begin a copy.
const RETRY_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct Resync {
    /// `Rewinding` or `Copying`, from the decision until the last job.
    pub(super) kind: Option<Phase>,
    source: ServerId,
    /// Whether the supervisor still does its work, and continues if the copy cannot begin.
    pub(super) run_can_go_on: bool,
    was_missing: bool,
    /// Whether the stop was cut short. The next one gets more time, so this rewind does not count.
    pub(super) was_hurried: bool,
    folders: FolderContents,
    /// Where the WAL begins that the rewind removes.
    pub(super) fork: Lsn,
    /// How long an unfinished copy has heard no primary.
    pub(super) silent_ms: u32,
    /// Whether a wish for a copy may interrupt other jobs, and when it is tried again.
    pub(super) is_urgent: bool,
    due_ms: u64,
    /// Whether this process has looked at the data directory.
    pub(super) has_examined: bool,
}

impl Keeper {
    pub(super) fn begin_copy(&mut self, source: ServerId, run_can_go_on: bool) -> Job {
        self.resync.was_missing = self.was_pgdata_missing();
        (self.resync.kind, self.resync.source) = (Some(Phase::Copying), source);
        (self.resync.run_can_go_on, self.resync.is_urgent) = (run_can_go_on, false);
        Job::CheckSpace(source)
    }

    pub(super) fn begin_rewind(&mut self, source: ServerId) -> Job {
        if !self.attempts.may_rewind() {
            return self.begin_copy(source, false);
        }
        let name = self.name_of(source);
        self.inform(format!("rewinding, because this server has WAL that {name} does not have"));
        (self.resync.kind, self.resync.source) = (Some(Phase::Rewinding), source);
        self.resync.was_hurried = false;
        self.resync.fork = self.run.wal.shared_with(&self.source.1).lsn;
        Job::SendUnarchivedWal(source)
    }

    pub(super) fn postpone(&mut self, job: Job, why: &str) {
        self.record_failure(job.description(), why);
        (self.resync.kind, self.resync.due_ms) = (None, self.now_ms + RETRY_MS);
    }

    /// No other server could take over, so this one has the only data that could be copied.
    pub(super) fn give_up_reinit_if_appointed(&mut self) {
        if self.takes_commits()
            && self
                .persistent
                .latest
                .pending_request
                .take_if(|it| *it == PendingRequest::Reinit)
                .is_some()
        {
            self.record_failure("reinit", "this server has been appointed as the primary");
        }
    }

    /// Begins a copy that the supervisor does not ask for.
    pub(super) fn begin_copy_if_due(&mut self) {
        let primary = self.cluster.as_ref().map(|cluster| cluster.primary);
        let source = primary.filter(|it| Some(*it) != self.id && self.primary_end().is_some());
        let Some(source) = source.filter(|_| self.resync.kind != Some(Phase::Copying)) else {
            return;
        };
        let is_idle = self.jobs.current().is_none() && self.has_run();
        let is_due = is_idle && self.resync.due_ms <= self.now_ms;
        let may_interrupt = self.resync.is_urgent && self.rollback_job().is_none();
        if self.has_stored_request(PendingRequest::Reinit) && (is_due || may_interrupt) {
            let job = self.begin_copy(source, is_idle);
            if !is_idle {
                self.stop_postgres(StopMode::Fast);
            }
            self.jobs.replace(Some(job));
        }
    }

    /// Whether the primary is silent, and another voter waits for an appointment.
    fn is_appointment_due(&self) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|it| Some(it.primary) != self.id) else {
            return false;
        };
        let mut others = cluster.rule.voters.iter().filter(|id| Some(**id) != self.id);
        self.primary_end().is_none()
            && (!cluster.paused || cluster.leave_report(cluster.primary).is_some())
            && others.any(|id| cluster.leave_report(*id).is_some())
    }

    /// A server whose files are untouched takes part in that appointment with a new run.
    pub(super) fn give_up_silent_source(&mut self) {
        if let Some(job @ (Job::CheckSpace(_) | Job::SendUnarchivedWal(_) | Job::InspectFolders(_))) =
            self.job()
            && self.is_appointment_due()
        {
            self.fail(job.description(), "the primary is silent");
        }
    }

    /// A rewind or a copy can take hours. So the server states at once what the supervisor would
    /// state after a crash at this moment. The next run takes it back, as that of any earlier run.
    pub(super) fn leave_during_resync(&self) -> Option<Command> {
        let (from, cluster) = (self.id?, self.cluster.as_ref()?);
        let Contents::Rewound(position) = self.persistent.latest.contents else { return None };
        let is_due = matches!(self.phase(), Phase::Rewinding | Phase::Copying)
            && self.persistent.is_settled()
            && cluster.leave_report(from).is_none()
            && self.is_appointment_due();
        // No run has this number.
        let left = LeaveReport { position, fitness: Fitness::Unfit, run: self.setup.first_run };
        let (ticket, statement) = (cluster.ticket(from), Statement::Leave(left));
        (is_due && self.persistent.latest.condition == PgdataCondition::Ruined)
            .then_some(Command::State { from, ticket, statement })
    }

    pub(super) fn after_resync_job(&mut self, job: Job, outcome: JobOutcome) -> Option<Job> {
        let (source, rewinds) = (self.resync.source, self.resync.kind == Some(Phase::Rewinding));
        Some(match (job, outcome) {
            (Job::CheckSpace(_), JobOutcome::Done)
                if !self.awaits_reinit() && self.escalation.take_last_start() =>
            {
                self.start_again(StopMode::Fast)
            }
            (Job::CheckSpace(_), JobOutcome::Done) => Job::SendUnarchivedWal(source),
            (Job::SendUnarchivedWal(_), JobOutcome::Done) => {
                self.stop_postgres(if rewinds { StopMode::Patient } else { StopMode::Fast });
                Job::InspectFolders(source)
            }
            (Job::InspectFolders(_), JobOutcome::Folders(folders)) => {
                self.resync.folders = folders;
                // After a failed rewind, the files in the data directory are not this server's own.
                let is_saved =
                    folders.is_saved && self.persistent.latest.condition == PgdataCondition::Ruined;
                if rewinds || (folders.has_data && !is_saved) {
                    Job::SaveConfig
                } else {
                    self.clear()
                }
            }
            (Job::SaveConfig, JobOutcome::Done) if rewinds => {
                self.persistent.latest.condition = PgdataCondition::Ruined;
                Job::Rewind(source)
            }
            (Job::SaveConfig, JobOutcome::Done) => {
                (self.resync.folders.is_moving, self.resync.folders.is_moved) = (false, false);
                self.clear()
            }
            (Job::Rewind(_), JobOutcome::Done) => {
                self.attempts.after_rewind(RewindResult::Done);
                Job::RestoreConfig
            }
            (Job::Rewind(_), JobOutcome::NotRewound(how_far, why)) => {
                let mut result = "the data directory will be copied";
                let is_excused = self.resync.was_hurried && how_far == RewindResult::Unchanged;
                if is_excused || self.attempts.after_rewind(how_far) {
                    self.persistent.latest.condition = PgdataCondition::Usable;
                    result = "nothing was changed";
                }
                self.fail(job.description(), &format!("{why}; {result}"))
            }
            (Job::RemoveFailedCopy | Job::RestoreOldFiles, outcome) => {
                // The old files can have missed a discard.
                self.persistent.latest.discarded = Timeline(0);
                self.after_rollback(outcome)
            }
            (Job::ClearFolders(_), JobOutcome::Done) => {
                if self.persistent.latest.old_files == OldFiles::Leaving {
                    self.persistent.latest.old_files = OldFiles::Aside;
                }
                if !(self.may_use_copy_command() && self.attempts.begin_copy()) {
                    return Some(Job::BaseBackup(source));
                }
                // The command fills the data directory itself, and its remains must not be started.
                self.note_unusable(PgdataCondition::Ruined, Position::default());
                Job::RunCopyCommand
            }
            (Job::BaseBackup(_) | Job::RunCopyCommand, JobOutcome::Done) => {
                self.attempts.after_copy();
                Job::RestoreConfig
            }
            (Job::RestoreConfig, JobOutcome::SystemId(system)) if self.refuses_foreign(system) => {
                return None;
            }
            (Job::RestoreConfig, JobOutcome::SystemId(system)) => {
                self.on_adopted(system, rewinds);
                if rewinds { Job::RequestFlush(source) } else { Job::InspectPgdata }
            }
            (_, outcome) => unreachable!("{job:?} cannot end with {outcome:?}"),
        })
    }

    fn on_adopted(&mut self, system: u64, rewinds: bool) {
        self.note_marked(system);
        self.escalation.on_other_files(false);
        let notes = &mut self.persistent.latest;
        (notes.condition, notes.flushed) = (PgdataCondition::Usable, Position::default());
        notes.commit_lsn =
            if rewinds { notes.commit_lsn.min(self.resync.fork) } else { Lsn::INVALID };
        notes.is_new_copy |= !rewinds;
        // Even damaged files can have commits that the copy lacks, so they can still return.
        notes.are_old_files_damaged |= notes.pending_request.take_if(|_| !rewinds).is_some();
        (self.resync.kind, self.knows_flush_lsn) = (None, true);
    }

    /// After a restore or an upgrade, the newest backup can be that of a former database. The
    /// command could also delete a shelf inside the folders that it fills.
    fn may_use_copy_command(&self) -> bool {
        let has_shelves =
            self.eras().is_some_and(|eras| eras.operation.is_some() || !eras.kept.is_empty());
        self.setup.has_copy_command && !has_shelves && self.delay_ms().is_none()
    }

    /// Gives the data directory up. Only the files of a copy that never worked are deleted, so that
    /// they do not replace the server's old data.
    fn clear(&mut self) -> Job {
        let (folders, notes) = (self.resync.folders, self.persistent.latest);
        // A copy without WAL has confirmed nothing.
        let has_lost_wal = self.resync.was_missing
            && (notes.old_files, notes.flushed) != (OldFiles::Aside, Position::default());
        if has_lost_wal || (!folders.has_data && notes.condition == PgdataCondition::Usable) {
            self.make_blank("it or its WAL is missing");
        }
        let is_usable = notes.condition == PgdataCondition::Usable;
        if folders.has_data {
            if is_usable && !self.knows_flush_lsn && notes.flushed != Position::default() {
                self.make_blank("the end of its WAL is not known");
            }
            let confirmed = if is_usable { self.confirmed() } else { Position::default() };
            self.note_unusable(PgdataCondition::Ruined, confirmed);
        }
        // A `Configure` that was cut short may have written the next marker.
        let is_ours = [notes.marker, notes.next_marker()].map(Some).contains(&folders.marker);
        let is_useless = notes.is_new_copy && is_ours;
        let how = match folders {
            FolderContents { is_moving: true, .. } => Clearing::Resume,
            FolderContents { is_moved: false, has_files: true, .. } if !is_useless => {
                Clearing::MoveAside
            }
            FolderContents { .. } => Clearing::Remove,
        };
        if how == Clearing::MoveAside {
            let wanted = &mut self.persistent.latest;
            let counts = notes.contents == Contents::Complete && wanted.contents != Contents::Blank;
            let can_return = is_usable && is_ours && counts;
            wanted.old_files = if can_return { OldFiles::Leaving } else { OldFiles::Unneeded };
            wanted.are_old_files_damaged = false;
        }
        Job::ClearFolders(how)
    }
}
