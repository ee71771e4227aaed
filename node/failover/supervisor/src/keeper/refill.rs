//! The rows of the table for rewinds and copies. Nothing is changed before PostgreSQL has stopped,
//! the primary has answered after that, and the server's own files are saved.

use pgraft_failover::{Position, ServerId};

use super::Keeper;
use super::job::{Clearing, Folders, Job, Outcome, Stop};
use super::notes::{Condition, Wish};
use crate::directory::Rewind;
use crate::phase::Phase;

/// The time until a running standby tries again to begin a copy.
const RETRY_MS: u64 = 2_000;
/// A standby is copied when the primary has lacked its next segment this often in a row.
const MISSING_WAL_MAX: u32 = 3;
/// How long a rewind or a copy waits for a silent primary, while an appointment is due.
const TRANSFER_SILENCE_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(super) struct Refill {
    /// `Rewinding` or `Copying`, from the decision until the last job.
    pub(super) kind: Option<Phase>,
    source: ServerId,
    /// Whether the supervisor still does its work, and continues if the copy cannot begin.
    pub(super) run_can_go_on: bool,
    was_missing: bool,
    folders: Folders,
    /// The last run has confirmed no later WAL. It is the default if that is not known.
    pub(super) confirmed: Position,
    /// Whether a wish for a copy may interrupt other jobs, and when it is tried again.
    pub(super) is_urgent: bool,
    due_ms: u64,
    /// Whether this process has looked at the data directory.
    pub(super) has_examined: bool,
}

impl Keeper {
    pub(super) fn begin_copy(&mut self, source: ServerId, run_can_go_on: bool) -> Job {
        self.refill.was_missing = self.is_missing();
        (self.refill.kind, self.refill.source) = (Some(Phase::Copying), source);
        (self.refill.run_can_go_on, self.refill.is_urgent) = (run_can_go_on, false);
        Job::Measure(source)
    }

    pub(super) fn begin_rewind(&mut self, source: ServerId) -> Job {
        if !self.attempts.may_rewind() || self.wishes(Wish::Reinit) {
            return self.begin_copy(source, false);
        }
        let name = self.name_of(source);
        self.inform(format!("rewinding, because this server has WAL that {name} does not have"));
        (self.refill.kind, self.refill.source) = (Some(Phase::Rewinding), source);
        Job::Offer(source)
    }

    pub(super) fn postpone(&mut self, job: Job, why: &str) {
        self.record_failure(job.description(), why);
        (self.refill.kind, self.refill.due_ms) = (None, self.now_ms + RETRY_MS);
    }

    /// No server could be copied, and the next appointment may need this one.
    pub(super) fn give_up_reinit_if_appointed(&mut self) {
        let is_primary = self.cluster.as_ref().is_some_and(|it| Some(it.primary) == self.id);
        if is_primary
            && self.run.supervisor.is_some()
            && self.notes.wanted.wish.take_if(|it| *it == Wish::Reinit).is_some()
        {
            self.record_failure("reinit", "this server has been appointed as the primary");
        }
    }

    /// Begins a copy that the supervisor does not ask for.
    pub(super) fn pursue_copy(&mut self) {
        let primary = self.cluster.as_ref().map(|cluster| cluster.primary);
        let source = primary.filter(|it| Some(*it) != self.id && self.primary_end().is_some());
        let Some(source) = source.filter(|_| self.refill.kind != Some(Phase::Copying)) else {
            return;
        };
        let is_idle = self.agenda.current().is_none() && self.run.supervisor.is_some();
        let is_due = is_idle && self.refill.due_ms <= self.now_ms;
        if self.wishes(Wish::Reinit) && (is_due || self.refill.is_urgent) {
            let job = self.begin_copy(source, is_idle);
            if !is_idle {
                self.halt(Stop::Fast);
            }
            self.agenda.replace(Some(job));
        } else if is_due && self.followed().is_some() && self.run.lacks_of_wal >= MISSING_WAL_MAX {
            self.warn("the primary has removed WAL that this server still needs");
            self.agenda.replace(Some(Job::FindArchive));
        }
    }

    /// An appointment may need this server's position, which it states only in a run.
    pub(super) fn give_up_silent_source(&mut self) {
        let (Some((job, _)), Some(cluster)) = (self.agenda.running(), &self.cluster) else {
            return;
        };
        let limit_ms = match job {
            Job::Measure(_) | Job::Offer(_) | Job::Survey(_) => 0,
            Job::Rewind(_) | Job::Copy(_) => TRANSFER_SILENCE_MS,
            _ => return,
        };
        let silence_ms = self.now_ms - self.last_pulse.map_or(0, |(_, at_ms)| at_ms);
        let mut others = cluster.rule.voters.iter().filter(|id| Some(**id) != self.id);
        if silence_ms > limit_ms.max(cluster.failover_after_ms.into())
            && others.any(|id| cluster.left(*id).is_some())
        {
            self.fail(job.description(), "the primary is silent");
        }
    }

    pub(super) fn after_refilling(&mut self, job: Job, outcome: Outcome) -> Option<Job> {
        let (source, rewinds) = (self.refill.source, self.refill.kind == Some(Phase::Rewinding));
        Some(match (job, outcome) {
            (Job::Measure(_), Outcome::Done) => Job::Offer(source),
            (Job::Offer(_), Outcome::Done) => {
                self.halt(if rewinds { Stop::Patient } else { Stop::Fast });
                Job::Survey(source)
            }
            (Job::Survey(_), Outcome::Surveyed(folders)) => {
                self.refill.folders = folders;
                // After a failed rewind, the files in the data directory are not this server's own.
                let is_saved = folders.is_saved && self.notes.wanted.condition == Condition::Ruined;
                if rewinds || (folders.has_data && !is_saved) { Job::Save } else { self.clear() }
            }
            (Job::Save, Outcome::Done) if rewinds => {
                self.notes.wanted.condition = Condition::Ruined;
                self.refill.confirmed = Position::default();
                Job::Rewind(source)
            }
            (Job::Save, Outcome::Done) => {
                (self.refill.folders.is_moving, self.refill.folders.is_moved) = (false, false);
                self.clear()
            }
            (Job::Rewind(_), Outcome::Done) => {
                self.attempts.after_rewind(Rewind::Done);
                Job::Adopt
            }
            (Job::Rewind(_), Outcome::NotRewound(how_far, why)) => {
                let mut result = "the data directory will be copied";
                if self.attempts.after_rewind(how_far) {
                    self.notes.wanted.condition = Condition::Usable;
                    result = "nothing was changed";
                }
                self.fail(job.description(), &format!("{why}; {result}"))
            }
            (Job::Clear(_), Outcome::Done) => {
                if !(self.setup.has_copy_command && self.attempts.begin_copy()) {
                    return Some(Job::Copy(source));
                }
                // The command fills the data directory itself, and its remains must not be started.
                self.note_unusable(Condition::Ruined, Position::default());
                Job::Restore
            }
            (Job::Copy(_) | Job::Restore, Outcome::Done) => {
                self.attempts.after_copy();
                Job::Adopt
            }
            (Job::Adopt, Outcome::Marked(system)) if self.refuses_foreign(system) => return None,
            (Job::Adopt, Outcome::Marked(system)) => {
                self.note_marked(system);
                let notes = &mut self.notes.wanted;
                (notes.condition, notes.reached) = (Condition::Usable, Position::default());
                notes.is_new_copy |= !rewinds;
                notes.wish.take_if(|_| !rewinds);
                self.refill.kind = None;
                if rewinds { Job::Flush(source) } else { Job::Examine }
            }
            (_, outcome) => unreachable!("{job:?} cannot end with {outcome:?}"),
        })
    }

    /// Gives the data directory up. Only the files of a copy that never worked are deleted, so that
    /// they do not replace the server's old data.
    fn clear(&mut self) -> Job {
        let (folders, notes) = (self.refill.folders, self.notes.wanted);
        if self.refill.was_missing || (!folders.has_data && notes.condition == Condition::Usable) {
            self.make_blank("it or its WAL is missing");
        }
        if folders.has_data {
            self.note_unusable(Condition::Ruined, self.refill.confirmed);
        }
        let is_useless = notes.is_new_copy && folders.marker == Some(notes.marker);
        Job::Clear(match folders {
            Folders { is_moving: true, .. } => Clearing::Resume,
            Folders { is_moved: false, has_files: true, .. } if !is_useless => Clearing::MoveAside,
            Folders { .. } => Clearing::Remove,
        })
    }
}
