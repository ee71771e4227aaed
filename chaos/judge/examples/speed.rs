//! Measures how fast histories are checked: `cargo run --release -p pgraft-judge --example speed`.
//! The clients do not pause between calls, which is the worst case for a search. They make 40 %
//! reads, 40 % writes and 20 % compare-and-swap operations.

#[path = "../tests/it/cluster.rs"]
mod cluster;
#[path = "../tests/it/register.rs"]
mod register;

use std::time::{Duration, Instant};

use pgraft_judge::lin::{Budget, Certificate, Outcome, certify, judge_partition, judge_partitions};
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;
use register::{
    Calls, HistorySize, Register, RegisterOp, RegisterReply, brute_force, correct, mutate,
    small_history,
};

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    let result = work();
    (result, began.elapsed())
}

/// Changes one read so that it returns a value that was overwritten long before.
fn make_stale(keys: &mut [Calls]) {
    let calls = &mut keys[0];
    let middle = calls.len() / 2;
    let old = calls[..middle / 4].iter().rev().find_map(|call| match call.operation {
        RegisterOp::Write(value) if call.reply.is_some() => Some(value),
        _ => None,
    });
    let read = calls[middle..].iter_mut().find(|call| call.operation == RegisterOp::Read);
    let (Some(old), Some(read)) = (old, read) else { panic!("no write or no read") };
    read.reply = Some(RegisterReply::Value(old));
}

fn row(name: &str, clients: u64, keys: u64, unknown: u32, stale: bool) {
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    let size = HistorySize { operations: 10_000, clients, keys, values: 0, unknown };
    let mut parts = correct(&mut rng, size);
    if stale {
        make_stale(&mut parts);
    }
    let budget = Budget { computed: usize::MAX, ..Budget::default() };
    let (holds, certificate) = timed(|| {
        parts.iter().filter(|calls| certify(&Register, calls) == Certificate::Holds).count()
    });
    let (outcome, search) = timed(|| judge_partitions(&Register, &parts, budget));
    let outcome: String = format!("{outcome:?}").chars().take(40).collect();
    println!(
        "{name:44} certificate {certificate:>10.1?} ({holds}/{} hold)  search {search:>9.1?}  \
         {outcome}",
        parts.len()
    );
}

fn main() {
    row("10 keys, 20 clients, right", 20, 10, 0, false);
    row("10 keys, 20 clients, a stale read", 20, 10, 0, true);
    row("10 keys, 20 clients, 1 % unknown", 20, 10, 1, false);
    row("1 hot key, 5 clients, right", 5, 1, 0, false);
    row("1 hot key, 5 clients, a stale read", 5, 1, 0, true);
    row("1 hot key, 10 clients, right", 10, 1, 0, false);
    row("1 hot key, 10 clients, a stale read", 10, 1, 0, true);

    for (name, unknown) in [("all answered", 0), ("5 % unknown", 5)] {
        let size = cluster::HistorySize { operations: 10_000, clients: 20, keys: 10, unknown };
        let history = cluster::history(7, size);
        let text = history.to_text();
        let (parsed, reading) = timed(|| pgraft_judge::History::parse(&text));
        assert_eq!(parsed.expect("it was written"), history);
        let (judgement, judging) = timed(|| cluster::run_checkers(&history));
        let (alone, black_box) = timed(|| cluster::run_checkers(&cluster::black_box(&history)));
        let rank = alone.verdict("linearizability").map(|verdict| verdict.rank);
        println!(
            "10,000 operations, 20 clients, 10 keys, {name}: {} MB read {reading:.1?}, checkers \
             {judging:.1?} {}, without the log {black_box:.1?} {rank:?}",
            text.len() / 1_000_000,
            judgement.overall
        );
    }

    let (refused, time) = timed(|| {
        (0..100_000u64)
            .filter(|seed| {
                let mut calls = small_history(*seed);
                mutate(&mut ChaCha8Rng::seed_from_u64(*seed), &mut calls, 3);
                let right = brute_force(&Register, &calls);
                let outcome = judge_partition(&Register, &calls, Budget::default());
                assert_eq!(outcome == Outcome::Linearizable, right);
                !right
            })
            .count()
    });
    let rate = 100_000.0 / time.as_secs_f64();
    println!("100,000 small histories against brute force: {refused} refused, {rate:.0}/s");
}
