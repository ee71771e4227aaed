//! The operator's command for a pool of connections. It takes time, and can fail.

use pgraft_supervisor::Gate;
use pgraft_supervisor::pool::Call;

use super::Driver;
use crate::network::Message;
use crate::outcome::Event;
use crate::planted_bug::PlantedBug;
use crate::world::World;

impl Driver {
    /// Whether this is a primary that takes new transactions.
    pub(super) fn serves(&self, world: &World) -> bool {
        world.has_lease(self.id) && !self.is_draining()
    }

    pub(super) fn pause_pools(&self, world: &mut World) {
        let at = (self.cluster().expect("it leads").epoch, self.now_ms);
        world.server_mut(self.id).pool.ask(at);
        for to in world.ids().filter(|to| *to != self.id) {
            world.mail.send(self.id, to, Message::Pause(at));
        }
    }

    pub(super) fn tend_pool(&self, world: &mut World, elapsed_ms: u32) {
        let (serves, server) = (self.serves(world), world.server_mut(self.id));
        server.pool.pass(elapsed_ms);
        if let (Gate::Lead { epoch }, true) = (server.gate, serves) {
            server.pool.on_served((epoch, self.now_ms));
        }
        match (server.call, server.pool.next()) {
            (Some((call @ Call::Pause(_), _)), next) if next != Some(call) => server.call = None,
            (Some((call, due_ms)), _) if due_ms <= self.now_ms => self.end_call(world, call),
            (None, Some(call)) => {
                server.pool.begin();
                if let Call::Pause(_) = call {
                    server.pool_leads_to = None;
                    world.count(Event::PoolPause);
                }
                let longest_ms = world.pick(&[50, 50, 1_500]);
                let due_ms = self.now_ms + world.draw(0..=longest_ms);
                world.server_mut(self.id).call = Some((call, due_ms));
            }
            _ => {}
        }
    }

    fn end_call(&self, world: &mut World, call: Call) {
        let works = !world.one_in(8);
        let seems_to_work = works || world.bug == Some(PlantedBug::FailedResumeUnnoticed);
        let server = world.server_mut(self.id);
        server.call = None;
        server.pool.end(call, seems_to_work);
        if let (Call::Resume(epoch @ Some(_)), true) = (call, works) {
            server.pool_leads_to = epoch;
        }
    }
}
