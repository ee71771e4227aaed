//! The job that follows each job and outcome. docs/INTERNALS.md has a diagram of this table, and a
//! test compares the diagram with the rows that the simulation has reached.

use pgraft_failover::{Command, Era, Position, Step, Timeline};

use super::Keeper;
use super::failures::START;
use super::job::{Directory, Job, Mode, Outcome, Replay, Stop};
use super::notes::{Condition, OldFiles, Wish};
use crate::directory::{Found, Worth};
use crate::interface::{Contents, Input};
use crate::phase::Phase;
use crate::wal::Wal;

const CHECKPOINT_RETRY_MS: u64 = 200;

impl Keeper {
    pub(super) fn on_done(&mut self, job: Job, mut outcome: Outcome) {
        match &outcome {
            Outcome::Failed(why) if job.is_optional() => {
                self.on_tried(job.description(), Err(why.clone()));
                outcome = Outcome::Done;
            }
            Outcome::Failed(_) | Outcome::NotRewound(..) => {}
            _ => self.failures.overcome(job.description()),
        }
        if let Some(next) = self.after(job, outcome) {
            (self.agenda.next, self.orders.row) = (Some(next), Some((job, next)));
        }
    }

    /// `None` leaves the choice to the supervisor, or to the one who has ordered a stop.
    fn after(&mut self, job: Job, outcome: Outcome) -> Option<Job> {
        use Outcome::{Done, Failed, Marked, NeedsStart};
        match (job, outcome) {
            (Job::Stop(_), _) => self.failures.forget_other_work(),
            (_, Outcome::Refused(why)) => self.end(Err(why)),
            (Job::Checkpoint, Failed(why)) => {
                self.record_failure(job.description(), &why);
                self.agenda.due_ms = self.now_ms + CHECKPOINT_RETRY_MS;
                return Some(job);
            }
            (Job::Measure(_), Failed(why)) if self.refill.run_can_go_on => self.postpone(job, &why),
            (_, Failed(why)) => return Some(self.on_failed(job, &why)),

            (Job::Examine, Outcome::Examined(found)) => return Some(self.on_examined(found)),
            (Job::Admit, Done) => return self.on_admitted(),
            (Job::Admit, NeedsStart) => return Some(self.start_again(Stop::Fast)),
            (Job::Sync, Done) => return Some(self.first_start()),
            (Job::Configure(Mode::Alone), Done) => return Some(Job::Start(Mode::Alone)),
            (Job::Configure(mode), Marked(system)) => {
                self.note_dropped_slots();
                self.note_marked(system);
                return Some(Job::Start(mode));
            }
            (Job::Configure(_), Outcome::LacksCheckpoint(file)) => {
                self.record_failure(
                    START,
                    &format!("{file} is missing, or its checkpoint is damaged"),
                );
                return Some(Job::FindArchive);
            }
            (Job::Start(Mode::Alone), Outcome::Started(_)) => {}
            (Job::Start(mode), Outcome::Started(port)) => {
                (self.run.restores, self.run.port) = (mode == Mode::Archive, port);
                return Some(Job::ReadWal);
            }
            // Nothing has reached the data directory since the gate closed, so the run goes on.
            (Job::ReadWal, NeedsStart) => {
                self.agenda.stop(Stop::Immediate);
                return Some(Job::Configure(Mode::Standby));
            }
            (Job::ReadWal, Outcome::Replayed(replay)) => return self.on_replayed(replay),
            (Job::FindArchive, Outcome::HasArchive(has)) => {
                return self.on_lack_of_wal(has).or_else(|| {
                    self.run.worth = Some(Worth::Missing);
                    Some(Job::Admit)
                });
            }

            (Job::Promote(_), Outcome::Wal(wal)) => self.on_promoted(wal),
            (Job::Promote(timeline), Outcome::Strayed) => {
                self.note_unusable(Condition::Promoted, self.confirmed());
                let why = format!("PostgreSQL has not begun timeline {timeline} where it should");
                return Some(self.fail(job.description(), &why));
            }
            (Job::Checkpoint, Done) => self.feed(Input::Checkpointed),
            (Job::Prepare, Done) => self.on_prepared(),
            (Job::Drain, Done) => self.feed(Input::Drained),

            (Job::Create, Done) => {
                (self.has_created, self.notes.wanted.condition) = (true, Condition::Usable);
                return Some(Job::Examine);
            }
            (Job::Seal(_), Outcome::Sealed(position)) => return Some(Job::Release(position)),
            (Job::LowerLimits | Job::Flush(_) | Job::Release(_) | Job::Abandon, Done) => {
                return Some(Job::Examine);
            }
            (Job::Unmark, Done) => self.failures.overcome_all(),
            (_, outcome) => return self.after_era_job(job, outcome),
        }
        None
    }

    fn on_promoted(&mut self, wal: Wal) {
        (self.run.flushed, self.knows_reach) = (wal.end(), true);
        self.notes.wanted.reach(wal.end(), &wal);
        self.note_dropped_slots();
        self.feed(Input::Promoted(wal));
    }

    /// The operator has accepted all that the furthest server of a take-over lacks. So that server
    /// need not have caught up since its last copy.
    fn accept_take_over(&mut self) {
        let Some(cluster) = self.cluster.as_ref().filter(|it| Some(it.primary) == self.id) else {
            return;
        };
        let last = cluster.sites.replaced.and(cluster.sites.generation.take_overs.last());
        if self.run.is_consistent
            && self.damage().is_none()
            && last.is_some_and(|it| it.lsn <= self.run.flushed.lsn)
        {
            let notes = &mut self.notes.wanted;
            (notes.contents, notes.is_new_copy, notes.old_files) =
                (Contents::Complete, false, OldFiles::Unneeded);
        }
    }

    fn on_failed(&mut self, job: Job, why: &str) -> Job {
        if let Job::Convert(number) = job {
            let why = format!("on {}, {why}", self.setup.name);
            self.orders.commands.push(Command::Era(number, Step::Cancel(why)));
        }
        let next = self.fail(job.description(), why);
        // A restore may be the remedy for this very data directory.
        if job == Job::Examine && self.changes_database() { Job::Consult } else { next }
    }

    fn on_examined(&mut self, directory: Directory) -> Job {
        self.refill.is_urgent |= !std::mem::replace(&mut self.refill.has_examined, true);
        let (fate, job) = match directory {
            Directory::Empty => return self.on_files(None),
            Directory::Found(found, consistent_at) => {
                (self.run.system, self.run.consistent_at) = (Some(found.system), consistent_at);
                return self.on_files(Some(found));
            }
            Directory::Abandoned => (Phase::Abandoned, Job::Configure(Mode::Alone)),
            Directory::Released(position) => {
                self.run.flushed = position;
                (Phase::Released, Job::Unmark)
            }
        };
        (self.fate, self.notes.wanted.wish) = (Some(fate), None);
        job
    }

    /// A data directory that this server does not know is left alone until the cluster is asked.
    fn on_files(&mut self, found: Option<Found>) -> Job {
        self.fate = None;
        if self.notes.wanted.wish.take_if(|wish| *wish == Wish::Release).is_some() {
            self.record_failure(Job::Unmark.description(), "it was interrupted; try again");
        }
        let notes = self.notes.wanted;
        if self.changes_database() {
            return self.consult();
        } else if notes.condition != Condition::Usable {
            self.note_unusable(notes.condition, Position::default());
            return Job::Admit;
        }
        self.run.worth = Some(notes.remembered().examine(found));
        if self.run.worth == Some(Worth::Same) { self.first_start() } else { Job::Admit }
    }

    fn first_start(&mut self) -> Job {
        self.run.worth = Some(Worth::Same);
        let restores = self.attempts.begin_start() && self.delay_ms().is_none();
        Job::Configure(if restores { Mode::Archive } else { Mode::Standby })
    }

    fn on_admitted(&mut self) -> Option<Job> {
        if self.cluster.is_none() {
            self.notes.wanted.era = Era(0);
        }
        self.delay.is_admitted = true;
        if self.changes_database() {
            return Some(self.consult());
        } else if self.run.system.is_some_and(|it| !self.is_outdated() && self.refuses_foreign(it))
        {
            return None;
        }
        match self.run.worth {
            Some(Worth::Same) if self.rollout.is_outdated(&self.plan) => {
                self.inform("starting again, because the settings of the cluster have changed");
                return Some(self.start_again(Stop::Fast));
            }
            None | Some(Worth::Same | Worth::Missing) => {}
            Some(worth) => {
                self.make_blank(if let Worth::Blank(why) = worth {
                    why
                } else {
                    "it has no marker"
                });
                self.notes.wanted.is_new_copy = false;
                if worth != Worth::Outside || self.cluster.is_none() {
                    // PostgreSQL does not sync files that were shut down cleanly and then copied.
                    return Some(Job::Sync);
                }
                self.inform("the data directory has run outside of the cluster, and needs a copy");
            }
        }
        if !self.begin_delayed_run() {
            self.accept_take_over();
            self.begin_run();
        }
        None
    }

    fn on_replayed(&mut self, replay: Replay) -> Option<Job> {
        let end = replay.wal.end();
        self.ladder.on_end_of_replay(end.lsn);
        self.rollout.on_replayed(&self.plan);
        self.failures.since_start = 0;
        self.failures.overcome(START);
        if self.run.restores {
            self.agenda.stop(Stop::Fast);
            return Some(Job::Configure(Mode::Standby));
        }
        (self.run.wal, self.run.replayed) = (replay.wal.clone(), end.lsn);
        if end == Position::default() && self.run.supervisor.is_none() {
            self.warn("the data directory lacks the WAL of its checkpoint");
            self.agenda.stop(Stop::Immediate);
            return Some(Job::FindArchive);
        }
        self.run.is_consistent = replay.is_consistent;
        let input = self.judge_replay(replay);
        if self.run.supervisor.is_some() {
            self.feed(input);
            return None;
        }
        // A delayed standby needs no majority.
        (self.delay.stored_ms.is_none() || !self.begin_delayed_run()).then_some(Job::Admit)
    }

    pub(super) fn note_marked(&mut self, system: u64) {
        let notes = &mut self.notes.wanted;
        (notes.marker, notes.system) = (notes.next_marker(), system);
    }

    /// The data directory must be replaced. It counts with all WAL that it has confirmed.
    pub(super) fn note_unusable(&mut self, condition: Condition, confirmed: Position) {
        let notes = &mut self.notes.wanted;
        (notes.condition, notes.contents) = (condition, notes.contents.given_up(confirmed));
        if condition == Condition::Promoted {
            (notes.is_new_copy, notes.old_files) = (false, OldFiles::Unneeded);
        }
    }

    pub(super) fn make_blank(&mut self, why: &str) {
        if self.notes.wanted.contents != Contents::Blank {
            self.warn(format!(
                "the data directory may lack commits, because {why}; this server is blank"
            ));
        }
        self.notes.wanted.forget_wal();
        self.notes.wanted.discarded = Timeline(0);
    }

    /// Ends the program if this is not the system identifier of the cluster.
    pub(super) fn refuses_foreign(&mut self, system: u64) -> bool {
        let wanted = self.cluster.as_ref().map_or(system, |cluster| cluster.system);
        if wanted != system {
            self.end(Err(format!(
                "{} belongs to another cluster: its system identifier is {system}, not {wanted}; \
                 name the right data directory, or an empty folder to have it copied",
                self.setup.pgdata
            )));
        }
        wanted != system
    }
}
