//! What a restore or a major upgrade does to the files, and the work beside the jobs.

use pgraft_failover::{
    Command, Era, EraChange, Lsn, OperationKind, OperationStage, RecoveryTarget, UndoLoss,
};
use pgraft_model_postgres::Data;
use pgraft_supervisor::keeper::{Job, JobOutcome};

use super::Driver;
use crate::log;
use crate::network::{LOG, Message};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::world::{Files, World};

impl Driver {
    /// Without an operator, each restore is accepted.
    pub(super) fn work_beside(&self, world: &mut World) {
        let waste = world
            .server(self.id)
            .shelves
            .keys()
            .copied()
            .find(|it| self.keeper.must_delete_era(*it));
        if let Some(era) = waste {
            world.server_mut(self.id).shelves.remove(&era);
            if world.accepted.contains(&era) {
                world.violate(Property::KeptUntilFinish, &format!("the restore {era} is deleted"));
            }
        }
        let Some(it) = self.keeper.staging_operation() else { return };
        let (era, mut step) = (it.era.number, EraChange::StageDone(it.stage, String::new()));
        match (&it.kind, it.stage) {
            (_, OperationStage::Ready) if world.has_operator => return,
            (
                &OperationKind::Restore { target: RecoveryTarget::Lsn(lsn), .. },
                OperationStage::Preparing,
            ) if world.has_operator => match self.recover(world, lsn) {
                Some(data) => {
                    world.restored.entry(era).or_insert(data);
                }
                None => step = EraChange::Cancel("the archive lacks the target".to_owned()),
            },
            (OperationKind::Restore { .. }, OperationStage::Accepted) => {
                self.make(world, era, world.restored[&era].clone())
            }
            _ => {}
        }
        world.mail.send(self.id, LOG, Message::Command(Command::Era(era, step)));
    }

    /// A delayed standby restores from its own WAL.
    fn recover(&self, world: &World, lsn: Lsn) -> Option<Data> {
        let cluster = self.keeper.cluster()?;
        if world.server(self.id).files.schedule.is_some() {
            let own = world.backup_for(self.id, cluster.eras.current.number)?;
            let records = own.records.get(..usize::try_from(lsn.0).ok()?)?.to_vec();
            return Some(Data { system: own.system, records });
        }
        // In a rescue, the operator repeats the command with the last target that the error names.
        let found = world.recover(cluster, RecoveryTarget::Lsn(lsn))?;
        (found.is_at_target || !world.has_faults).then_some(found.data)
    }

    fn convert(&self, world: &mut World, number: Era) -> JobOutcome {
        match self.keeper.operation().map(|it| &it.kind) {
            Some(&OperationKind::Upgrade { links, .. }) => {
                self.make(world, number, Data { system: number.0, ..world.data(self.id).clone() });
                world.note_upgrade(self.id, number);
                let server = world.server_mut(self.id);
                if let Some((_, Some((files, _)))) = server.shelves.get_mut(&number) {
                    (files.has_slot, files.linked) =
                        (server.files.has_slot, links.then_some(server.notes.era));
                }
                JobOutcome::SystemId(number.0)
            }
            Some(OperationKind::Undo(UndoLoss::None))
                if !world.is_unchanged(self.id) && world.bug != Some(PlantedBug::UndoUnchecked) =>
            {
                JobOutcome::Failed("it has taken commits".to_owned())
            }
            _ => JobOutcome::SystemId(world.data(self.id).system),
        }
    }

    fn make(&self, world: &mut World, era: Era, data: Data) {
        let notes = self.keeper.state_for_new_era(era, data.system, data.end());
        let files = Files { marker: Some(notes.marker), ..Files::default() };
        world.server_mut(self.id).shelves.entry(era).or_insert((notes, Some((files, data))));
    }

    pub(super) fn exchange(&self, world: &mut World, job: Job) -> JobOutcome {
        self.claim_directory(world);
        let has_log = world.has_log(self.id);
        let (era, bug, server) =
            (self.keeper.persistent_state().era, world.bug, world.server_mut(self.id));
        match job {
            Job::FinishDatabase(number) => return self.convert(world, number),
            Job::BeginEra { .. } if !has_log => {
                return JobOutcome::Failed("no majority".to_owned());
            }
            Job::BeginEra { number, epoch, system } => {
                log::apply(
                    world,
                    Command::Era(number, EraChange::PrimaryStopped { epoch, system }),
                );
            }
            Job::SaveEraState(_) => {
                let is_forgotten = bug == Some(PlantedBug::LinkedFilesCount);
                let notes = if is_forgotten {
                    self.keeper.persistent_state()
                } else {
                    self.keeper.state_for_era_folder()
                };
                server.shelves.insert(era, (notes, None));
                server.files.saved = server.files.saved.or(server.files.own_files_of);
            }
            Job::MoveEraOut => {
                let files = server.files;
                let (_, shelf) = server.shelves.get_mut(&era).expect("`Pack` comes first");
                *shelf = server.data.take().map(|data| (files, data)).or(shelf.take());
                server.files = server.files.outside();
            }
            _ => {
                let found = server.shelves.get_mut(&era).map(|(notes, it)| (*notes, it.take()));
                let (notes, content) = found.unzip();
                if let Some((files, data)) = content.flatten() {
                    let Files { saved, clearing, old, .. } = server.files;
                    server.files = Files {
                        saved,
                        clearing,
                        old,
                        own_files_of: saved,
                        may_be_copied: true,
                        ..files
                    };
                    // The two versions share their files.
                    let linked =
                        server.files.linked.take().and_then(|it| server.shelves.get_mut(&it));
                    linked
                        .and_then(|it| it.1.as_mut())
                        .into_iter()
                        .for_each(|it| it.0.is_mixed = true);
                    server.data = Some(data);
                }
                server.owes_copy = false;
                return JobOutcome::EraMovedIn(notes);
            }
        }
        JobOutcome::Done
    }
}
