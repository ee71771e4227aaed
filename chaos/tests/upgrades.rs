//! Tests upgrades of a running state machine. The judge accepts a correct history and refuses a
//! changed one. Nodes with another build of the program run the module of the cluster, not their
//! own.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use pgraft_chaos::judging::{history, judge_history};
use pgraft_chaos::modules::Modules;
use pgraft_chaos::plan::{Fault, Plan, Step, Target, UpgradeTo, draw};
use pgraft_chaos::scenario::Scenario;
use pgraft_chaos::seed::Seed;
use pgraft_chaos::sim::{self, Outcome};
use pgraft_host::{Change, Command, MACHINES};
use pgraft_judge::history::{EventKind, HistoryEvent, Reply};
use pgraft_judge::judge::Judgement;
use pgraft_judge::verdict::Rank;
use pgraft_replica::body::Body;

const SEED: Seed = Seed::new(11);

fn step(at_ms: u64, for_ms: u64, fault: Fault) -> Step {
    Step { at_ms, for_ms, fault }
}

fn upgrade(at_ms: u64, to: UpgradeTo) -> Step {
    step(at_ms, 0, Fault::Upgrade { to, force: false })
}

fn run(name: &str, steps: Vec<Step>) -> (Scenario, Outcome) {
    let scenario = Scenario::find(name).unwrap();
    let plan = Plan { steps, operations: 150, clients: 3, safety_ms: 16_000 };
    plan.check().unwrap();
    let input = sim::RunInput {
        scenario: &scenario,
        seed: SEED,
        plan: &plan,
        load: draw::load(&scenario, SEED),
        commit: String::new(),
        history: None,
        logs: false,
        record: None,
        custom_machine: None,
    };
    let outcome = sim::run(&input).unwrap();
    (scenario, outcome)
}

fn judge(events: &[HistoryEvent], modules: &Modules) -> Judgement {
    judge_history(&history(events.to_vec()), None, modules).unwrap()
}

/// The verdict on the replay of the log.
fn replayed(judgement: &Judgement) -> (Rank, String) {
    let verdict = judgement.verdict("replayed log").unwrap();
    (verdict.rank, verdict.says.clone())
}

/// The changes of state machines in an entry, each with its position.
fn changes(event: &HistoryEvent) -> Vec<(usize, Change)> {
    let EventKind::Committed(entry) = &event.kind else { return Vec::new() };
    let Ok(body) = Body::decode(entry.body.clone().into()) else { return Vec::new() };
    let change = |(position, bytes): (usize, &bytes::Bytes)| match Command::decode(bytes) {
        Ok(Command::Machine { machine, payload, .. }) if machine == MACHINES => {
            Some((position, Change::decode(&payload).ok()?))
        }
        _ => None,
    };
    body.commands.iter().enumerate().filter_map(change).collect()
}

/// A copy of the history with another outcome of one command.
fn with_outcome(
    events: &[HistoryEvent],
    at: usize,
    position: usize,
    reply: Reply,
) -> Vec<HistoryEvent> {
    let mut events = events.to_vec();
    let EventKind::Committed(entry) = &mut events[at].kind else { panic!("an entry") };
    entry.outcomes[position] = reply;
    events
}

#[test]
fn upgrades_are_judged_and_canaries_are_noticed() {
    let steps = vec![
        upgrade(1_000, UpgradeTo::Again),
        upgrade(4_000, UpgradeTo::FailingMigration),
        upgrade(8_000, UpgradeTo::Next),
        upgrade(12_000, UpgradeTo::Again),
        upgrade(14_000, UpgradeTo::Back),
    ];
    let (_, outcome) = run("quiet", steps);
    let marks = ["module_upgraded", "module_rolled_back", "module_migrated_in_steps"];
    for mark in marks.into_iter().chain(["migration_failed_back"]) {
        assert!(outcome.marks.contains_key(mark), "{mark}: {:?}", outcome.marks);
    }
    let modules = Modules::built_in();
    let judgement = judge(&outcome.events, &modules);
    assert_eq!(judgement.overall, Rank::Pass, "{judgement}");
    let events = &outcome.events;
    let accepted = |at: usize, position: usize| {
        let EventKind::Committed(entry) = &events[at].kind else { return false };
        matches!(entry.outcomes.get(position), Some(Reply::Accepted(_)))
    };
    let upgrades = events.iter().enumerate().flat_map(|(at, event)| {
        let upgrade = |(_, change): &(usize, Change)| matches!(change, Change::Upgrade { .. });
        let upgrades = changes(event).into_iter().filter(upgrade);
        upgrades.map(move |(position, _)| (at, position))
    });
    let upgrades: Vec<(usize, usize)> =
        upgrades.filter(|(at, position)| accepted(*at, *position)).collect();
    assert!(upgrades.len() >= 4, "{upgrades:?}");
    let conflict = || Reply::Rejected { code: 16, message: "it is not so".to_owned() };
    for (at, position) in &upgrades {
        let other = with_outcome(events, *at, *position, conflict());
        let (rank, says) = replayed(&judge(&other, &modules));
        assert_eq!(rank, Rank::Fail, "a successful upgrade reported as refused: {says}");
    }
    let (switched, _) = upgrades[0];
    let command = events.iter().enumerate().skip(switched + 1).find(|(at, event)| {
        changes(event).is_empty()
            && accepted(*at, 0)
            && matches!(&event.kind, EventKind::Committed(entry) if !entry.events.is_empty())
    });
    let (at, _) = command.expect("something is written after the switch");
    let other = with_outcome(events, at, 0, Reply::Accepted(vec![1, 1, 99]));
    let (rank, says) = replayed(&judge(&other, &modules));
    assert_eq!(rank, Rank::Fail, "a wrong answer after the switch: {says}");
}

#[test]
fn nodes_of_another_build_run_what_the_cluster_runs() {
    let other = |at_ms, place| step(at_ms, 200, Fault::OtherBuild { target: Target::Node(place) });
    // The fourth node joins with the other build and applies the whole log.
    let steps = vec![
        other(1_000, 1),
        other(3_000, 2),
        other(5_000, 3),
        step(7_000, 0, Fault::AddNode),
        upgrade(10_000, UpgradeTo::Next),
        other(13_000, 2),
    ];
    let (_, outcome) = run("quiet", steps);
    for mark in ["other_build_started", "node_joined", "module_migrated_in_steps"] {
        assert!(outcome.marks.contains_key(mark), "{mark}: {:?}", outcome.marks);
    }
    let judgement = judge(&outcome.events, &Modules::built_in());
    assert_eq!(judgement.overall, Rank::Pass, "{judgement}");
}
