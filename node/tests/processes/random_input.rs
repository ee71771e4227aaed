//! Random input for the Unix socket of a node: the node must not crash, and must end each
//! connection. `node/transport` has such tests for the connections between nodes.
//!
//! The test prints its seed. Set `PGRAFT_SEED` to repeat it.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use pgraft_kv::{Command, Put, Query, RangeRequest};
use pgraft_node::rpc::{Op, Request};

use crate::cluster::{Cluster, WAIT_TIMEOUT};

/// Takes about two seconds.
const CONNECTIONS: usize = 2000;

fn request(cluster: &mut Cluster) -> Vec<u8> {
    let machine = || "kv".to_owned();
    let op = match cluster.rng.index(6) {
        0 => Op::Status,
        1 => Op::Log { from: 1, limit: 10 },
        2 => Op::Machines { stale: true },
        3 => Op::Events { machine: machine(), since: 0, limit: 10 },
        4 => {
            let payload = Query::Range(RangeRequest::key("key")).encode();
            Op::Query { machine: machine(), payload, stale: true }
        }
        _ => {
            let payload = Command::Put(Put::new("key", "value")).encode();
            Op::Command { machine: machine(), payload }
        }
    };
    Request { id: 1, deadline_ms: 1000, principal: "somebody".to_owned(), op }.encode()
}

/// Changes, removes or repeats a part of the bytes.
fn damage(cluster: &mut Cluster, bytes: &mut Vec<u8>) {
    let at = cluster.rng.index(bytes.len());
    match cluster.rng.index(5) {
        0 | 1 => bytes[at] ^= 1 << cluster.rng.index(8),
        2 => bytes.truncate(at),
        3 => bytes[at..].fill(0xff),
        _ => bytes.extend_from_within(at..),
    }
}

#[test]
fn random_requests_do_not_stop_a_node() {
    let mut cluster = Cluster::start(1);
    for _ in 0..CONNECTIONS {
        let mut bytes = request(&mut cluster);
        damage(&mut cluster, &mut bytes);
        let mut stream = UnixStream::connect(cluster.nodes[0].socket()).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        // The node may close the connection before it has read everything.
        let _closed = stream.write_all(&bytes);
        let _closed = stream.shutdown(Shutdown::Write);
        let mut answer = Vec::new();
        if let Err(error) = stream.read_to_end(&mut answer) {
            let is_closed = error.kind() == std::io::ErrorKind::ConnectionReset;
            assert!(is_closed, "{error} after {bytes:?}");
        }
    }
    cluster.nodes[0].put("after", "value").unwrap();
    let log = cluster.nodes[0].log();
    assert!(!log.contains("panicked"), "{log}");
}
