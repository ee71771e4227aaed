//! The job that follows each job and outcome. docs/INTERNALS.md has a diagram of this table, and a
//! test compares the diagram with the rows that the simulation has reached.

use pgraft_failover::{Command, Era, EraChange, Position, Timeline};

use super::Keeper;
use super::failures::START;
use super::job::{EndOfWal, InspectedDirectory, Job, JobOutcome, StartMode, StopMode};
use super::persistent_state::{OldFiles, PendingRequest, PgdataCondition};
use crate::directory::{DirectoryVerdict, FoundDirectory};
use crate::interface::{Contents, Input};
use crate::phase::Phase;
use crate::wal::WalHistory;

const CHECKPOINT_RETRY_MS: u64 = 200;

impl Keeper {
    pub(super) fn on_done(&mut self, job: Job, mut outcome: JobOutcome) {
        match &outcome {
            JobOutcome::Failed(why) if job.is_optional() => {
                self.on_work_result(job.description(), Err(why.clone()));
                outcome = JobOutcome::Done;
            }
            JobOutcome::Failed(_) | JobOutcome::NotRewound(..) => {}
            _ => self.failures.overcome(job.description()),
        }
        if let Some(next) = self.after(job, outcome) {
            (self.jobs.next, self.orders.transition) = (Some(next), Some((job, next)));
        }
    }

    /// `None` leaves the choice to the supervisor, or to the one who has ordered a stop.
    fn after(&mut self, job: Job, outcome: JobOutcome) -> Option<Job> {
        use JobOutcome::{Done, Failed, NeedsStart, SystemId};
        match (job, outcome) {
            (Job::Stop(_), _) => self.failures.forget_other_work(),
            (_, JobOutcome::Fatal(why)) => self.shut_down(Err(why)),
            (Job::Checkpoint, Failed(why)) => {
                self.record_failure(job.description(), &why);
                self.jobs.due_ms = self.now_ms + CHECKPOINT_RETRY_MS;
                return Some(job);
            }
            (Job::CheckSpace(_), Failed(why)) if self.resync.run_can_go_on => {
                self.postpone(job, &why)
            }
            (_, Failed(why)) => return Some(self.on_failed(job, &why)),

            (Job::InspectPgdata, JobOutcome::Inspected(found)) => {
                return Some(self.on_examined(found));
            }
            (Job::AwaitCluster, Done) => return self.on_admitted(),
            (Job::AwaitCluster, NeedsStart) => return Some(self.start_again(StopMode::Fast)),
            (Job::SyncPgdata, Done) => return Some(self.first_start()),
            (Job::Configure(StartMode::Alone), Done) => return Some(Job::Start(StartMode::Alone)),
            (Job::Configure(mode), SystemId(system)) => {
                self.note_dropped_slots();
                self.note_marked(system);
                return Some(Job::Start(mode));
            }
            (Job::Configure(_), JobOutcome::LacksCheckpoint(file)) => {
                self.record_failure(
                    START,
                    &format!("{file} is missing, or its checkpoint is damaged"),
                );
                return Some(Job::FindArchive);
            }
            (Job::Start(StartMode::Alone), JobOutcome::Started(_)) => {}
            (Job::Start(mode), JobOutcome::Started(port)) => {
                (self.run.restores, self.run.port) = (mode == StartMode::Archive, port);
                return Some(Job::ReadWal);
            }
            // Nothing has reached the data directory since the gate closed, so the run goes on.
            (Job::ReadWal, NeedsStart) => {
                self.jobs.stop(StopMode::Immediate);
                return Some(Job::Configure(StartMode::Standby));
            }
            (Job::ReadWal, JobOutcome::Replayed(replay)) => return self.on_replayed(replay),
            (Job::FindArchive, JobOutcome::HasArchive(has)) => {
                return self.on_lack_of_wal(has).or_else(|| {
                    self.run.verdict = Some(DirectoryVerdict::Missing);
                    Some(Job::AwaitCluster)
                });
            }

            (Job::Promote(_), JobOutcome::Promoted(wal)) => self.on_promoted(wal),
            (Job::Promote(timeline), JobOutcome::WrongTimeline) => {
                self.note_unusable(PgdataCondition::Promoted, self.confirmed());
                let why = format!("PostgreSQL has not begun timeline {timeline} where it should");
                return Some(self.fail(job.description(), &why));
            }
            (Job::Checkpoint, Done) => self.step_supervisor(Input::Checkpointed),
            (Job::PrepareShutdown, Done) => self.on_prepared(),
            (Job::Drain, Done) => self.step_supervisor(Input::Drained),

            (Job::InitDb, Done) => {
                (self.has_created, self.persistent.latest.condition) =
                    (true, PgdataCondition::Usable);
                return Some(Job::InspectPgdata);
            }
            (Job::BecomeOnlyVoter(_), JobOutcome::LastRecord(position)) => {
                return Some(Job::Release(position));
            }
            (Job::LowerLimits | Job::RequestFlush(_) | Job::Release(_) | Job::Abandon, Done) => {
                return Some(Job::InspectPgdata);
            }
            (Job::RemoveMarkers, Done) => self.failures.overcome_all(),
            (_, outcome) => return self.after_era_job(job, outcome),
        }
        None
    }

    fn on_promoted(&mut self, wal: WalHistory) {
        (self.run.flushed, self.knows_flush_lsn) = (wal.end(), true);
        self.persistent.latest.on_flushed(wal.end(), &wal);
        self.note_dropped_slots();
        self.step_supervisor(Input::Promoted(wal));
    }

    /// The operator has accepted all that the furthest server of a take-over lacks. So that server
    /// need not have caught up since its last copy.
    fn accept_take_over(&mut self) {
        let Some(cluster) = self.cluster.as_ref().filter(|it| Some(it.primary) == self.id) else {
            return;
        };
        let last = cluster.sites.replaced.and(cluster.sites.generation.take_overs.last());
        if self.run.is_consistent
            && self.wal_damage().is_none()
            && last.is_some_and(|it| it.lsn <= self.run.flushed.lsn)
        {
            let notes = &mut self.persistent.latest;
            (notes.contents, notes.is_new_copy, notes.old_files) =
                (Contents::Complete, false, OldFiles::Unneeded);
        }
    }

    fn on_failed(&mut self, job: Job, why: &str) -> Job {
        if let Job::FinishDatabase(number) = job {
            let why = format!("on {}, {why}", self.setup.name);
            self.orders.commands.push(Command::Era(number, EraChange::Cancel(why)));
        }
        let next = self.fail(job.description(), why);
        // A restore may be the remedy for this very data directory.
        if job == Job::InspectPgdata && self.changes_database() {
            Job::ReadClusterState
        } else {
            next
        }
    }

    fn on_examined(&mut self, directory: InspectedDirectory) -> Job {
        self.resync.is_urgent |= !std::mem::replace(&mut self.resync.has_examined, true);
        let (fate, job) = match directory {
            InspectedDirectory::Empty => return self.on_files(None),
            InspectedDirectory::Found(found, consistent_at) => {
                (self.run.system_id, self.run.consistent_at) =
                    (Some(found.system_id), consistent_at);
                return self.on_files(Some(found));
            }
            InspectedDirectory::Abandoned => (Phase::Abandoned, Job::Configure(StartMode::Alone)),
            InspectedDirectory::Released(position) => {
                self.run.flushed = position;
                (Phase::Released, Job::RemoveMarkers)
            }
        };
        (self.final_phase, self.persistent.latest.pending_request) = (Some(fate), None);
        job
    }

    /// A data directory that this server does not know is left alone until the cluster is asked.
    fn on_files(&mut self, found: Option<FoundDirectory>) -> Job {
        self.final_phase = None;
        if self
            .persistent
            .latest
            .pending_request
            .take_if(|wish| *wish == PendingRequest::Release)
            .is_some()
        {
            self.record_failure(Job::RemoveMarkers.description(), "it was interrupted; try again");
        }
        let notes = self.persistent.latest;
        if self.changes_database() {
            return self.read_cluster_state();
        } else if notes.condition != PgdataCondition::Usable {
            self.note_unusable(notes.condition, Position::default());
            return Job::AwaitCluster;
        }
        self.run.verdict = Some(notes.expected_directory().examine(found));
        if self.run.verdict == Some(DirectoryVerdict::AsExpected) {
            self.first_start()
        } else {
            Job::AwaitCluster
        }
    }

    fn first_start(&mut self) -> Job {
        self.run.verdict = Some(DirectoryVerdict::AsExpected);
        let restores = self.attempts.begin_start() && self.delay_ms().is_none();
        Job::Configure(if restores { StartMode::Archive } else { StartMode::Standby })
    }

    fn on_admitted(&mut self) -> Option<Job> {
        if self.cluster.is_none() {
            self.persistent.latest.era = Era(0);
        }
        self.delay.is_admitted = true;
        if self.changes_database() {
            return Some(self.read_cluster_state());
        } else if self
            .run
            .system_id
            .is_some_and(|it| !self.is_in_other_era() && self.refuses_foreign(it))
        {
            return None;
        }
        match self.run.verdict {
            Some(DirectoryVerdict::AsExpected) if self.rollout.is_outdated(&self.settings) => {
                self.inform("starting again, because the settings of the cluster have changed");
                return Some(self.start_again(StopMode::Fast));
            }
            None | Some(DirectoryVerdict::AsExpected | DirectoryVerdict::Missing) => {}
            Some(worth) => {
                self.make_blank(if let DirectoryVerdict::Blank(why) = worth {
                    why
                } else {
                    "it has no marker"
                });
                self.persistent.latest.is_new_copy = false;
                if worth != DirectoryVerdict::RanOutsideCluster || self.cluster.is_none() {
                    // PostgreSQL does not sync files that were shut down cleanly and then copied.
                    return Some(Job::SyncPgdata);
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

    fn on_replayed(&mut self, replay: EndOfWal) -> Option<Job> {
        let end = replay.wal.end();
        self.escalation.on_end_of_replay(end.lsn);
        self.rollout.on_replayed(&self.settings);
        self.failures.since_start = 0;
        self.failures.overcome(START);
        if self.run.restores {
            self.jobs.stop(StopMode::Fast);
            return Some(Job::Configure(StartMode::Standby));
        }
        (self.run.wal, self.run.replayed) = (replay.wal.clone(), end.lsn);
        if end == Position::default() && self.run.supervisor.is_none() {
            self.warn("the data directory lacks the WAL of its checkpoint");
            self.jobs.stop(StopMode::Immediate);
            return Some(Job::FindArchive);
        }
        self.run.is_consistent = replay.is_consistent;
        let input = self.check_end_of_wal(replay);
        if self.run.supervisor.is_some() {
            self.step_supervisor(input);
            return None;
        }
        // A delayed standby needs no majority.
        (self.delay.stored_ms.is_none() || !self.begin_delayed_run()).then_some(Job::AwaitCluster)
    }

    pub(super) fn note_marked(&mut self, system: u64) {
        let notes = &mut self.persistent.latest;
        (notes.marker, notes.system_id) = (notes.next_marker(), system);
    }

    /// The data directory must be replaced. It counts with all WAL that it has confirmed.
    pub(super) fn note_unusable(&mut self, condition: PgdataCondition, confirmed: Position) {
        let notes = &mut self.persistent.latest;
        (notes.condition, notes.contents) = (condition, notes.contents.given_up(confirmed));
        if condition == PgdataCondition::Promoted {
            (notes.is_new_copy, notes.old_files) = (false, OldFiles::Unneeded);
        }
    }

    pub(super) fn make_blank(&mut self, why: &str) {
        if self.persistent.latest.contents != Contents::Blank {
            self.warn(format!(
                "the data directory may lack commits, because {why}; this server is blank"
            ));
        }
        self.persistent.latest.forget_wal();
        self.persistent.latest.discarded = Timeline(0);
    }

    /// Ends the program if this is not the system identifier of the cluster.
    pub(super) fn refuses_foreign(&mut self, system: u64) -> bool {
        let wanted = self.cluster.as_ref().map_or(system, |cluster| cluster.system_id);
        if wanted != system {
            self.shut_down(Err(format!(
                "{} belongs to another cluster: its system identifier is {system}, not {wanted}; \
                 name the right data directory, or an empty folder to have it copied",
                self.setup.pgdata
            )));
        }
        wanted != system
    }
}
