//! Draws the plan and the load of a run from a seed and a scenario. The seed also decides which
//! kinds of faults occur at all, and how often. So two runs of a scenario differ in their kinds of
//! faults, not only in the order (swarm testing, as TigerBeetle does it).
//!
//! Each kind of fault has its own random number stream, so one more partition does not change any
//! crash. [`super::budget`] limits the damage.

mod fault;

use std::collections::BTreeSet;

use super::budget::Budget;
use super::{Plan, Step};
use crate::scenario::{Allowed, Kind, Scenario};
use crate::seed::{Range, Rng, Seed};
use crate::workload::Name;
use fault::Draw;

/// Range of the maximum latency of a frame without faults, in milliseconds.
const LATENCY_MS_MAX: Range = Range { low: 1, high: 20 };

/// Range of the maximum time of a disk job without faults, in milliseconds.
const DISK_MS_MAX: Range = Range { low: 0, high: 10 };

/// Maximum number of faults of one kind in a plan.
const STEPS_PER_KIND_MAX: u64 = 100;

/// Maximum number of plans drawn to get one with every kind of fault that the scenario requires.
const DRAWS_MAX: u32 = 20;

/// The random settings of a run, besides its faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Load {
    /// The workloads with their weights.
    pub workloads: Vec<(Name, u64)>,
    /// Maximum pause between two operations of a client, in milliseconds. It is chosen so that the
    /// operations last as long as the safety phase.
    pub pause_ms_max: u64,
    /// Time that a client waits for an answer, in milliseconds.
    pub timeout_ms: u64,
    /// Maximum latency of a frame, in milliseconds.
    pub latency_ms_max: u64,
    /// Maximum time of a disk job, in milliseconds.
    pub disk_ms_max: u64,
}

/// Draws the load of a run.
pub fn load(scenario: &Scenario, seed: Seed) -> Load {
    let mut rng = seed.stream("swarm/load");
    let clients = &scenario.clients;
    let timeout_ms = rng.within(clients.timeout_ms);
    let (_, operations, safety_ms) = size(scenario, seed);
    let pause_ms_max = 2 * safety_ms / operations;
    let latency_ms_max = rng.within(LATENCY_MS_MAX);
    let disk_ms_max = rng.within(DISK_MS_MAX);
    // Changes each weight to between 1/4 and 4 times its value. All weights are also multiplied by
    // 16, so that none becomes 0.
    let vary = |(name, weight): (&Name, &u64)| (*name, weight * rng.scaled(4, 64));
    let workloads = scenario.workloads.iter().filter(|(_, weight)| **weight > 0).map(vary);
    let workloads = workloads.collect();
    Load { workloads, pause_ms_max, timeout_ms, latency_ms_max, disk_ms_max }
}

/// Draws the plan of a run. It respects the scenario's budget, and all faults end within the safety
/// phase.
pub fn plan(scenario: &Scenario, seed: Seed) -> Plan {
    let (clients, operations, safety_ms) = size(scenario, seed);
    let empty = Plan { steps: Vec::new(), operations, clients, safety_ms };
    let (mut draw, mut tries) = (seed, 1);
    loop {
        let drawn = draw_all(scenario, draw, safety_ms);
        let (plan, kinds) = add_within_budget(scenario, empty.clone(), drawn);
        // Draws again if the budget had no room for a kind that must occur in every run.
        if tries == DRAWS_MAX || scenario.required_faults().all(|kind| kinds.contains(&kind)) {
            assert!(plan.check().is_ok() && Budget::of(scenario).check(&plan).is_ok(), "{plan}");
            return plan;
        }
        (draw, tries) = (draw.derive("again"), tries + 1);
    }
}

/// Number of clients, operations per client, and milliseconds of the safety phase.
fn size(scenario: &Scenario, seed: Seed) -> (u64, u64, u64) {
    let mut rng = seed.stream("swarm/frame");
    let clients = rng.within(scenario.clients.count);
    let operations = rng.within(scenario.clients.operations);
    (clients, operations, rng.within(scenario.phases.safety_ms))
}

/// Faults that belong together, and the kind that they were drawn for.
struct Group {
    kind: Kind,
    steps: Vec<Step>,
}

/// Draws faults of all enabled kinds, without regard to the budget.
fn draw_all(scenario: &Scenario, seed: Seed, safety_ms: u64) -> Vec<Group> {
    let enabled = enabled(scenario, seed);
    let mut groups = Vec::new();
    // Draws added nodes first, because partitions and other faults can hit them.
    let mut places = scenario.nodes;
    let mut kinds: Vec<(Kind, &Allowed)> = enabled;
    kinds.sort_by_key(|(kind, _)| *kind != Kind::AddNode);
    for (kind, allowed) in kinds {
        let mut rng = seed.stream(&format!("swarm/{kind}"));
        let times = times(&mut rng, allowed, safety_ms);
        for at_ms in times {
            let mut draw = Draw { scenario, allowed, places, safety_ms, rng: &mut rng };
            groups.extend(draw.group(kind, at_ms).map(|steps| Group { kind, steps }));
        }
        if kind == Kind::AddNode {
            places += groups.len() as u64;
        }
    }
    groups
}

/// The kinds of faults that occur in this run: all required ones and a random choice of the others.
/// There is at least one, if the scenario has any.
fn enabled(scenario: &Scenario, seed: Seed) -> Vec<(Kind, &Allowed)> {
    let kinds: Vec<(Kind, &Allowed)> = scenario.faults.iter().map(|(k, a)| (*k, a)).collect();
    let is_enabled = |(kind, allowed): &&(Kind, &Allowed)| {
        seed.stream(&format!("swarm/{kind}/enabled")).permille(allowed.chance_permille)
    };
    let chosen: Vec<(Kind, &Allowed)> = kinds.iter().filter(is_enabled).copied().collect();
    match chosen.is_empty() && !kinds.is_empty() {
        true => vec![*seed.stream("swarm/enabled").pick(&kinds)],
        false => chosen,
    }
}

/// Random start times of one kind of fault. The rate is also random.
fn times(rng: &mut Rng, allowed: &Allowed, safety_ms: u64) -> Vec<u64> {
    let rate = rng.within(allowed.per_minute);
    let count_min = u64::from(allowed.chance_permille == 1000);
    let expected = rate * safety_ms / 60_000;
    let rest = u64::from(rng.below(60_000) < rate * safety_ms % 60_000);
    let count = (expected + rest).max(count_min).min(STEPS_PER_KIND_MAX);
    let mut times: Vec<u64> = (0..count).map(|_| rng.below(safety_ms)).collect();
    times.sort_unstable();
    times
}

/// Adds the groups that the budget allows to the plan. The kinds with special budget rules come
/// first, because they would find no room later. Returns the plan and the kinds in it.
fn add_within_budget(
    scenario: &Scenario,
    mut plan: Plan,
    groups: Vec<Group>,
) -> (Plan, BTreeSet<Kind>) {
    let mut kinds = BTreeSet::new();
    let budget = Budget::of(scenario);
    let (mut rare, mut common): (Vec<Group>, Vec<Group>) =
        groups.into_iter().partition(|group| has_special_budget(group.kind));
    for groups in [&mut rare, &mut common] {
        groups.sort_by_key(|group| group.steps[0].at_ms);
        for group in groups.drain(..) {
            let mut more = plan.clone();
            more.steps.extend(group.steps);
            more.steps.sort_by_key(|step| step.at_ms);
            if budget.check(&more).is_ok() {
                plan = more;
                kinds.insert(group.kind);
            }
        }
    }
    (plan, kinds)
}

/// Whether the budget has special rules for this kind.
fn has_special_budget(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Wipe
            | Kind::OldDisk
            | Kind::Accident
            | Kind::LyingSync
            | Kind::LyingPowerLoss
            | Kind::Misdirect
            | Kind::RotLog
            | Kind::RotEntry
            | Kind::RotState
            | Kind::AddNode
            | Kind::RemoveNode
    )
}

#[cfg(test)]
mod tests;
