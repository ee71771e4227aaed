//! Runs the simulation of founding (bootstrap), in which servers lose their Raft log or their data
//! directory. No second cluster may begin by accident, each decision must be reached, and each
//! planted bug must be found.

use std::collections::BTreeSet;

use pgraft_failover_sim::{PlantedBug, Property, run_founding};

const SEEDS: u64 = 2_000;
/// Each stage of a start with its decisions, which a run records in `plans` as "STAGE DECISION".
///
/// A server has no Raft log (`Node`), an empty one (`Electing`), a leader but no database
/// (`Database`), or it serves clients (`Running`). It founds a cluster, or joins one. Or it waits:
/// for `Calls` of an existing cluster, or for a member that is `Absent` or `Ahead` in the WAL. Or
/// it refuses: another cluster has `Called` it, or no operator has taken its database out of a
/// former cluster (`NoConsent`).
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
