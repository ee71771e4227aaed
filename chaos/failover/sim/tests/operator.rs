//! Runs the simulation with an operator who gives random commands. Each command is refused, or gets
//! a *plan*: its steps, and the losses that it announces. The runs must violate no property, and
//! reach each refusal, step and loss. Each `canary` test plants bugs, which they must find.

use std::collections::BTreeSet;
use std::fs;

use pgraft_failover_sim::{FIRST_SEED_WITH_SITES, PlantedBug, Property, run};

/// The first word is a command. The others are the kinds of steps and losses that its plans can
/// have. A run records each that occurs as "COMMAND WORD", and a success as "COMMAND succeeds".
const PLANS: [&str; 14] = [
    "Restore Send",
    "Accept Send Commits FutureCommits LogicalSlots Subscriptions PhysicalSlots Delay",
    "Upgrade Send LogicalSlots UnloggedTables Delay",
    "Undo Send Commits FutureCommits SavableCommits LogicalSlots Subscriptions",
    "Cancel Send Commits",
    "Finish Send UnarchivedWal Undo",
    "Force Send Commits FutureCommits LogicalSlots Subscriptions",
    "Abandon Abandon Commits FutureCommits SavableCommits LogicalSlots Subscriptions",
    "TakeOver BootstrapTakeOver Commits FutureCommits SavableCommits LogicalSlots \
     Subscriptions Undo",
    "Rejoin Send",
    "Move Send Await",
    "Remove Send Await RemoveNode Undo",
    "Reinit Reinit Delay",
    "Delay Send Delay",
];

/// Words at the refusals that need what the simulation lacks: older releases, a released server,
/// megabytes of WAL, a failed node, or a wrong request. The supervisor's own tests have them.
const NOT_SIMULATED: [&str; 6] = [
    "an older pgraft",
    "the present release",
    "is released",
    "SITE_MS",
    "no node at",
    "has no site",
];

/// The seed selects the kind of run: these have an operator.
fn seeds() -> impl Iterator<Item = u64> {
    (FIRST_SEED_WITH_SITES + 2..).step_by(4).take(1_500)
}

/// Finds the refusals in the planner's source, as "FILE:LINE". A run reports the same places.
fn refusals() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let folder = fs::read_dir("../../../node/failover/supervisor/src/operator").expect("it exists");
    for file in folder.flatten().filter(|it| it.file_name() != "plans.rs") {
        let text = fs::read_to_string(file.path()).expect("it is text");
        let lines = Vec::from_iter(text.lines());
        // The words of `NOT_SIMULATED` can be on the line of the call or on the next one.
        for (number, pair) in (1..).zip(lines.windows(2)) {
            let refuses = ["refuse(", "refuse_after(", "refuse_unless("]
                .iter()
                .any(|it| pair[0].contains(it));
            if refuses && !NOT_SIMULATED.iter().any(|it| pair.concat().contains(it)) {
                all.insert(format!("{}:{number}", file.file_name().display()));
            }
        }
    }
    all
}

#[test]
fn the_commands_keep_their_promises_and_each_rule_is_reached() {
    let mut left = refusals();
    // This fails if the search in the source no longer finds the refusals.
    assert!(left.len() > 30, "{left:?}");
    for (command, parts) in PLANS.iter().filter_map(|it| it.split_once(' ')) {
        left.extend(parts.split(' ').chain(["succeeds"]).map(|it| format!("{command} {it}")));
    }
    for (count, seed) in (1..).zip(seeds()) {
        let outcome = run(seed, None);
        let repeat = format!("pgraft-chaos failover-sim --seed {seed}");
        assert!(outcome.violations.is_empty(), "{}{repeat}", outcome.trace);
        let name =
            |(file, line): &(&str, u32)| format!("{}:{line}", file.rsplit('/').next().unwrap());
        for reached in outcome.refusals.iter().map(name).chain(outcome.plans) {
            left.remove(&reached);
        }
        if count % 100 == 0 {
            println!("not reached after {count} runs: {left:?}");
        }
        if left.is_empty() && count >= 100 {
            return;
        }
    }
    panic!("never reached: {left:?}");
}

#[test]
fn canary_a_broken_rule_for_the_archive_is_found() {
    assert_found(PlantedBug::OldSitePasses, Property::ArchiveLeads);
    assert_found(PlantedBug::NoPlaceholders, Property::ArchiveLeads);
    assert_found(PlantedBug::GapUnreported, Property::ArchiveLeads);
    assert_found(PlantedBug::FetchesAll, Property::InheritedWalFits);
}

fn assert_found(bug: PlantedBug, property: Property) {
    let seed = seeds().find(|seed| run(*seed, Some(bug)).violations.contains_key(&property));
    println!("{bug:?} violates {property:?} with the seed {seed:?}");
    assert!(seed.is_some());
}

#[test]
fn canary_a_broken_rule_for_commands_is_found() {
    for (bug, property) in [
        (PlantedBug::SlotsSurvive, Property::SubscriberRight),
        (PlantedBug::SubscriptionsRun, Property::SubscriberRight),
        (PlantedBug::ConsentForgotten, Property::Consent),
        (PlantedBug::GoalUnwatched, Property::GoalHolds),
        (PlantedBug::ConsistencyUnknown, Property::AdviceWorks),
        (PlantedBug::AddressIsServer, Property::AdviceWorks),
        (PlantedBug::ShelvesUnknown, Property::AdviceWorks),
        (PlantedBug::RemovedNotTold, Property::ReplacedCloses),
        (PlantedBug::ArchiveBelieved, Property::KeptUntilFinish),
        (PlantedBug::ParentSegmentUnread, Property::RestoreComplete),
        (PlantedBug::UndoUnchecked, Property::NoLoss),
        (PlantedBug::FounderNotAsked, Property::GoalHolds),
    ] {
        assert_found(bug, property);
    }
}
