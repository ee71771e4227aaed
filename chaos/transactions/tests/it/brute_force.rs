//! Compares the checker with the definitions of the levels, which need no graph: some order of the
//! commits, and a snapshot for each transaction, must explain all reads.

use std::collections::BTreeSet;

use pgraft_judge::Rank;
use pgraft_transactions::check::{Demands, Level, Order, check, check_registers};
use pgraft_transactions::history::{History, Moment, Outcome, Step, Transaction};
use pgraft_transactions::{Model, jepsen};
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;
use rand::seq::SliceRandom as _;

const KEYS: i64 = 2;

fn appended(steps: &[Step], key: i64) -> impl Iterator<Item = i64> {
    steps.iter().filter_map(move |step| match *step {
        Step::Append(own, value) if own == key => Some(value),
        _ => None,
    })
}

/// The list after these transactions and steps.
fn list(before: &[&Transaction], own: &[Step], key: i64) -> Vec<i64> {
    before.iter().flat_map(|it| appended(&it.steps, key)).chain(appended(own, key)).collect()
}

/// Whether `it` can commit next.
fn fits(history: &History, demands: &Demands<'_>, done: &[&Transaction], it: &Transaction) -> bool {
    let precedes = |other: &&Transaction| {
        let order = if other.session == it.session { Order::Sessions } else { Order::RealTime };
        other.is_committed() && other.ended < it.began && demands.order >= Some(order)
    };
    let has_earlier = |seen: &[&Transaction]| {
        history.transactions.iter().filter(precedes).all(|other| seen.contains(&other))
    };
    let explains = |seen: usize, at: usize| match it.steps[at] {
        Step::Read(key, Some(read)) if it.is_committed() => {
            // After its own append, a transaction has the lock and sees the latest list.
            let has_lock = appended(&it.steps[..at], key).next().is_some();
            let seen = if has_lock { done } else { &done[..seen] };
            let (read, list) = (history.lists.values(read), list(seen, &it.steps[..at], key));
            read == list || (history.model == Model::RwRegister && read.last() == list.last())
        }
        Step::Read(..) => true,
        Step::Append(key, _) => list(&done[seen..], &[], key).is_empty(),
    };
    let (steps, snapshots) = (|| 0..it.steps.len(), || 0..=done.len());
    let is_snapshot = |seen| has_earlier(&done[..seen]) && steps().all(|at| explains(seen, at));
    match demands.level {
        Level::ReadCommitted => {
            has_earlier(done) && steps().all(|at| snapshots().any(|seen| explains(seen, at)))
        }
        Level::RepeatableRead => snapshots().any(is_snapshot),
        _ => is_snapshot(done.len()),
    }
}

fn has_order(history: &History, demands: &Demands<'_>, done: &[&Transaction]) -> bool {
    let all = history.transactions.iter();
    let mut rest = all.filter(|it| it.outcome != Outcome::Aborted && !done.contains(it));
    !rest.clone().any(Transaction::is_committed)
        || rest.any(|it| {
            fits(history, demands, done, it) && has_order(history, demands, &[done, &[it]].concat())
        })
}

/// Reads see random beginnings of a random order, and rarely something else. With `reads_all`, the
/// last transaction shows the whole order.
fn draw(rng: &mut ChaCha8Rng, reads_all: bool) -> History {
    let (mut all, mut value) = (Vec::<Transaction>::new(), 0);
    let count = rng.random_range(2..=5);
    for number in 0..count + u64::from(reads_all) {
        let [began, ended] = [0, 1 + 2 * rng.random_range(0..3)]
            .map(|it| Moment { position: 2 * number + it, us: 0 });
        let is_free =
            |session: &u64| all.iter().all(|it| it.session != *session || it.ended < began);
        let session = (rng.random_range(0..2)..99).find(is_free).expect("few are busy");
        let mut steps = Box::from_iter((0..rng.random_range(1..=3)).map(|_| {
            let key = rng.random_range(0..KEYS);
            value += 1;
            if rng.random_ratio(2, 5) { Step::Append(key, value) } else { Step::Read(key, None) }
        }));
        let rare = [Outcome::Aborted, Outcome::Unknown];
        let mut outcome = *rare.get(rng.random_range(0..12)).unwrap_or(&Outcome::Committed);
        if number == count {
            (steps, outcome) =
                ((0..KEYS).map(|it| Step::Read(it, None)).collect(), Outcome::Committed);
        }
        all.push(Transaction {
            number,
            session,
            began,
            ended,
            outcome,
            steps,
            ..Default::default()
        });
    }
    let mut order = Vec::from_iter(all.iter().filter(|it| it.is_committed() || rng.random()));
    let shuffled = order.len() - usize::from(reads_all);
    order[..shuffled].shuffle(rng);
    let mut history = History { transactions: all.clone(), ..History::default() };
    for (place, it) in order.iter().enumerate() {
        for (at, step) in it.steps.iter().enumerate() {
            let Step::Read(key, _) = *step else { continue };
            let is_latest = it.number == count || rng.random();
            let latest = if rng.random_ratio(1, 8) { order.len() } else { place };
            let seen = if is_latest { place } else { rng.random_range(0..=latest) };
            let mut values = list(&order[..seen], &it.steps[..at], key);
            match rng.random_range(0..40) {
                0 => values.shuffle(rng),
                1 if it.number != count => drop(values.pop()),
                _ => {}
            }
            let read = Step::Read(key, Some(history.lists.add(key, values)));
            history.transactions[it.number as usize].steps[at] = read;
        }
    }
    history
}

#[test]
fn the_checker_agrees_with_brute_force() {
    let (mut rng, mut kinds, mut counts) = (crate::rng(), BTreeSet::new(), [0, 0]);
    for round in 0..10_000 {
        let history = draw(&mut rng, round % 2 == 0);
        for level in [Level::ReadCommitted, Level::RepeatableRead, Level::Serializable] {
            for order in [None, Some(Order::Sessions), Some(Order::RealTime)] {
                let demands = Demands { order, ..Demands::of(level) };
                let mut findings = check(&history, &demands).unwrap();
                // Read committed alone allows old reads in any order.
                findings
                    .verdicts
                    .retain(|it| level > Level::ReadCommitted || it.0 != "fresh reads");
                let passes = findings.verdicts.iter().all(|it| it.1.rank != Rank::Fail);
                let is_open = findings.verdicts.iter().any(|it| it.1.says.contains("not tried"));
                if passes != has_order(&history, &demands, &[])
                    && !(passes && is_open && round % 2 == 1)
                {
                    let mut text = Vec::new();
                    jepsen::write(&history, &mut text).unwrap();
                    panic!("{level} {order:?}\n{}{findings:#?}", String::from_utf8_lossy(&text));
                }
                kinds.extend(findings.cycles.iter().map(|it| (it.kind, it.order)));
                counts[usize::from(passes)] += 1;
            }
        }
    }
    assert!(kinds.len() >= 11 && counts.iter().all(|it| *it > 20_000), "{kinds:?} {counts:?}");
}

/// The same history if each read shows only the last value.
pub(crate) fn as_registers(mut history: History) -> History {
    let lists = std::mem::take(&mut history.lists);
    for it in &mut history.transactions {
        let is_committed = it.is_committed();
        for step in &mut it.steps {
            if let Step::Read(key, list) = step {
                let read = list.filter(|_| is_committed);
                *list = read.map(|it| history.lists.add(*key, lists.values(it).pop()));
            }
        }
    }
    History { model: Model::RwRegister, ..history }
}

#[test]
fn the_checker_for_registers_agrees_with_brute_force() {
    let (mut rng, mut searches) = (crate::rng(), [0, 0]);
    for round in 0..5_000 {
        let history = as_registers(draw(&mut rng, round % 2 == 0));
        for level in [Level::ReadCommitted, Level::RepeatableRead, Level::Serializable] {
            for order in [None, Some(Order::Sessions), Some(Order::RealTime)] {
                let demands = Demands { order, ..Demands::of(level) };
                let verdicts = check_registers(&history, &demands).unwrap().verdicts;
                let passes = verdicts.iter().all(|it| it.1.rank != Rank::Fail);
                assert_eq!(passes, has_order(&history, &demands, &[]), "{round}: {verdicts:#?}");
                let is_searched =
                    verdicts.iter().any(|it| it.1.says.contains("the writes explains"));
                searches[usize::from(passes)] += usize::from(is_searched);
            }
        }
    }
    assert!(searches.iter().all(|it| *it > 100), "{searches:?}");
}
