//! What rewinds and copies do to the files, also when they are cut short.

use pgraft_model_postgres::Data;
use pgraft_supervisor::directory::Rewind;
use pgraft_supervisor::keeper::{Clearing, Folders, Job, OldFiles, Outcome};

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
        if !matches!(job, Job::Rewind(_) | Job::Clear(_)) {
            return;
        }
        self.claim_directory(world);
        let server = world.server(self.id);
        let is_needless =
            server.data.is_some() && !server.files.may_be_copied && !server.files.is_mixed;
        if matches!(job, Job::Clear(_)) && is_needless && !server.owes_copy && !world.has_operator {
            world.violate(Property::NoNeedlessCopy, &format!("server {} is copied", self.id));
        }
        if job == Job::Clear(Clearing::Remove) {
            self.delete(world);
        }
        let server = world.server_mut(self.id);
        if job == Job::Clear(Clearing::MoveAside) {
            server.aside = server.data.clone().map(|data| (server.files, data));
        }
        server.files.is_mixed = server.data.is_some();
        if job == Job::Clear(Clearing::MoveAside) {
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

    pub(super) fn rewind(&self, world: &mut World, source: Option<(Data, bool)>) -> Outcome {
        let (loses_wal, is_broken, bug) =
            (world.one_in(8) && !world.is_busy, world.one_in(2), world.bug);
        let server = world.server_mut(self.id);
        let (files, failure) =
            (&mut server.files, |it| Outcome::NotRewound(it, "error".to_owned()));
        files.lacks_old_wal |= loses_wal;
        files.may_be_copied |= files.lacks_old_wal || self.keeper.job().is_none();
        files.is_mixed = source.is_none() && is_broken;
        match (source, &mut server.data) {
            (None, _) if is_broken => {
                files.own_files_of = None;
                failure(Rewind::Broken)
            }
            (None, _) | (_, None) => failure(Rewind::Unconnected),
            (Some((source, _)), _) if files.lacks_old_wal => match bug {
                Some(PlantedBug::EndlessRewinds) => failure(Rewind::Unconnected),
                Some(PlantedBug::JobCallsAnother) => self.refill(world, Job::Restore, Some(source)),
                _ => failure(Rewind::Unchanged),
            },
            (Some((source, is_checkpointed)), Some(data)) => {
                if is_checkpointed {
                    data.rewind_to(&source);
                }
                files.may_be_copied |= bug != Some(PlantedBug::NoCheckpoint);
                (files.marker, files.own_files_of, files.has_label) = (None, None, true);
                files.has_slot = false;
                world.count(Event::Rewind);
                Outcome::Done
            }
        }
    }

    pub(super) fn refill(&self, world: &mut World, job: Job, source: Option<Data>) -> Outcome {
        let (system, lacks_checkpoint) =
            (world.draw(0..=u64::MAX), job == Job::Restore && world.one_in(3));
        if !matches!(job, Job::Measure(_) | Job::Offer(_) | Job::Flush(_)) {
            self.claim_directory(world);
        }
        if let Job::Create | Job::Copy(_) | Job::Restore = job {
            self.delete(world);
        }
        if let Job::Withdraw | Job::Return = job {
            return self.step_back(world, job);
        }
        let server = world.server_mut(self.id);
        let (files, has_data) = (&mut server.files, server.data.is_some());
        match job {
            Job::Create => server.data = Some(Data::create(system)),
            Job::Survey(_) => {
                return Outcome::Surveyed(Folders {
                    has_data,
                    has_files: has_data,
                    marker: files.marker,
                    is_saved: files.saved.is_some() || files.clearing.is_some(),
                    is_moving: files.clearing == Some(Stage::Moving),
                    is_moved: files.clearing == Some(Stage::Moved) && files.old.is_some(),
                });
            }
            Job::Save => (files.saved, files.clearing) = (files.own_files_of, None),
            Job::Clear(how) => {
                let old = if how == Clearing::Remove { files.old } else { Some(files.has_worked) };
                (server.data, *files) =
                    (None, Files { old, clearing: Some(Stage::Moved), ..files.outside() });
            }
            Job::Copy(_) | Job::Restore => {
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
            Job::Adopt => {
                files.own_files_of = files.saved;
                server.owes_copy &= !files.is_new_copy();
                return self.mark(world);
            }
            Job::Measure(_) | Job::Offer(_) | Job::Flush(_) => {}
            _ => unreachable!("{job:?} does not fill the data directory"),
        }
        Outcome::Done
    }

    fn step_back(&self, world: &mut World, job: Job) -> Outcome {
        let (is_leaving, bug) = (self.keeper.notes().old_files == OldFiles::Leaving, world.bug);
        if job == Job::Withdraw && !is_leaving {
            self.delete(world);
        }
        let server = world.server_mut(self.id);
        if is_leaving && server.files.clearing.is_none() {
            return self.mark(world);
        }
        let aside = server.aside.clone().filter(|_| bug != Some(PlantedBug::NoWayBack));
        let Some((files, data)) = aside else { return Outcome::HasOldFiles(false) };
        if job == Job::Withdraw {
            let moved = Files { clearing: Some(Stage::Moved), ..server.files.outside() };
            (server.data, server.files) = (None, moved);
            return Outcome::HasOldFiles(true);
        }
        (server.data, server.files) = (Some(data), Files { old: None, ..files });
        self.mark(world)
    }

    pub(super) fn mark(&self, world: &mut World) -> Outcome {
        world.server_mut(self.id).files.marker = Some(self.keeper.notes().next_marker());
        Outcome::Marked(world.data(self.id).system)
    }
}
