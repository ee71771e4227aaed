//! Tests of `pgraft snapshot`: it saves the data of a running cluster in a file, and a new cluster
//! begins with them.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft_kv::{HistoryRequest, Query, Reply};
use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, Op};
use serde_json::Value;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, wait_until};
use crate::machines;

/// Runs `pgraft` with these arguments. Returns its output, as an error if it failed.
pub(crate) fn pgraft(arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_pgraft")).args(arguments).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

pub(crate) fn save(node: &Node, file: &Path, flags: &[&str]) -> Result<Value, String> {
    let (socket, file) = (node.socket(), file.to_str().unwrap().to_owned());
    let mut arguments = vec!["--socket", socket.to_str().unwrap(), "--json", "snapshot", "save"];
    arguments.push(&file);
    arguments.extend(flags);
    pgraft(&arguments).map(|output| serde_json::from_str(&output).unwrap())
}

/// Creates the data directory of a node from a snapshot.
pub(crate) fn restore(cluster: &Cluster, at: usize, file: &Path) -> Result<String, String> {
    let Node { name, dir, .. } = &cluster.nodes[at];
    let (file, dir) = (file.to_str().unwrap(), dir.to_str().unwrap());
    let members = &cluster.members;
    pgraft(&[
        "snapshot",
        "restore",
        file,
        "--name",
        name,
        "--initial-cluster",
        members,
        "--data-dir",
        dir,
    ])
}

fn folder_of(cluster: &Cluster) -> PathBuf {
    cluster.nodes[0].dir.parent().unwrap().to_owned()
}

fn names_in(folder: &Path) -> Vec<String> {
    let files = std::fs::read_dir(folder).unwrap();
    let mut names: Vec<String> =
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// The new cluster has the names and addresses of the old one, of which one member still runs.
#[test]
fn a_new_cluster_has_the_data_of_a_snapshot_and_refuses_old_members() {
    let mut cluster = Cluster::start(3);
    let file = folder_of(&cluster).join("saved");
    let counter = pgraft_test_modules::test_module("counter").component;
    machines::install(&cluster.nodes[0].socket(), "mine", counter, false).unwrap();
    machines::call(&cluster.nodes[0].socket(), "mine", "apples").unwrap();
    cluster.nodes[0].put("key", "saved").unwrap();
    let saved = save(&cluster.nodes[1], &file, &[]).unwrap();
    let names: Vec<&Value> =
        saved["machines"].as_array().unwrap().iter().map(|machine| &machine["name"]).collect();
    assert_eq!(names, ["(pgraft)", "membership", "kv", "mine"]);
    assert_eq!(saved["kv_revision"], 2, "{saved}");
    cluster.nodes[0].put("key", "after the snapshot").unwrap();
    cluster.converge();

    for at in [0, 1] {
        cluster.nodes[at].kill();
        std::fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
        restore(&cluster, at, &file).unwrap();
        cluster.boot(at);
    }
    let restored = &cluster.nodes[0];
    wait_until("the new cluster has a leader", || restored.put("new", "yes").is_ok());
    assert_eq!(restored.get("key").unwrap().as_deref(), Some("saved"));
    let query = machines::query(&restored.socket(), "mine", "apples", false).unwrap();
    assert_eq!(query, 1_u64.to_le_bytes());

    let old = &cluster.nodes[2];
    wait_until("the old member notices that the others left its cluster", || {
        old.log().contains("peer refuses connections from this node")
    });
    wait_until("the old member no longer leads", || old.status().unwrap()["state"] != "leader");
    assert_eq!(old.get_stale("key").unwrap().as_deref(), Some("after the snapshot"));
    assert_eq!(old.get_stale("new").unwrap(), None);

    cluster.nodes[2].kill();
    std::fs::remove_dir_all(&cluster.nodes[2].dir).unwrap();
    restore(&cluster, 2, &file).unwrap();
    cluster.boot(2);
    wait_until("the third member has the data", || {
        cluster.nodes[2].get("new").is_ok_and(|value| value.as_deref() == Some("yes"))
    });
    assert_states_are_equal(&cluster);
}

/// The second restore uses the same file, which knows nothing of the first restored cluster.
#[test]
fn revisions_and_terms_never_go_back_after_a_restore() {
    let mut cluster = Cluster::start(1);
    let file = folder_of(&cluster).join("saved");
    cluster.nodes[0].put("key", "saved").unwrap();
    let saved_index =
        save(&cluster.nodes[0], &file, &[]).unwrap()["applied_index"].as_u64().unwrap();
    let ask = |node: &Node, query: Query| {
        let op = Op::Query { machine: "kv".to_owned(), payload: query.encode(), stale: false };
        match Client::connect(&node.socket(), WAIT_TIMEOUT).unwrap().ask(op).unwrap() {
            Answer::Outcome { outcome, .. } => outcome.map(|reply| Reply::decode(&reply).unwrap()),
            other => panic!("{other:?}"),
        }
    };
    let status = |node: &Node| match ask(node, Query::Status) {
        Ok(Reply::Status(status)) => status,
        other => panic!("{other:?}"),
    };
    let number = |node: &Node, name: &str| node.status().unwrap()[name].as_u64().unwrap();
    for _ in 0..2 {
        (0..20).for_each(|_| cluster.nodes[0].put("key", "lost").unwrap());
        let (revision, term) =
            (status(&cluster.nodes[0]).revision, number(&cluster.nodes[0], "term"));
        cluster.nodes[0].kill();
        std::fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
        restore(&cluster, 0, &file).unwrap();
        cluster.boot(0);
        cluster.leader();

        let node = &cluster.nodes[0];
        assert!(status(node).revision > revision, "before the first write");
        assert!(number(node, "term") > term);
        assert!(number(node, "applied_index") > saved_index + 1_000_000_000);
        assert_eq!(node.get("key").unwrap().as_deref(), Some("saved"));
        let since = |start_revision| {
            let (key, range_end) = (vec![0], vec![0]);
            ask(node, Query::History(HistoryRequest { key, range_end, start_revision }))
        };
        let refused = since(revision + 1).unwrap_err();
        assert!(refused.message.contains("compacted"), "a watcher must read again: {refused}");
        wait_until("the old history is deleted", || !status(node).compacting);
        let first = status(node).compact_revision;
        node.put("new", "key").unwrap();
        let Ok(Reply::History(history)) = since(first) else { panic!("no history") };
        let keys: Vec<&[u8]> = history.events.iter().map(|event| &event.kv.key[..]).collect();
        assert_eq!((keys, status(node).keys), (vec![&b"new"[..]], 2));
    }
}

#[test]
fn numbers_of_events_never_go_back_after_a_restore() {
    let mut cluster = Cluster::start(1);
    let (file, socket) = (folder_of(&cluster).join("saved"), cluster.nodes[0].socket());
    let counter = include_bytes!("../../../statemachines/test-modules/built/example-counter.wasm");
    machines::install(&socket, "mine", counter, false).unwrap();
    save(&cluster.nodes[0], &file, &[]).unwrap();
    let number_of_a_new_event = || {
        machines::call(&socket, "mine", r#"{"add":"apples"}"#).unwrap();
        let op = Op::Events { machine: "mine".to_owned(), since: 0, limit: 100 };
        match Client::connect(&socket, WAIT_TIMEOUT).unwrap().ask(op).unwrap() {
            Answer::Events(events) => events.last().unwrap().number,
            other => panic!("{other:?}"),
        }
    };
    let before = number_of_a_new_event();
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    restore(&cluster, 0, &file).unwrap();
    cluster.boot(0);
    cluster.leader();
    assert!(number_of_a_new_event() > before);
}

/// Compares the snapshots of all nodes, which contain all rows.
fn assert_states_are_equal(cluster: &Cluster) {
    let file = |at: usize| folder_of(cluster).join(format!("state{at}"));
    wait_until("the nodes save at the same index", || {
        let save = |at| save(&cluster.nodes[at], &file(at), &["--overwrite"]).unwrap();
        let indexes = [0, 1, 2].map(|at| save(at)["applied_index"].clone());
        indexes.iter().all(|index| *index == indexes[0])
    });
    let first = std::fs::read(file(0)).unwrap();
    assert!((1..3).all(|at| std::fs::read(file(at)).unwrap() == first), "the states differ");
}

#[test]
fn a_node_without_a_majority_saves_only_what_it_has() {
    let mut cluster = Cluster::start(3);
    let file = folder_of(&cluster).join("saved");
    cluster.nodes[0].put("key", "value").unwrap();
    cluster.converge();
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let refused = save(&cluster.nodes[0], &file, &["--timeout", "1000"]).unwrap_err();
    assert!(refused.contains("--stale"), "{refused}");
    assert!(!file.exists());
    let saved = save(&cluster.nodes[0], &file, &["--stale"]).unwrap();
    assert_eq!(saved["kv_revision"], 2);
}

/// The directory can be a mount point, which cannot be replaced.
#[test]
fn a_restore_keeps_an_empty_data_directory() {
    let mut cluster = Cluster::start(1);
    let file = folder_of(&cluster).join("saved");
    cluster.nodes[0].put("key", "value").unwrap();
    save(&cluster.nodes[0], &file, &[]).unwrap();
    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].dir.clone();
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::create_dir_all(dir.join("lost+found")).unwrap();
    let inode = dir.metadata().unwrap().ino();
    restore(&cluster, 0, &file).unwrap();
    assert_eq!(dir.metadata().unwrap().ino(), inode);
    let names = names_in(&dir);
    assert!(!names.iter().any(|name| name.starts_with("pgraft-restore-")), "{names:?}");
    cluster.boot(0);
    cluster.leader();
    assert_eq!(cluster.nodes[0].get("key").unwrap().as_deref(), Some("value"));
}

#[test]
fn invalid_input_is_refused_and_leaves_no_files() {
    let mut cluster = Cluster::start(1);
    let folder = folder_of(&cluster);
    let file = folder.join("saved");
    cluster.nodes[0].put("key", "value").unwrap();
    save(&cluster.nodes[0], &file, &[]).unwrap();
    let refused = save(&cluster.nodes[0], &file, &[]).unwrap_err();
    assert!(refused.contains("add --overwrite"), "{refused}");
    let refused = restore(&cluster, 0, &file).unwrap_err();
    assert!(refused.contains("is not empty"), "{refused}");
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();

    let good = std::fs::read(&file).unwrap();
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    let bad: [(&str, &[u8]); 4] = [
        ("the end is missing", &good[..good.len() - 10]),
        ("checksum differs", &flipped),
        ("is not a snapshot", b"key,value\n"),
        ("is not a snapshot", b""),
    ];
    let before = names_in(&folder);
    for (why, bytes) in bad {
        std::fs::write(&file, bytes).unwrap();
        for refused in
            [pgraft(&["snapshot", "verify", file.to_str().unwrap()]), restore(&cluster, 0, &file)]
        {
            let refused = refused.unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
        assert_eq!(names_in(&folder), before);
    }
    std::fs::write(&file, &good).unwrap();
    let members = std::mem::replace(&mut cluster.members, "other=127.0.0.1:1".to_owned());
    let refused = restore(&cluster, 0, &file).unwrap_err();
    assert!(refused.contains("is not in initial_cluster"), "{refused}");
    assert_eq!(names_in(&folder), before);
    cluster.members = members;
    restore(&cluster, 0, &file).unwrap();
    cluster.boot(0);
    cluster.leader();
    assert_eq!(cluster.nodes[0].get("key").unwrap().as_deref(), Some("value"));
}
