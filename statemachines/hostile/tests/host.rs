//! Runs every malicious module on hosts with different allocators, copy-on-write settings and
//! optimisation levels. All hosts must give the expected result, and other state machines on the
//! same host must not be affected.
#![expect(clippy::unwrap_used, reason = "a test panics")]

use std::sync::Arc;

use bytes::Bytes;
use pgraft_engine::{Options, Place};
use pgraft_host::{
    Applied, Applier, Bootstrap, Code, Command, Fault, LoadedModules, Outcome, Querier,
};
use pgraft_hostile::{Expected, Hostile, Interface, all, component};
use pgraft_replica::body::Body;
use pgraft_replica::{Committed, ConfState, Entry, EntryKind, Index, NodeId, Term};
use pgraft_store::{Disk, StateReader, StateStore};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

const OPTIONS: [Options; 3] = [
    Options { pooled: true, copy_on_write: true, optimised: true },
    Options { pooled: false, copy_on_write: false, optimised: false },
    Options { pooled: true, copy_on_write: false, optimised: true },
];

fn sha256(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

fn load(
    machines: &LoadedModules,
    name: &str,
    component: &[u8],
    options: Options,
) -> Result<(), Fault> {
    let compiled = pgraft_engine::precompile_with(component, options).unwrap();
    let compiled_sha256 = sha256(&compiled);
    machines.load(&Code { name, component, compiled: &compiled, compiled_sha256 })
}

fn counter() -> &'static [u8] {
    pgraft_test_modules::test_module("counter").component
}

/// A node that runs the counter and all malicious modules.
struct Node {
    folder: TempDir,
    machines: Arc<LoadedModules>,
    applier: Applier,
    next: Index,
}

impl Node {
    fn new(options: Options, modules: &[Hostile]) -> Node {
        let engine = pgraft_engine::engine_with(Place::Simulation, options).unwrap();
        let machines = LoadedModules::with_engine(engine, &[]).unwrap();
        let mut named = vec![("counter".to_owned(), sha256(counter()), Vec::new())];
        load(&machines, "counter", counter(), options).unwrap();
        for module in modules {
            load(&machines, module.name, &module.bytes, options).unwrap();
            named.push((module.name.to_owned(), sha256(&module.bytes), Vec::new()));
        }
        let (folder, machines) = (TempDir::new().unwrap(), Arc::new(machines));
        let state = StateStore::open(&disk(&folder), 1).unwrap();
        let mut applier = Applier::open(Arc::clone(&machines), state).unwrap();
        let voters = [NodeId::new(1).unwrap()].into();
        let conf = ConfState { voters, ..ConfState::default() };
        applier.bootstrap(&Bootstrap { conf, machines: named, time_ms: 0 }).unwrap();
        Node { folder, machines, applier, next: Index(1) }
    }

    fn entry(&mut self, commands: &[(&str, &[u8])]) -> Applied {
        let index = self.next;
        self.next = index.next();
        let commands = commands.iter().map(|(machine, payload)| command(machine, payload));
        let body = Body { time_ms: index.0, entropy: 7, commands: commands.collect() };
        let entry = Entry { index, term: Term(1), kind: EntryKind::Normal, data: body.encode() };
        let entry = Committed { entry, conf_change: None, tickets: Vec::new() };
        self.applier.apply(&[entry]).expect("the host does not fail").remove(0)
    }

    fn query(&self, machine: &str, request: &[u8]) -> Outcome {
        let reader = StateReader::open(&disk(&self.folder), 1).unwrap();
        let mut querier = Querier::open(Arc::clone(&self.machines), reader).unwrap();
        querier.query(machine, "", request).expect("the host does not fail").outcome
    }

    /// Returns the digest and size of every state machine's storage. The first is that of the host
    /// itself.
    fn digests(self, machines: u32) -> Vec<(u128, u64)> {
        let state = self.applier.into_state();
        (0..=machines).map(|machine| (state.digest(machine), state.size(machine))).collect()
    }
}

fn disk(folder: &TempDir) -> Disk {
    Disk { dir: folder.path().to_owned(), vfs: None }
}

fn command(machine: &str, payload: &[u8]) -> Bytes {
    Command::Machine {
        machine: machine.to_owned(),
        principal: "mallory".to_owned(),
        session: 0,
        seq: 0,
        acked_below: 0,
        payload: Bytes::copy_from_slice(payload),
    }
    .encode()
}

fn count(outcome: &Outcome) -> u64 {
    u64::from_le_bytes(outcome.as_ref().unwrap()[..8].try_into().unwrap())
}

#[test]
fn names_are_unique_and_valid() {
    let mut names: Vec<&str> = all().iter().map(|module| module.name).collect();
    names.sort_unstable();
    assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "{names:?}");
    assert!(names.iter().all(|name| name.len() <= 64));
    println!("{} modules", names.len());
}

#[test]
fn modules_are_refused_with_a_reason() {
    for module in all() {
        let inspected = pgraft_engine::inspect(&module.bytes);
        let Expected::Refused(message) = module.expected else {
            inspected.unwrap_or_else(|why| panic!("{}: refused: {why}", module.name));
            continue;
        };
        let why = inspected.expect_err(module.name);
        assert!(why.contains(message), "{}: {why}", module.name);
        assert!(why.len() < 500, "{}: {why}", module.name);
    }
}

#[test]
fn modules_that_do_not_start_are_not_loaded() {
    for options in OPTIONS {
        let engine = pgraft_engine::engine_with(Place::Simulation, options).unwrap();
        let machines = LoadedModules::with_engine(engine, &[]).unwrap();
        for module in all() {
            let Expected::NotLoaded(message) = module.expected else { continue };
            let fault = load(&machines, module.name, &module.bytes, options);
            let fault = fault.expect_err(module.name).to_string();
            assert!(fault.contains(message), "{}: {fault}", module.name);
        }
    }
}

#[test]
fn attacks_have_the_same_result_on_every_host() {
    let modules: Vec<Hostile> = all()
        .into_iter()
        .filter(|module| {
            matches!(module.expected, Expected::Rejected { .. } | Expected::Answered { .. })
        })
        .collect();
    let machines = u32::try_from(modules.len()).unwrap() + 1;
    let mut ends = Vec::new();
    for options in OPTIONS {
        let mut node = Node::new(options, &modules);
        let mut seen = Vec::new();
        let mut counted = 0;
        for module in &modules {
            let (Expected::Rejected { command, .. } | Expected::Answered { command, .. }) =
                &module.expected
            else {
                unreachable!("the others were filtered out")
            };
            let attack = (module.name, &command[..]);
            let together = node.entry(&[("counter", b"a"), attack, ("counter", b"a")]);
            let alone = node.entry(&[attack]);
            let again = node.entry(&[attack]);
            assert_eq!(count(&together.outcomes[0]), counted + 1, "{}", module.name);
            counted += 2;
            assert_eq!(count(&together.outcomes[2]), counted, "{}", module.name);
            for outcome in [&together.outcomes[1], &alone.outcomes[0], &again.outcomes[0]] {
                assert_expected(module, outcome);
            }
            let answer = node.query(module.name, command);
            seen.push((together, alone, again, answer));
        }
        ends.push((seen, node.digests(machines)));
    }
    for other in &ends[1..] {
        for (module, (first, other)) in modules.iter().zip(ends[0].0.iter().zip(&other.0)) {
            assert_eq!(first, other, "{}", module.name);
        }
        assert_eq!(ends[0].1, other.1, "what hosts hold in the end");
    }
}

fn assert_expected(module: &Hostile, outcome: &Outcome) {
    match (&module.expected, outcome) {
        (Expected::Rejected { code, .. }, Err(rejection)) => {
            assert_eq!(rejection.code, *code, "{}: {rejection}", module.name);
        }
        (Expected::Answered { reply, .. }, Ok(actual)) => {
            assert_eq!(actual, reply, "{}", module.name);
        }
        _ => panic!("{}: {outcome:?}", module.name),
    }
}

/// Modules built for another patch version of the interface (0.1.x) must load.
#[test]
fn every_patch_version_of_the_interface_loads() {
    for changed in [&[("@0.1.0", "@0.1.7")][..], &[("@0.1.0", "@0.1.99")]] {
        let text = r#"(module
          (import "pgraft:machine/storage@0.1.0" "wake-at" (func $wake_at (param i64)))
          (memory (export "memory") 1)
          (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 4096))
          (func (export "pgraft:machine/guest@0.1.0#apply") (param i64 i64 i64 i64 i32 i32)
            (result i32) (call $wake_at (i64.const 5)) (i32.const 64))
          (func (export "pgraft:machine/guest@0.1.0#query") (param i64 i64 i64 i64 i32 i32)
            (result i32) (i32.const 64))
          (func (export "pgraft:machine/guest@0.1.0#init") (param i64 i64 i64 i64 i32 i32)
            (result i32) (i32.const 64))
          (func (export "pgraft:machine/guest@0.1.0#check")
            (param i64 i64 i64 i64 i32 i32 i64 i64 i32 i32) (result i32) (i32.const 64))
          (func (export "pgraft:machine/guest@0.1.0#react")
            (param i64 i64 i64 i64 i32 i64 i32 i32 i32 i32) (result i32) (i32.const 64))
          (func (export "pgraft:machine/guest@0.1.0#migrate") (param i64 i64 i64 i64 i32 i32)
            (result i32) (i32.const 64))
          (func (export "pgraft:machine/guest@0.1.0#describe") (result i32) (i32.const 64)))"#;
        let bytes = component(text, Interface { changed });
        pgraft_engine::inspect(&bytes).unwrap();
        let engine = pgraft_engine::engine_with(Place::Simulation, OPTIONS[0]).unwrap();
        let machines = LoadedModules::with_engine(engine, &[]).unwrap();
        load(&machines, "newer", &bytes, OPTIONS[0]).unwrap();
    }
}
