//! A small simulation of its own checks the founding (bootstrap) of clusters: a server that has
//! lost its files must not begin a second cluster by accident.
//!
//! Clusters begin with one, two or three members and grow. Servers lose their Raft log, their data
//! directory or both, and keep their settings. The real `pgraft-founding` makes each decision.
//!
//! There can be any number of clusters. In exchange, an election, a failover and a copy each take
//! one step, all members of a cluster know the same members, and no failover code runs.

mod checker;
mod operator;
mod servers;
mod state;

use self::state::{SERVERS, STEP_MS, State};
use crate::outcome::{Outcome, Property};
use crate::planted_bug::PlantedBug;
use crate::world::World;

const ACTIONS: u32 = 60;
/// A founding without obstacles needs fewer steps.
const FOUNDING_STEPS: u64 = 15;

/// Simulates only the beginnings of clusters, which takes far less time than [`run`](crate::run).
pub fn run_founding(seed: u64, bug: Option<PlantedBug>) -> Outcome {
    let mut world = World::new(seed, bug);
    simulate(&mut world);
    world.outcome
}

pub(crate) fn simulate(world: &mut World) {
    if !world.outcome.violations.is_empty() {
        return;
    }
    let mut state = State::new(world);
    state.expect_commits(0, "the first start");
    for _ in 0..ACTIONS {
        state.act();
        let steps = state.world.pick(&[0, 1, 3, FOUNDING_STEPS]);
        state.run_steps(steps);
        if !state.world.outcome.violations.is_empty() {
            return;
        }
    }
    // Whatever has happened, `abandon` must let a server with a database begin a cluster of one.
    if let Some(id) = (0..SERVERS).find(|id| state.servers[*id].pgdata.is_some()) {
        state.abandon(id, &[id]);
        state.expect_commits(id, "abandon");
    }
}

impl State<'_> {
    fn run_steps(&mut self, steps: u64) {
        for _ in 0..steps {
            self.world.now_ms += STEP_MS;
            (0..SERVERS).for_each(|id| self.advance(id));
        }
    }

    fn expect_commits(&mut self, id: usize, after: &str) {
        self.run_steps(FOUNDING_STEPS);
        if self.cluster_of(id).is_none_or(|it| self.clusters[it].acknowledged.is_none()) {
            self.world.violate(Property::Progress, &format!("no commit follows {after}"));
        }
    }
}
