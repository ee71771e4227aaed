//! Runs random valid modules on two hosts with different allocators, copy-on-write settings and
//! optimisation levels. Replies, stored rows and used fuel must be equal. To repeat one module, set
//! `PGRAFT_SEED`. `PGRAFT_MODULES` sets the number of modules.
#![allow(clippy::unwrap_used, reason = "a test panics")]

mod merge;

use std::collections::BTreeMap;
use std::sync::Arc;

use arbitrary::Unstructured;
use pgraft_engine::{Options, Place};
use pgraft_host::limits::Limits;
use pgraft_host::{
    Code, EntryContext, HostCode, LoadedModules, Outcome, Request, Specification, State, Transition,
};
use pgraft_random::Rng;
use pgraft_replica::Index;
use sha2::{Digest, Sha256};
use wasm_smith::{Config, Module};

const OPTIONS: [Options; 2] = [
    Options { pooled: true, copy_on_write: true, optimised: true },
    Options { pooled: false, copy_on_write: false, optimised: false },
];
const FIRST_SEED: u64 = 0x5eed_0047;
const MODULES: u64 = 10;
/// Fuel per command. This is enough for almost every random command that ends at all.
const FUEL: u64 = 2_000_000;

/// Returns the random core module for a seed.
fn random(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; 8_192];
    Rng::new(seed).fill(&mut bytes);
    let config = Config {
        module_shape: Some(wat::parse_str(merge::SHAPE).unwrap()),
        allow_start_export: false,
        // Half of the modules contain almost no instructions that trap, so that they run longer.
        disallow_traps: seed.is_multiple_of(2),
        exceptions_enabled: false,
        gc_enabled: false,
        custom_descriptors_enabled: false,
        max_funcs: 12,
        max_instructions: 400,
        max_memories: 1,
        max_memory32_bytes: 20 << 16,
        max_table_elements: 1_000,
        max_tables: 3,
        max_tags: 0,
        memory64_enabled: false,
        // Reference types include `externref`, which needs an engine with a garbage collector.
        reference_types_enabled: false,
        relaxed_simd_enabled: false,
        tail_call_enabled: false,
        threads_enabled: false,
        ..Config::default()
    };
    Module::new(config, &mut Unstructured::new(&bytes)).unwrap().to_bytes()
}

/// Loads the module on a host. Returns the reason if it cannot run.
fn load(component: &[u8], options: Options) -> Result<(Specification, State), String> {
    let engine = pgraft_engine::engine_with(Place::Simulation, options).unwrap();
    let compiled = pgraft_engine::precompile_with(component, options).unwrap();
    let sha256: [u8; 32] = Sha256::digest(component).into();
    let compiled_sha256 = Sha256::digest(&compiled).into();
    let code = Code { name: "random", component, compiled: &compiled, compiled_sha256 };
    let machines =
        LoadedModules::with_engine(engine, &[code]).map_err(|fault| fault.to_string())?;
    let machines = Arc::new(machines);
    let specification = Specification::new(&machines, "random", &sha256).unwrap();
    let specification = specification.with_limits(limits(FUEL));
    let state = specification.initial(b"", 0).map_err(|fault| fault.to_string())?;
    Ok((specification, state))
}

fn limits(fuel: u64) -> Limits {
    Limits { command_fuel: fuel, entry_fuel: 4 * fuel, ..Limits::DEFAULT }
}

/// Everything that is compared between the two hosts.
#[derive(Debug, PartialEq)]
struct Observations {
    transitions: Vec<Transition>,
    /// For each command: the least fuel with which it ends, or `None` if it does not end.
    fuel: Vec<Option<u64>>,
    query: Outcome,
}

fn observe(component: &[u8], options: Options) -> Result<Observations, String> {
    let (specification, mut state) = load(component, options)?;
    let commands: [&[u8]; 3] =
        [b"\0\0\0\0\0\0\0\0", b"go on, do it", b"\xff\xff\xff\xff\xff\xff\xff\x7f"];
    let requests = commands.map(Request::new);
    let turn = |index| EntryContext { index: Index(index), term: 1, time_ms: 5, entropy: 7 };
    let (mut transitions, mut fuel) = (Vec::new(), Vec::new());
    let fault = |fault: pgraft_host::Fault| format!("this machine failed: {fault}");
    let together = specification.apply_all(&state, &turn(1), &requests).map_err(fault)?;
    state = together.state.clone();
    transitions.push(together);
    for (index, request) in (2..).zip(requests) {
        let alone = |fuel| {
            let specification = specification.clone().with_limits(limits(fuel));
            specification.apply(&state, &turn(index), request).map_err(fault)
        };
        let done = alone(FUEL)?;
        fuel.push(if is_out_of_fuel(&done) { None } else { Some(minimum_fuel(&alone)?) });
        state = done.state.clone();
        transitions.push(done);
    }
    let query = specification.query(&state, &turn(9), commands[1]).map_err(fault)?;
    Ok(Observations { transitions, fuel, query })
}

fn is_out_of_fuel(done: &Transition) -> bool {
    let code = done.outcomes[0].as_ref().err().and_then(pgraft_host::Rejection::host_code);
    code == Some(HostCode::OutOfFuel)
}

/// Finds the least sufficient fuel by binary search.
fn minimum_fuel(alone: &impl Fn(u64) -> Result<Transition, String>) -> Result<u64, String> {
    let (mut too_little, mut enough) = (0, FUEL);
    while enough - too_little > 1 {
        let middle = too_little + (enough - too_little) / 2;
        if is_out_of_fuel(&alone(middle)?) { too_little = middle } else { enough = middle }
    }
    Ok(enough)
}

fn seeds() -> Vec<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    match number("PGRAFT_SEED") {
        Some(seed) => vec![seed],
        None => (FIRST_SEED..).take(number("PGRAFT_MODULES").unwrap_or(MODULES) as usize).collect(),
    }
}

#[test]
fn random_modules_have_equal_results_on_two_hosts() {
    let mut counted: BTreeMap<String, u32> = BTreeMap::new();
    let mut wrote = 0;
    for seed in seeds() {
        let component = merge::machine(&random(seed), false, false);
        let seen = OPTIONS.map(|options| observe(&component, options));
        let repeat = format!("PGRAFT_SEED={seed}");
        assert_eq!(seen[0], seen[1], "{repeat}");
        let seen = match &seen[0] {
            Ok(seen) => seen,
            // The module's data or element segments lie outside its memory or table. Both hosts
            // must refuse it.
            Err(why) => {
                assert!(why.contains("no instance of it can be made"), "{repeat}: {why}");
                *counted.entry("not loaded".to_owned()).or_default() += 1;
                continue;
            }
        };
        for outcome in seen.transitions.iter().flat_map(|transition| &transition.outcomes) {
            let what = outcome.as_ref().map_or_else(ToString::to_string, |_| "answered".to_owned());
            *counted.entry(what).or_default() += 1;
        }
        wrote += u32::from(seen.transitions.iter().any(|done| done.state.size() > 0));
    }
    println!("{counted:?}; {wrote} modules wrote rows");
    if seeds().len() > 50 {
        assert!(counted.len() >= 4, "the modules are all alike: {counted:?}");
        assert!(counted["answered"] > 20 && wrote > 5, "they do not get far: {counted:?}, {wrote}");
    }
}

/// Proves that the test detects a host that gives a different reply or uses more fuel.
#[test]
fn canary_a_difference_is_detected() {
    let mut noticed = [0, 0];
    for seed in FIRST_SEED..FIRST_SEED + 20 {
        let random = random(seed);
        let good = observe(&merge::machine(&random, false, false), OPTIONS[0]);
        for (at, (change_reply, waste_fuel)) in
            [(true, false), (false, true)].into_iter().enumerate()
        {
            let bad = observe(&merge::machine(&random, change_reply, waste_fuel), OPTIONS[1]);
            let answered = matches!(&good, Ok(seen) if seen.transitions[0].outcomes[0].is_ok());
            assert!(!answered || good != bad, "PGRAFT_SEED={seed}");
            noticed[at] += u32::from(good != bad);
        }
    }
    println!("noticed {noticed:?} of 20");
    assert!(noticed.iter().all(|times| *times > 0), "{noticed:?}");
}
