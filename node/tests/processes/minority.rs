//! Tests of a node that cannot reach a majority: requests must fail, and linearizable reads must
//! never return old data.

use std::time::{Duration, Instant};

use pgraft_node::rpc::FailureKind;

use crate::cluster::{Cluster, DEADLINE, wait_until};

/// In the C extension, a node hung when it lost leadership during a write.
#[test]
fn a_minority_refuses_and_recovers() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let alone = &cluster.nodes[leader];
    alone.put("key", "old").unwrap();
    let others: Vec<_> = (0..3).filter(|at| *at != leader).collect();
    others.iter().for_each(|at| cluster.nodes[*at].suspend());

    wait_until("the cut-off leader steps down", || {
        alone.status().is_some_and(|status| status["state"] != "leader")
    });
    let began = Instant::now();
    let failure = alone.put("key", "lost?").unwrap_err();
    assert!(began.elapsed() < DEADLINE + Duration::from_millis(500), "{failure}");
    assert!(
        matches!(
            failure.kind,
            FailureKind::NoLeader | FailureKind::NoQuorum | FailureKind::Unknown
        ),
        "{failure:?}"
    );
    let failure = alone.get("key").unwrap_err();
    assert!(matches!(failure.kind, FailureKind::NoLeader | FailureKind::NoQuorum), "{failure:?}");
    assert_eq!(alone.get_stale("key").unwrap().as_deref(), Some("old"));

    others.iter().for_each(|at| cluster.nodes[*at].resume());
    cluster.leader();
    cluster.nodes[others[0]].put("key", "new").unwrap();
    for node in &cluster.nodes {
        assert_eq!(node.get("key").unwrap().as_deref(), Some("new"), "{}", node.name);
    }
}

/// In the C extension, reads could be old, and there was no fencing token.
#[test]
fn a_frozen_leader_serves_nothing_stale_when_it_wakes() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let old = &cluster.nodes[leader];
    old.put("key", "old").unwrap();
    old.suspend();
    let other = &cluster.nodes[(leader + 1) % 3];
    wait_until("somebody else leads and writes", || other.put("key", "new").is_ok());
    old.resume();
    // Even the first answer must be an error or the new value.
    for _ in 0..50 {
        if let Ok(value) = old.get("key") {
            assert_eq!(value.as_deref(), Some("new"));
        }
    }
    cluster.leader();
    assert_eq!(old.get("key").unwrap().as_deref(), Some("new"));
}
