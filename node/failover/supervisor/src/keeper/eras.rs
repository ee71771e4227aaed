//! A server's part in a restore or a major upgrade. One rule covers both, and their undoing: a
//! server whose database is not that of the cluster's era puts it on a *shelf*, together with its
//! notes. It then takes the database of that era from its shelf, or else copies the primary.

use pgraft_failover::{
    Cluster, Command, Era, Eras, Fitness, Kind, Left, Loss, Operation, Position, ServerId, Stage,
    Statement, Step, Timeline,
};

use super::Keeper;
use super::job::{Job, Outcome, Stop};
use super::notes::{Condition, Notes, OldFiles};
use crate::directory::{Attempts, Marker};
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
pub(super) struct Gap {
    age_ms: u32,
    pub(super) silent_ms: u32,
    /// How long this server has taken no part in the protocol.
    pub(super) absent_ms: u32,
    failures_before: u64,
}

/// A server whose PostgreSQL does not start.
#[derive(Clone, Copy, Debug)]
pub struct Broken {
    /// Its id.
    pub id: ServerId,
    /// A number for its run.
    pub run: u64,
    /// How long it has taken no part in the protocol.
    pub absent_ms: u32,
    /// How long the read leases last that it has given.
    pub lent_ms: u32,
}

impl Broken {
    /// Damaged data directories must not hold up the operation that replaces them. When its leases
    /// and promises are over, such a server states what a blank one would.
    pub fn command(self, cluster: &Cluster) -> Option<Command> {
        let Broken { id: from, run, absent_ms, lent_ms } = self;
        let it = cluster.eras.operation.as_ref().filter(|it| it.stage == Stage::Due)?;
        let is_due = matches!(it.kind, Kind::Restore { .. } | Kind::Undo(Loss::Commits))
            && absent_ms / 2 > cluster.failover_after_ms
            && lent_ms == 0
            && cluster.left(from).is_none();
        let left = Left { position: Position::default(), fitness: Fitness::Blank, run };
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
    pub fn is_outdated(&self) -> bool {
        let Notes { era, next_era, .. } = self.notes.wanted;
        next_era.is_some() || self.eras().is_some_and(|eras| eras.current.number != era)
    }

    /// The operation for which this server has work to do beside its jobs. The work of each stage
    /// ends with [`Step::Pass`] or [`Step::Cancel`].
    pub fn side_work(&self) -> Option<&Operation> {
        let has_work = |it: &&Operation| match it.stage {
            Stage::Preparing | Stage::Ready | Stage::Accepted => Some(it.server) == self.id,
            Stage::Due | Stage::Closed => false,
            Stage::Open => self.takes_commits(),
        };
        let can_work = !(self.is_outdated() || self.is_leaving() || self.is_ending());
        self.operation().filter(has_work).filter(|_| can_work)
    }

    /// The server whose new database this one waits for.
    pub fn awaited_founder(&self) -> Option<ServerId> {
        let founder = self.operation().filter(|it| it.stage == Stage::Closed)?.server;
        (Some(founder) != self.id).then_some(founder)
    }

    /// Whether the shelf of this era is to be deleted now.
    pub fn discards(&self, era: Era) -> bool {
        let is_served = self.served().is_some_and(|it| it.at.0 == self.epoch());
        let stays = !self.changes_database() && era != self.notes.wanted.era;
        let is_safe = if self.is_outdated() { stays } else { is_served };
        is_safe && self.eras().is_some_and(|eras| eras.is_over(era))
    }

    /// The number of the operation for which the primary must stop.
    pub(super) fn due_operation(&self) -> Option<Era> {
        self.operation().filter(|it| it.stage == Stage::Due).map(|it| it.era.number)
    }

    /// Called before the supervisor sees a new state of the machine.
    pub(super) fn notice_eras(&mut self, has_changed: bool) {
        let due = self.due_operation();
        let is_void = matches!(self.agenda.current(), Some(Job::Convert(it)) if Some(it) != due);
        let is_moving = self.notes.wanted.next_era.is_some();
        if (is_void || (has_changed && !is_moving)) && !self.is_leaving() {
            self.turn.returns = false;
            self.start_again(if self.leads() { Stop::Immediate } else { Stop::Fast });
        }
        if has_changed {
            (self.handed_over, self.last_pulse) = (None, None);
        }
    }

    pub(super) fn stop_if_due(&mut self) {
        if self.due_operation().is_some() && self.phase() == Phase::Primary {
            self.feed(Input::Renew);
        }
    }

    /// Returns whether the pools are to stay paused.
    pub(super) fn pass_gap(&mut self, ms: u32) -> bool {
        let stage = self.eras().and_then(Eras::stage);
        let replays = self.operation().is_some_and(|it| {
            Some(it.server) == self.id && matches!(it.kind, Kind::Restore { .. })
        });
        let works = self.run.is_counting || replays || self.primary_end().is_some();
        let (gap, is_closed) = (&mut self.gap, stage == Some(Stage::Closed));
        gap.silent_ms = if is_closed && !works { gap.silent_ms.saturating_add(ms) } else { 0 };
        let is_absent = self.run.supervisor.is_none();
        gap.absent_ms = if is_absent { gap.absent_ms.saturating_add(ms) } else { 0 };
        if !is_closed {
            gap.failures_before = self.failures.count;
        }
        gap.age_ms = if stage >= Some(Stage::Due) { gap.age_ms.saturating_add(ms) } else { 0 };
        (1..PAUSE_MS_MAX).contains(&gap.age_ms) && stage != Some(Stage::Open)
    }

    /// What this server tells the machine while the new primary is closed.
    pub(super) fn verdict_on_era(&self) -> Option<Command> {
        let (id, cluster) = (self.id?, self.cluster.as_ref()?);
        let it = self.operation().filter(|it| it.stage == Stage::Closed)?;
        let is_alone = it.is_alone || cluster.wanted_voters.iter().all(|voter| *voter == id);
        let step = if is_alone && self.run.is_counting {
            Step::Pass(Stage::Closed, String::new())
        } else if it.objectors.contains(&id) {
            return None;
        } else if self.failures.count >= self.gap.failures_before + FAILURES_MAX {
            Step::Object(id, format!("on {}, {}", self.setup.name, self.failures.last))
        } else if self.gap.silent_ms > SILENCE_MS_MAX {
            let (name, seconds) = (self.name_of(it.server), SILENCE_MS_MAX / 1_000);
            Step::Object(id, format!("{name} has not run the new database for {seconds} s"))
        } else {
            return None;
        };
        Some(Command::Era(it.era.number, step))
    }

    pub(super) fn leave_if_broken(&self) -> Option<Command> {
        let is_broken = self.run.supervisor.is_none() && self.failures.since_start > 0;
        let cluster = self.cluster.as_ref().filter(|_| is_broken && !self.is_leaving())?;
        let (run, absent_ms) = (self.setup.first_run, self.gap.absent_ms);
        Broken { id: self.id?, run, absent_ms, lent_ms: self.lent_ms() }.command(cluster)
    }

    /// A data directory that is half moved must not be examined.
    pub(super) fn finish_move_first(&mut self) {
        let Notes { era, next_era, .. } = self.notes.wanted;
        if let (Some(Job::Examine), Some(next)) = (self.agenda.next, next_era) {
            self.agenda.next = Some(if next == era { Job::Unshelve } else { Job::Shelve });
        } else if self.agenda.next == Some(Job::Examine) {
            self.agenda.next = self.step_back_to_old_files().or(self.agenda.next);
        }
    }

    /// The own copy of the machine can be behind, so no file is moved on its word alone.
    pub(super) fn consult(&mut self) -> Job {
        self.halt(Stop::Fast);
        Job::Consult
    }

    pub(super) fn after_era_job(&mut self, job: Job, outcome: Outcome) -> Option<Job> {
        Some(match (job, outcome) {
            (Job::Convert(number), Outcome::Marked(system)) => {
                Job::Refound { number, epoch: self.turn.epoch, system }
            }
            (Job::Refound { .. }, Outcome::Done) => Job::Examine,
            (Job::Consult, Outcome::Done) => self.on_consulted(),
            (Job::Pack(to), Outcome::Done) => {
                let notes = &mut self.notes.wanted;
                (notes.next_era, notes.condition) = (Some(to), Condition::Ruined);
                Job::Shelve
            }
            (Job::Shelve, Outcome::Done) => {
                self.notes.wanted.era = self.notes.wanted.next_era?;
                Job::Unshelve
            }
            (Job::Unshelve, Outcome::Unshelved(found)) => {
                self.on_unshelved(found);
                Job::Examine
            }
            (_, outcome) => return self.after_refilling(job, outcome),
        })
    }

    fn on_consulted(&mut self) -> Job {
        let (notes, eras) = (self.notes.wanted, self.eras().cloned().unwrap_or_default());
        // A server that is new in this cluster is blank, whatever its data directory has. But it
        // can have restored the database of the cluster.
        let is_new = notes.marker.starts == 0
            && self.cluster.as_ref().is_none_or(|it| Some(it.primary) != self.id);
        if is_new || notes.era > eras.last || notes.era == eras.current.number {
            self.notes.wanted.era = eras.current.number;
            return Job::Examine;
        }
        self.inform("the cluster has another database now; keeping this one beside it");
        Job::Pack(eras.current.number)
    }

    /// The notes that [`Job::Pack`] stores for the present data directory.
    pub fn notes_for_shelf(&self) -> Notes {
        let mut notes = Notes { old_files: OldFiles::Unneeded, ..self.notes.wanted };
        // The `reinit` of a delayed standby is fulfilled by the change of its database.
        notes.wish.take_if(|_| self.delay.stored_ms.is_some());
        let former = self.eras().and_then(|eras| eras.former.as_ref());
        match former.filter(|it| (it.era.number, Some(it.primary)) == (notes.era, self.id)) {
            Some(former) if former.is_linked => {
                // It still counts with its position, so one standby with the same WAL is enough.
                let contents = notes.contents.given_up(self.confirmed());
                Notes { condition: Condition::Ruined, contents, ..notes }
            }
            _ => notes,
        }
    }

    /// The notes for a database that this server has made. The archive needs none of its WAL, but
    /// may still lack history files of the present era.
    pub fn notes_for_founder(&self, era: Era, system: u64, reached: Position) -> Notes {
        let known = self.notes.wanted.archived.map_or(Timeline::MAX, |it| it.timeline);
        let timeline = self.cluster.as_ref().map(|it| it.timeline.min(known));
        let archived = timeline.map(|timeline| Position { timeline, ..reached });
        let (contents, discarded) = (Contents::Complete, self.notes.wanted.discarded);
        Notes { system, reached, archived, contents, discarded, ..self.new_notes(era) }
    }

    /// With its own identity, a data directory of another era is never taken for this one.
    fn new_notes(&self, era: Era) -> Notes {
        let identity = self.setup.first_run ^ era.0;
        Notes { marker: Marker { identity, starts: 1 }, era, ..Notes::default() }
    }

    fn on_unshelved(&mut self, found: Option<Notes>) {
        // A copy must not start before it has got the server's own files.
        let empty = Notes { condition: Condition::Ruined, ..self.new_notes(self.notes.wanted.era) };
        self.notes.wanted = Notes { failed_turns: 0, ..found.unwrap_or(empty) };
        (self.attempts, self.drift) = (Attempts::default(), Default::default());
        (self.ladder, self.knows_reach) = Default::default();
        self.failures.overcome_all();
    }
}
