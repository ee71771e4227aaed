//! A switchover: the primary stops PostgreSQL and tells the standbys, which then need not wait for
//! its lease to end. The successor leaves first, so that it is among those that can be appointed.
//! The standbys are also told when PostgreSQL has crashed.

use pgraft_supervisor::{Gate, Input};

use super::Driver;
use crate::network::Message;
use crate::planted_bug::PlantedBug;
use crate::world::World;

#[derive(Clone, Copy)]
pub(super) enum Switchover {
    /// On the primary: PostgreSQL takes no more commits, but still sends its WAL.
    Stopping { epoch: u64, until_ms: u64 },
    /// On the primary: it waits for the successor to leave.
    Stopped { epoch: u64, until_ms: u64 },
    /// On a standby: it knows that the primary has stopped.
    Told { epoch: u64 },
}

impl Driver {
    pub(super) fn on_primary_stopped(&mut self, epoch: u64) {
        if self.cluster().is_some_and(|cluster| cluster.epoch == epoch) {
            self.switchover = Some(Switchover::Told { epoch });
        }
    }

    pub(super) fn advance_switchover(&mut self, world: &mut World) {
        let Some(cluster) = self.state.cluster.clone() else { return };
        let has_left = cluster.successor.is_some_and(|id| cluster.left(id).is_some());
        match (self.switchover, world.server(self.id).gate) {
            (None, Gate::Lead { epoch }) if cluster.successor.is_some() => {
                let longest_ms = world.pick(&[100, 1_000]);
                let until_ms = self.now_ms + world.draw(0..=longest_ms);
                self.switchover = Some(Switchover::Stopping { epoch, until_ms });
            }
            (Some(Switchover::Stopping { epoch, until_ms }), _) if until_ms <= self.now_ms => {
                world.note(format_args!("server {} has stopped for a switchover", self.id));
                world.stop_postgres(self.id);
                (self.supervisor, self.work) = (None, None);
                let until_ms = self.now_ms + u64::from(cluster.failover_after_ms);
                self.switchover = Some(Switchover::Stopped { epoch, until_ms });
                self.tell_standbys(world, epoch);
            }
            (Some(Switchover::Stopping { epoch, .. }), _)
                if world.bug == Some(PlantedBug::HandOverEarly) =>
            {
                self.tell_standbys(world, epoch);
            }
            (Some(Switchover::Stopped { epoch, until_ms }), _)
                if has_left || epoch != cluster.epoch || until_ms <= self.now_ms =>
            {
                self.restart(world);
            }
            (Some(Switchover::Told { epoch }), _) if epoch != cluster.epoch => {
                self.switchover = None;
            }
            (Some(Switchover::Told { .. }), _)
                if has_left || cluster.successor.is_none_or(|id| id == self.id) =>
            {
                self.switchover = None;
                self.step(world, Input::Elapsed(u32::MAX));
            }
            _ => {}
        }
    }

    pub(super) fn tell_standbys(&self, world: &mut World, epoch: u64) {
        for to in world.ids().filter(|to| *to != self.id) {
            world.mail.send(self.id, to, Message::Stopped { epoch });
        }
    }
}
