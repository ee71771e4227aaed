//! What a restore or a major upgrade does to the files, and the work beside the jobs.

use pgraft_failover::{Command, Kind, Stage, Step};
use pgraft_model_postgres::Data;
use pgraft_supervisor::keeper::{Job, Outcome};

use super::Driver;
use crate::log;
use crate::network::{LOG, Message};
use crate::planted_bug::PlantedBug;
use crate::world::{Files, World};

impl Driver {
    /// The operator accepts each restore.
    pub(super) fn work_beside(&self, world: &mut World) {
        world.server_mut(self.id).shelves.retain(|era, _| !self.keeper.discards(*era));
        let Some(it) = self.keeper.side_work() else { return };
        if let (Kind::Restore { .. }, Stage::Accepted) = (&it.kind, it.stage) {
            self.make(world, it.era.number, world.restored.clone().expect("there is a backup"));
        }
        let command = Command::Era(it.era.number, Step::Pass(it.stage, String::new()));
        world.mail.send(self.id, LOG, Message::Command(command));
    }

    fn make(&self, world: &mut World, era: u64, data: Data) {
        let notes = self.keeper.notes_for_founder(era, data.system, data.end());
        let files = Files { marker: Some(notes.marker), ..Files::default() };
        world.server_mut(self.id).shelves.entry(era).or_insert((notes, Some((files, data))));
    }

    pub(super) fn exchange(&self, world: &mut World, job: Job) -> Outcome {
        self.claim_directory(world);
        let (era, bug, server) = (self.keeper.notes().era, world.bug, world.server_mut(self.id));
        match job {
            Job::Convert(number)
                if self
                    .keeper
                    .operation()
                    .is_some_and(|it| matches!(it.kind, Kind::Upgrade { .. })) =>
            {
                self.make(world, number, Data { system: number, ..world.data(self.id).clone() });
                return Outcome::Marked(number);
            }
            Job::Convert(_) => return Outcome::Marked(world.data(self.id).system),
            Job::Refound { number, epoch, system } => {
                log::apply(world, Command::Era(number, Step::Seal { epoch, system }));
            }
            Job::Pack(_) => {
                let is_forgotten = bug == Some(PlantedBug::LinkedFilesCount);
                let notes =
                    if is_forgotten { self.keeper.notes() } else { self.keeper.notes_for_shelf() };
                server.shelves.insert(era, (notes, None));
                server.files.saved = server.files.saved.or(server.files.own_files_of);
            }
            Job::Shelve => {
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
                    let linked = server.shelves.get_mut(&0).filter(|_| data.system == era);
                    linked
                        .and_then(|it| it.1.as_mut())
                        .into_iter()
                        .for_each(|it| it.0.is_mixed = true);
                    server.data = Some(data);
                }
                server.owes_copy = false;
                return Outcome::Unshelved(notes);
            }
        }
        Outcome::Done
    }
}
