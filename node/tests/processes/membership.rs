//! Tests of membership changes: a new node catches up with a snapshot and becomes a voter, and the
//! leader is removed.

use std::path::Path;

use pgraft_membership::{Command, Query, Reply};
use pgraft_node::rpc::Op;

use crate::cluster::{Cluster, Node, free_ports, wait_until};
use crate::machines::ask;

/// More entries and bytes than the log keeps, so that a new node needs a snapshot.
const WRITES: usize = 6500;
const VALUE_BYTES: usize = 4096;

/// In the C extension, servers could not join a running cluster, or hand over leadership.
#[test]
fn a_newcomer_catches_up_by_snapshot_and_the_leader_can_leave() {
    let mut cluster = Cluster::start(3);
    std::thread::scope(|scope| {
        let sockets: Vec<_> = cluster.nodes.iter().map(Node::socket).collect();
        for socket in sockets.into_iter().take(1) {
            scope.spawn(move || {
                let mut client =
                    pgraft_node::client::Client::connect(&socket, crate::cluster::DEADLINE)
                        .unwrap();
                for number in 0..WRITES {
                    let key = format!("key{}", number % 500);
                    let put = pgraft_kv::Put::new(key, format!("{number:0VALUE_BYTES$}"));
                    let payload = pgraft_kv::Command::Put(put).encode();
                    let op = Op::Command { machine: "kv".to_owned(), payload };
                    client.ask(op).unwrap();
                }
            });
        }
    });
    wait_until("the log is truncated", || {
        let leader = &cluster.nodes[cluster.leader()];
        leader.status().is_some_and(|status| status["first_index"].as_u64().unwrap_or(0) > 1)
    });

    lose_state_of_a_follower(&mut cluster);

    let newcomer = cluster.start_joining_node();
    let address = cluster.nodes[newcomer].address.clone();
    let add = Command::Add { id: 4, name: "node4".to_owned(), address };
    cluster.nodes[0].change(&add).unwrap();
    wait_until("node 4 is a voter", || {
        cluster.nodes[0].role_of(4).as_deref() == Some("voter")
            && cluster.nodes[newcomer].role_of(4).as_deref() == Some("voter")
    });
    let newest = format!("{:0VALUE_BYTES$}", WRITES - 1);
    assert_eq!(cluster.nodes[newcomer].get("key499").unwrap(), Some(newest));
    assert!(cluster.nodes[newcomer].log().contains("snapshot installed"), "no snapshot was needed");

    lose_state_and_settings(&mut cluster, newcomer);

    let leader = cluster.leader();
    let id = leader as u64 + 1;
    let asked = (leader + 1) % 4;
    cluster.nodes[asked].change(&Command::Remove { id }).unwrap();
    wait_until("the old leader is gone", || {
        cluster.nodes[asked].role_of(id).as_deref() == Some("gone")
    });
    assert_eq!(cluster.nodes[leader].wait_for_end(), Some(3));
    assert!(cluster.nodes[leader].log().contains("removed from the cluster"));
    cluster.leader();
    cluster.nodes[asked].put("after", "removal").unwrap();

    // A removed node must also end if it has lost its state and does not know the members.
    damage_state(&cluster.nodes[leader].dir);
    cluster.boot(leader);
    assert_eq!(cluster.nodes[leader].wait_for_end(), Some(3));

    let again = Command::Add { id, name: "again".to_owned(), address: "127.0.0.1:9".to_owned() };
    let refused = cluster.nodes[asked].change(&again).unwrap_err();
    assert!(refused.contains(&id.to_string()), "the id of a voter never returns: {refused}");
}

#[test]
fn changes_that_are_sent_one_after_the_other_wait_for_each_other() {
    let cluster = Cluster::start(3);
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    for id in 4..10 {
        // The name and the address are free only when the previous removal is complete.
        let add = Command::Add { id, name: "new".to_owned(), address: address.clone() };
        cluster.nodes[id as usize % 3].change(&add).unwrap();
        cluster.nodes[id as usize % 2].change(&Command::Remove { id }).unwrap();
    }
}

#[test]
fn the_last_member_serves_although_both_die_when_the_removal_of_the_leader_returns() {
    for asked in 0..2 {
        let mut cluster = Cluster::start(2);
        cluster.hand_over_to(1);
        cluster.nodes[asked].change(&Command::Remove { id: 2 }).unwrap();
        cluster.nodes.iter_mut().for_each(Node::kill);
        cluster.boot(0);
        wait_until("it takes writes", || cluster.nodes[0].put("a", "1").is_ok());
    }
}

/// Waits until `node` is the voter with this id, under its own name.
fn wait_until_it_votes(node: &Node, id: u64) {
    wait_until("it votes under its name", || {
        let status = node.status().unwrap_or_default();
        let mut members = status["members"].as_array().into_iter().flatten();
        status["node_id"] == id
            && members.any(|it| it["id"] == id && it["role"] == "voter" && it["name"] == *node.name)
    });
}

#[test]
fn a_member_that_was_added_under_another_name_replaces_its_disk_and_returns_after_a_removal() {
    let mut cluster = Cluster::start(2);
    let at = cluster.start_joining_node();
    let (address, dir) = (cluster.nodes[at].address.clone(), cluster.nodes[at].dir.clone());
    cluster.members += &format!(",node3={address}");
    let add = |id| Command::Add { id, name: format!("node{id}"), address: address.clone() };
    let rejoin = |cluster: &mut Cluster, id| {
        cluster.nodes[at].kill();
        std::fs::write(dir.join("rejoin"), "").unwrap();
        cluster.boot_existing(at);
        wait_until_it_votes(&cluster.nodes[at], id);
    };
    cluster.nodes[0].change(&add(7)).unwrap();
    wait_until_it_votes(&cluster.nodes[at], 7);
    rejoin(&mut cluster, 8);
    cluster.nodes[0].change(&Command::Remove { id: 8 }).unwrap();
    cluster.nodes[0].change(&add(9)).unwrap();
    rejoin(&mut cluster, 9);

    // A member without a vote does not get one in this way.
    cluster.nodes[0].change(&Command::Demote { id: 9 }).unwrap();
    cluster.nodes[at].kill();
    std::fs::write(dir.join("rejoin"), "").unwrap();
    cluster.boot_existing(at);
    wait_until("it is a member", || cluster.nodes[0].role_of(10).is_some());
    let (machine, payload) = ("membership".to_owned(), Query::Learners.encode());
    let reply = ask(&cluster.nodes[0].socket(), Op::Query { machine, payload, stale: false });
    let reply = Reply::decode(&reply.unwrap()).unwrap();
    assert!(matches!(&reply, Reply::Members(all) if all.iter().any(|it| it.id == 10)), "{reply:?}");
}

#[test]
fn an_unused_id_returns_but_not_with_a_directory_of_its_earlier_addition() {
    let mut cluster = Cluster::start(2);
    let at = cluster.start_joining_node();
    cluster.nodes[at].kill();
    let address = cluster.nodes[at].address.clone();
    let all = format!("{},node3={address}", cluster.members);
    let add = Command::Add { id: 3, name: "node3".to_owned(), address };
    cluster.nodes[0].change(&add).unwrap();
    wait_until("it is a learner", || cluster.nodes[0].role_of(3).as_deref() == Some("learner"));

    // Without a leader, the node gets its id, but cannot announce its directory.
    cluster.nodes[1].kill();
    wait_until("nobody leads", || cluster.nodes[0].status().is_some_and(|it| it["leader_id"] == 0));
    let founders = std::mem::replace(&mut cluster.members, all.clone());
    cluster.boot_existing(at);
    wait_until("it has its id", || cluster.nodes[at].status().is_some_and(|it| it["node_id"] == 3));
    cluster.nodes[at].kill();
    cluster.members = founders;
    cluster.boot(1);
    cluster.leader();
    cluster.nodes[0].change(&Command::Remove { id: 3 }).unwrap();
    let all_see = |cluster: &Cluster, role| {
        let sees = |node: &Node| node.role_of(3).as_deref() == Some(role);
        wait_until("both know the role", || cluster.nodes[..2].iter().all(sees));
    };
    all_see(&cluster, "gone");
    cluster.nodes[0].change(&add).unwrap();
    all_see(&cluster, "learner");

    cluster.members = all;
    cluster.boot_existing(at);
    cluster.nodes[at].wait_for_end();
    assert!(cluster.nodes[at].log().contains("is excluded from now on"));
    std::fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
    cluster.boot_existing(at);
    wait_until_it_votes(&cluster.nodes[at], 3);
    cluster.nodes[0].change(&Command::Remove { id: 3 }).unwrap();
    assert_eq!(cluster.nodes[at].wait_for_end(), Some(3));
    assert!(cluster.nodes[0].change(&add).unwrap_err().contains("was used before"));
}

#[test]
fn a_member_that_knows_only_the_removal_of_an_id_follows_the_leader_with_that_id() {
    let mut cluster = Cluster::start(3);
    let add = |address: &str| Command::Add { id: 4, name: "node4".into(), address: address.into() };
    cluster.hand_over_to(0);
    cluster.nodes[0].change(&add(&format!("127.0.0.1:{}", free_ports(1)[0]))).unwrap();
    cluster.nodes[2].change(&Command::Remove { id: 4 }).unwrap();
    assert!(cluster.nodes[2].stop());
    let at = cluster.start_joining_node();
    cluster.nodes[0].change(&add(&cluster.nodes[at].address)).unwrap();
    wait_until_it_votes(&cluster.nodes[at], 4);
    cluster.hand_over_to(at);
    cluster.boot(2);
    wait_until("it has caught up", || cluster.nodes[2].role_of(4).as_deref() == Some("voter"));
    wait_until("the newcomer still serves", || cluster.nodes[at].put("a", "1").is_ok());
}

/// If the member were removed, the cluster would have no majority any more, and nobody could undo
/// the change.
#[test]
fn a_member_stays_if_most_of_the_others_are_down() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].kill();
    wait_until("node 1 has noticed it", || {
        cluster.nodes[0].log().contains("lost the connection to a node")
    });
    let refused = cluster.nodes[0].change(&Command::Remove { id: 2 }).unwrap_err();
    assert!(refused.contains("reaches only 1 of the 2 other voters"), "{refused}");
    cluster.nodes[0].change(&Command::Remove { id: 3 }).unwrap();
    wait_until("the dead node is gone", || cluster.nodes[0].role_of(3).as_deref() == Some("gone"));
}

#[test]
fn a_node_that_was_down_finds_the_new_address_of_the_leader() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].kill();
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let update = Command::Update { id: 1, address: address.clone() };
    cluster.nodes[0].change(&update).unwrap();
    cluster.converge();
    cluster.nodes[0].kill();
    let old = std::mem::replace(&mut cluster.nodes[0].address, address.clone());
    let members = cluster.members.replace(&old, &address);
    let old_members = std::mem::replace(&mut cluster.members, members);
    cluster.boot(0);
    cluster.hand_over_to(0);
    cluster.members = old_members;
    cluster.boot(2);
    cluster.converge();
}

#[test]
fn a_founding_member_that_starts_late_finds_a_leader_that_was_added() {
    let mut cluster = Cluster::assemble(3, &[]);
    cluster.boot(0);
    cluster.boot(1);
    cluster.leader();
    let newcomer = cluster.start_joining_node();
    let address = cluster.nodes[newcomer].address.clone();
    let add = Command::Add { id: 4, name: "node4".to_owned(), address };
    cluster.nodes[0].change(&add).unwrap();
    wait_until("node 4 is a voter", || cluster.nodes[0].role_of(4).as_deref() == Some("voter"));
    cluster.hand_over_to(newcomer);
    cluster.boot(2);
    cluster.converge();
}

/// If the member were promoted, the cluster would need the answer of a node that may never start.
#[test]
fn a_member_that_has_never_started_is_not_promoted() {
    let cluster = Cluster::start(1);
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    cluster.nodes[0].change(&Command::Add { id: 2, name: "node2".to_owned(), address }).unwrap();
    wait_until("it is a learner", || cluster.nodes[0].role_of(2).as_deref() == Some("learner"));
    let refused = cluster.nodes[0].change(&Command::Promote { id: 2 }).unwrap_err();
    assert!(refused.contains("member 2 cannot be promoted"), "{refused}");
    cluster.nodes[0].put("after", "promotion").unwrap();
}

/// Damages state.db of a follower whose log does not start at the first entry any more. The
/// follower must fetch the state from a peer and keep its identity.
fn lose_state_of_a_follower(cluster: &mut Cluster) {
    let victim = (cluster.leader() + 1) % 3;
    wait_until("the follower's log is truncated", || {
        let status = cluster.nodes[victim].status();
        status.is_some_and(|status| status["first_index"].as_u64().unwrap_or(0) > 1)
    });
    cluster.nodes[victim].kill();
    damage_state(&cluster.nodes[victim].dir);
    cluster.boot(victim);
    cluster.leader();
    cluster.converge();
    assert!(cluster.nodes[victim].log().contains("state fetched from a peer"));
    let newest = format!("{:0VALUE_BYTES$}", WRITES - 1);
    assert_eq!(cluster.nodes[victim].get("key499").unwrap(), Some(newest));
}

/// Damages state.db of a node whose settings name no other member, for example because all of them
/// were replaced. The node must ask the members that it knew last.
fn lose_state_and_settings(cluster: &mut Cluster, victim: usize) {
    cluster.nodes[victim].kill();
    damage_state(&cluster.nodes[victim].dir);
    let own = format!("{}={}", cluster.nodes[victim].name, cluster.nodes[victim].address);
    let members = std::mem::replace(&mut cluster.members, own);
    cluster.boot(victim);
    cluster.members = members;
    let newest = format!("{:0VALUE_BYTES$}", WRITES - 1);
    wait_until("the node has its state again", || {
        cluster.nodes[victim].get("key499").is_ok_and(|value| value.as_ref() == Some(&newest))
    });
    assert!(cluster.nodes[victim].log().contains("state fetched from a peer"));
}

/// Damages state.db in the data directory of a node that is not running.
fn damage_state(dir: &Path) {
    use std::os::unix::fs::FileExt;
    let open = |name: &str| std::fs::File::options().write(true).open(dir.join(name));
    // The number in the name increases with each received snapshot. An older file may remain.
    let mut names = (0..10).rev().map(|generation| format!("state-{generation}.db"));
    let name = names.find(|name| dir.join(name).exists()).unwrap();
    open(&name).unwrap().write_all_at(&[0xff; 4096], 0).unwrap();
    // Otherwise SQLite would restore the first page from the write-ahead log.
    open(&format!("{name}-wal")).unwrap().set_len(0).unwrap();
}
