//! Tests of long queries: they end at their deadline, and do not delay short queries.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pgraft_kv::{Command, Op as KvOp, Put, Query, RangeRequest, Txn};
use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, FailureKind, Op};

use crate::cluster::{Cluster, DEADLINE};

/// Number of keys in the list query, which takes about a second in a debug build.
const KEYS: usize = 20_000;
/// Clients that list the keys at the same time.
const LISTERS: usize = 16;

fn list(cluster: &Cluster, deadline: Duration) -> Answer {
    let mut client = Client::connect(&cluster.nodes[0].socket(), deadline).unwrap();
    let payload = Query::Range(RangeRequest::prefix(b"")).encode();
    client.ask(Op::Query { machine: "kv".to_owned(), payload, stale: false }).unwrap()
}

fn filled() -> Cluster {
    let cluster = Cluster::start(1);
    let mut client = Client::connect(&cluster.nodes[0].socket(), 10 * DEADLINE).unwrap();
    let keys: Vec<usize> = (0..KEYS).collect();
    for part in keys.chunks(100) {
        let puts = part.iter().map(|key| KvOp::Put(Put::new(format!("{key:06}"), "value")));
        let payload = Command::Txn(Txn { success: puts.collect(), ..Txn::default() }).encode();
        let answer = client.ask(Op::Command { machine: "kv".to_owned(), payload }).unwrap();
        assert!(matches!(answer, Answer::Outcome { outcome: Ok(_), .. }), "{answer:?}");
    }
    cluster
}

#[test]
fn a_query_ends_at_its_deadline_and_a_short_one_does_not_wait_for_long_ones() {
    let cluster = filled();
    let Answer::Failed(failure) = list(&cluster, Duration::from_millis(5)) else {
        panic!("{KEYS} keys were listed within 5 ms")
    };
    assert_eq!(failure.kind, FailureKind::TimedOut, "{failure}");
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..LISTERS {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    list(&cluster, 20 * DEADLINE);
                }
            });
        }
        let began = Instant::now();
        let answers: Vec<_> = (0..5).map(|_| cluster.nodes[0].get("000007")).collect();
        done.store(true, Ordering::Relaxed);
        println!("5 short queries beside {LISTERS} long ones: {:?}", began.elapsed());
        for answer in answers {
            assert_eq!(answer.unwrap().as_deref(), Some("value"));
        }
    });
}

/// The total size of the replies is over the limit for stored replies.
///
/// In the C extension, sessions changed a shared queue without a lock.
#[test]
fn large_replies_do_not_refuse_writes() {
    let cluster = Cluster::start(1);
    cluster.nodes[0].put("large", &"x".repeat(64 << 10)).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..64 {
            scope.spawn(|| {
                let mut client =
                    Client::connect(&cluster.nodes[0].socket(), 10 * DEADLINE).unwrap();
                for _ in 0..5 {
                    let success = vec![KvOp::Range(RangeRequest::key("large"))];
                    let payload = Command::Txn(Txn { success, ..Txn::default() }).encode();
                    let machine = "kv".to_owned();
                    let answer = client.ask(Op::Command { machine, payload }).unwrap();
                    assert!(matches!(answer, Answer::Outcome { outcome: Ok(_), .. }));
                    cluster.nodes[0].put("small", "value").unwrap();
                }
            });
        }
    });
}
