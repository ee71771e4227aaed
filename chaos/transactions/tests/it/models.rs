//! Jepsen's other workloads: planted bugs, and comparisons with definitions that try everything.

use pgraft_judge::Rank;
use pgraft_transactions::Model::{self, Bank, Counter, LongFork, Mutex, RwRegister, Set, SetFull};
use pgraft_transactions::check::{Demands, Level, check_registers};
use pgraft_transactions::history::{History, Outcome, Step, Transaction};
use pgraft_transactions::invariants::{bank, counter, long_fork, mutex, set};
use pgraft_transactions::jepsen;
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;

/// The worst rank, and all verdicts as text.
fn judge(history: &History, is_fresh: bool) -> (Rank, String) {
    let findings = match history.model {
        Bank => bank::check(history, None, false),
        Counter => counter::check(history),
        LongFork => long_fork::check(history).expect("it has groups"),
        Mutex => mutex::check(history),
        Set | SetFull => set::check(history, is_fresh),
        _ => check_registers(history, &Demands::of(Level::StrictSerializable)).expect("unique"),
    };
    let rank = findings.verdicts.iter().map(|it| it.1.rank).max().expect("there are verdicts");
    (rank, format!("{:?}", findings.verdicts))
}

#[test]
fn canary_each_model_finds_the_planted_bug_and_passes_without_it() {
    let mut rng = crate::rng();
    for model in [RwRegister, Bank, Set, SetFull, Counter, LongFork, Mutex] {
        for (has_bug, expected) in [(false, Rank::Pass), (true, Rank::Fail)] {
            let mut text = Vec::new();
            crate::workloads::write(model, 10_000, has_bug, &mut rng, &mut text).unwrap();
            let (rank, says) = judge(&jepsen::read_as(&mut &text[..], model).unwrap(), true);
            assert_eq!(rank, expected, "{model}: {says}");
        }
    }
}

/// Up to six random operations, of which some overlap.
fn draw(model: Model, rng: &mut ChaCha8Rng) -> String {
    let (mut events, mut writes) = (Vec::new(), 0);
    for process in 0..rng.random_range(2..=6) {
        let (number, reads) = (rng.random_range(-1..=2_i32), rng.random() || writes == 3);
        let sees = [0, 1, 2].map(|it| rng.random_ratio(if it < writes { 7 } else { 1 }, 10));
        let seen = |show: &dyn Fn(usize) -> [String; 2]| {
            format!(
                "[{}]",
                String::from_iter((0..3).map(|it| show(it)[usize::from(sees[it])].clone()))
            )
        };
        let (function, value) = match (model, reads) {
            (Mutex, _) => (if reads { "release" } else { "acquire" }, "nil".to_owned()),
            (Counter, true) => ("read", number.to_string()),
            (Counter, _) => ("add", number.signum().to_string()),
            (Bank, true) => {
                ("read", format!("{{0 {number} 1 {}}}", 2 - number + i32::from(sees[2])))
            }
            (Bank, _) => ("transfer", "{:from 0 :to 1 :amount 1}".to_owned()),
            (LongFork, true) => {
                ("read", seen(&|key| ["nil", "1"].map(|it| format!("[:r {key} {it}]"))))
            }
            (LongFork, _) => ("write", format!("[[:w {writes} 1]]")),
            (_, true) => ("read", seen(&|it| [String::new(), format!("{it} ")])),
            _ => ("add", writes.to_string()),
        };
        writes += i32::from(!reads);
        let end = *["fail", "info"].get(rng.random_range(0..8)).unwrap_or(&"ok");
        for (delay, kind) in [(0, "invoke"), (1 + 2 * rng.random_range(0..3), end)] {
            let line =
                format!("{{:process {process} :type :{kind} :f :{function} :value {value}}}\n");
            events.push((2 * process + delay, line));
        }
    }
    events.sort();
    events.into_iter().map(|it| it.1).collect()
}

fn read(history: &History, it: &Transaction) -> Vec<Vec<i64>> {
    let values = |step: &Step| match step {
        Step::Read(_, Some(list)) => Some(history.lists.values(*list)),
        _ => None,
    };
    it.steps.iter().filter_map(values).collect()
}

/// Whether some order of `all` explains each answer. Only `long-fork` may leave real time.
fn has_order(history: &History, all: &[&Transaction], done: &[&Transaction]) -> bool {
    let rest = || all.iter().filter(|it| it.outcome != Outcome::Aborted && !done.contains(it));
    let changes = || done.iter().flat_map(|it| it.appends());
    let fits = |it: &Transaction| match (history.model, read(history, it)) {
        (Mutex, _) => it.appends().all(|it| it.1 != changes().last().map_or(0, |it| it.1)),
        (_, lists) => {
            (0..).zip(lists).all(|(key, list)| list.is_empty() != changes().any(|it| it.0 == key))
        }
    };
    let may_be_next = |it: &Transaction| {
        history.model == LongFork
            || !rest().any(|other| other.is_committed() && other.ended < it.began)
    };
    !rest().any(|it| it.is_committed())
        || rest().any(|it| {
            may_be_next(it) && fits(it) && has_order(history, all, &[done, &[it]].concat())
        })
}

/// Jepsen judges each read of a counter by itself, and each element of a set.
fn is_allowed(history: &History, is_fresh: bool) -> bool {
    let all = Vec::from_iter(&history.transactions);
    let (writes, mut reads): (Vec<&Transaction>, Vec<_>) = all.iter().partition(|it| it.writes());
    reads.retain(|it| it.is_committed());
    let values = |it: &Transaction| read(history, it).concat();
    // The writes that a read can have seen, with the bits of `chosen`.
    let subsets = |it: &Transaction| {
        let possible = (0..8).filter(|chosen| {
            (0..).zip(&writes).all(|(bit, write)| match chosen >> bit & 1 {
                1 => write.outcome != Outcome::Aborted && write.began < it.ended,
                _ => !write.is_committed() || write.ended > it.began,
            })
        });
        Vec::from_iter(possible.map(|chosen| {
            let seen = (0..).zip(&writes).filter(|(bit, _)| chosen >> bit & 1 == 1);
            Vec::from_iter(seen.flat_map(|it| it.1.appends()).map(|it| it.1))
        }))
    };
    if history.model == Set {
        reads = Vec::from_iter(reads.pop());
    }
    match history.model {
        Bank => (0..=3).any(|total| {
            reads.iter().all(|it| (0..=total).any(|first| values(it) == [first, total - first]))
        }),
        Counter => reads
            .iter()
            .all(|it| subsets(it).iter().any(|seen| values(it) == [seen.iter().sum::<i64>()])),
        Set | SetFull => reads.iter().all(|it| {
            let (own, may_be_old) = (values(it), !is_fresh && Some(it) != reads.last());
            let has = |all: &[i64]| may_be_old || all.iter().all(|it| own.contains(it));
            subsets(it).iter().any(|seen| has(seen) && own.iter().all(|it| seen.contains(it)))
                && reads.iter().all(|other| other.ended > it.began || has(&values(other)))
        }),
        _ => has_order(history, &all, &[]),
    }
}

#[test]
fn the_models_agree_with_brute_force() {
    let mut rng = crate::rng();
    for model in [Bank, Set, SetFull, Counter, LongFork, Mutex] {
        let mut counts = [0, 0];
        for _ in 0..5_000 {
            let (text, is_fresh) = (draw(model, &mut rng), rng.random());
            let history = jepsen::read_as(&mut text.as_bytes(), model).unwrap();
            let (rank, says) = judge(&history, is_fresh);
            assert_eq!(rank != Rank::Fail, is_allowed(&history, is_fresh), "{model}\n{text}{says}");
            counts[usize::from(rank == Rank::Fail)] += 1;
        }
        assert!(counts.iter().all(|it| *it > 300), "{model}: {counts:?}");
    }
}

#[test]
fn the_order_of_writes_is_found_in_a_database_with_snapshots() {
    for (is_serializable, has_skew) in [(true, false), (true, true), (false, true)] {
        let mut lists = crate::database::history(20_000, is_serializable, &mut crate::rng());
        if has_skew {
            crate::canaries::add_write_skew(&mut lists);
        }
        let history = crate::brute_force::as_registers(lists);
        for level in [Level::RepeatableRead, Level::Serializable, Level::StrictSerializable] {
            let verdicts = check_registers(&history, &Demands::of(level)).unwrap().verdicts;
            let is_right = !has_skew || level == Level::RepeatableRead;
            let rank = verdicts[2].1.rank;
            assert_eq!(rank == Rank::Pass, is_right, "{level}");
            // Without real time, the search for a proof can reach its limit.
            assert!(rank != Rank::Unknown || level == Level::Serializable, "{level}");
        }
    }
}
