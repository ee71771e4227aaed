//! The rows of the table for rewinds and copies. Nothing is changed before PostgreSQL has stopped,
//! the primary has answered after that, and the server's own files are saved.

use pgraft_failover::{Command, Fitness, Left, Lsn, Position, ServerId, Statement, Timeline};

use super::Keeper;
use super::job::{Clearing, Folders, Job, Outcome, Stop};
use super::notes::{Condition, OldFiles, Wish};
use crate::directory::Rewind;
use crate::interface::Contents;
use crate::phase::Phase;

/// The time until a running standby tries again to begin a copy.
const RETRY_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct Refill {
    /// `Rewinding` or `Copying`, from the decision until the last job.
    pub(super) kind: Option<Phase>,
    source: ServerId,
    /// Whether the supervisor still does its work, and continues if the copy cannot begin.
    pub(super) run_can_go_on: bool,
    was_missing: bool,
    /// Whether the stop was cut short. The next one gets more time, so this rewind does not count.
    pub(super) was_hurried: bool,
    folders: Folders,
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
        self.refill.was_missing = self.is_missing();
        (self.refill.kind, self.refill.source) = (Some(Phase::Copying), source);
        (self.refill.run_can_go_on, self.refill.is_urgent) = (run_can_go_on, false);
        Job::Measure(source)
    }

    pub(super) fn begin_rewind(&mut self, source: ServerId) -> Job {
        if !self.attempts.may_rewind() {
            return self.begin_copy(source, false);
        }
        let name = self.name_of(source);
        self.inform(format!("rewinding, because this server has WAL that {name} does not have"));
        (self.refill.kind, self.refill.source) = (Some(Phase::Rewinding), source);
        self.refill.was_hurried = false;
        self.refill.fork = self.run.wal.shared_with(&self.source.1).lsn;
        Job::Offer(source)
    }

    pub(super) fn postpone(&mut self, job: Job, why: &str) {
        self.record_failure(job.description(), why);
        (self.refill.kind, self.refill.due_ms) = (None, self.now_ms + RETRY_MS);
    }

    /// No other server could take over, so this one has the only data that could be copied.
    pub(super) fn give_up_reinit_if_appointed(&mut self) {
        if self.takes_commits()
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
        let is_idle = self.agenda.current().is_none() && self.has_run();
        let is_due = is_idle && self.refill.due_ms <= self.now_ms;
        let may_interrupt = self.refill.is_urgent && self.step_back_to_old_files().is_none();
        if self.wishes(Wish::Reinit) && (is_due || may_interrupt) {
            let job = self.begin_copy(source, is_idle);
            if !is_idle {
                self.halt(Stop::Fast);
            }
            self.agenda.replace(Some(job));
        }
    }

    /// Whether the primary is silent, and another voter waits for an appointment.
    fn is_appointment_due(&self) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|it| Some(it.primary) != self.id) else {
            return false;
        };
        let mut others = cluster.rule.voters.iter().filter(|id| Some(**id) != self.id);
        self.primary_end().is_none()
            && (!cluster.paused || cluster.left(cluster.primary).is_some())
            && others.any(|id| cluster.left(*id).is_some())
    }

    /// A server whose files are untouched takes part in that appointment with a new run.
    pub(super) fn give_up_silent_source(&mut self) {
        if let Some(job @ (Job::Measure(_) | Job::Offer(_) | Job::Survey(_))) = self.job()
            && self.is_appointment_due()
        {
            self.fail(job.description(), "the primary is silent");
        }
    }

    /// A rewind or a copy can take hours. So the server states at once what the supervisor would
    /// state after a crash at this moment. The next run takes it back, as that of any earlier run.
    pub(super) fn leave_while_refilling(&self) -> Option<Command> {
        let (from, cluster) = (self.id?, self.cluster.as_ref()?);
        let Contents::Rewound(position) = self.notes.wanted.contents else { return None };
        let is_due = matches!(self.phase(), Phase::Rewinding | Phase::Copying)
            && self.notes.is_settled()
            && cluster.left(from).is_none()
            && self.is_appointment_due();
        // No run has this number.
        let left = Left { position, fitness: Fitness::Unfit, run: self.setup.first_run };
        let (ticket, statement) = (cluster.ticket(from), Statement::Leave(left));
        (is_due && self.notes.wanted.condition == Condition::Ruined).then_some(Command::State {
            from,
            ticket,
            statement,
        })
    }

    pub(super) fn after_refilling(&mut self, job: Job, outcome: Outcome) -> Option<Job> {
        let (source, rewinds) = (self.refill.source, self.refill.kind == Some(Phase::Rewinding));
        Some(match (job, outcome) {
            (Job::Measure(_), Outcome::Done)
                if !self.awaits_reinit() && self.ladder.take_last_start() =>
            {
                self.start_again(Stop::Fast)
            }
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
                let is_excused = self.refill.was_hurried && how_far == Rewind::Unchanged;
                if is_excused || self.attempts.after_rewind(how_far) {
                    self.notes.wanted.condition = Condition::Usable;
                    result = "nothing was changed";
                }
                self.fail(job.description(), &format!("{why}; {result}"))
            }
            (Job::Withdraw | Job::Return, outcome) => {
                // The old files can have missed a discard.
                self.notes.wanted.discarded = Timeline(0);
                self.after_step_back(outcome)
            }
            (Job::Clear(_), Outcome::Done) => {
                if self.notes.wanted.old_files == OldFiles::Leaving {
                    self.notes.wanted.old_files = OldFiles::Aside;
                }
                if !(self.may_use_copy_command() && self.attempts.begin_copy()) {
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
                self.on_adopted(system, rewinds);
                if rewinds { Job::Flush(source) } else { Job::Examine }
            }
            (_, outcome) => unreachable!("{job:?} cannot end with {outcome:?}"),
        })
    }

    fn on_adopted(&mut self, system: u64, rewinds: bool) {
        self.note_marked(system);
        self.ladder.on_other_files(false);
        let notes = &mut self.notes.wanted;
        (notes.condition, notes.reached) = (Condition::Usable, Position::default());
        notes.quorum = if rewinds { notes.quorum.min(self.refill.fork) } else { Lsn::INVALID };
        notes.is_new_copy |= !rewinds;
        // Even damaged files can have commits that the copy lacks, so they can still return.
        notes.are_old_files_damaged |= notes.wish.take_if(|_| !rewinds).is_some();
        (self.refill.kind, self.knows_reach) = (None, true);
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
        let (folders, notes) = (self.refill.folders, self.notes.wanted);
        // A copy without WAL has confirmed nothing.
        let has_lost_wal = self.refill.was_missing
            && (notes.old_files, notes.reached) != (OldFiles::Aside, Position::default());
        if has_lost_wal || (!folders.has_data && notes.condition == Condition::Usable) {
            self.make_blank("it or its WAL is missing");
        }
        let is_usable = notes.condition == Condition::Usable;
        if folders.has_data {
            if is_usable && !self.knows_reach && notes.reached != Position::default() {
                self.make_blank("the end of its WAL is not known");
            }
            let confirmed = if is_usable { self.confirmed() } else { Position::default() };
            self.note_unusable(Condition::Ruined, confirmed);
        }
        // A `Configure` that was cut short may have written the next marker.
        let is_ours = [notes.marker, notes.next_marker()].map(Some).contains(&folders.marker);
        let is_useless = notes.is_new_copy && is_ours;
        let how = match folders {
            Folders { is_moving: true, .. } => Clearing::Resume,
            Folders { is_moved: false, has_files: true, .. } if !is_useless => Clearing::MoveAside,
            Folders { .. } => Clearing::Remove,
        };
        if how == Clearing::MoveAside {
            let wanted = &mut self.notes.wanted;
            let counts = notes.contents == Contents::Complete && wanted.contents != Contents::Blank;
            let can_return = is_usable && is_ours && counts;
            wanted.old_files = if can_return { OldFiles::Leaving } else { OldFiles::Unneeded };
            wanted.are_old_files_damaged = false;
        }
        Job::Clear(how)
    }
}
