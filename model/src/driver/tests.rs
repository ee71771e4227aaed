//! Runs every model of the driver within its default bounds, and tests the canonical value by
//! random walks.

mod fidelity;

use pgraft_replica::{Message, MessageKind, Term};

use super::cluster::Cluster;
use super::models::{fidelity_scopes, models};
use super::network::Item;
use super::scope::id;
use fidelity::walk;

fn check(name: &str) {
    let model = models().into_iter().find(|model| model.name == name).unwrap();
    model.assert_expected_result();
}

macro_rules! models {
    ($($test:ident $name:literal;)*) => {
        $(#[test]
        fn $test() {
            check($name);
        })*

        #[test]
        fn every_model_has_a_test() {
            let tested = [$($name),*];
            for model in models() {
                assert!(tested.contains(&model.name), "{} is not tested", model.name);
            }
        }
    };
}

models! {
    elections "driver-elections";
    log "driver-log";
    reads "driver-reads";
    transfer "driver-transfer";
    repeats "driver-repeats";
    snapshots "driver-snapshots";
    members "driver-members";
    joint "driver-joint";
    terms "driver-terms";
    walks "driver-walks";
    leases "driver-leases";
    lease_walks "driver-lease-walks";
    canary_promise_forgotten "driver-canary-promise-forgotten";
    canary_promise_candidate "driver-canary-promise-candidate";
    canary_lease_transfer "driver-canary-lease-transfer";
    canary_lease_clock "driver-canary-lease-clock";
    canary_follower_term "driver-canary-follower-term";
    lease_cache "driver-lease-cache";
    lease_cache_writes "driver-lease-cache-writes";
    lease_cache_walks "driver-lease-cache-walks";
    canary_cache_transfer "driver-canary-cache-transfer";
    canary_cache_commit "driver-canary-cache-commit";
    canary_cache_write "driver-canary-cache-write";
    canary_cache_restart "driver-canary-cache-restart";
    found_install "driver-found-install";
    found_conf "driver-found-conf";
    canary_vote_lost "driver-canary-vote-lost";
    canary_voted_early "driver-canary-voted-early";
    canary_votes_for_all "driver-canary-votes-for-all";
    canary_confirmed_early "driver-canary-confirmed-early";
    canary_acknowledged_early "driver-canary-acknowledged-early";
    canary_tail_lost "driver-canary-tail-lost";
    canary_applied_twice "driver-canary-applied-twice";
    canary_snapshot_sessions "driver-canary-snapshot-sessions";
    canary_sessions_lost "driver-canary-sessions-lost";
    canary_snapshot_conf "driver-canary-snapshot-conf";
    canary_conf_not_written "driver-canary-conf-not-written";
    canary_conf_early "driver-canary-conf-early";
    canary_commit_not_written "driver-canary-commit-not-written";
    canary_read_alone "driver-canary-read-alone";
    canary_truncated "driver-canary-truncated";
    canary_refused "driver-canary-refused";
    canary_answered_twice "driver-canary-answered-twice";
    canary_damaged "driver-canary-damaged";
    canary_applied_ahead "driver-canary-applied-ahead";
    canary_takes_back "driver-canary-takes-back";
}

/// A node can install the snapshot of an earlier leader.
#[test]
fn snapshots_of_earlier_terms_are_delivered() {
    let item = |kind| Item::plain(Message::new(kind, id(1), id(2), Term(1)));
    assert!(!item(MessageKind::Snapshot).is_obsolete(2));
    assert!(item(MessageKind::AppendResponse).is_obsolete(2));
}

/// Reads a number from an environment variable. `PGRAFT_MODEL_SEED` selects other random walks,
/// `PGRAFT_MODEL_WALKS` sets their number, and `PGRAFT_MODEL_DEPTH` their length.
fn variable(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).map_or(otherwise, |text| text.parse().unwrap())
}

#[test]
fn long_running_replicas_agree_with_the_table() {
    let seed = variable("PGRAFT_MODEL_SEED", 1);
    let walks = variable("PGRAFT_MODEL_WALKS", 60);
    let depth = variable("PGRAFT_MODEL_DEPTH", 60);
    println!("repeat with PGRAFT_MODEL_SEED={seed} ..._WALKS={walks} ..._DEPTH={depth}");
    for (name, scope) in fidelity_scopes() {
        let walked = walk(&Cluster::new(scope), seed, walks, depth).unwrap();
        println!("{name}: {walked:?}");
        assert!(walked.steps > 15 * walks, "{name} took too few steps: {walked:?}");
        assert!(
            walked.reached_differently > 2 * walks,
            "{name}: too few states were reached twice: {walked:?}"
        );
        assert!(walked.rebuilt > walks, "{name}: {walked:?}");
    }
}

/// Fields of the canonical value, each with a scope. If the field is left out, random walks in this
/// scope must find a difference.
const REQUIRED_FIELDS: &[(&str, &str)] = &[
    ("node", "elections"),
    ("disk hard state", "elections"),
    ("disk log", "log"),
    ("machine", "snapshots"),
    ("durable machine", "snapshots"),
    ("queued hard states", "log"),
    ("held messages", "elections"),
    ("leader", "elections"),
    ("election elapsed", "elections"),
    ("votes", "elections"),
    ("wall clock", "elections"),
    ("matched", "log"),
    ("durable", "snapshots"),
    ("last contact", "reads"),
    ("recent active", "reads"),
    ("read index", "reads"),
    ("read rounds", "reads"),
    ("read sequence", "reads"),
    ("reads", "reads"),
    ("transfer target", "transfer"),
    ("paused", "everything"),
    ("progress state", "everything"),
    ("proposals", "everything"),
    ("recent", "everything"),
    ("role", "everything"),
    ("truncation phase", "everything"),
    ("written", "everything"),
];

#[test]
fn canary_forgotten_fields_are_found() {
    for (field, place) in REQUIRED_FIELDS {
        let (_, scope) = fidelity_scopes().into_iter().find(|(name, _)| name == place).unwrap();
        let model = Cluster::new(scope);
        model.table().omitted_field = Some(field);
        match walk(&model, 1, 1_000, 60) {
            Err(what) => println!("{field}: {what}"),
            Ok(walked) => panic!("omitting {field:?} caused no difference in {walked:?}"),
        }
    }
}
