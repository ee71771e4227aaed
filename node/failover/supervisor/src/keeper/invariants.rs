//! The conditions of each job that deletes or replaces data. The keeper, which makes all decisions
//! of one server, checks them when the job is about to begin, whichever rule has chosen the job.
//!
//! A violation is a bug. It fails the job before the job has changed anything, and shows in the log
//! and in the status. It is no panic, because that would also end a primary that serves clients.
//! The driver, which does the I/O, checks what only the files and processes can show.

use pgraft_failover::Era;

use super::Keeper;
use super::job::{Clearing, Job};
use super::persistent_state::{OldFiles, PersistentState, PgdataCondition};
use crate::interface::Contents;

/// Each message about a violated invariant contains these words.
pub const VIOLATED_INVARIANT: &str = "an invariant is violated";

/// Checks one invariant. `rule` is a sentence that says what must hold.
///
/// # Errors
/// The message for the operator, unless the invariant `holds`.
pub fn invariant(holds: bool, rule: &str) -> Result<(), String> {
    if holds {
        return Ok(());
    }
    Err(format!("{VIOLATED_INVARIANT}: {rule}; if you did not cause this, report it with the log"))
}

impl Job {
    /// Whether the job replaces the content of the data directory.
    pub fn replaces_database(self) -> bool {
        self.overwrites_from_primary()
            || matches!(
                self,
                Job::InitDb
                    | Job::RestoreConfig
                    | Job::RemoveFailedCopy
                    | Job::RestoreOldFiles
                    | Job::MoveEraOut
                    | Job::MoveEraIn
            )
    }

    /// Whether the job gives up this server's data in favour of the primary's.
    fn overwrites_from_primary(self) -> bool {
        matches!(
            self,
            Job::Rewind(_) | Job::ClearFolders(_) | Job::BaseBackup(_) | Job::RunCopyCommand
        )
    }

    /// Whether the job removes single files, such as slots, or lets a program change the database.
    fn edits_database(self) -> bool {
        matches!(
            self,
            Job::Configure(_)
                | Job::Start(_)
                | Job::LowerLimits
                | Job::FinishDatabase(_)
                | Job::SaveEraState(_)
                | Job::Abandon
        )
    }
}

impl Keeper {
    /// Whether the job that is due may begin. If not, it counts as failed.
    pub(super) fn passes_invariants(&mut self, job: Job) -> bool {
        let Err(why) = self.check_job(job) else { return true };
        if self.gate_leads() {
            // The usual reaction to a failure would restart PostgreSQL, and this is the primary.
            self.record_failure(job.description(), &why);
            self.jobs.replace(None);
            self.resync.kind = None;
        } else {
            self.fail_and_start_again(job.description(), &why);
        }
        false
    }

    fn check_job(&self, job: Job) -> Result<(), String> {
        if job.replaces_database() || job.edits_database() {
            invariant(self.jobs.postgres.is_none(), "PostgreSQL must be stopped")?;
        }
        if job.overwrites_from_primary() {
            invariant(self.final_phase.is_none(), "the server must not have left its cluster")?;
            // Otherwise it could be promoted after a crash, without the commits that it has lost.
            self.check_stored(
                |state| state.contents != Contents::Complete,
                "the server must have recorded that it can lack commits",
            )?;
        }
        match job {
            Job::Rewind(_) | Job::RunCopyCommand => self.check_marked_unusable(),
            Job::ClearFolders(how) => self.check_clearing(how),
            Job::RemoveFailedCopy => {
                self.check_marked_unusable()?;
                self.check_stored(
                    |state| matches!(state.old_files, OldFiles::MovingAside | OldFiles::Aside),
                    "there must be old files that replace the copy",
                )
            }
            Job::RestoreOldFiles => self.check_stored(
                |state| state.old_files == OldFiles::MovingBack,
                "the failed copy must have been removed",
            ),
            // A restore or an upgrade exchanges the database (the era). `next_era` is set before
            // the old one moves out, and `era` takes the same value before the new one moves in.
            Job::MoveEraOut => self.check_stored(
                |state| state.next_era.is_some_and(|next| next != state.era),
                "the change to another database must be recorded",
            ),
            Job::MoveEraIn => self.check_stored(
                |state| state.next_era == Some(state.era),
                "the former database must have been moved out",
            ),
            _ => Ok(()),
        }
    }

    /// Before a base backup, the server's own files are moved aside, and never deleted.
    fn check_clearing(&self, how: Clearing) -> Result<(), String> {
        let folders = self.resync.folders;
        if folders.has_data {
            self.check_marked_unusable()?;
        }
        // The files stem from a base backup if the server's own ones lie aside (`is_moved`), or if
        // they are a finished backup that has never caught up (`is_new_copy`).
        let deletes_files = how == Clearing::Remove && folders.has_files;
        self.check_stored(
            |state| !deletes_files || folders.is_moved || state.is_new_copy,
            "only the files of an unfinished copy may be deleted",
        )
    }

    /// A crash during the job can leave a mixture of two databases, which must never be started.
    fn check_marked_unusable(&self) -> Result<(), String> {
        self.check_stored(
            |state| state.condition == PgdataCondition::Ruined,
            "the data directory must be recorded as unusable",
        )
    }

    /// Checks the persistent state as a crash at this moment could leave it.
    fn check_stored(
        &self,
        holds: impl Fn(&PersistentState) -> bool,
        rule: &str,
    ) -> Result<(), String> {
        invariant(self.persistent.is_on_disk(holds), rule)
    }

    /// Checks that the database of an era may be deleted from its folder beside the data directory.
    /// Each restore or major upgrade begins an era, and keeps the former database for an undo.
    ///
    /// # Errors
    /// If this server or the cluster still needs that database.
    pub fn check_era_deletion(&self, era: Era) -> Result<(), String> {
        let own = self.persistent.latest;
        let is_own = era == own.era || Some(era) == own.next_era;
        let is_needed =
            self.eras().is_some_and(|eras| era == eras.current.number || eras.kept.contains(&era));
        let rule = format!("the database {era} must be neither in use nor kept until --finish");
        invariant(!is_own && !is_needed, &rule)
    }
}

#[cfg(test)]
mod tests {
    use pgraft_failover::{Cluster, Epoch};

    use super::super::{Event, JobId, KeeperSetup, LogLine, Observation, Orders, StartMode};
    use super::*;
    use crate::interface::Gate;
    use crate::phase::Phase;

    /// A stopped server with a usable data directory, after `change` of its persistent state.
    fn stopped(change: impl FnOnce(&mut PersistentState)) -> Keeper {
        let mut state = PersistentState { contents: Contents::Complete, ..Default::default() };
        change(&mut state);
        let mut keeper = Keeper::new(KeeperSetup::default(), state, Default::default(), 0);
        keeper.id = Some(1);
        keeper.resync.folders.has_data = true;
        keeper.resync.folders.has_files = true;
        keeper
    }

    fn give_up(state: &mut PersistentState) {
        state.contents = Contents::Blank;
        state.condition = PgdataCondition::Ruined;
    }

    /// Plants a bug that has chosen this job.
    fn choose(keeper: &mut Keeper, job: Job) -> Orders {
        keeper.jobs.next = Some(job);
        // This event changes nothing. It only makes the keeper look at its queue.
        keeper.step(0, Event::Observed(Observation::Excluded(false)))
    }

    fn assert_refused(keeper: &mut Keeper, job: Job, rule: &str) {
        let orders = choose(keeper, job);
        assert_eq!(orders.begin, None, "{job:?}");
        let is_warning = |line: &LogLine| matches!(line, LogLine::Warning(it) if it.contains(rule));
        assert!(orders.log.iter().any(is_warning), "{job:?}: {:?}", orders.log);
        assert!(keeper.failures().any(|it| it.contains(VIOLATED_INVARIANT)));
    }

    #[test]
    fn a_job_without_its_condition_does_not_begin() {
        let blank = || stopped(|state| state.contents = Contents::Blank);
        let mut abandoned = stopped(give_up);
        abandoned.final_phase = Some(Phase::Abandoned);
        for (mut keeper, job, rule) in [
            (stopped(|_| {}), Job::BaseBackup(0), "can lack commits"),
            (abandoned, Job::Rewind(0), "left its cluster"),
            (blank(), Job::Rewind(0), "recorded as unusable"),
            (blank(), Job::RunCopyCommand, "recorded as unusable"),
            (blank(), Job::ClearFolders(Clearing::MoveAside), "recorded as unusable"),
            (stopped(give_up), Job::ClearFolders(Clearing::Remove), "unfinished copy"),
            (stopped(give_up), Job::RemoveFailedCopy, "must be old files"),
            (stopped(give_up), Job::RestoreOldFiles, "have been removed"),
            (stopped(give_up), Job::MoveEraOut, "must be recorded"),
            (stopped(give_up), Job::MoveEraIn, "moved out"),
        ] {
            assert_refused(&mut keeper, job, rule);
            assert_eq!(keeper.jobs.next, Some(Job::InspectPgdata));
        }
        for job in [Job::Rewind(0), Job::ClearFolders(Clearing::MoveAside), Job::BaseBackup(0)] {
            assert_eq!(choose(&mut stopped(give_up), job).begin.map(|(_, job)| job), Some(job));
        }
    }

    #[test]
    fn a_violation_does_not_stop_a_primary() {
        for job in [Job::Rewind(0), Job::MoveEraOut, Job::InitDb, Job::Start(StartMode::Standby)] {
            let mut primary = stopped(give_up);
            primary.jobs.postgres = Some(JobId::default());
            primary.run.effects.gate = Gate::Lead { epoch: Epoch(1) };
            assert_refused(&mut primary, job, "must be stopped");
            assert!(primary.gate_leads() && !primary.is_stopping());
            assert_eq!(primary.jobs.next, None);
        }
    }

    #[test]
    fn a_needed_database_is_not_deleted() {
        let mut keeper = stopped(|state| state.next_era = Some(Era(1)));
        let eras = &mut keeper.cluster.insert(Cluster::default()).eras;
        eras.current.number = Era(3);
        eras.kept.insert(Era(2));
        // The server changes from era 0 to 1. The cluster keeps 2, and uses 3.
        let may_delete = [0, 1, 2, 3, 4].map(|era| keeper.check_era_deletion(Era(era)).is_ok());
        assert_eq!(may_delete, [false, false, false, false, true]);
    }
}
