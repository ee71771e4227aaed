//! Runs the simulation of replication slots through crashes, rewinds and switchovers. Each new
//! primary must have the slots, each decision must be reached, and each planted bug must be found.

use std::collections::BTreeSet;

use pgraft_failover_sim::{PlantedBug, Property, run_slots};

const SEEDS: u64 = 300;

#[test]
fn slots_keep_the_wal_that_is_needed_and_no_more() {
    let mut reached = BTreeSet::new();
    for seed in 0..SEEDS {
        let outcome = run_slots(seed, None);
        assert!(outcome.violations.is_empty(), "{}seed {seed}", outcome.trace);
        reached.extend(outcome.plans);
    }
    // A run records its decisions in `plans`. The first five are those of a switchover, whose
    // successor may lack slots. `Copy` means that a standby needs WAL that is gone.
    let all = ["Go", "Wait", "Choose", "Withdraw", "Lose", "Copy"];
    assert_eq!(reached, all.map(|it| format!("Slots {it}")).into());
}

#[test]
fn canary_a_broken_rule_for_slots_is_found() {
    for (bug, property) in [
        (PlantedBug::LogicalSlotsIgnored, Property::SlotsFollow),
        (PlantedBug::SlotsNotAwaited, Property::Progress),
        (PlantedBug::OnlyPrimaryKeepsWal, Property::AbsentCatchesUp),
        (PlantedBug::StartDropsSlots, Property::AbsentCatchesUp),
        (PlantedBug::OldReleaseKeepsSlots, Property::WalReleased),
        (PlantedBug::DamagedSlotUnlisted, Property::SlotsFollow),
        (PlantedBug::NotedSlotsForgotten, Property::SlotsFollow),
        (PlantedBug::FirstPositionUntold, Property::SlotsFollow),
        (PlantedBug::FirstPositionUnstored, Property::SlotsFollow),
    ] {
        let seed =
            (0..SEEDS).find(|it| run_slots(*it, Some(bug)).violations.contains_key(&property));
        println!("{bug:?} violates {property:?} with the seed {seed:?}");
        assert!(seed.is_some());
    }
}
