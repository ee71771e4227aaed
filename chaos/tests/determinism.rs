//! Two runs of a scenario with the same seed must give the same history and the same log lines,
//! byte by byte. The test must also notice randomness that does not come from the seed.
//!
//! Set the environment variable `PGRAFT_SEED` to use another seed.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use pgraft_chaos::modules::Modules;
use pgraft_chaos::plan::{Plan, draw};
use pgraft_chaos::scenario::Scenario;
use pgraft_chaos::seed::{Range, Rng, Seed};
use pgraft_chaos::sim::{CustomMachine, RunInput, run};
use pgraft_chaos::workload::{End, Name, Observation, Operation, Workload};

/// Simulated milliseconds of the safety phase. It is short because tests run in the debug profile.
const SAFETY_MS: u64 = 6_000;

fn seed() -> Seed {
    let given = std::env::var("PGRAFT_SEED").ok().and_then(|text| text.parse().ok());
    given.unwrap_or(Seed::new(0xd0_5eed))
}

fn short(mut scenario: Scenario) -> Scenario {
    scenario.phases.safety_ms = Range { low: SAFETY_MS, high: SAFETY_MS };
    scenario.clients.operations = Range { low: 80, high: 160 };
    scenario
}

/// The log lines and the history of a run.
fn lines(
    scenario: &Scenario,
    seed: Seed,
    plan: &Plan,
    custom_machine: Option<&CustomMachine>,
) -> Vec<String> {
    let input = RunInput {
        scenario,
        seed,
        plan,
        load: draw::load(scenario, seed),
        commit: String::new(),
        history: None,
        logs: true,
        custom_machine,
        record: None,
    };
    let outcome = run(&input).expect("the simulator runs");
    let event = |event| serde_json::to_string(event).expect("events are JSON");
    let history: Vec<String> = outcome.events.iter().map(event).collect();
    outcome.log.lines().map(str::to_owned).chain(history).collect()
}

/// The first difference between two runs.
fn difference(one: &[String], other: &[String]) -> Option<String> {
    let place = one.iter().zip(other).position(|(one, other)| one != other);
    match place {
        Some(place) => Some(format!("line {place}:\n  {}\n  {}", one[place], other[place])),
        None if one.len() != other.len() => {
            Some(format!("{} lines and {} lines", one.len(), other.len()))
        }
        None => None,
    }
}

/// Scenarios that together use every part of a node.
const COVERING_SCENARIOS: [&str; 9] = [
    "bank",
    "clocks",
    "crashes",
    "etcd-api",
    "hostile-modules",
    "leases",
    "live-upgrade",
    "membership",
    "snapshots",
];

#[test]
fn the_same_seed_gives_the_same_bytes() {
    assert_all_deterministic(&COVERING_SCENARIOS.map(|name| Scenario::find(name).unwrap()));
}

#[test]
#[ignore = "takes minutes; scripts/test --all runs it"]
fn the_same_seed_gives_the_same_bytes_in_every_scenario() {
    assert_all_deterministic(&Scenario::all());
}

fn assert_all_deterministic(scenarios: &[Scenario]) {
    let seed = seed();
    println!("PGRAFT_SEED={seed}");
    for scenario in scenarios {
        assert_deterministic(&short(scenario.clone()), seed);
    }
}

fn assert_deterministic(scenario: &Scenario, seed: Seed) {
    let plan = draw::plan(scenario, seed);
    let (one, other) = (lines(scenario, seed, &plan, None), lines(scenario, seed, &plan, None));
    assert!(one.len() > 100, "{}: {} lines are no run", scenario.name, one.len());
    if let Some(difference) = difference(&one, &other) {
        panic!("two runs of {} with PGRAFT_SEED={seed} differ: {difference}", scenario.name);
    }
}

/// A workload that sometimes skips an operation. It decides this with the random hash keys of the
/// standard library, which also change the order of a hash map in each process.
struct Nondeterministic(Box<dyn Workload>, RandomState);

impl Workload for Nondeterministic {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        if self.1.hash_one(client).is_multiple_of(2) {
            let _left_out = self.0.next(client, rng);
        }
        self.0.next(client, rng)
    }

    fn on_end(&mut self, client: u64, op: u64, operation: &Operation, end: &End) -> Observation {
        self.0.on_end(client, op, operation, end)
    }
}

#[test]
fn planted_nondeterminism_is_noticed() {
    let seed = seed();
    println!("PGRAFT_SEED={seed}");
    let scenario = short(Scenario::find("quiet").unwrap());
    let plan = Plan { steps: Vec::new(), operations: 20, clients: 8, safety_ms: 1_000 };
    let modules = Arc::clone(Modules::built_in().embedded());
    let workload = || -> Box<dyn Workload> {
        Box::new(Nondeterministic(Name::Register.workload(), RandomState::new()))
    };
    let machine = CustomMachine { modules, workload: Box::new(workload) };
    let first = lines(&scenario, seed, &plan, Some(&machine));
    // With eight clients, one repetition in 256 gives the same result by chance.
    let noticed = (0..4).any(|_| {
        let again = lines(&scenario, seed, &plan, Some(&machine));
        difference(&first, &again).is_some()
    });
    assert!(noticed, "the planted nondeterminism was not noticed");
}
