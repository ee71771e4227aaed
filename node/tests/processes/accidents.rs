//! Accidents of operators: files are rolled back, deleted, copied or damaged. A node that notices
//! this must stay out of the cluster, keep its files, and come back with one command.

use std::fs;
use std::path::{Path, PathBuf};

use pgraft_membership::Command;
use pgraft_servers::page::{self, Section};
use serde_json::Value;

use crate::cluster::{Cluster, Node, wait_until};
use crate::operations::shell_on;
use crate::snapshots::{pgraft, save};

const PAGE: &str = "docs/OPERATIONS.md";

/// Starts three nodes, and waits until all know the data directories of the others. Returns the
/// leader and the two followers.
fn three() -> (Cluster, [usize; 3]) {
    // With this timeout, a leader outlasts the restart of its only follower.
    let cluster = Cluster::start_with(3, &["--election-timeout", "2000"]);
    wait_until("all have announced", || {
        cluster.nodes.iter().all(|it| it.log().contains("announced"))
    });
    cluster.nodes[0].put("key", "old").unwrap();
    for node in &cluster.nodes {
        wait_until("it has the key", || has(node, "key", "old"));
    }
    let leader = cluster.leader();
    (cluster, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

fn has(node: &Node, key: &str, value: &str) -> bool {
    node.get(key).is_ok_and(|found| found.as_deref() == Some(value))
}

/// Replaces the databases in the folder `to` by those in `from`.
fn copy_databases(from: &Path, to: &Path) {
    let databases = |folder: &Path| -> Vec<PathBuf> {
        let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
        files.filter(|path| path.file_name().unwrap().to_str().unwrap().contains(".db")).collect()
    };
    fs::create_dir_all(to).unwrap();
    databases(to).iter().for_each(|path| fs::remove_file(path).unwrap());
    for path in databases(from) {
        fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
    }
}

/// The leader and `rolled` confirm a write while `absent` is down. Then `rolled` is stopped, and
/// gets back its files from before the write.
fn roll_back(cluster: &mut Cluster, [leader, rolled, absent]: [usize; 3]) {
    let (dir, backup) =
        (cluster.nodes[rolled].dir.clone(), cluster.nodes[rolled].dir.with_extension("old"));
    assert!(cluster.nodes[rolled].stop());
    copy_databases(&dir, &backup);
    cluster.boot(rolled);
    cluster.leader();
    assert!(cluster.nodes[absent].stop());
    cluster.hand_over_to(leader);
    wait_until("two nodes confirm a write", || cluster.nodes[leader].put("key", "new").is_ok());
    wait_until("the leader has stored it", || has(&cluster.nodes[leader], "key", "new"));
    cluster.nodes[rolled].kill();
    copy_databases(&backup, &dir);
}

/// Waits until the node ends with a finding that contains `words`, and starts it again.
fn ends_and_stays_out(cluster: &mut Cluster, at: usize, words: &str) {
    assert_eq!(cluster.nodes[at].wait_for_end(), Some(1));
    cluster.boot(at);
    assert_excluded(&cluster.nodes[at], words);
}

fn assert_excluded(node: &Node, words: &str) {
    wait_until("it is excluded", || node.status().is_some_and(|it| it["state"] == "excluded"));
    let status = node.status().unwrap();
    assert!(status["finding"].as_str().unwrap().contains(words), "{status}");
    for failure in [node.get_stale("key").unwrap_err(), node.put("key", "never").unwrap_err()] {
        assert!(failure.message.contains(words), "{failure}");
        assert!(failure.hint.contains("pgraft member rejoin"), "{failure}");
    }
    assert!(std::net::TcpStream::connect(&node.address).is_err(), "it listens for other nodes");
}

fn rejoin(node: &Node, timeout_ms: &str) -> Result<Value, String> {
    let socket = node.socket();
    let socket = socket.to_str().unwrap();
    let output =
        pgraft(&["--socket", socket, "--json", "--timeout", timeout_ms, "member", "rejoin"])?;
    Ok(serde_json::from_str(&output).unwrap())
}

/// Repeats the command until it fails for this reason. Before, a member may not have answered.
fn assert_cannot_rejoin(node: &Node, words: &str) {
    wait_until(words, || rejoin(node, "4000").unwrap_err().contains(words));
}

/// Waits until the node is a voter with this id and its old name, and has the data.
fn assert_is_back(node: &Node, id: u64, value: &str) {
    wait_until("it has the data", || has(node, "key", value));
    wait_until("it is a voter with its old name", || {
        let Some(status) = node.status().filter(|it| it["node_id"] == id) else { return false };
        let mut members = status["members"].as_array().unwrap().iter();
        members.any(|one| one["id"] == id && one["name"] == *node.name && one["role"] == "voter")
    });
}

fn empty(cluster: &mut Cluster, at: usize) {
    cluster.nodes[at].kill();
    fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
}

#[test]
fn a_node_that_was_rolled_back_stays_out_until_it_joins_anew() {
    let (mut cluster, [leader, rolled, absent]) = three();
    roll_back(&mut cluster, [leader, rolled, absent]);
    cluster.boot(rolled);
    ends_and_stays_out(&mut cluster, rolled, "acknowledged entries were lost here");

    cluster.nodes[leader].kill();
    cluster.nodes[rolled].kill();
    cluster.boot(rolled);
    cluster.boot(absent);
    assert_excluded(&cluster.nodes[rolled], "acknowledged entries were lost here");
    wait_until("the node that is behind finds no majority", || {
        cluster.nodes[absent].log().contains("there is no leader")
    });
    assert_cannot_rejoin(&cluster.nodes[rolled], "no leader is known");
    assert!(!cluster.nodes[rolled].dir.join("old-1").exists());

    cluster.boot(leader);
    wait_until("the write is not lost", || has(&cluster.nodes[absent], "key", "new"));
    let node = &cluster.nodes[rolled];
    let mut section = Section::of(&page::read(PAGE), "Bring back an excluded server");
    section.replace("/var/lib/postgresql/pgraft", node.dir.to_str().unwrap());
    for _ in 0..3 {
        section.run(&mut shell_on(node));
    }
    assert_is_back(node, 4, "new");
    assert!(node.dir.join("old-1/raft.db").exists());
    assert!(rejoin(node, "1000").unwrap_err().contains("is not excluded"));
    cluster.nodes[rolled].kill();
    cluster.boot(rolled);
    assert_is_back(&cluster.nodes[rolled], 4, "new");
}

#[test]
fn the_old_leader_stops_and_keeps_the_writes_that_the_others_have_lost() {
    let (mut cluster, [leader, rolled, absent]) = three();
    roll_back(&mut cluster, [leader, rolled, absent]);
    cluster.nodes[leader].kill();
    cluster.boot(rolled);
    cluster.boot(absent);
    wait_until("the two go on", || cluster.nodes[absent].put("other", "key").is_ok());
    cluster.boot(leader);
    wait_until("the old leader notices it", || {
        assert!(!has(&cluster.nodes[leader], "key", "new"), "it answers with its own history");
        cluster.nodes[leader].log().contains("is excluded from now on")
    });
    ends_and_stays_out(&mut cluster, leader, "may have the only copy");

    let file = cluster.nodes[leader].dir.with_extension("snapshot");
    assert!(save(&cluster.nodes[leader], &file, &[]).unwrap_err().contains("--stale"));
    let saved = save(&cluster.nodes[leader], &file, &["--stale"]).unwrap();
    assert!(saved["kv_revision"].as_u64().unwrap() >= 3, "the lost write is in it: {saved}");
    rejoin(&cluster.nodes[leader], "30000").unwrap();
    assert_is_back(&cluster.nodes[leader], 4, "old");
}

#[test]
fn two_emptied_nodes_stay_refused_when_the_third_stops() {
    let (mut cluster, [leader, first, second]) = three();
    for at in [first, second] {
        empty(&mut cluster, at);
    }
    for at in [first, second] {
        cluster.boot(at);
        assert_eq!(cluster.nodes[at].wait_for_end(), Some(1));
    }
    assert!(cluster.nodes[leader].stop());
    for at in [first, second] {
        cluster.boot(at);
        assert_excluded(&cluster.nodes[at], "refuses connections from this node");
    }
}

/// From the second time on, the id in its settings belongs to a member that was removed.
#[test]
fn a_node_can_be_rebuilt_again_and_again_with_the_same_settings() {
    let (mut cluster, [_, at, _]) = three();
    for id in [4, 5] {
        empty(&mut cluster, at);
        cluster.boot(at);
        ends_and_stays_out(&mut cluster, at, "refuses connections from this node");
        assert_eq!(rejoin(&cluster.nodes[at], "30000").unwrap()["id"], id);
        assert_is_back(&cluster.nodes[at], id, "old");
    }
    // With `initial_cluster_state = existing`, it waits instead of ending.
    empty(&mut cluster, at);
    cluster.boot_existing(at);
    wait_until("it is not admitted", || cluster.nodes[at].log().contains("cannot join yet"));
    wait_until("it joins anew", || rejoin(&cluster.nodes[at], "30000").is_ok());
    assert_is_back(&cluster.nodes[at], 6, "old");
}

#[test]
fn a_damaged_log_keeps_the_node_out_but_its_data_can_be_saved() {
    let (mut cluster, [_, at, _]) = three();
    assert!(cluster.nodes[at].stop());
    fs::write(cluster.nodes[at].dir.join("raft.db"), [0xff; 8192]).unwrap();
    cluster.boot(at);
    ends_and_stays_out(&mut cluster, at, "raft.db is damaged");
    let file = cluster.nodes[at].dir.with_extension("snapshot");
    assert_eq!(save(&cluster.nodes[at], &file, &["--stale"]).unwrap()["kv_revision"], 2);
    rejoin(&cluster.nodes[at], "30000").unwrap();
    assert_is_back(&cluster.nodes[at], 4, "old");
}

#[test]
fn a_copy_replaces_its_original_only_when_that_is_down() {
    let (mut cluster, [leader, at, _]) = three();
    assert!(cluster.nodes[at].stop());
    let copy = cluster.copy_of(at);
    cluster.boot(at);
    cluster.converge();
    for other in (0..3).filter(|other| *other != at) {
        wait_until("the others reach the original", || {
            cluster.nodes[other].status().is_some_and(|it| it["members"][at]["connected"] == true)
        });
    }
    cluster.boot(copy);
    assert_eq!(cluster.nodes[copy].wait_for_end(), Some(1));
    cluster.boot(copy);
    assert_cannot_rejoin(&cluster.nodes[copy], "is running at");
    assert_eq!(cluster.nodes[leader].role_of(at as u64 + 1).as_deref(), Some("voter"));

    cluster.nodes[at].kill();
    rejoin(&cluster.nodes[copy], "30000").unwrap();
    assert_is_back(&cluster.nodes[copy], 4, "old");
    cluster.nodes[copy].kill();
    cluster.boot(copy);
    assert_is_back(&cluster.nodes[copy], 4, "old");
}

#[test]
fn a_removed_node_returns_only_after_it_was_added_again() {
    let (mut cluster, [leader, at, _]) = three();
    cluster.nodes[leader].change(&Command::Remove { id: at as u64 + 1 }).unwrap();
    assert_eq!(cluster.nodes[at].wait_for_end(), Some(3));
    fs::write(cluster.nodes[at].dir.join("rejoin"), "").unwrap();
    cluster.boot(at);
    let Node { name, address, .. } = &cluster.nodes[at];
    wait_until("it is not admitted", || cluster.nodes[at].log().contains("is not a member; run"));
    let add = Command::Add { id: 0, name: name.clone(), address: address.clone() };
    cluster.nodes[leader].change(&add).unwrap();
    assert_is_back(&cluster.nodes[at], 4, "old");
    assert!(!cluster.nodes[at].dir.join("rejoin").exists());
}
