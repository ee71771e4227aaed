//! What rewinds and copies do to the files, also when they are cut short.

use pgraft_model_postgres::Data;
use pgraft_supervisor::directory::RewindResult;
use pgraft_supervisor::keeper::{Clearing, FolderContents, Job, JobOutcome, OldFiles};

use super::Driver;
use crate::outcome::{Event, Property};
use crate::planted_bug::PlantedBug;
use crate::world::{Files, Stage, World};

impl Driver {
    pub(super) fn claim_directory(&self, world: &mut World) {
        if self.postgres.is_some() || world.server(self.id).files.released.is_some() {
            world.violate(
                Property::WholeFiles,
                &format!("the files of server {} are in use", self.id),
            );
        }
    }

    /// The first half of a job.
    pub(super) fn begin_refilling(&self, world: &mut World, job: Job) {
        if !matches!(job, Job::Rewind(_) | Job::ClearFolders(_)) {
            return;
        }
        self.claim_directory(world);
        let server = world.server(self.id);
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
            self.delete(world);
        }
        let server = world.server_mut(self.id);
        if job == Job::ClearFolders(Clearing::MoveAside) {
            server.aside = server.data.clone().map(|data| (server.files, data));
        }
        server.files.is_mixed = server.data.is_some();
        if job == Job::ClearFolders(Clearing::MoveAside) {
            let replaces_better = server.files.old == Some(true) && server.files.is_new_copy();
            (server.files.old, server.files.clearing) = (None, Some(Stage::Moving));
            if replaces_better {
                world.violate(
                    Property::WholeFiles,
                    &format!("server {} loses its old files", self.id),
                );
            }
        }
    }

    fn delete(&self, world: &mut World) {
        if world.server(self.id).files.has_worked {
            world.violate(Property::WholeFiles, &format!("server {} deletes its data", self.id));
        }
    }

    pub(super) fn rewind(&self, world: &mut World, source: Option<(Data, bool)>) -> JobOutcome {
        let (loses_wal, is_broken, bug) =
            (world.one_in(8) && !world.is_busy, world.one_in(2), world.bug);
        let server = world.server_mut(self.id);
        let (files, failure) =
            (&mut server.files, |it| JobOutcome::NotRewound(it, "error".to_owned()));
        files.lacks_old_wal |= loses_wal;
        files.may_be_copied |= files.lacks_old_wal || self.keeper.job().is_none();
        files.is_mixed = source.is_none() && is_broken;
        match (source, &mut server.data) {
            (None, _) if is_broken => {
                files.own_files_of = None;
                failure(RewindResult::Broken)
            }
            (None, _) | (_, None) => failure(RewindResult::Unconnected),
            (Some((source, _)), _) if files.lacks_old_wal => match bug {
                Some(PlantedBug::EndlessRewinds) => failure(RewindResult::Unconnected),
                Some(PlantedBug::JobCallsAnother) => {
                    self.refill(world, Job::RunCopyCommand, Some(source))
                }
                _ => failure(RewindResult::Unchanged),
            },
            (Some((source, is_checkpointed)), Some(data)) => {
                if is_checkpointed {
                    data.rewind_to(&source);
                }
                files.may_be_copied |= bug != Some(PlantedBug::NoCheckpoint);
                (files.marker, files.own_files_of, files.has_label) = (None, None, true);
                files.has_slot = false;
                world.count(Event::Rewind);
                JobOutcome::Done
            }
        }
    }

    pub(super) fn refill(&self, world: &mut World, job: Job, source: Option<Data>) -> JobOutcome {
        let (system, lacks_checkpoint) =
            (world.draw(0..=u64::MAX), job == Job::RunCopyCommand && world.one_in(3));
        if !matches!(job, Job::CheckSpace(_) | Job::SendUnarchivedWal(_) | Job::RequestFlush(_)) {
            self.claim_directory(world);
        }
        if let Job::InitDb | Job::BaseBackup(_) | Job::RunCopyCommand = job {
            self.delete(world);
        }
        if let Job::RemoveFailedCopy | Job::RestoreOldFiles = job {
            return self.step_back(world, job);
        }
        let server = world.server_mut(self.id);
        let (files, has_data) = (&mut server.files, server.data.is_some());
        match job {
            Job::InitDb => server.data = Some(Data::create(system)),
            Job::InspectFolders(_) => {
                return JobOutcome::Folders(FolderContents {
                    has_data,
                    has_files: has_data,
                    marker: files.marker,
                    is_saved: files.saved.is_some() || files.clearing.is_some(),
                    is_moving: files.clearing == Some(Stage::Moving),
                    is_moved: files.clearing == Some(Stage::Moved) && files.old.is_some(),
                });
            }
            Job::SaveConfig => (files.saved, files.clearing) = (files.own_files_of, None),
            Job::ClearFolders(how) => {
                let old = if how == Clearing::Remove { files.old } else { Some(files.has_worked) };
                (server.data, *files) =
                    (None, Files { old, clearing: Some(Stage::Moved), ..files.outside() });
            }
            Job::BaseBackup(_) | Job::RunCopyCommand => {
                *files = Files {
                    lacks_checkpoint,
                    has_label: true,
                    may_be_copied: true,
                    is_copy: true,
                    ..files.outside()
                };
                server.data = source;
                world.count(Event::Copy);
            }
            Job::RestoreConfig => {
                files.own_files_of = files.saved;
                server.owes_copy &= !files.is_new_copy();
                return self.mark(world);
            }
            Job::CheckSpace(_) | Job::SendUnarchivedWal(_) | Job::RequestFlush(_) => {}
            _ => unreachable!("{job:?} does not fill the data directory"),
        }
        JobOutcome::Done
    }

    fn step_back(&self, world: &mut World, job: Job) -> JobOutcome {
        let (is_leaving, bug) =
            (self.keeper.persistent_state().old_files == OldFiles::Leaving, world.bug);
        if job == Job::RemoveFailedCopy && !is_leaving {
            self.delete(world);
        }
        let server = world.server_mut(self.id);
        if is_leaving && server.files.clearing.is_none() {
            return self.mark(world);
        }
        let aside = server.aside.clone().filter(|_| bug != Some(PlantedBug::NoWayBack));
        let Some((files, data)) = aside else { return JobOutcome::HasOldFiles(false) };
        if job == Job::RemoveFailedCopy {
            let moved = Files { clearing: Some(Stage::Moved), ..server.files.outside() };
            (server.data, server.files) = (None, moved);
            return JobOutcome::HasOldFiles(true);
        }
        (server.data, server.files) = (Some(data), Files { old: None, ..files });
        self.mark(world)
    }

    pub(super) fn mark(&self, world: &mut World) -> JobOutcome {
        world.server_mut(self.id).files.marker = Some(self.keeper.persistent_state().next_marker());
        JobOutcome::SystemId(world.data(self.id).system)
    }
}
