//! Tests the checks of a module's own claims (its invariant, and `keyed`), with logs in which they
//! are true and logs in which they are false. The test machine `counter` breaks them on request.

use std::sync::Arc;

use bytes::Bytes;
use pgraft_host::{Code, Command, LoadedModules, Place, Specification};
use pgraft_replica::body::Body;

use crate::history::Committed;
use crate::machine_spec::by_key::{KeyedCheck, check};
use crate::machine_spec::{InvariantViolation, Origin, ReplayedLog};

fn counter() -> Origin {
    let module = pgraft_test_modules::test_module("counter");
    let sha256 = module.sha256;
    let compiled = pgraft_test_modules::compiled(module.component).unwrap();
    let code = Code::of(module.name, module.component, compiled);
    let machines = Arc::new(LoadedModules::new(Place::Simulation, &[code]).unwrap());
    let module = Specification::new(&machines, "counter", &sha256).unwrap();
    Origin { module, number: 3, config: Vec::new(), sha256 }
}

/// Replays a log with these entries. Their outcomes are not recorded.
fn replayed(entries: &[&[&str]]) -> (Origin, ReplayedLog) {
    let origin = counter();
    let command = |name: &&str| Command::Machine {
        machine: "counter".to_owned(),
        principal: String::new(),
        session: 0,
        seq: 0,
        acked_below: 0,
        payload: Bytes::copy_from_slice(name.as_bytes()),
    };
    let committed = |(names, index): (&&[&str], u64)| {
        let commands: Vec<Bytes> = names.iter().map(|name| command(name).encode()).collect();
        let time_ms = 10 * index;
        let body = Body { time_ms, entropy: index, commands }.encode().to_vec();
        Committed { index, term: 1, time_ms, body, outcomes: Vec::new(), events: Vec::new() }
    };
    let log: Vec<Committed> = entries.iter().zip(1..).map(committed).collect();
    let replayed = ReplayedLog::run(std::slice::from_ref(&origin), 0, &log).unwrap();
    (origin, replayed)
}

#[test]
fn a_correct_log_confirms_every_claim() {
    let (origin, log) = replayed(&[&["a", "b"], &["a"], &["b", "!panic", "b"], &["!half"]]);
    assert_eq!((log.broken.clone(), log.coverage.invariants), (None, 5));
    let asked = [(2, b"a".to_vec()), (1, b"b".to_vec()), (4, b"b".to_vec())];
    let checked = check(&origin, &log, &asked).unwrap();
    let KeyedCheck::Independent(compared) = checked else { panic!("{checked:?}") };
    assert_eq!((compared.keys, compared.commands, compared.queries), (4, 7, 3));
}

#[test]
fn canary_a_broken_invariant_is_reported_with_its_entry() {
    let (_, log) = replayed(&[&["a"], &["b", "!break"], &["a"]]);
    let says = "somebody sent !break".to_owned();
    assert_eq!(
        log.broken,
        Some(InvariantViolation { machine: "counter".to_owned(), index: 2, says })
    );
}

#[test]
fn canary_a_key_that_depends_on_others_is_reported_with_its_command() {
    let (origin, log) = replayed(&[&["a"], &["b"], &["!peek"]]);
    let checked = check(&origin, &log, &[]).unwrap();
    let KeyedCheck::Dependent(found) = checked else { panic!("{checked:?}") };
    assert_eq!((found.index, &found.payload[..], found.is_query), (3, &b"!peek"[..], false));
    assert!(found.to_string().contains("calls itself keyed"), "{found}");
}

#[test]
fn a_key_that_is_only_read_is_compared_too() {
    let (origin, log) = replayed(&[&["!break"], &["a"]]);
    let checked = check(&origin, &log, &[(2, b"nobody".to_vec())]).unwrap();
    let KeyedCheck::Independent(compared) = checked else { panic!("{checked:?}") };
    assert_eq!((compared.keys, compared.queries), (3, 1));
}
