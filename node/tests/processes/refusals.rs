//! Tests of what a node refuses: an empty disk with a known node id, a copied data directory, wrong
//! settings, and a client that uses the name of a node.

use pgraft_node::rpc::{Answer, FailureKind, Op, Request, Response};

use crate::cluster::{Cluster, wait_until};

#[test]
fn a_wiped_disk_does_not_come_back_under_the_same_id() {
    let mut cluster = Cluster::start(3);
    let victim = (cluster.leader() + 1) % 3;
    wait_until("all members announced their incarnation", || {
        cluster.nodes[victim].log().contains("announced")
    });
    cluster.nodes[0].put("key", "value").unwrap();
    cluster.nodes[victim].kill();
    std::fs::remove_dir_all(&cluster.nodes[victim].dir).unwrap();
    cluster.boot(victim);
    assert_eq!(cluster.nodes[victim].wait_for_end(), Some(1));
    let log = cluster.nodes[victim].log();
    assert!(log.contains("pgraft member rejoin"), "{log}");
    let leader = cluster.leader();
    assert_eq!(cluster.nodes[leader].get("key").unwrap().as_deref(), Some("value"));
}

#[test]
fn a_node_of_an_earlier_cluster_does_not_stop_the_new_one() {
    let mut cluster = Cluster::start(3);
    let is_announced = |cluster: &Cluster, at: usize| cluster.nodes[at].log().contains("announced");
    wait_until("all members are announced", || (0..3).all(|at| is_announced(&cluster, at)));
    cluster.converge();
    // After this read, the member list is in the files of node 3.
    cluster.nodes[2].get("key").unwrap();
    for at in [2, 1, 0] {
        cluster.nodes[at].stop();
    }
    for node in &cluster.nodes[..2] {
        std::fs::remove_dir_all(&node.dir).unwrap();
        std::fs::remove_file(node.dir.with_extension("log")).unwrap();
    }
    cluster.boot(0);
    cluster.boot(1);
    wait_until("the new cluster has begun", || (0..2).all(|at| is_announced(&cluster, at)));
    cluster.converge();
    cluster.boot(2);
    wait_until("node 3 refuses both", || {
        let refused = "refuses connections from this node";
        cluster.nodes[..2].iter().all(|node| node.log().contains(refused))
    });
    cluster.nodes[0].put("key", "value").unwrap();
}

#[test]
fn a_copied_data_directory_is_refused() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].put("key", "value").unwrap();
    assert!(cluster.nodes[0].stop());
    let (original, copy) = (cluster.nodes[0].dir.clone(), cluster.nodes[0].dir.with_extension("c"));
    let copied = std::process::Command::new("cp").arg("-a").args([&original, &copy]).status();
    assert!(copied.unwrap().success());
    std::fs::remove_dir_all(&original).unwrap();
    std::fs::rename(&copy, &original).unwrap();
    cluster.boot(0);
    assert_eq!(cluster.nodes[0].wait_for_end(), Some(1));
    assert!(cluster.nodes[0].log().contains("is a copy"), "{}", cluster.nodes[0].log());
    std::fs::write(original.join("moved"), "").unwrap();
    cluster.boot(0);
    cluster.leader();
    assert_eq!(cluster.nodes[0].get("key").unwrap().as_deref(), Some("value"));
}

#[test]
fn a_node_alone_can_be_restarted_before_the_cluster_forms() {
    let mut cluster = Cluster::assemble(3, &[]);
    cluster.boot(0);
    for _ in 0..2 {
        wait_until("the node answers", || cluster.nodes[0].status().is_some());
        cluster.nodes[0].kill();
        cluster.boot(0);
    }
    cluster.boot(1);
    cluster.boot(2);
    cluster.leader();
    cluster.nodes[0].put("key", "value").unwrap();
}

#[test]
fn a_starting_node_tells_clients_to_try_again() {
    let mut cluster = Cluster::start(1);
    // It is never added as a member, so it does not finish its start.
    let newcomer = cluster.start_joining_node();
    let mut hint = String::new();
    wait_until("the new node refuses a client", || {
        let failure = cluster.nodes[newcomer].put("key", "value").unwrap_err();
        hint = failure.hint;
        failure.kind == FailureKind::NotReady
    });
    assert!(hint.contains("Try again in a few seconds"), "{hint}");
}

#[test]
fn an_idle_client_does_not_delay_shutdown() {
    let mut cluster = Cluster::start(1);
    let wait = crate::cluster::DEADLINE;
    let idle = pgraft_node::client::Client::connect(&cluster.nodes[0].socket(), wait).unwrap();
    assert!(cluster.nodes[0].stop(), "{}", cluster.nodes[0].log());
    drop(idle);
}

/// In the C extension, a node whose port was in use did not report it.
#[test]
fn bad_settings_name_the_value_and_the_limit() {
    let run = |arguments: &[&str]| {
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_pgraft"))
            .args(["node", "--name", "a", "--listen-address", "127.0.0.1:1"])
            .args(["--initial-cluster", "a=127.0.0.1:1", "--data-dir", "/nonexistent/x"])
            .args(arguments)
            .output()
            .unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(run(&["--election-timeout", "5"]).contains("5 ms, allowed are 200 to 60000 ms"));
    assert!(run(&["--heartbeat-interval", "900"]).contains("at most a fifth"));
    assert!(run(&["--initial-cluster-state", "old"]).contains("new, existing"));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let folder = tempfile::tempdir().unwrap();
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_pgraft"))
        .args(["node", "--name", "a", "--listen-address", &address, "--data-dir"])
        .arg(folder.path())
        .args(["--initial-cluster", &format!("a={address}")])
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && error.contains(&address), "{error}");
}

#[test]
fn a_node_with_the_name_of_another_member_is_refused() {
    let mut cluster = Cluster::start(3);
    assert!(cluster.nodes[1].stop());
    cluster.nodes[1].name = "node3".to_owned();
    cluster.boot(1);
    assert_eq!(cluster.nodes[1].wait_for_end(), Some(1));
    let log = cluster.nodes[1].log();
    assert!(log.contains("is the name of member 3"), "{log}");
    cluster.nodes[1].name = "node2".to_owned();
    cluster.boot(1);
    cluster.leader();
}

#[test]
fn a_client_cannot_pass_for_a_node() {
    use std::io::{Read, Write};

    let cluster = Cluster::start(1);
    let mut stream = std::os::unix::net::UnixStream::connect(cluster.nodes[0].socket()).unwrap();
    let announce = pgraft_membership::Command::Announce { id: 1, incarnation: 7 }.encode();
    let op = Op::Command { machine: "membership".to_owned(), payload: announce };
    let (id, deadline_ms, principal) = (1, 3_000, "sys:node".to_owned());
    stream.write_all(&Request { id, deadline_ms, principal, op }.encode()).unwrap();
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut body = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut body).unwrap();
    let Answer::Failed(failure) = Response::decode(&body).unwrap().answer else { panic!("taken") };
    assert!(failure.message.contains("\"sys:node\" is reserved"), "{failure}");
}
