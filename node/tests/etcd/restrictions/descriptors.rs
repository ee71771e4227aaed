//! Clients that leave their connections open cannot use up the file descriptors of a node.

use std::io::Read;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use pgraft_etcd::proto::etcdserverpb::SnapshotRequest;
use pgraft_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::cluster::{Node, WAIT_TIMEOUT, wait_until};
use crate::service::{Service, put, run};

const OPEN_FILES_MAX: u64 = 256;

fn limit_open_files(node: &Node) {
    run(async {
        let socket = tokio::net::UnixStream::connect(node.socket()).await.unwrap();
        let pid = Pid::from_raw(socket.peer_cred().unwrap().pid().unwrap()).unwrap();
        let limit = Rlimit { current: Some(OPEN_FILES_MAX), maximum: Some(OPEN_FILES_MAX) };
        prlimit(Some(pid), Resource::Nofile, limit).unwrap();
    });
}

#[test]
fn a_member_returns_while_clients_hold_all_connections() {
    let mut service = Service::start();
    let leader = service.cluster.leader();
    let (node, address) = (&service.cluster.nodes[leader], service.addresses[leader].clone());
    limit_open_files(node);

    let mut of_etcd: Vec<_> =
        (0..OPEN_FILES_MAX).map(|_| TcpStream::connect(&address).unwrap()).collect();
    let last = of_etcd.last_mut().unwrap();
    last.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert_eq!(last.read(&mut [0]).unwrap(), 0, "the node closes the last connection");
    node.put("key", "clients of the socket can still connect").unwrap();

    let mut of_socket: Vec<_> =
        (0..OPEN_FILES_MAX).map(|_| UnixStream::connect(node.socket()).unwrap()).collect();
    let last = of_socket.last_mut().unwrap();
    last.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert_eq!(last.read(&mut [0]).unwrap(), 0, "the node closes the last connection");
    let log = node.log();
    assert!(log.contains("raise the limit of 256 open files"), "{log}");

    // Without the third node, a write needs new connections with the old leader.
    let (follower, third) = ((leader + 1) % 3, (leader + 2) % 3);
    service.cluster.nodes[third].kill();
    service.cluster.nodes[follower].kill();
    service.cluster.boot(follower);
    wait_until("the member is back", || service.cluster.nodes[follower].put("key", "new").is_ok());

    drop((of_etcd, of_socket));
    let node = &service.cluster.nodes[leader];
    wait_until("the socket accepts clients again", || node.get("key").is_ok());
    wait_until("the port accepts clients again", || {
        let mut stream = TcpStream::connect(&address).unwrap();
        let _closed = std::io::Write::write_all(&mut stream, b"GET /version HTTP/1.0\r\n\r\n");
        stream.read(&mut [0]).is_ok_and(|bytes| bytes == 1)
    });
    assert!(!node.log().contains("Too many open files"));
}

#[test]
fn only_a_few_snapshots_are_open_at_the_same_time() {
    let service = Service::start();
    run(async {
        // More than the buffers between the node and a client can hold.
        let (mut kv, value) = (service.kv(0).await, "x".repeat(1 << 20));
        for key in 0..24 {
            kv.put(put(&key.to_string(), &value)).await.unwrap();
        }
        let open = async || {
            let mut client = MaintenanceClient::new(service.channel(0).await);
            client.snapshot(SnapshotRequest {}).await
        };
        let mut unread = Vec::new();
        for _ in 0..4 {
            unread.push(open().await.unwrap());
        }
        let status = open().await.unwrap_err();
        assert_eq!(status.message(), "4 snapshots are being saved; try again later");
        drop(unread);
        let again = async { while open().await.is_err() {} };
        tokio::time::timeout(WAIT_TIMEOUT, again).await.unwrap();
    });
}
