//! Resynchronizes a standby with the primary, by `pg_rewind` or by a *copy* (a new base backup).
//! This file chooses the jobs, which the driver carries out one at a time:
//!
//! - Rewind: `SendUnarchivedWal`, stop, `InspectFolders`, `SaveConfig`, `Rewind`, `RestoreConfig`,
//!   `RequestFlush`.
//! - Copy: `CheckSpace`, `SendUnarchivedWal`, stop, `InspectFolders`, `SaveConfig`, `ClearFolders`,
//!   `BaseBackup` or `RunCopyCommand`, `RestoreConfig`.
//!
//! No data is changed before PostgreSQL has stopped, the primary has answered after that, and the
//! server's configuration files are saved. If the primary fails meanwhile, the *appointment* of the
//! next one may need this server to *leave*: to report the end of its WAL to the failover state
//! machine. A server that does not know this end is *blank*, and vouches for no WAL.
//!
//! Three fields of the persistent state let the server continue after a crash:
//!
//! - `condition` is `Ruined` while the files are being changed, and must not be started.
//! - `contents` is `Complete` while the server has all commits that it has confirmed. During a
//!   rewind or a copy it is `Rewound`, with the WAL position that the server reports, or `Blank`.
//! - `old_files` tracks the files that a copy moves aside. They *return* if the copy fails.
//!
//! `reinit` is the operator's request for a copy. A *voter* is a server that counts for commits.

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

/// What a server does if [`Job::CheckSpace`], the first job of a copy, fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum IfCopyCannotBegin {
    /// It continues as a standby, and tries again later.
    KeepRunning,
    /// It stops PostgreSQL and begins anew, as after any failure.
    #[default]
    Restart,
}

#[derive(Debug, Default)]
pub(super) struct Resync {
    /// `Rewinding` or `Copying`, from the decision until the last job.
    pub(super) kind: Option<Phase>,
    /// The primary from which this server is rewound or copied.
    source: ServerId,
    pub(super) if_copy_cannot_begin: IfCopyCannotBegin,
    /// Whether the data directory or its WAL was missing when the copy began.
    was_missing: bool,
    /// Whether the stop was cut short, which can make `pg_rewind` fail. The next stop gets more
    /// time, so a failure that has changed no file does not count toward the limit of rewinds.
    pub(super) was_hurried: bool,
    pub(super) folders: FolderContents,
    /// Where the WAL begins that the rewind removes.
    pub(super) fork: Lsn,
    /// How long an unfinished copy has heard no primary.
    pub(super) silent_ms: u32,
    /// Whether the copy for the operator's `reinit` may interrupt other jobs.
    pub(super) reinit_may_interrupt: bool,
    /// When a postponed copy is tried again.
    retry_at_ms: u64,
    /// Whether this process has looked at the data directory.
    pub(super) has_inspected: bool,
}

impl Keeper {
    /// Returns the first job of a copy.
    pub(super) fn begin_copy(&mut self, source: ServerId, fallback: IfCopyCannotBegin) -> Job {
        self.resync.was_missing = self.was_pgdata_missing();
        self.resync.kind = Some(Phase::Copying);
        self.resync.source = source;
        self.resync.if_copy_cannot_begin = fallback;
        self.resync.reinit_may_interrupt = false;
        Job::CheckSpace(source)
    }

    /// Returns the first job of a rewind, or that of a copy if too many rewinds have not helped.
    pub(super) fn begin_rewind(&mut self, source: ServerId) -> Job {
        if !self.attempts.may_rewind() {
            return self.begin_copy(source, IfCopyCannotBegin::Restart);
        }
        let name = self.name_of(source);
        self.log_info(format!("rewinding, because this server has WAL that {name} does not have"));
        self.resync.kind = Some(Phase::Rewinding);
        self.resync.source = source;
        self.resync.was_hurried = false;
        self.resync.fork = self.run.wal.shared_with(&self.primary_wal.history).lsn;
        Job::SendUnarchivedWal(source)
    }

    pub(super) fn postpone_copy(&mut self, job: Job, why: &str) {
        self.record_failure(job.description(), why);
        self.resync.kind = None;
        self.resync.retry_at_ms = self.now_ms + RETRY_MS;
    }

    /// Drops a pending `reinit` when this server serves as the primary. No other server could take
    /// over, so this one has the only data that could be copied.
    pub(super) fn give_up_reinit_if_appointed(&mut self) {
        if self.takes_commits() && self.awaits_reinit() {
            self.persistent.latest.pending_request = None;
            self.record_failure("reinit", "this server has been appointed as the primary");
        }
    }

    /// Begins the copy for a `reinit`, once the request is on disk and a primary is heard.
    pub(super) fn begin_reinit_if_due(&mut self) {
        let Some(source) = self.cluster.as_ref().map(|cluster| cluster.primary) else { return };
        let hears_primary = Some(source) != self.id && self.live_primary_wal_end().is_some();
        if !hears_primary || self.resync.kind == Some(Phase::Copying) {
            return;
        }
        let is_idle = self.jobs.current().is_none() && self.has_active_run();
        let is_due = is_idle && self.resync.retry_at_ms <= self.now_ms;
        // The return of the old files after a failed copy must end first.
        let may_interrupt = self.resync.reinit_may_interrupt && self.rollback_job().is_none();
        if self.has_stored_request(PendingRequest::Reinit) && (is_due || may_interrupt) {
            let fallback =
                if is_idle { IfCopyCannotBegin::KeepRunning } else { IfCopyCannotBegin::Restart };
            let job = self.begin_copy(source, fallback);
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
        // While the operator has paused failovers, this server expects an appointment only if the
        // primary itself has left. The state machine does not check the pause when it appoints.
        let mut others = cluster.rule.voters.iter().filter(|id| Some(**id) != self.id);
        self.live_primary_wal_end().is_none()
            && (!cluster.paused || cluster.leave_report(cluster.primary).is_some())
            && others.any(|id| cluster.leave_report(*id).is_some())
    }

    /// Gives up a resync that has changed no data yet, if an appointment is due. The server starts
    /// again, and takes part in that appointment.
    pub(super) fn give_up_silent_source(&mut self) {
        let Some(job) = self.running_job() else { return };
        let is_preparing =
            matches!(job, Job::CheckSpace(_) | Job::SendUnarchivedWal(_) | Job::InspectFolders(_));
        if is_preparing && self.is_appointment_due() {
            self.fail_and_start_again(job.description(), "the primary is silent");
        }
    }

    /// The command by which this server leaves while its files are unusable. A resync can take
    /// hours, so it reports at once what it would report after a crash: its former position, as
    /// unfit for promotion. The next start of PostgreSQL takes the report back.
    pub(super) fn leave_during_resync(&self) -> Option<Command> {
        let from = self.id?;
        let cluster = self.cluster.as_ref()?;
        // A blank server has no position to report.
        let Contents::Rewound(position) = self.persistent.latest.contents else { return None };
        let is_due = matches!(self.phase(), Phase::Rewinding | Phase::Copying)
            && self.persistent.is_safely_stored()
            && cluster.leave_report(from).is_none()
            && self.is_appointment_due();
        // No start of PostgreSQL has the number `first_run`, so none is promoted for this report.
        let report = LeaveReport { position, fitness: Fitness::Unfit, run: self.setup.first_run };
        let ticket = cluster.ticket(from);
        let statement = Statement::Leave(report);
        (is_due && self.persistent.latest.condition == PgdataCondition::Ruined)
            .then_some(Command::State { from, ticket, statement })
    }

    /// Records the outcome of a job, and returns the next job. `None` means that the process ends.
    pub(super) fn after_resync_job(&mut self, job: Job, outcome: JobOutcome) -> Option<Job> {
        let source = self.resync.source;
        let rewinds = self.resync.kind == Some(Phase::Rewinding);
        Some(match (job, outcome) {
            // `CheckSpace` also creates missing tablespace folders. If the copy is due because the
            // replay keeps failing, that may have repaired it, so PostgreSQL gets one more start.
            (Job::CheckSpace(_), JobOutcome::Done)
                if !self.awaits_reinit() && self.escalation.take_last_start() =>
            {
                self.start_again(StopMode::Fast)
            }
            // The resync removes local WAL, which the primary's archive may still lack.
            (Job::CheckSpace(_), JobOutcome::Done) => Job::SendUnarchivedWal(source),
            (Job::SendUnarchivedWal(_), JobOutcome::Done) => {
                self.stop_postgres(if rewinds { StopMode::Patient } else { StopMode::Fast });
                Job::InspectFolders(source)
            }
            (Job::InspectFolders(_), JobOutcome::Folders(folders)) => {
                self.resync.folders = folders;
                // After a failed rewind, the configuration files in the data directory can be the
                // primary's. They must not overwrite those that the earlier attempt has saved.
                let is_saved = folders.has_saved_config
                    && self.persistent.latest.condition == PgdataCondition::Ruined;
                if rewinds || (folders.has_data && !is_saved) {
                    Job::SaveConfig
                } else {
                    self.give_up_pgdata()
                }
            }
            (Job::SaveConfig, JobOutcome::Done) if rewinds => {
                self.persistent.latest.condition = PgdataCondition::Ruined;
                Job::Rewind(source)
            }
            (Job::SaveConfig, JobOutcome::Done) => {
                // These flags describe the moves since the last `SaveConfig`.
                self.resync.folders.is_moving = false;
                self.resync.folders.is_moved = false;
                self.give_up_pgdata()
            }
            (Job::Rewind(_), JobOutcome::Done) => {
                self.attempts.after_rewind(RewindResult::Done);
                Job::RestoreConfig
            }
            (Job::Rewind(_), JobOutcome::RewindFailed(how_far, why)) => {
                self.on_rewind_failed(job, how_far, &why)
            }
            (Job::RemoveFailedCopy | Job::RestoreOldFiles, outcome) => {
                // A server must drop its logical slots after an operator has given up commits, and
                // the old files may have missed that. Timeline 0 records that no drop has happened.
                self.persistent.latest.slots_dropped_for = Timeline(0);
                self.after_rollback(outcome)
            }
            (Job::ClearFolders(_), JobOutcome::Done) => self.on_folders_cleared(),
            (Job::BaseBackup(_) | Job::RunCopyCommand, JobOutcome::Done) => {
                self.attempts.after_copy();
                Job::RestoreConfig
            }
            (Job::RestoreConfig, JobOutcome::SystemId(system_id)) => {
                if self.shut_down_if_foreign(system_id) {
                    return None;
                }
                self.on_resync_done(system_id, rewinds);
                if rewinds { Job::RequestFlush(source) } else { Job::InspectPgdata }
            }
            (_, outcome) => unreachable!("{job:?} cannot end with {outcome:?}"),
        })
    }

    fn on_rewind_failed(&mut self, job: Job, how_far: RewindResult, why: &str) -> Job {
        let mut result = "the data directory will be copied";
        let is_excused = self.resync.was_hurried && how_far == RewindResult::Unchanged;
        // `after_rewind` counts the attempt, and says whether the files can still be started.
        let is_usable = is_excused || self.attempts.after_rewind(how_far);
        if is_usable {
            self.persistent.latest.condition = PgdataCondition::Usable;
            result = "nothing was changed";
        }
        self.fail_and_start_again(job.description(), &format!("{why}; {result}"))
    }

    /// Returns the job that fills the empty folders.
    fn on_folders_cleared(&mut self) -> Job {
        if self.persistent.latest.old_files == OldFiles::MovingAside {
            self.persistent.latest.old_files = OldFiles::Aside;
        }
        // `attempts.begin_copy` counts this attempt. It allows the operator's command only every
        // other time, because the backup that the command restores may be too old.
        let uses_command = self.may_use_copy_command() && self.attempts.begin_copy();
        if !uses_command {
            return Job::BaseBackup(self.resync.source);
        }
        // The command fills the data directory itself, and its remains must not be started.
        self.note_unusable(PgdataCondition::Ruined, Position::default());
        Job::RunCopyCommand
    }

    /// Records that the rewound or copied data directory can be started.
    fn on_resync_done(&mut self, system_id: u64, rewinds: bool) {
        self.note_marker_written(system_id);
        self.escalation.on_files_replaced();
        let state = &mut self.persistent.latest;
        state.condition = PgdataCondition::Usable;
        state.flushed = Position::default();
        state.commit_lsn =
            if rewinds { state.commit_lsn.min(self.resync.fork) } else { Lsn::INVALID };
        state.is_new_copy |= !rewinds;
        // A copy fulfills a pending `reinit`. The old files can still return, because they may have
        // commits that the copy lacks. Marking them as damaged makes the `reinit` due again then.
        let fulfills_reinit = !rewinds && state.pending_request.take().is_some();
        state.are_old_files_damaged |= fulfills_reinit;
        self.resync.kind = None;
        self.knows_flush_lsn = true;
    }

    /// Whether the operator's `copy_command` may replace `pg_basebackup`. After a restore or an
    /// upgrade, its newest backup can be that of a former database. The command could also delete a
    /// former database that is kept inside the folders that it fills.
    fn may_use_copy_command(&self) -> bool {
        let has_era_folders =
            self.eras().is_some_and(|eras| eras.operation.is_some() || !eras.kept.is_empty());
        self.setup.has_copy_command && !has_era_folders && self.delay_ms().is_none()
    }

    /// Records that a copy replaces the data directory, and returns the job that empties it. It
    /// decides, in this order, with which WAL position the server still counts, whether the files
    /// are moved aside or deleted, and whether they may return.
    ///
    /// Only the files of a copy that never worked are deleted. Moving those aside would replace the
    /// old files that already lie there.
    fn give_up_pgdata(&mut self) -> Job {
        let folders = self.resync.folders;
        let state = self.persistent.latest;
        // A copy that has not flushed any WAL has confirmed nothing, so its loss does no harm.
        let is_unused_copy =
            state.old_files == OldFiles::Aside && state.flushed == Position::default();
        let has_lost_wal = self.resync.was_missing && !is_unused_copy;
        if has_lost_wal || (!folders.has_data && state.condition == PgdataCondition::Usable) {
            self.make_blank("it or its WAL is missing");
        }
        let is_usable = state.condition == PgdataCondition::Usable;
        if folders.has_data {
            // After a power cut, `flushed` is only a lower bound. The server may have confirmed
            // more, so it must not report that position. The default means that none is recorded.
            if is_usable && !self.knows_flush_lsn && state.flushed != Position::default() {
                self.make_blank("the end of its WAL is not known");
            }
            let confirmed =
                if is_usable { self.exact_flush_position() } else { Position::default() };
            self.note_unusable(PgdataCondition::Ruined, confirmed);
        }
        // The marker file shows whether this server has last started these files. An interrupted
        // `Configure` may have written the next marker.
        let is_ours = [state.marker, state.next_marker()].map(Some).contains(&folders.marker);
        let is_failed_copy = state.is_new_copy && is_ours;
        // If the old files already lie aside (`is_moved`), the present ones stem from a copy.
        let how = match folders {
            FolderContents { is_moving: true, .. } => Clearing::Resume,
            FolderContents { is_moved: false, has_files: true, .. } if !is_failed_copy => {
                Clearing::MoveAside
            }
            FolderContents { .. } => Clearing::Remove,
        };
        if how == Clearing::MoveAside {
            // The files may return only if they were complete when this function began (`state`),
            // and the checks above have not made the server blank (`latest`).
            let latest = &mut self.persistent.latest;
            let has_all_commits =
                state.contents == Contents::Complete && latest.contents != Contents::Blank;
            let can_return = is_usable && is_ours && has_all_commits;
            latest.old_files = if can_return { OldFiles::MovingAside } else { OldFiles::Unneeded };
            latest.are_old_files_damaged = false;
        }
        Job::ClearFolders(how)
    }
}
