//! Chooses the job that follows each job and its outcome. A *job* is one step of the work on
//! PostgreSQL or its files. docs/INTERNALS.md has a table of these transitions, and a test compares
//! it with those that the simulation has reached. `eras` and `resync` handle their own jobs.
//!
//! An ordinary start is `InspectPgdata`, `Configure`, `Start` as a standby, `ReadWal` and
//! `AwaitCluster`. Then a *run* begins: a supervisor, which implements the failover protocol,
//! chooses the further jobs. A *marker* file shows whether the data directory is the one that this
//! server has last started. If it is not, `AwaitCluster` comes first, and the server becomes
//! *blank*: it vouches for no WAL until it has caught up with a primary.
//!
//! An *era* is one database of the cluster; a restore or a major upgrade begins the next, and each
//! server must then *switch* its database. A *copy* is a new base backup, and `reinit` is the
//! operator's request for one. A server quits the cluster for good when it is *released* (stopped,
//! for use without pgraft) or *abandoned* (run as a standalone server).

use pgraft_failover::{Command, Era, EraChange, Position, Timeline};

use super::Keeper;
use super::failures::START_STEP;
use super::job::{EndOfWal, InspectedDirectory, Job, JobOutcome, StartMode, StopMode};
use super::persistent_state::{OldFiles, PendingRequest, PgdataCondition};
use super::resync::IfCopyCannotBegin;
use crate::directory::{DirectoryVerdict, FoundDirectory};
use crate::interface::{Contents, Input};
use crate::phase::Phase;
use crate::wal::WalHistory;

const CHECKPOINT_RETRY_MS: u64 = 200;

impl Keeper {
    /// Handles the end of a job that was not canceled, and queues the next one.
    pub(super) fn on_job_done(&mut self, job: Job, mut outcome: JobOutcome) {
        match &outcome {
            JobOutcome::Failed(why) if job.is_optional() => {
                self.on_work_result(job.description(), Err(why.clone()));
                outcome = JobOutcome::Done;
            }
            JobOutcome::Failed(_) | JobOutcome::RewindFailed(..) => {}
            _ => self.failures.resolve(job.description()),
        }
        if let Some(next) = self.next_job(job, outcome) {
            self.jobs.next = Some(next);
            self.orders.transition = Some((job, next));
        }
    }

    /// Returns the next job. An arm without `return` gives `None`, which leaves the choice to the
    /// supervisor, or to the code that has ordered a stop.
    fn next_job(&mut self, job: Job, outcome: JobOutcome) -> Option<Job> {
        use JobOutcome::{Done, Failed};
        match (job, outcome) {
            (Job::Stop(_), _) => self.failures.forget_background_work(),
            (_, JobOutcome::Fatal(why)) => self.shut_down(Err(why)),
            (Job::Checkpoint, Failed(why)) => {
                self.record_failure(job.description(), &why);
                self.jobs.due_ms = self.now_ms + CHECKPOINT_RETRY_MS;
                return Some(job);
            }
            (Job::CheckSpace(_), Failed(why))
                if self.resync.if_copy_cannot_begin == IfCopyCannotBegin::KeepRunning =>
            {
                self.postpone_copy(job, &why)
            }
            (_, Failed(why)) => return Some(self.on_failed(job, &why)),

            (Job::Promote(_), JobOutcome::Promoted(wal)) => self.on_promoted(wal),
            (Job::Promote(timeline), JobOutcome::WrongTimeline) => {
                self.note_unusable(PgdataCondition::Promoted, self.exact_flush_position());
                let why = format!("PostgreSQL has not begun timeline {timeline} where it should");
                return Some(self.fail_and_start_again(job.description(), &why));
            }
            (Job::Checkpoint, Done) => self.step_supervisor(Input::Checkpointed),
            (Job::PrepareShutdown, Done) => self.on_prepared(),
            (Job::Drain, Done) => self.step_supervisor(Input::Drained),

            (Job::InitDb, Done) => {
                self.has_run_initdb = true;
                self.persistent.latest.condition = PgdataCondition::Usable;
                return Some(Job::InspectPgdata);
            }
            (Job::BecomeOnlyVoter(_), JobOutcome::LastRecord(position)) => {
                return Some(Job::Release(position));
            }
            (Job::LowerLimits | Job::RequestFlush(_) | Job::Release(_) | Job::Abandon, Done) => {
                return Some(Job::InspectPgdata);
            }
            (Job::RemoveMarkers, Done) => self.failures.resolve_all(),
            (_, outcome) => return self.after_start_job(job, outcome),
        }
        None
    }

    /// Returns the job that follows a step of PostgreSQL's start. Passes other jobs on to `eras`.
    fn after_start_job(&mut self, job: Job, outcome: JobOutcome) -> Option<Job> {
        use JobOutcome::{Done, NeedsRestart, SystemId};
        match (job, outcome) {
            (Job::InspectPgdata, JobOutcome::Inspected(found)) => Some(self.on_inspected(found)),
            (Job::AwaitCluster, Done) => self.on_cluster_known(),
            (Job::AwaitCluster, NeedsRestart) => Some(self.start_again(StopMode::Fast)),
            (Job::SyncPgdata, Done) => Some(self.configure_start()),
            (Job::Configure(StartMode::Standalone), Done) => {
                Some(Job::Start(StartMode::Standalone))
            }
            (Job::Configure(mode), SystemId(system)) => {
                self.note_dropped_slots();
                self.note_marker_written(system);
                Some(Job::Start(mode))
            }
            (Job::Configure(_), JobOutcome::LacksCheckpoint(file)) => {
                let why = format!("{file} is missing, or its checkpoint is damaged");
                self.record_failure(START_STEP, &why);
                Some(Job::FindArchive)
            }
            (Job::Start(StartMode::Standalone), JobOutcome::Started(_)) => None,
            (Job::Start(mode), JobOutcome::Started(port)) => {
                self.run.uses_archive = mode == StartMode::Archive;
                self.run.port = port;
                Some(Job::ReadWal)
            }
            // No WAL comes in during `ReadWal`, so the supervisor need not know of this restart.
            // `jobs.stop` stops only PostgreSQL, whereas `start_again` would also end the run.
            (Job::ReadWal, NeedsRestart) => {
                self.jobs.stop(StopMode::Immediate);
                Some(Job::Configure(StartMode::Standby))
            }
            (Job::ReadWal, JobOutcome::Replayed(replay)) => self.on_replayed(replay),
            (Job::FindArchive, JobOutcome::HasArchive(has_archive)) => {
                // The start lacks WAL. If neither the archive nor a primary can help now, the
                // server continues as if it had no data directory.
                self.choose_archive_or_copy(has_archive).or_else(|| {
                    self.run.verdict = Some(DirectoryVerdict::Missing);
                    Some(Job::AwaitCluster)
                })
            }
            (_, outcome) => self.after_era_job(job, outcome),
        }
    }

    fn on_promoted(&mut self, wal: WalHistory) {
        // The promotion has shown exactly where the WAL ends.
        self.run.flushed = wal.end();
        self.knows_flush_lsn = true;
        self.persistent.latest.on_flushed(wal.end(), &wal);
        self.note_dropped_slots();
        self.step_supervisor(Input::Promoted(wal));
    }

    /// Declares the data complete if this server is to be the primary after a *take-over*, in which
    /// the survivors continue without a lost majority. The operator has accepted the loss of all
    /// that this server lacks, so it need not have caught up since its last base backup.
    fn accept_take_over(&mut self) {
        let Some(cluster) = self.cluster.as_ref().filter(|it| Some(it.primary) == self.id) else {
            return;
        };
        // `replaced` is set only from a take-over until its first primary is appointed.
        if cluster.sites.replaced.is_none() {
            return;
        }
        let last = cluster.sites.generation.take_overs.last();
        if self.run.is_consistent
            && self.wal_damage().is_none()
            && last.is_some_and(|it| it.lsn <= self.run.flushed.lsn)
        {
            let state = &mut self.persistent.latest;
            state.contents = Contents::Complete;
            state.is_new_copy = false;
            state.old_files = OldFiles::Unneeded;
        }
    }

    /// Begins anew after a failed job. A failed `FinishDatabase` also cancels its restore or
    /// upgrade.
    fn on_failed(&mut self, job: Job, why: &str) -> Job {
        if let Job::FinishDatabase(number) = job {
            let why = format!("on {}, {why}", self.setup.name);
            self.orders.commands.push(Command::Era(number, EraChange::Cancel(why)));
        }
        let next = self.fail_and_start_again(job.description(), why);
        // An unreadable data directory must not hold up the restore that replaces it.
        if job == Job::InspectPgdata && self.must_switch_database() {
            Job::ReadClusterState
        } else {
            next
        }
    }

    fn on_inspected(&mut self, directory: InspectedDirectory) -> Job {
        // A `reinit` that the last process has left pending may begin after the first inspection.
        if !self.resync.has_inspected {
            self.resync.has_inspected = true;
            self.resync.reinit_may_interrupt = true;
        }
        let (final_phase, job) = match directory {
            InspectedDirectory::Empty => return self.check_pgdata(None),
            InspectedDirectory::Found(found, consistent_at) => {
                self.run.system_id = Some(found.system_id);
                self.run.consistent_at = consistent_at;
                return self.check_pgdata(Some(found));
            }
            InspectedDirectory::Abandoned => {
                (Phase::Abandoned, Job::Configure(StartMode::Standalone))
            }
            InspectedDirectory::Released(position) => {
                self.run.flushed = position;
                (Phase::Released, Job::RemoveMarkers)
            }
        };
        self.final_phase = Some(final_phase);
        self.persistent.latest.pending_request = None;
        job
    }

    /// Returns the job after the inspection, for a server that is still in its cluster. A data
    /// directory that this server does not know is left alone until the cluster's state is read.
    fn check_pgdata(&mut self, found: Option<FoundDirectory>) -> Job {
        self.final_phase = None;
        // A completed release would have been found as `Released`, so this one was interrupted.
        if self.persistent.latest.pending_request == Some(PendingRequest::Release) {
            self.persistent.latest.pending_request = None;
            self.record_failure(Job::RemoveMarkers.description(), "it was interrupted; try again");
        }
        let state = self.persistent.latest;
        if self.must_switch_database() {
            return self.read_cluster_state();
        } else if state.condition != PgdataCondition::Usable {
            self.note_unusable(state.condition, Position::default());
            return Job::AwaitCluster;
        }
        self.run.verdict = Some(state.expected_directory().examine(found));
        if self.run.verdict == Some(DirectoryVerdict::AsExpected) {
            self.configure_start()
        } else {
            Job::AwaitCluster
        }
    }

    /// Accepts the data directory, and returns the job that prepares its start.
    fn configure_start(&mut self) -> Job {
        self.run.verdict = Some(DirectoryVerdict::AsExpected);
        // `begin_start` says whether missing WAL is to be sought in the archive this time. On a
        // delayed standby, that WAL would bypass the delay.
        let uses_archive = self.attempts.begin_start() && self.delay_ms().is_none();
        Job::Configure(if uses_archive { StartMode::Archive } else { StartMode::Standby })
    }

    /// Called after a linearizable read of the cluster's state. Begins the run, unless the data
    /// directory or PostgreSQL needs other work first.
    fn on_cluster_known(&mut self) -> Option<Job> {
        if self.cluster.is_none() {
            // A new cluster begins in era 0. Each restore or major upgrade begins a later one.
            self.persistent.latest.era = Era(0);
        }
        self.delay.has_read_cluster = true;
        if self.must_switch_database() {
            return Some(self.read_cluster_state());
        }
        // A database from before a restore or an upgrade may have another identifier.
        if let Some(system) = self.run.system_id
            && !self.is_in_other_era()
            && self.shut_down_if_foreign(system)
        {
            return None;
        }
        match self.run.verdict {
            Some(DirectoryVerdict::AsExpected) if self.rollout.is_outdated(&self.settings) => {
                self.log_info("starting again, because the settings of the cluster have changed");
                return Some(self.start_again(StopMode::Fast));
            }
            // `None` is an unusable directory. The supervisor replaces it, like a missing one.
            None | Some(DirectoryVerdict::AsExpected | DirectoryVerdict::Missing) => {}
            // The directory is not the one that this server has last started.
            Some(verdict) => {
                let why = match verdict {
                    DirectoryVerdict::Blank(why) => why,
                    _ => "it has no marker",
                };
                self.make_blank(why);
                self.persistent.latest.is_new_copy = false;
                // Such a directory is synced and then started, unless it has run as a primary
                // without pgraft. It can then have WAL of its own on a timeline of the cluster, so
                // it is started only to bootstrap a new cluster.
                if verdict != DirectoryVerdict::RanOutsideCluster || self.cluster.is_none() {
                    // PostgreSQL does not sync files that were shut down cleanly and then copied.
                    return Some(Job::SyncPgdata);
                }
                self.log_info(
                    "the data directory has run outside of the cluster, and needs a copy",
                );
            }
        }
        // A delayed standby runs without a supervisor.
        let runs_delayed = self.begin_delayed_run();
        if !runs_delayed {
            self.accept_take_over();
            self.begin_run();
        }
        None
    }

    /// Called when PostgreSQL has replayed all its WAL, at a start or for the supervisor.
    fn on_replayed(&mut self, replay: EndOfWal) -> Option<Job> {
        let end = replay.wal.end();
        self.escalation.on_end_of_replay(end.lsn);
        self.rollout.on_replayed(&self.settings);
        self.failures.since_start = 0;
        self.failures.resolve(START_STEP);
        if self.run.uses_archive {
            // The archive's WAL is replayed. From now on, `restore_command` could add WAL without
            // the supervisor's knowledge, so PostgreSQL starts again without it.
            self.jobs.stop(StopMode::Fast);
            return Some(Job::Configure(StartMode::Standby));
        }
        self.run.wal = replay.wal.clone();
        self.run.replayed = end.lsn;
        let has_no_wal = end == Position::default();
        if has_no_wal && self.run.supervisor.is_none() {
            self.log_warning("the data directory lacks the WAL of its checkpoint");
            self.jobs.stop(StopMode::Immediate);
            return Some(Job::FindArchive);
        }
        self.run.is_consistent = replay.is_consistent;
        let input = self.check_end_of_wal(replay);
        if self.run.supervisor.is_some() {
            self.step_supervisor(input);
            return None;
        }
        // A delayed standby does not wait for the cluster's state, which needs a Raft majority.
        let runs_delayed = self.delay.stored_ms.is_some() && self.begin_delayed_run();
        (!runs_delayed).then_some(Job::AwaitCluster)
    }

    pub(super) fn note_marker_written(&mut self, system: u64) {
        let state = &mut self.persistent.latest;
        state.marker = state.next_marker();
        state.system_id = system;
    }

    /// Records that the data directory must be replaced. In a failover, the server still reports
    /// the position up to which it has `confirmed` WAL; the default means that this is not known.
    pub(super) fn note_unusable(&mut self, condition: PgdataCondition, confirmed: Position) {
        let state = &mut self.persistent.latest;
        state.condition = condition;
        state.contents = state.contents.given_up(confirmed);
        if condition == PgdataCondition::Promoted {
            state.is_new_copy = false;
            state.old_files = OldFiles::Unneeded;
        }
    }

    pub(super) fn make_blank(&mut self, why: &str) {
        if self.persistent.latest.contents != Contents::Blank {
            self.log_warning(format!(
                "the data directory may lack commits, because {why}; this server is blank"
            ));
        }
        self.persistent.latest.forget_wal();
        // A server must drop its logical slots after an operator has given up commits, and these
        // files may have missed that. Timeline 0 records that no drop has happened.
        self.persistent.latest.slots_dropped_for = Timeline(0);
    }

    /// Ends the program, and returns true, if this is not the system identifier of the cluster.
    pub(super) fn shut_down_if_foreign(&mut self, system: u64) -> bool {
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
