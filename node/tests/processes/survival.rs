//! Tests that no acknowledged write is lost when nodes are killed, and that no term has two
//! leaders.

use std::time::Duration;

use pgraft_servers::leaders::Watch;
use pgraft_servers::writer::{Writer, lost};

use crate::cluster::{Cluster, put, status, wait_until};

/// Writes new keys through one node.
pub(crate) fn write_keys(cluster: &Cluster, at: usize) -> Writer<String> {
    let socket = cluster.nodes[at].socket();
    Writer::start(Duration::ZERO, move |number| {
        let key = format!("writer{at}/{number}");
        put(&socket, &key, &key).is_ok().then_some(key)
    })
}

/// Records which nodes report that they are the leader, for each term.
fn watch(cluster: &Cluster) -> Watch {
    let probes = cluster.nodes.iter().map(|node| {
        let socket = node.socket();
        move || {
            let status = status(&socket, Duration::from_millis(200))?;
            let leadership = (status["term"].as_u64()?, status["node_id"].as_u64()?);
            (status["state"] == "leader").then_some(leadership)
        }
    });
    Watch::start(Duration::from_millis(20), probes)
}

pub(crate) fn assert_no_write_is_lost(cluster: &Cluster, keys: &[String]) {
    cluster.converge();
    for node in &cluster.nodes {
        let lost = lost(keys, |key| node.get(key).unwrap().as_ref() == Some(*key));
        assert!(lost.is_empty(), "{lost:?} is lost on {}", node.name);
    }
}

/// In the C extension, a put had no effect.
#[test]
fn a_write_on_any_node_is_read_on_all() {
    let cluster = Cluster::start(3);
    for node in &cluster.nodes {
        node.put(&node.name, "here").unwrap();
        for reader in &cluster.nodes {
            assert_eq!(reader.get(&node.name).unwrap().as_deref(), Some("here"));
        }
    }
}

/// In the C extension, a restarted node elected itself, so a term had two leaders.
#[test]
fn kill_9_of_any_node_loses_nothing() {
    let mut cluster = Cluster::start(3);
    let watch = watch(&cluster);
    let writers: Vec<_> = (0..3).map(|at| write_keys(&cluster, at)).collect();
    for round in 0..6 {
        let before: usize = writers.iter().map(Writer::count).sum();
        wait_until("writes go on", || {
            writers.iter().map(Writer::count).sum::<usize>() > before + 20
        });
        let leader = cluster.leader();
        let victims: Vec<usize> = match round % 3 {
            0 => vec![leader],
            1 => vec![(leader + 1 + cluster.rng.index(2)) % 3],
            _ => vec![0, 1, 2],
        };
        println!("round {round}: node {leader} leads, killing {victims:?}");
        victims.iter().for_each(|at| cluster.nodes[*at].kill());
        victims.iter().for_each(|at| cluster.boot(*at));
        cluster.leader();
    }
    let keys: Vec<String> = writers.into_iter().flat_map(Writer::finish).collect();
    println!("{} acknowledged writes", keys.len());
    assert_no_write_is_lost(&cluster, &keys);
    watch.stop_and_check();
}

#[test]
fn a_clean_stop_hands_over_and_comes_back() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].put("before", "1").unwrap();
    for _ in 0..3 {
        let leader = cluster.leader();
        assert!(cluster.nodes[leader].stop(), "{}", cluster.nodes[leader].log());
        let next = cluster.leader();
        cluster.nodes[next].put("during", "2").unwrap();
        cluster.boot(leader);
        cluster.leader();
    }
    assert_no_write_is_lost(&cluster, &[]);
    assert_eq!(cluster.nodes[0].get("before").unwrap().as_deref(), Some("1"));
}

/// Checks that `assert_no_write_is_lost` detects a lost write.
#[test]
#[should_panic(expected = "is lost on")]
fn canary_a_lost_write_is_found() {
    let cluster = Cluster::start(1);
    assert_no_write_is_lost(&cluster, &["never written".to_owned()]);
}
