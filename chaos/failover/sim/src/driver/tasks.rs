//! The work on PostgreSQL, which takes time and can be interrupted by a crash.

use pgraft_model_postgres::Data;
use pgraft_supervisor::{Gate, HandedOver, Input, Task};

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
        let longest_ms = if world.one_in(if matches!(task, Task::HandOver(_)) { 2 } else { 8 }) {
            1_500
        } else {
            50
        };
        let mut work =
            Work { task, due_ms: self.now_ms + world.draw(0..=longest_ms), rewound: None };
        if let Task::Copy(source) | Task::Rewind(source) = task {
            work.due_ms = self.now_ms + FETCH_MS;
            work.rewound = world.server_mut(self.id).data.take();
            world.mail.send(self.id, source, Message::Fetch { run: self.run });
        }
        self.work = Some(work);
        if self.is_stopping() && world.bug == Some(PlantedBug::HandOverEarly) {
            self.tell_standbys(world);
        }
    }

    /// Whether PostgreSQL takes no more commits, but still sends its WAL.
    pub(super) fn is_stopping(&self) -> bool {
        self.work.as_ref().is_some_and(|work| matches!(work.task, Task::HandOver(_)))
    }

    pub(super) fn tell_standbys(&self, world: &mut World) {
        let Gate::Lead { epoch } = world.server(self.id).gate else { return };
        world.server_mut(self.id).resigns = Some(epoch);
        self.resign(world);
    }

    pub(super) fn resign(&self, world: &mut World) {
        let server = world.server_mut(self.id);
        let Some(epoch) = server.resigns.take_if(|_| server.lent_until_ms <= self.now_ms) else {
            return;
        };
        for to in world.ids().filter(|to| *to != self.id) {
            world.mail.send(self.id, to, Message::Stopped { epoch });
        }
    }

    pub(super) fn wait_for_successor(&mut self, world: &mut World) {
        let age_ms = self.handed_over.map_or(0, |(_, at_ms)| self.age_ms(world, at_ms));
        if let (Some((stopped, _)), Some(cluster)) = (&mut self.handed_over, &self.state.cluster)
            && stopped.may_start(cluster, age_ms)
        {
            self.restart(world);
        }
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
            Task::Prepare => _ = self.step(world, Input::Prepared),
            Task::Drain => _ = self.step(world, Input::Drained),
            Task::HandOver(to) if to == self.id => {
                // The lower limits are written without the standbys.
                let content = world.draw(0..=u64::MAX);
                world.append(self.id, world.data(self.id).end().timeline, content);
                *self = Driver::next_run(world, self.id);
            }
            Task::HandOver(to) => {
                let stopped = HandedOver::new(self.cluster().expect("it leads").epoch, to);
                self.tell_standbys(world);
                world.stop_postgres(self.id);
                (self.supervisor, self.handed_over) = (None, Some((stopped, self.now_ms)));
            }
            Task::Create => {
                world.server_mut(self.id).data = Some(Data::create(world.draw(0..=u64::MAX)));
                self.restart(world);
            }
            Task::Restart | Task::Copy(_) | Task::Rewind(_) => self.restart(world),
            Task::Refuse | Task::RefuseWal => {}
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
