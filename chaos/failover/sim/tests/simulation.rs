//! The protocol passes the simulation, and every planted bug fails it.

use std::collections::BTreeSet;

use pgraft_failover_sim::{Event, PlantedBug, Property, run};

#[test]
fn the_protocol_is_safe_and_recovers() {
    let mut happened = BTreeSet::new();
    for seed in 0..20 {
        let outcome = run(seed, None);
        let repeat = format!("pgraft-chaos failover-sim --seed {seed}");
        assert!(outcome.violations.is_empty(), "{}{repeat}", outcome.trace);
        happened.extend(outcome.events.into_keys());
    }
    for (event, name) in Event::ALL {
        assert!(happened.contains(&event) || event == Event::OperatorNeeded, "no {name}");
    }
}

#[test]
fn a_seed_determines_the_run() {
    let outcome = run(1, None);
    assert_eq!(outcome, run(1, None));
    assert_ne!(outcome, run(2, None));
}

fn assert_found(bug: PlantedBug, property: Property) {
    let seed = (0..1_000).find(|seed| run(*seed, Some(bug)).violations.contains_key(&property));
    println!("{bug:?} violates {property:?} with the seed {seed:?}");
    assert!(seed.is_some());
}

#[test]
fn canary_planted_bugs_are_found() {
    assert_found(PlantedBug::TooFewLeft, Property::NoLoss);
    assert_found(PlantedBug::NeverBlank, Property::NoLoss);
    assert_found(PlantedBug::OwnTimeline, Property::OneContent);
    assert_found(PlantedBug::NoCheckpoint, Property::NoNeedlessCopy);
    assert_found(PlantedBug::EndlessRewinds, Property::Progress);
    assert_found(PlantedBug::ReturnedLeaseKept, Property::NoStaleRead);
    assert_found(PlantedBug::NoTrialStart, Property::NoBadSettings);
    assert_found(PlantedBug::FailedResumeUnnoticed, Property::Progress);
    assert_found(PlantedBug::AlwaysSwitch, Property::RollingRestart);
    assert_found(PlantedBug::LongLease, Property::OneLease);
    assert_found(PlantedBug::LongLease, Property::NoStaleRead);
}

#[test]
#[ignore = "a bug can need hundreds of runs; scripts/test --all runs it"]
fn canary_planted_bugs_that_rarely_do_harm_are_found() {
    assert_found(PlantedBug::TicketIgnored, Property::NoLoss);
    assert_found(PlantedBug::NoMarginForClocks, Property::NoStaleRead);
    assert_found(PlantedBug::IndexWithoutLease, Property::NoStaleRead);
    assert_found(PlantedBug::SleepUnnoticed, Property::NoStaleRead);
    assert_found(PlantedBug::SilentPromotion, Property::RollingRestart);
    assert_found(PlantedBug::HandOverEarly, Property::NoStaleRead);
}
