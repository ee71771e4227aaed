//! Simulates what a resync does to the files of a server, also when it is cut short. A resync is a
//! `pg_rewind` or a base backup. Before a base backup, the old files are moved aside, and a
//! rollback brings them back if it fails.
//!
//! The keeper, which makes the server's decisions, orders each step as a job. This file checks that
//! no job deletes needed data, changes files in use, or copies without need.
//!
//! In names, a *copy* is a base backup. A directory is modelled by the flags of `Files`:
//!
//! * `is_mixed`: a rewind or a move is half done, so PostgreSQL must not start.
//! * `has_worked`: the database has caught up or taken commits. `old_files_worked` says the same of
//!   the files that lie aside, and is `None` if there are none.
//! * `may_be_copied`: something has happened that justifies a base backup.
//! * `lacks_old_wal`: WAL that a rewind needs is missing.
//! * `config_of`, `saved_config_of`: whose configuration files are in the data directory, and whose
//!   are saved outside of it.
//! * `clearing`: how far the old files have been moved aside.

use pgraft_model_postgres::Data;
use pgraft_supervisor::directory::RewindResult;
use pgraft_supervisor::keeper::{Clearing, FolderContents, Job, JobOutcome, OldFiles};

use super::Driver;
use crate::network::PrimaryData;
use crate::outcome::{Event, Property};
use crate::planted_bug::PlantedBug;
use crate::world::{ClearingStage, Files, World};

impl Driver {
    /// No job may change the data directory while PostgreSQL runs, or after `pgraft failover
    /// release` has handed it to the operator.
    pub(super) fn check_pgdata_unused(&self, world: &mut World) {
        if self.postgres.is_some() || world.server(self.id).files.released.is_some() {
            world.violate(
                Property::WholeFiles,
                &format!("the files of server {} are in use", self.id),
            );
        }
    }

    /// Applies the first half of a destructive job, so that a crash leaves a half-changed
    /// directory.
    pub(super) fn begin_resync_job(&self, world: &mut World, job: Job) {
        if !matches!(job, Job::Rewind(_) | Job::ClearFolders(_)) {
            return;
        }
        self.check_pgdata_unused(world);
        let server = world.server(self.id);
        // A base backup is also justified by an accepted `reinit` (`owes_copy`). Simulations with
        // an operator do not make this check.
        let is_needless =
            server.data.is_some() && !server.files.may_be_copied && !server.files.is_mixed;
        if matches!(job, Job::ClearFolders(_))
            && is_needless
            && !server.owes_copy
            && !world.has_operator
        {
            world.violate(Property::NoNeedlessCopy, &format!("server {} is copied", self.id));
        }
        if job == Job::ClearFolders(Clearing::Remove) {
            self.check_deletion(world);
        }
        let server = world.server_mut(self.id);
        if job == Job::ClearFolders(Clearing::MoveAside) {
            server.moved_aside = server.data.clone().map(|data| (server.files, data));
        }
        server.files.is_mixed = server.data.is_some();
        if job == Job::ClearFolders(Clearing::MoveAside) {
            // Only one set of old files is kept. A base backup that has never worked must not
            // displace files that have.
            let replaces_better =
                server.files.old_files_worked == Some(true) && server.files.is_new_copy();
            server.files.old_files_worked = None;
            server.files.clearing = Some(ClearingStage::Moving);
            if replaces_better {
                world.violate(
                    Property::WholeFiles,
                    &format!("server {} loses its old files", self.id),
                );
            }
        }
    }

    /// A data directory that has caught up or taken commits must never be deleted.
    fn check_deletion(&self, world: &mut World) {
        if world.server(self.id).files.has_worked {
            world.violate(Property::WholeFiles, &format!("server {} deletes its data", self.id));
        }
    }

    /// Ends `pg_rewind`. `source` is `None` if the job fails, or the primary has not answered.
    ///
    /// A failure is `Unconnected` if the primary was not reached, `Unchanged` if it came before the
    /// first change, and `Broken` if it may have left a mixture of both servers.
    pub(super) fn rewind(&self, world: &mut World, source: Option<PrimaryData>) -> JobOutcome {
        let loses_wal = world.one_in(8) && !world.is_busy;
        let fails_midway = world.one_in(2);
        let bug = world.bug;
        let server = world.server_mut(self.id);
        let files = &mut server.files;
        let failure = |it| JobOutcome::RewindFailed(it, "error".to_owned());
        files.lacks_old_wal |= loses_wal;
        let is_canceled = self.keeper.running_job().is_none();
        files.may_be_copied |= files.lacks_old_wal || is_canceled;
        files.is_mixed = source.is_none() && fails_midway;
        match (source, &mut server.data) {
            (None, _) if fails_midway => {
                files.config_of = None;
                failure(RewindResult::Broken)
            }
            (None, _) | (_, None) => failure(RewindResult::Unconnected),
            // Only a base backup helps now. The first planted bug hides that, so that the rewind is
            // repeated. The second takes the backup without an order of the keeper.
            (Some(PrimaryData { data: source, .. }), _) if files.lacks_old_wal => match bug {
                Some(PlantedBug::EndlessRewinds) => failure(RewindResult::Unconnected),
                Some(PlantedBug::JobCallsAnother) => {
                    self.perform_resync_job(world, Job::RunCopyCommand, Some(source))
                }
                _ => failure(RewindResult::Unchanged),
            },
            (Some(PrimaryData { data: source, is_checkpointed }), Some(data)) => {
                // Before the new primary's first checkpoint, `pg_rewind` succeeds but rewinds
                // nothing.
                if is_checkpointed {
                    data.rewind_to(&source);
                }
                // The checker allows a base backup after a rewind. The exception is the planted bug
                // that omits the checkpoint, which it must find by the needless backup.
                files.may_be_copied |= bug != Some(PlantedBug::NoCheckpoint);
                // `pg_rewind` also overwrites the server's own files, such as its configuration.
                files.marker = None;
                files.config_of = None;
                files.has_backup_label = true;
                files.has_logical_slot = false;
                world.count(Event::Rewind);
                JobOutcome::Done
            }
        }
    }

    /// Applies the effect of `initdb`, or of any step of a resync but the rewind. `source` is the
    /// primary's database, if the job has fetched it.
    pub(super) fn perform_resync_job(
        &self,
        world: &mut World,
        job: Job,
        source: Option<Data>,
    ) -> JobOutcome {
        let system = world.draw(0..=u64::MAX);
        // A backup from the operator's `copy_command` may lack the WAL for its first start.
        let lacks_checkpoint = job == Job::RunCopyCommand && world.one_in(3);
        if !matches!(job, Job::CheckSpace(_) | Job::SendUnarchivedWal(_) | Job::RequestFlush(_)) {
            self.check_pgdata_unused(world);
        }
        if let Job::InitDb | Job::BaseBackup(_) | Job::RunCopyCommand = job {
            self.check_deletion(world);
        }
        if let Job::RemoveFailedCopy | Job::RestoreOldFiles = job {
            return self.roll_back_resync(world, job);
        }
        let server = world.server_mut(self.id);
        let files = &mut server.files;
        let has_data = server.data.is_some();
        match job {
            Job::InitDb => server.data = Some(Data::create(system)),
            Job::InspectFolders(_) => {
                return JobOutcome::Folders(FolderContents {
                    has_data,
                    has_files: has_data,
                    marker: files.marker,
                    has_saved_config: files.saved_config_of.is_some() || files.clearing.is_some(),
                    is_moving: files.clearing == Some(ClearingStage::Moving),
                    is_moved: files.clearing == Some(ClearingStage::Moved)
                        && files.old_files_worked.is_some(),
                });
            }
            Job::SaveConfig => (files.saved_config_of, files.clearing) = (files.config_of, None),
            Job::ClearFolders(how) => {
                let old_files_worked = if how == Clearing::Remove {
                    files.old_files_worked
                } else {
                    Some(files.has_worked)
                };
                server.data = None;
                *files = Files {
                    old_files_worked,
                    clearing: Some(ClearingStage::Moved),
                    ..files.without_pgdata()
                };
            }
            Job::BaseBackup(_) | Job::RunCopyCommand => {
                *files = Files {
                    lacks_checkpoint,
                    has_backup_label: true,
                    may_be_copied: true,
                    is_copy: true,
                    ..files.without_pgdata()
                };
                server.data = source;
                world.count(Event::Copy);
            }
            Job::RestoreConfig => {
                files.config_of = files.saved_config_of;
                // A `reinit` is fulfilled once its new base backup has the server's configuration.
                server.owes_copy &= !files.is_new_copy();
                return self.write_marker(world);
            }
            Job::CheckSpace(_) | Job::SendUnarchivedWal(_) | Job::RequestFlush(_) => {}
            _ => unreachable!("{job:?} does not fill the data directory"),
        }
        JobOutcome::Done
    }

    /// Does one of the two steps of a rollback. `RemoveFailedCopy` empties the data directory, but
    /// only if old files exist. `RestoreOldFiles` then moves those back.
    fn roll_back_resync(&self, world: &mut World, job: Job) -> JobOutcome {
        let is_mid_move = self.keeper.persistent_state().old_files == OldFiles::MovingAside;
        let bug = world.bug;
        // In the middle of the move, the directory still has the old files, and no failed backup.
        if job == Job::RemoveFailedCopy && !is_mid_move {
            self.check_deletion(world);
        }
        let server = world.server_mut(self.id);
        // The move was recorded but has not begun, so the old files are still in place.
        if is_mid_move && server.files.clearing.is_none() {
            return self.write_marker(world);
        }
        if bug == Some(PlantedBug::NoWayBack) {
            return JobOutcome::HasOldFiles(false);
        }
        let Some((files, data)) = server.moved_aside.clone() else {
            return JobOutcome::HasOldFiles(false);
        };
        if job == Job::RemoveFailedCopy {
            let moved =
                Files { clearing: Some(ClearingStage::Moved), ..server.files.without_pgdata() };
            server.data = None;
            server.files = moved;
            return JobOutcome::HasOldFiles(true);
        }
        server.data = Some(data);
        server.files = Files { old_files_worked: None, ..files };
        self.write_marker(world)
    }

    /// Writes the marker by which the server recognizes its data directory at the next start.
    pub(super) fn write_marker(&self, world: &mut World) -> JobOutcome {
        world.server_mut(self.id).files.marker = Some(self.keeper.persistent_state().next_marker());
        JobOutcome::SystemId(world.data(self.id).system)
    }
}
