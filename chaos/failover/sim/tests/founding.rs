//! No second cluster begins by accident, each decision is reached, and each planted bug is found.

use std::collections::BTreeSet;

use pgraft_failover_sim::{PlantedBug, Property, run_founding};

const SEEDS: u64 = 2_000;
/// Each stage with its decisions.
const DECISIONS: [(&str, &str); 4] = [
    ("Node", "Found Join Calls Called NoConsent"),
    ("Electing", "Found Called"),
    ("Database", "Found Join Calls Absent Ahead Called NoConsent"),
    ("Running", "Found Called"),
];

#[test]
fn one_database_has_one_cluster() {
    let mut reached = BTreeSet::new();
    for seed in 0..SEEDS {
        let outcome = run_founding(seed, None);
        assert!(outcome.violations.is_empty(), "{}seed {seed}", outcome.trace);
        reached.extend(outcome.plans);
    }
    let all = DECISIONS.map(|(stage, all)| all.split(' ').map(move |it| format!("{stage} {it}")));
    assert_eq!(reached, all.into_iter().flatten().collect());
}

#[test]
fn canary_a_broken_rule_for_founding_is_found() {
    for (bug, property) in [
        (PlantedBug::SettingsAreConsent, Property::OneCluster),
        (PlantedBug::ConsentKept, Property::OneCluster),
        (PlantedBug::NoListening, Property::OneCluster),
        (PlantedBug::CallsIgnored, Property::OneCluster),
        (PlantedBug::OriginForgotten, Property::Progress),
        (PlantedBug::WalNotCompared, Property::NoLoss),
    ] {
        let seed =
            (0..SEEDS).find(|it| run_founding(*it, Some(bug)).violations.contains_key(&property));
        println!("{bug:?} violates {property:?} with the seed {seed:?}");
        assert!(seed.is_some());
    }
}
