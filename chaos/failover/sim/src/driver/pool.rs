//! The operator's command for a pool of connections. It takes time, and can fail.

use pgraft_supervisor::keeper::Event::Observed;
use pgraft_supervisor::keeper::Observation;
use pgraft_supervisor::pool::PoolCall;

use super::{Driver, NS_PER_MS};
use crate::network::Message;
use crate::outcome::Event;
use crate::planted_bug::PlantedBug;
use crate::world::World;

impl Driver {
    pub(super) fn pause_pools(&mut self, world: &mut World) {
        let at = (self.keeper.epoch(), self.now_ms * NS_PER_MS);
        self.tell(world, Observed(Observation::PauseAsked(at)));
        for to in world.ids().filter(|to| *to != self.id) {
            world.mail.send(self.id, to, Message::Pause(at));
        }
    }

    pub(super) fn tend_pool(&mut self, world: &mut World) {
        match (self.call, self.keeper.pool().next()) {
            (Some((call @ PoolCall::Pause(_), _)), next) if next != Some(call) => self.call = None,
            (Some((call, due_ms)), _) if due_ms <= self.now_ms => self.end_call(world, call),
            (None, Some(call)) => {
                self.tell(world, Observed(Observation::PoolCalled));
                if let PoolCall::Pause(_) = call {
                    world.server_mut(self.id).pool_leads_to = None;
                    world.count(Event::PoolPause);
                }
                let longest_ms = world.pick(&[50, 50, 1_500]);
                let due_ms = self.now_ms + world.draw(0..=longest_ms);
                self.call = Some((call, due_ms));
            }
            _ => {}
        }
    }

    fn end_call(&mut self, world: &mut World, call: PoolCall) {
        let works = !world.one_in(8);
        let seems_to_work = works || world.bug == Some(PlantedBug::FailedResumeUnnoticed);
        self.call = None;
        self.tell(world, Observed(Observation::PoolAnswered(call, seems_to_work)));
        if let (PoolCall::Resume(epoch @ Some(_)), true) = (call, works) {
            world.server_mut(self.id).pool_leads_to = epoch;
        }
    }
}
