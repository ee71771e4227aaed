//! Simulates the operator's command that pauses a connection pool before a switchover, and resumes
//! it with the new primary. The keeper, which makes a server's decisions, says which call is next.
//! A call takes time, and can fail.

use pgraft_supervisor::keeper::Event::Observed;
use pgraft_supervisor::keeper::Observation;
use pgraft_supervisor::pool::{PoolCall, PrimaryTime};

use super::{Driver, NS_PER_MS};
use crate::network::Message;
use crate::outcome::Event;
use crate::planted_bug::PlantedBug;
use crate::world::World;

impl Driver {
    /// On the primary: asks all servers, including this one, to pause their pools.
    pub(super) fn pause_pools(&mut self, world: &mut World) {
        let at = PrimaryTime { epoch: self.keeper.epoch(), ns: self.now_ms * NS_PER_MS };
        self.handle(world, Observed(Observation::PauseAsked(at)));
        for to in world.ids().filter(|to| *to != self.id) {
            world.mail.send(self.id, to, Message::PausePool(at));
        }
    }

    /// Cancels a pause that is no longer wanted, ends a call that is due, or begins the next one.
    pub(super) fn advance_pool_call(&mut self, world: &mut World) {
        match (self.pool_call, self.keeper.pool().next_call()) {
            (Some((call @ PoolCall::Pause(_), _)), next) if next != Some(call) => {
                self.pool_call = None
            }
            (Some((call, due_ms)), _) if due_ms <= self.now_ms => self.end_call(world, call),
            (None, Some(call)) => {
                self.handle(world, Observed(Observation::PoolCalled));
                if let PoolCall::Pause(_) = call {
                    world.server_mut(self.id).pool_leads_to = None;
                    world.count(Event::PoolPause);
                }
                let longest_ms = world.pick(&[50, 50, 1_500]);
                let due_ms = self.now_ms + world.draw(0..=longest_ms);
                self.pool_call = Some((call, due_ms));
            }
            _ => {}
        }
    }

    fn end_call(&mut self, world: &mut World, call: PoolCall) {
        let works = !world.one_in(8);
        let seems_to_work = works || world.bug == Some(PlantedBug::FailedResumeUnnoticed);
        self.pool_call = None;
        self.handle(
            world,
            Observed(Observation::PoolAnswered { call, has_succeeded: seems_to_work }),
        );
        // The epoch names the primary. A call without one leaves the pool's target as it is.
        if works && let PoolCall::Resume(Some(epoch)) = call {
            world.server_mut(self.id).pool_leads_to = Some(epoch);
        }
    }
}
