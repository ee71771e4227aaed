//! A simulated operator sends random `pgraft failover` commands, and never waits for the cluster to
//! settle. The real code turns each command into a plan: its steps, losses and goal. After the
//! faults, the operator does only what the status advises.
//!
//! * `requests`: draws the commands, and the disasters
//! * `survivors`: lost majorities, and servers that return or join again
//! * `facts`: what the servers answer
//! * `command`: carries a plan out, and checks what it has promised
//! * `rescue`: follows the advice

mod command;
mod facts;
mod requests;
mod rescue;
mod survivors;

use pgraft_failover::ServerId;
use pgraft_run_types::control::Request;

use self::command::Command;
pub(crate) use self::rescue::Rescue;
use self::survivors::Survivors;
use crate::world::{WITNESS, World};

/// How often the commands look at the cluster.
pub(crate) const POLL_MS: u64 = 100;

#[derive(Default)]
pub(crate) struct Operator {
    commands: Vec<Command>,
    survivors: Survivors,
}

impl Operator {
    /// Injects faults, sometimes begins a command, and advances the running ones.
    pub(crate) fn act(&mut self, world: &mut World) {
        requests::inject_faults(world);
        self.survivors.inject_faults(world);
        // During a long replay, commands are rarer. Otherwise one would nearly always interrupt it.
        let is_waiting = world.servers.iter().any(|it| it.is_slow) && !world.one_in(20);
        if let Some(on) = any_server(world)
            && world.one_in(8)
            && !is_waiting
        {
            let request = self.survivors.draw(world, on).unwrap_or_else(|| requests::draw(world));
            self.send(world, on, request);
        }
        self.advance(world);
    }

    /// Begins a command on the server `on`. Returns false if the command is refused.
    fn send(&mut self, world: &mut World, on: ServerId, request: Request) -> bool {
        let Some(command) = Command::begin(world, on, request) else { return false };
        self.commands.push(command);
        true
    }

    /// Advances the running commands, and completes the removal of a Raft node when it is due.
    fn advance(&mut self, world: &mut World) {
        self.commands.retain_mut(|it| it.advance(world));
        self.survivors.check(world);
        let now_ms = world.now_ms;
        let has_log = world.ids().any(|id| world.reaches_log(id));
        if let Some((id, due_ms)) = world.nodes.leaving
            && due_ms <= now_ms
            && has_log
        {
            world.nodes.leaving = None;
            world.nodes.votes.remove(&id);
            world.nodes.removed.insert(id);
            // The witness is a Raft node without a server.
            if id != WITNESS {
                world.switch_off(id);
            }
        }
    }
}

/// Picks a running server for a command. It must have heard of the last take-over, in which
/// survivors founded a new Raft cluster. Each take-over raises the rank of the generation.
fn any_server(world: &mut World) -> Option<ServerId> {
    let ranks =
        world.ids().filter(|id| !world.server(*id).is_off).map(|id| world.generation(id).rank());
    let newest = ranks.max()?;
    let all = Vec::from_iter(
        world.ids().filter(|id| world.runs(*id) && world.generation(*id).rank() == newest),
    );
    (!all.is_empty()).then(|| world.pick(&all))
}
