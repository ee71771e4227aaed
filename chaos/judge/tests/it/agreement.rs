//! Compares the linearizability search with brute force and with the crate porcupine-rs, on random
//! histories.
//!
//! `JUDGE_HISTORIES=1000000 cargo test -p pgraft-judge agree -- --nocapture` checks more histories,
//! `JUDGE_SEED=N` checks one.

use std::time::{Duration, Instant};

use pgraft_judge::lin::{
    Budget, Certificate, Entry, Outcome, Place, Specification, certify, judge_partition,
    judge_partitions,
};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

use crate::register::{Calls, Register, RegisterOp, RegisterReply, brute_force, small_history};

/// Number of histories in a normal run. They take a few seconds in a debug build.
const HISTORIES: u64 = 80_000;

fn from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|number| number.parse().ok())
}

/// The result of the search.
fn search_accepts(calls: &Calls) -> bool {
    match judge_partition(&Register, calls, Budget::default()) {
        Outcome::Linearizable => true,
        Outcome::Not(_) => false,
        Outcome::Undecided => panic!("the search of a small history ends"),
    }
}

/// Whether the history is linearizable. Panics if the search and brute force disagree.
fn compare_with_brute_force(seed: u64) -> bool {
    let calls = small_history(seed);
    let right = brute_force(&Register, &calls);
    let repeat = format!("JUDGE_SEED={seed} cargo test -p pgraft-judge agrees_with_brute_force");
    assert_eq!(search_accepts(&calls), right, "{repeat}\n{calls:#?}");
    if certify(&Register, &calls) == Certificate::Holds {
        assert!(right, "certificate: {repeat}\n{calls:#?}");
    }
    right
}

#[test]
fn the_search_agrees_with_brute_force() {
    if let Some(seed) = from_env("JUDGE_SEED") {
        println!("seed {seed}: linearizable {}", compare_with_brute_force(seed));
        return;
    }
    let histories = from_env("JUDGE_HISTORIES").unwrap_or(HISTORIES);
    let began = Instant::now();
    let mut refused = 0u64;
    for seed in 0..histories {
        refused += u64::from(!compare_with_brute_force(seed));
        if seed % 100_000 == 99_999 {
            let rate = seed as f64 / began.elapsed().as_secs_f64();
            println!("{} of {histories}, {rate:.0}/s", seed + 1);
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    let rate = histories as f64 / seconds;
    println!("seeds 0 to {histories}: {refused} refused, all agree, {seconds:.1} s, {rate:.0}/s");
    // The random histories must include both correct and wrong ones.
    assert!(refused > histories / 20 && refused < histories / 2, "{refused} of {histories}");
}

/// If the certificate for a claimed order holds, brute force must also find an order.
#[test]
fn a_certificate_is_sound() {
    let (mut held, mut false_claims) = (0u64, 0u64);
    for seed in 0..20_000 {
        let mut calls = small_history(seed);
        let mut rng = ChaCha8Rng::seed_from_u64(!seed);
        for call in &mut calls {
            let position = match call.operation {
                RegisterOp::Read => Place::AFTER,
                RegisterOp::Write(_) | RegisterOp::Cas(..) => rng.random_range(0..2),
            };
            let index = rng.random_range(1..5);
            let claims = call.returned.is_some() || rng.random_range(0..2) == 0;
            call.place = claims.then_some(Place { index, position });
        }
        match certify(&Register, &calls) {
            Certificate::Holds => {
                held += 1;
                assert!(brute_force(&Register, &calls), "seed {seed}: {calls:#?}");
            }
            Certificate::Broken(_) => false_claims += 1,
            Certificate::Unplaced(_) => panic!("seed {seed}: all have places"),
        }
    }
    println!("seeds 0 to 20000: {held} claims held, {false_claims} did not");
    assert!(held > 100 && false_claims > 100);
}

/// Two registers as one object.
struct TwoRegisters;

impl Specification for TwoRegisters {
    type State = (u32, u32);
    type Operation = (bool, RegisterOp);
    type Reply = RegisterReply;

    fn initial(&self) -> (u32, u32) {
        (0, 0)
    }

    fn step(
        &self,
        (one, two): &(u32, u32),
        (first, request): &(bool, RegisterOp),
    ) -> ((u32, u32), RegisterReply) {
        let (next, answer) = Register.step(if *first { one } else { two }, request);
        (if *first { (next, *two) } else { (*one, next) }, answer)
    }
}

/// Two keys must get the same verdict whether they are checked separately or as one object.
#[test]
fn keys_can_be_judged_one_by_one() {
    let mut refused = 0u64;
    for seed in 0..3_000u64 {
        let parts = [small_history(2 * seed), small_history(2 * seed + 1)];
        let (by_key, _) = judge_partitions(&Register, &parts, Budget::default());
        let tagged =
            |first: bool, calls: &Calls| -> Vec<Entry<(bool, RegisterOp), RegisterReply>> {
                let with = |call: &Entry<RegisterOp, RegisterReply>| Entry {
                    op: call.op,
                    called: call.called,
                    returned: call.returned,
                    place: None,
                    operation: (first, call.operation),
                    reply: call.reply,
                };
                calls.iter().map(with).collect()
            };
        let whole = [tagged(true, &parts[0]), tagged(false, &parts[1])].concat();
        let at_once = judge_partition(&TwoRegisters, &whole, Budget::default());
        let right = by_key == Outcome::Linearizable;
        assert_eq!(at_once == Outcome::Linearizable, right, "seed {seed}");
        refused += u64::from(!right);
    }
    assert!(refused > 100, "{refused}");
}

/// The register in the form that porcupine-rs needs.
#[derive(Clone)]
struct Model;

impl porcupine_rs::Model for Model {
    type State = u32;
    type Op = (RegisterOp, Option<RegisterReply>);
    type Metadata = ();

    fn init() -> u32 {
        0
    }

    fn step(state: &u32, (request, received): &Self::Op) -> (bool, u32) {
        let (next, answer) = Register.step(state, request);
        (received.is_none_or(|received| received == answer), next)
    }
}

/// Uses only `check_operations_timeout`, because the other function reports a timeout as "not
/// linearizable". Calls that never returned get an end time after all others, which is equivalent.
fn by_porcupine(calls: &Calls) -> bool {
    let operations: Vec<porcupine_rs::Operation<Model>> = calls
        .iter()
        .map(|call| porcupine_rs::Operation {
            client_id: None,
            call_time: call.called as i64,
            return_time: call.returned.map_or(i64::MAX, |time| time as i64),
            op: (call.operation, call.reply),
            metadata: None,
        })
        .collect();
    match porcupine_rs::check_operations_timeout(&operations, Duration::from_secs(60)) {
        porcupine_rs::CheckResult::Ok => true,
        porcupine_rs::CheckResult::Illegal => false,
        porcupine_rs::CheckResult::Unknown => panic!("porcupine-rs timed out"),
    }
}

#[test]
fn the_search_agrees_with_porcupine() {
    let histories = from_env("JUDGE_HISTORIES").map_or(2_000, |histories| histories / 20);
    let mut refused = 0u64;
    for seed in 0..histories {
        let calls = small_history(seed);
        let right = by_porcupine(&calls);
        assert_eq!(search_accepts(&calls), right, "seed {seed}: {calls:#?}");
        refused += u64::from(!right);
    }
    println!("seeds 0 to {histories}: {refused} refused, porcupine-rs agrees");
    assert!(refused > 0);
}

/// A wrong specification: writes without a reply have no effect.
struct IgnoresLostWrites;

impl Specification for IgnoresLostWrites {
    type State = u32;
    type Operation = RegisterOp;
    type Reply = RegisterReply;

    fn initial(&self) -> u32 {
        0
    }

    fn step(&self, state: &u32, operation: &RegisterOp) -> (u32, RegisterReply) {
        Register.step(state, operation)
    }

    fn is_read(&self, _operation: &RegisterOp) -> bool {
        true
    }
}

/// A wrong specification: it accepts every reply.
struct AcceptsAnyReply;

impl Specification for AcceptsAnyReply {
    type State = u32;
    type Operation = RegisterOp;
    type Reply = RegisterReply;

    fn initial(&self) -> u32 {
        0
    }

    fn step(&self, state: &u32, operation: &RegisterOp) -> (u32, RegisterReply) {
        Register.step(state, operation)
    }

    fn agrees(
        &self,
        _operation: &RegisterOp,
        _expected: &RegisterReply,
        _observed: &RegisterReply,
    ) -> bool {
        true
    }
}

/// Canary: a search that refuses correct histories or accepts wrong ones must differ from brute
/// force.
#[test]
fn canary_a_wrong_search_is_found() {
    let differs = |search_accepts: &dyn Fn(&Calls) -> bool| {
        (0..300)
            .filter(|seed| {
                search_accepts(&small_history(*seed))
                    != brute_force(&Register, &small_history(*seed))
            })
            .count()
    };
    let budget = Budget::default();
    let too_strict =
        |calls: &Calls| judge_partition(&IgnoresLostWrites, calls, budget) == Outcome::Linearizable;
    let too_lenient =
        |calls: &Calls| judge_partition(&AcceptsAnyReply, calls, budget) == Outcome::Linearizable;
    assert!(differs(&too_strict) > 3, "{}", differs(&too_strict));
    assert!(differs(&too_lenient) > 10, "{}", differs(&too_lenient));
}
