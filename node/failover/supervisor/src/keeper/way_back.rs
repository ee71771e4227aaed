//! Brings back the files that a copy has moved aside, if the copy does not get as far as they were.
//! They are renamed in both directions, so this needs no room and no primary.

use pgraft_failover::Position;

use super::Keeper;
use super::job::{Job, Outcome, Stop};
use super::notes::{Condition, OldFiles, Wish};
use crate::interface::Contents;

/// How much longer than `failover_after` a copy waits for a silent primary. A copy can take hours,
/// and should outlast a short fault of the network.
const SILENCE_MS_MAX: u32 = 15_000;

impl Keeper {
    /// The job that must go before all other work on the files.
    pub(super) fn step_back_to_old_files(&self) -> Option<Job> {
        let notes = self.notes.wanted;
        match notes.old_files {
            _ if notes.condition != Condition::Ruined || notes.next_era.is_some() => None,
            OldFiles::Unneeded => None,
            OldFiles::Leaving | OldFiles::Aside => Some(Job::Withdraw),
            OldFiles::Returning => Some(Job::Return),
        }
    }

    /// Without a primary, the old files may be the best that the cluster or the site has.
    pub(super) fn give_up_unfinished_copy(&mut self, ms: u32) {
        let notes = self.notes.wanted;
        let is_useless = match self.job() {
            Some(Job::Copy(_) | Job::Restore) => true,
            Some(Job::ReadWal) => false,
            _ => {
                notes.condition == Condition::Usable
                    && (self.knows_reach || notes.reached == Position::default())
            }
        };
        if notes.old_files != OldFiles::Aside || self.primary_end().is_some() {
            self.refill.silent_ms = 0;
        } else if is_useless && !(self.is_ending() || self.is_leaving() || self.is_outdated()) {
            self.refill.silent_ms += ms;
        }
        if self.refill.silent_ms > SILENCE_MS_MAX {
            self.record_failure(Job::Restore.description(), "the primary is silent");
            (self.refill.silent_ms, self.notes.wanted.condition) = (0, Condition::Ruined);
            self.start_again(Stop::Immediate);
        }
    }

    pub(super) fn after_step_back(&mut self, outcome: Outcome) -> Job {
        match (outcome, self.notes.wanted.contents) {
            (Outcome::HasOldFiles(true), Contents::Rewound(_)) => {
                self.notes.wanted.old_files = OldFiles::Returning;
                return Job::Return;
            }
            (Outcome::Marked(system), Contents::Rewound(kept)) => {
                self.inform("the copy is not complete, so the old files are in use again");
                self.note_marked(system);
                self.ladder.on_other_files(true);
                self.attempts.after_step_back();
                let notes = &mut self.notes.wanted;
                (notes.condition, notes.contents) = (Condition::Usable, Contents::Complete);
                (notes.reached, notes.is_new_copy, self.knows_reach) = (kept, false, true);
                notes.wish = notes.wish.or(notes.are_old_files_damaged.then_some(Wish::Reinit));
                self.refill.is_urgent = false;
            }
            _ => {}
        }
        self.notes.wanted.old_files = OldFiles::Unneeded;
        Job::Examine
    }
}
