//! Undoes a failed *copy*, the replacement of a standby's data directory by a base backup.
//!
//! The copy has moved the old files aside. Until the new files have as much WAL, the old ones may
//! hold commits that a failover needs. So they return if the copy fails, is interrupted, or loses
//! its primary. They are only renamed, so the rollback needs no disk space and no primary.

use pgraft_failover::Position;

use super::Keeper;
use super::job::{Job, JobOutcome, StopMode};
use super::persistent_state::{OldFiles, PendingRequest, PgdataCondition};
use crate::interface::Contents;

/// How much longer than `failover_after` a copy waits for a silent primary. A copy can take hours,
/// and should outlast a short fault of the network.
const SILENCE_MS_MAX: u32 = 15_000;

impl Keeper {
    /// The next job of a rollback that is due. It must go before all other work on the files.
    pub(super) fn rollback_job(&self) -> Option<Job> {
        let state = self.persistent.latest;
        let is_copy_unfinished = state.condition == PgdataCondition::Ruined;
        // A restore or an upgrade is exchanging the whole database.
        let switches_database = state.next_era.is_some();
        if !is_copy_unfinished || switches_database {
            return None;
        }
        match state.old_files {
            OldFiles::Unneeded => None,
            OldFiles::MovingAside | OldFiles::Aside => Some(Job::RemoveFailedCopy),
            OldFiles::MovingBack => Some(Job::RestoreOldFiles),
        }
    }

    /// Called at each tick. Begins a rollback if the primary has been silent for too long, because
    /// the old files may then be the best that the cluster or the site has.
    pub(super) fn give_up_unfinished_copy(&mut self, elapsed_ms: u32) {
        let state = self.persistent.latest;
        let may_give_up = match self.running_job() {
            Some(Job::BaseBackup(_) | Job::RunCopyCommand) => true,
            // The replay may yet show that the copy has all WAL of the old files.
            Some(Job::ReadWal) => false,
            // A finished copy may go only if it is known to have confirmed no newer WAL. Such WAL
            // ends `OldFiles::Aside`, but after a power cut `flushed` is only a lower bound. Its
            // default means that the copy has confirmed nothing.
            _ => {
                state.condition == PgdataCondition::Usable
                    && (self.knows_flush_lsn || state.flushed == Position::default())
            }
        };
        if state.old_files != OldFiles::Aside || self.live_primary_wal_end().is_some() {
            self.resync.silent_ms = 0;
        } else if may_give_up
            && !(self.is_shutting_down() || self.is_leaving_cluster() || self.is_in_other_era())
        {
            self.resync.silent_ms += elapsed_ms;
        }
        if self.resync.silent_ms > SILENCE_MS_MAX {
            // Both kinds of copy have this description.
            self.record_failure(Job::RunCopyCommand.description(), "the primary is silent");
            self.resync.silent_ms = 0;
            // This makes `rollback_job` return the first job of the rollback.
            self.persistent.latest.condition = PgdataCondition::Ruined;
            self.start_again(StopMode::Immediate);
        }
    }

    /// Handles the outcome of either job of the rollback, and returns the next job.
    pub(super) fn after_rollback(&mut self, outcome: JobOutcome) -> Job {
        // During a copy, `Contents::Rewound` holds the end of the old files' WAL.
        match (outcome, self.persistent.latest.contents) {
            (JobOutcome::HasOldFiles(true), Contents::Rewound(_)) => {
                self.persistent.latest.old_files = OldFiles::MovingBack;
                return Job::RestoreOldFiles;
            }
            // The old files are in their place again.
            (JobOutcome::SystemId(system_id), Contents::Rewound(old_wal_end)) => {
                self.log_info("the copy is not complete, so the old files are in use again");
                self.note_marker_written(system_id);
                self.escalation.on_old_files_restored();
                self.attempts.after_rollback();
                let state = &mut self.persistent.latest;
                state.condition = PgdataCondition::Usable;
                state.contents = Contents::Complete;
                state.flushed = old_wal_end;
                state.is_new_copy = false;
                self.knows_flush_lsn = true;
                // The operator's `reinit` is not fulfilled, so it is tried again later.
                if state.pending_request.is_none() && state.are_old_files_damaged {
                    state.pending_request = Some(PendingRequest::Reinit);
                }
                self.resync.reinit_may_interrupt = false;
            }
            // There are no old files that could return, so the server needs another copy.
            _ => {}
        }
        self.persistent.latest.old_files = OldFiles::Unneeded;
        Job::InspectPgdata
    }
}
