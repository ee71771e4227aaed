//! The work on PostgreSQL, which takes time and can be interrupted by a crash.

use pgraft_model_postgres::Data;
use pgraft_supervisor::{Input, Task};

use super::Driver;
use crate::network::Message;
use crate::outcome::Event;
use crate::planted_bug::PlantedBug;
use crate::world::World;

/// A copy or a rewind fails if its source does not answer in this time.
const FETCH_MS: u64 = 1_500;

pub(super) struct Work {
    task: Task,
    due_ms: u64,
    /// The data directory during a rewind. It is ruined unless the rewind succeeds.
    rewound: Option<Data>,
}

impl Driver {
    pub(super) fn begin_work(&mut self, world: &mut World, task: Task) {
        world.note(format_args!("server {} begins {task:?}", self.id));
        let longest_ms = if world.one_in(8) { 1_500 } else { 50 };
        let mut work =
            Work { task, due_ms: self.now_ms + world.draw(0..=longest_ms), rewound: None };
        if let Task::Copy(source) | Task::Rewind(source) = task {
            work.due_ms = self.now_ms + FETCH_MS;
            work.rewound = world.server_mut(self.id).data.take();
            world.mail.send(self.id, source, Message::Fetch { run: self.run });
        }
        self.work = Some(work);
    }

    pub(super) fn advance_work(&mut self, world: &mut World) {
        let Some(work) = self.work.take_if(|work| work.due_ms <= self.now_ms) else { return };
        match work.task {
            Task::ReadWal => {
                self.step(world, Input::WalRead(world.data(self.id).wal()));
            }
            Task::Promote(timeline) => {
                let content = world.draw(0..=u64::MAX);
                world.append(self.id, timeline, content);
                world.check_promotion(self.id, self.cluster().expect("it was appointed").epoch);
                self.step(world, Input::Promoted(world.data(self.id).wal()));
            }
            Task::Checkpoint => {
                self.is_checkpointed = world.bug != Some(PlantedBug::NoCheckpoint);
                self.step(world, Input::Checkpointed);
            }
            Task::Create => {
                world.server_mut(self.id).data = Some(Data::create(world.draw(0..=u64::MAX)));
                self.restart(world);
            }
            Task::Restart | Task::Copy(_) | Task::Rewind(_) => self.restart(world),
            Task::Refuse => {}
        }
    }

    pub(super) fn on_fetched(&mut self, world: &mut World, source: Data, is_checkpointed: bool) {
        let work = self.work.take().expect("the run ends with its copy or rewind");
        world.count(if work.rewound.is_some() { Event::Rewind } else { Event::Copy });
        world.server_mut(self.id).data = Some(match work.rewound {
            Some(mut data) if is_checkpointed => {
                data.rewind_to(&source);
                data
            }
            Some(unchanged) => unchanged,
            None => source,
        });
        self.restart(world);
    }
}
