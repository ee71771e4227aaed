//! Tests that no acknowledged write is lost when nodes are killed, and that no term has two
//! leaders.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use pgraft_servers::writer::{Writer, lost};

use crate::cluster::{Cluster, put, wait_until};

/// Writes new keys through one node.
pub(crate) fn write_keys(cluster: &Cluster, at: usize) -> Writer<String> {
    let socket = cluster.nodes[at].socket();
    Writer::start(std::time::Duration::ZERO, move |number| {
        let key = format!("writer{at}/{number}");
        put(&socket, &key, &key).is_ok().then_some(key)
    })
}

/// Records which nodes report that they are the leader, for each term.
struct Observer {
    leaders: Arc<Mutex<BTreeMap<u64, Vec<u64>>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Observer {
    fn start(cluster: &Cluster) -> Observer {
        let (leaders, stop) =
            (Arc::new(Mutex::new(BTreeMap::<u64, Vec<u64>>::new())), Arc::default());
        let (seen, stopped) = (Arc::clone(&leaders), Arc::<AtomicBool>::clone(&stop));
        let sockets: Vec<_> = cluster.nodes.iter().map(crate::cluster::Node::socket).collect();
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                for socket in &sockets {
                    if let Some((term, id)) = leadership(socket) {
                        let mut seen = seen.lock().unwrap();
                        let ids = seen.entry(term).or_default();
                        if !ids.contains(&id) {
                            ids.push(id);
                        }
                    }
                }
                std::thread::park_timeout(std::time::Duration::from_millis(20));
            }
        });
        Observer { leaders, stop, thread: Some(thread) }
    }

    /// Stops the observer and checks Election Safety: at most one leader in a term (Raft paper,
    /// figure 3).
    fn assert_one_leader_per_term(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        let leaders = self.leaders.lock().unwrap();
        assert!(!leaders.is_empty(), "nobody was ever seen to lead");
        for (term, ids) in leaders.iter() {
            assert_eq!(ids.len(), 1, "term {term} had the leaders {ids:?}");
        }
    }
}

fn leadership(socket: &std::path::Path) -> Option<(u64, u64)> {
    let wait = std::time::Duration::from_millis(200);
    let mut client = pgraft_node::client::Client::connect(socket, wait).ok()?;
    let pgraft_node::rpc::Answer::Json(text) = client.ask(pgraft_node::rpc::Op::Status).ok()?
    else {
        return None;
    };
    let status: serde_json::Value = serde_json::from_str(&text).ok()?;
    (status["state"] == "leader")
        .then(|| Some((status["term"].as_u64()?, status["node_id"].as_u64()?)))?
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
    let observer = Observer::start(&cluster);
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
    observer.assert_one_leader_per_term();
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

/// Checks that `assert_one_leader_per_term` detects two leaders in one term.
#[test]
#[should_panic(expected = "term 5 had the leaders [1, 2]")]
fn canary_two_leaders_are_found() {
    let leaders = Arc::new(Mutex::new(BTreeMap::from([(5, vec![1, 2])])));
    let thread = Some(std::thread::spawn(|| {}));
    Observer { leaders, stop: Arc::default(), thread }.assert_one_leader_per_term();
}
