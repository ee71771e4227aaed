//! Simulates what a restore or a major upgrade does to the files of a server.
//!
//! An era is one database of the cluster; a restore or a major upgrade begins the next. A server
//! keeps the databases of other eras in era folders, beside its data directory. The keeper, which
//! makes the server's decisions, orders the jobs that move a database between the two.
//!
//! An *operation* is a restore, an upgrade, or the undo of one. A restore begins with three stages:
//! one server recovers the database (`Preparing`), the operator inspects it (`Ready`), and the
//! server stores it in an era folder (`Accepted`). These jobs then change the era:
//!
//! * `FinishDatabase` does the work that needs the old primary stopped, such as `pg_upgrade`.
//! * `BeginEra` tells the failover state machine that this primary has stopped.
//! * `SaveEraState` saves a server's persistent state and its configuration files.
//! * `MoveEraOut` moves the data directory into the folder of its era.
//! * `MoveEraIn` fills the data directory from the folder of the next era.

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
use crate::world::{EraFolder, Files, Server, World};

impl Driver {
    /// Deletes an obsolete era folder, and does this server's part of the operation's present
    /// stage. In a run without an operator, each restore is accepted at once.
    pub(super) fn advance_era_operation(&self, world: &mut World) {
        let obsolete = world
            .server(self.id)
            .era_folders
            .keys()
            .copied()
            .find(|it| self.keeper.must_delete_era(*it));
        if let Some(era) = obsolete {
            if let Err(why) = self.keeper.check_era_deletion(era) {
                world.violate(Property::KeptUntilFinish, &why);
            }
            world.server_mut(self.id).era_folders.remove(&era);
            if world.accepted_restores.contains(&era) {
                world.violate(Property::KeptUntilFinish, &format!("the restore {era} is deleted"));
            }
        }
        let Some(operation) = self.keeper.staging_operation() else { return };
        let era = operation.era.number;
        let mut step = EraChange::StageDone(operation.stage, String::new());
        match (&operation.kind, operation.stage) {
            // The new database waits for the operator to accept it.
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
                self.create_era_folder(world, era, world.restored[&era].clone())
            }
            _ => {}
        }
        world.mail.send(self.id, LOG, Message::Command(Command::Era(era, step)));
    }

    /// Recovers the database up to `lsn`. A delayed standby uses its own WAL instead of the
    /// archive.
    fn recover(&self, world: &World, lsn: Lsn) -> Option<Data> {
        let cluster = self.keeper.cluster()?;
        if world.server(self.id).files.delay.is_some() {
            let own = world.backup_for(self.id, cluster.eras.current.number)?;
            // A simulated LSN is a count of records.
            let records = own.records.get(..usize::try_from(lsn.0).ok()?)?.to_vec();
            return Some(Data { system: own.system, records });
        }
        // If the archive ends before the target, the restore fails while faults are injected. In
        // the calm end of a run, the operator accepts what could be recovered.
        let found = world.recover(cluster, RecoveryTarget::Lsn(lsn))?;
        (found.is_at_target || !world.has_faults).then_some(found.data)
    }

    /// Runs `pg_upgrade` for an upgrade. For an undo that must lose nothing, it checks that no
    /// client has committed.
    fn finish_database(&self, world: &mut World, number: Era) -> JobOutcome {
        match self.keeper.operation().map(|it| &it.kind) {
            // The upgraded database has the same records. The era's number serves as its new system
            // identifier.
            Some(&OperationKind::Upgrade { links, .. }) => {
                self.create_era_folder(
                    world,
                    number,
                    Data { system: number.0, ..world.data(self.id).clone() },
                );
                world.note_upgrade(self.id, number);
                let server = world.server_mut(self.id);
                if let Some(EraFolder { database: Some((files, _)), .. }) =
                    server.era_folders.get_mut(&number)
                {
                    files.has_logical_slot = server.files.has_logical_slot;
                    // With `--link`, the new database shares its files with that of this era.
                    files.linked = links.then_some(server.persistent.era);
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

    fn create_era_folder(&self, world: &mut World, era: Era, data: Data) {
        let state = self.keeper.state_for_new_era(era, data.system, data.end());
        let files = Files { marker: Some(state.marker), ..Files::default() };
        world
            .server_mut(self.id)
            .era_folders
            .entry(era)
            .or_insert(EraFolder { state, database: Some((files, data)) });
    }

    pub(super) fn perform_era_job(&self, world: &mut World, job: Job) -> JobOutcome {
        self.check_pgdata_unused(world);
        let reaches_log = world.reaches_log(self.id);
        let era = self.keeper.persistent_state().era;
        let bug = world.bug;
        let server = world.server_mut(self.id);
        match job {
            Job::FinishDatabase(number) => return self.finish_database(world, number),
            Job::BeginEra { .. } if !reaches_log => {
                return JobOutcome::Failed("no majority".to_owned());
            }
            Job::BeginEra { number, epoch, system } => {
                log::apply(
                    world,
                    Command::Era(number, EraChange::PrimaryStopped { epoch, system }),
                );
            }
            Job::SaveEraState(_) => {
                // The planted bug omits that `pg_upgrade --link` makes the old files unusable.
                let is_forgotten = bug == Some(PlantedBug::LinkedFilesCount);
                let state = if is_forgotten {
                    self.keeper.persistent_state()
                } else {
                    self.keeper.state_for_era_folder()
                };
                server.era_folders.insert(era, EraFolder { state, database: None });
                // Both fields name the server whose configuration it is. One that was saved earlier
                // is not overwritten.
                server.files.saved_config_of =
                    server.files.saved_config_of.or(server.files.config_of);
            }
            Job::MoveEraOut => {
                let files = server.files;
                let EraFolder { database, .. } =
                    server.era_folders.get_mut(&era).expect("`SaveEraState` comes first");
                // If the job is repeated, the data directory is already empty.
                if let Some(data) = server.data.take() {
                    *database = Some((files, data));
                }
                server.files = server.files.without_pgdata();
            }
            // Only `MoveEraIn` is left.
            _ => return move_era_in(server, era),
        }
        JobOutcome::Done
    }
}

/// Makes the database in an era folder the data directory, if the server has one for `era`.
fn move_era_in(server: &mut Server, era: Era) -> JobOutcome {
    let folder = server.era_folders.get_mut(&era);
    let state = folder.as_ref().map(|folder| folder.state);
    if let Some((files, data)) = folder.and_then(|folder| folder.database.take()) {
        // These describe files outside of the data directory, so they stay as they are.
        let Files { saved_config_of, clearing, old_files_worked, .. } = server.files;
        server.files = Files {
            saved_config_of,
            clearing,
            old_files_worked,
            config_of: saved_config_of,
            // The checker allows a base backup after a change of the era.
            may_be_copied: true,
            ..files
        };
        // After `pg_upgrade --link`, the new version changes the files that it shares with the old
        // one. `is_mixed` makes the checker report any later start of the old database.
        let linked = server.files.linked.take().and_then(|it| server.era_folders.get_mut(&it));
        if let Some((old_files, _)) = linked.and_then(|folder| folder.database.as_mut()) {
            old_files.is_mixed = true;
        }
        server.data = Some(data);
    }
    // The checker no longer expects a `reinit` that was accepted for the former database.
    server.owes_copy = false;
    JobOutcome::EraMovedIn(state)
}
