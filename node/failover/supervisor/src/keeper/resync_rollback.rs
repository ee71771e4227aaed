//! Brings back the files that a copy has moved aside, if the copy does not get as far as they were.
//! They are renamed in both directions, so this needs no room and no primary.

use pgraft_failover::Position;

use super::Keeper;
use super::job::{Job, JobOutcome, StopMode};
use super::persistent_state::{OldFiles, PendingRequest, PgdataCondition};
use crate::interface::Contents;

/// How much longer than `failover_after` a copy waits for a silent primary. A copy can take hours,
/// and should outlast a short fault of the network.
const SILENCE_MS_MAX: u32 = 15_000;

impl Keeper {
    /// The job that must go before all other work on the files.
    pub(super) fn rollback_job(&self) -> Option<Job> {
        let notes = self.persistent.latest;
        match notes.old_files {
            _ if notes.condition != PgdataCondition::Ruined || notes.next_era.is_some() => None,
            OldFiles::Unneeded => None,
            OldFiles::Leaving | OldFiles::Aside => Some(Job::RemoveFailedCopy),
            OldFiles::Returning => Some(Job::RestoreOldFiles),
        }
    }

    /// Without a primary, the old files may be the best that the cluster or the site has.
    pub(super) fn give_up_unfinished_copy(&mut self, ms: u32) {
        let notes = self.persistent.latest;
        let is_useless = match self.job() {
            Some(Job::BaseBackup(_) | Job::RunCopyCommand) => true,
            Some(Job::ReadWal) => false,
            _ => {
                notes.condition == PgdataCondition::Usable
                    && (self.knows_flush_lsn || notes.flushed == Position::default())
            }
        };
        if notes.old_files != OldFiles::Aside || self.primary_end().is_some() {
            self.resync.silent_ms = 0;
        } else if is_useless
            && !(self.is_shutting_down() || self.is_leaving() || self.is_in_other_era())
        {
            self.resync.silent_ms += ms;
        }
        if self.resync.silent_ms > SILENCE_MS_MAX {
            self.record_failure(Job::RunCopyCommand.description(), "the primary is silent");
            (self.resync.silent_ms, self.persistent.latest.condition) =
                (0, PgdataCondition::Ruined);
            self.start_again(StopMode::Immediate);
        }
    }

    pub(super) fn after_rollback(&mut self, outcome: JobOutcome) -> Job {
        match (outcome, self.persistent.latest.contents) {
            (JobOutcome::HasOldFiles(true), Contents::Rewound(_)) => {
                self.persistent.latest.old_files = OldFiles::Returning;
                return Job::RestoreOldFiles;
            }
            (JobOutcome::SystemId(system), Contents::Rewound(kept)) => {
                self.inform("the copy is not complete, so the old files are in use again");
                self.note_marked(system);
                self.escalation.on_other_files(true);
                self.attempts.after_rollback();
                let notes = &mut self.persistent.latest;
                (notes.condition, notes.contents) = (PgdataCondition::Usable, Contents::Complete);
                (notes.flushed, notes.is_new_copy, self.knows_flush_lsn) = (kept, false, true);
                notes.pending_request = notes
                    .pending_request
                    .or(notes.are_old_files_damaged.then_some(PendingRequest::Reinit));
                self.resync.is_urgent = false;
            }
            _ => {}
        }
        self.persistent.latest.old_files = OldFiles::Unneeded;
        Job::InspectPgdata
    }
}
