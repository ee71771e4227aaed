//! A node whose settings name only itself runs no second cluster.

use std::fs;

use pgraft_membership::Command;
use pgraft_node::client::Client;
use pgraft_node::rpc::Op;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, wait_until};

/// Adds two nodes to a cluster of one.
fn grow(cluster: &mut Cluster) {
    for id in [2, 3] {
        let at = cluster.start_joining_node();
        let (name, address) = (cluster.nodes[at].name.clone(), cluster.nodes[at].address.clone());
        cluster.nodes[0].change(&Command::Add { id, name, address }).unwrap();
        let votes = |node: &Node| node.role_of(id).as_deref() == Some("voter");
        wait_until("the new node votes", || cluster.nodes.iter().all(votes));
    }
}

fn lose_first_disk(cluster: &mut Cluster) {
    cluster.nodes[0].kill();
    fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    cluster.boot(0);
}

fn finding(node: &Node) -> String {
    let mut status = None;
    wait_until("the node answers", || {
        status = node.status();
        status.is_some()
    });
    status.unwrap()["finding"].as_str().expect("the node is excluded").to_owned()
}

fn rejoin(node: &Node) {
    wait_until("the node has the keys of its cluster", || {
        let _repeated = Client::connect(&node.socket(), WAIT_TIMEOUT).unwrap().ask(Op::Rejoin);
        node.get("key").is_ok_and(|value| value.as_deref() == Some("first"))
    });
}

fn signal_others(cluster: &mut Cluster, signal: i32) {
    cluster.nodes[1..].iter_mut().for_each(|node| node.process().signal(signal));
}

#[test]
fn a_grown_founder_without_files_returns_to_its_cluster() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].put("key", "first").unwrap();
    let warns = |node: &Node| node.status().map(|it| it["warning"].is_string());
    wait_until("one node needs no warning", || warns(&cluster.nodes[0]) == Some(false));
    grow(&mut cluster);
    wait_until("only the founder warns", || {
        cluster.nodes.iter().map(warns).eq([true, false, false].map(Some))
    });

    lose_first_disk(&mut cluster);
    assert!(finding(&cluster.nodes[0]).contains(&cluster.nodes[1].address));
    rejoin(&cluster.nodes[0]);

    // It founds a cluster while nobody calls, and closes at the first contact.
    wait_until("it votes", || cluster.nodes[1].role_of(4).as_deref() == Some("voter"));
    signal_others(&mut cluster, libc::SIGSTOP);
    lose_first_disk(&mut cluster);
    wait_until("it serves alone", || cluster.nodes[0].put("key", "second").is_ok());
    signal_others(&mut cluster, libc::SIGCONT);
    assert_eq!(cluster.nodes[0].wait_for_end(), Some(1));

    // It stays closed without further calls, until the operator does what the finding says.
    signal_others(&mut cluster, libc::SIGSTOP);
    cluster.boot(0);
    let file = cluster.nodes[0].dir.join("excluded");
    assert!(finding(&cluster.nodes[0]).contains(&format!("delete the file {}", file.display())));
    cluster.nodes[0].stop();
    fs::remove_file(file).unwrap();
    cluster.boot(0);
    wait_until("it has kept its keys", || {
        cluster.nodes[0].get("key").is_ok_and(|value| value.as_deref() == Some("second"))
    });

    signal_others(&mut cluster, libc::SIGCONT);
    assert_eq!(cluster.nodes[0].wait_for_end(), Some(1));
    cluster.boot(0);
    assert!(finding(&cluster.nodes[0]).contains("pgraft member rejoin"));
    rejoin(&cluster.nodes[0]);
}

#[test]
fn a_wrong_setting_elsewhere_does_not_close_a_single_node() {
    let mut cluster = Cluster::assemble(3, &[]);
    let all = cluster.members.clone();
    let entries = Vec::from_iter(all.split(','));
    for (at, members) in [entries[0], entries[1], &all].into_iter().enumerate() {
        cluster.members = members.to_owned();
        cluster.boot(at);
    }
    // node3 lacks `existing`, and node2 adds the address of node1 under another name.
    let (name, address) = ("other".to_owned(), cluster.nodes[0].address.clone());
    wait_until("both serve", || cluster.nodes[..2].iter().all(|it| it.put("key", "1").is_ok()));
    cluster.nodes[1].change(&Command::Add { id: 2, name, address }).unwrap();
    let refusals = |node: &Node| node.log().matches("different clusters").count();
    let before = refusals(&cluster.nodes[0]);
    wait_until("both have called again and again", || refusals(&cluster.nodes[0]) > before + 1);
    cluster.nodes[0].put("key", "2").unwrap();
}
