//! The work on PostgreSQL, which takes time and can be interrupted by a crash.

use pgraft_model_postgres::Data;
use pgraft_supervisor::{Gate, HandedOver, Input, Task};

use super::Driver;
use crate::network::Message;
use crate::planted_bug::PlantedBug;
use crate::world::World;

/// A copy or a rewind fails if its source does not answer in this time.
const FETCH_MS: u64 = 1_500;

pub(super) struct Work {
    task: Task,
    due_ms: u64,
    /// The data directory during a rewind. It is ruined unless the rewind succeeds.
    pub(super) rewound: Option<Data>,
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
            work.rewound = self.take_data(world);
            world.mail.send(self.id, source, Message::Fetch { run: self.run });
        }
        self.work = Some(work);
        if task == Task::Drain {
            self.pause_pools(world);
        }
        if self.is_stopping() && world.bug == Some(PlantedBug::HandOverEarly) {
            self.tell_standbys(world);
        }
    }

    /// Whether PostgreSQL takes no more commits, but still sends its WAL.
    pub(super) fn is_stopping(&self) -> bool {
        self.work.as_ref().is_some_and(|work| matches!(work.task, Task::HandOver(_)))
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_stopping() || self.work.as_ref().is_some_and(|work| work.task == Task::Drain)
    }

    /// The epoch in which the standbys should wait for its promotion, or for its return.
    pub(super) fn awaited_in(&self, world: &World) -> Option<u64> {
        let (epoch, returns_in) =
            (self.cluster().map(|it| it.epoch), world.server(self.id).returns_in);
        match self.work {
            Some(Work { task: Task::Promote(_), .. }) => epoch,
            _ => returns_in.filter(|_| epoch <= returns_in),
        }
    }

    pub(super) fn ask_for_patience(&self, world: &mut World) {
        let hangs = self.health.ailments(world.server(self.id).failover_after_ms, false).hangs;
        let is_silent = hangs || world.bug == Some(PlantedBug::SilentPromotion);
        let Some(epoch) = self.awaited_in(world).filter(|_| !is_silent) else { return };
        for to in world.ids().filter(|to| *to != self.id) {
            world.mail.send(self.id, to, Message::Promoting(epoch));
        }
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
                world.server_mut(self.id).needs = world.server(self.id).limits;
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
                world.server_mut(self.id).needs = world.limits;
                world.server_mut(self.id).returns_in = self.cluster().map(|it| it.epoch);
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
            Task::Restart => self.restart(world),
            Task::Copy(_) | Task::Rewind(_) => self.on_unanswered(world, work.rewound),
            Task::Refuse | Task::RefuseWal => {}
        }
    }
}
