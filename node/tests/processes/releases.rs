//! Opens the data of each release, and looks for its commands and flags. See releases/README.md.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use rusqlite::Connection;
use rusqlite::types::Value;

use crate::cluster::{Cluster, Node, free_ports, wait_until};
use crate::commands::{assert_fails, output};

const PROGRAM: &str = env!("CARGO_BIN_EXE_pgraft");

/// The files with this name of all releases that have one.
fn recorded(name: &str) -> Vec<PathBuf> {
    let releases = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../releases")).unwrap();
    let files = releases.map(|release| release.unwrap().path().join(name));
    let files: Vec<PathBuf> = files.filter(|file| file.exists()).collect();
    assert!(!files.is_empty(), "no release has {name}");
    files
}

/// Returns the output of a program, or its errors if it failed.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn pgraft(program: impl AsRef<Path>, node: &Node) -> Command {
    let mut command = Command::new(program.as_ref());
    command.env("PGRAFT_SOCKET", node.socket()).env("PGRAFT_TIMEOUT", "60000");
    command
}

/// Unpacks an archive beside the folders of the nodes. Returns its commands with their output.
fn unpack(archive: &Path, cluster: &Cluster) -> Vec<(Vec<String>, String)> {
    println!("{}", archive.display());
    let home = cluster.nodes[0].dir.parent().unwrap();
    let mut tar = Command::new("tar");
    run(tar.args(["--extract", "--no-same-owner", "--file"]).arg(archive).current_dir(home))
        .unwrap();
    serde_json::from_slice(&fs::read(home.join("expected.json")).unwrap()).unwrap()
}

fn assert_answers(node: &Node, expected: &[(Vec<String>, String)]) {
    wait_until("the node answers", || node.get("absent").is_ok());
    for (words, output) in expected {
        assert_eq!(&run(pgraft(PROGRAM, node).args(words)).unwrap(), output, "{words:?}");
    }
}

#[test]
fn the_data_directories_of_each_release_open() {
    for archive in recorded("nodes.tar.xz") {
        let mut cluster = Cluster::assemble(3, &["--client-address="]);
        let expected = unpack(&archive, &cluster);
        // The addresses are part of the stored data.
        let addresses = [1, 2, 3].map(|number| format!("127.0.0.1:2710{number}"));
        wait_until("the ports 27101 to 27103 are free", || {
            addresses.iter().all(|address| TcpListener::bind(address).is_ok())
        });
        let mut members = Vec::new();
        for (node, address) in cluster.nodes.iter_mut().zip(addresses) {
            members.push(format!("{}={address}", node.name));
            node.address = address;
        }
        cluster.members = members.join(",");
        (0..3).for_each(|at| cluster.boot(at));
        cluster.nodes.iter().for_each(|node| assert_answers(node, &expected));
        cluster.nodes[0].put("later", "yes").unwrap();
        assert_eq!(cluster.nodes[2].get("later").unwrap().as_deref(), Some("yes"));

        // The program does not contain the modules of the first release.
        if archive.ends_with("92ad055/nodes.tar.xz") {
            continue;
        }
        // Its settings now give another genesis, with which two such nodes could found a cluster.
        cluster.nodes[2].kill();
        fs::remove_dir_all(&cluster.nodes[2].dir).unwrap();
        cluster.boot(2);
        wait_until("a founder without files is excluded", || {
            cluster.nodes[2].dir.join("excluded").exists()
        });
    }
}

#[test]
fn the_snapshot_of_each_release_is_restored_with_its_users() {
    let mut restored = 0;
    for archive in recorded("nodes.tar.xz") {
        let clients = format!("127.0.0.1:{}", free_ports(1)[0]);
        let mut cluster = Cluster::assemble(1, &["--client-address", &clients]);
        let mut expected = unpack(&archive, &cluster);
        let snapshot = cluster.nodes[0].dir.with_file_name("snapshot");
        if !snapshot.exists() {
            continue;
        }
        cluster.nodes[0].dir.set_file_name("restored");
        let mut restore = Command::new(PROGRAM);
        restore.args(["snapshot", "restore", "--name=node1", "--initial-cluster"]);
        run(restore
            .arg(&cluster.members)
            .arg(snapshot)
            .env("PGRAFT_DATA_DIR", &cluster.nodes[0].dir))
        .unwrap();
        cluster.boot(0);
        // A restored cluster need not have the history of its keys.
        expected.retain(|(words, _)| !words.iter().any(|word| word == "--revision"));
        assert_answers(&cluster.nodes[0], &expected);
        let get = |user: &[&str]| {
            let mut etcdctl = Command::new("etcdctl");
            etcdctl.args(["--command-timeout=60s", "--dial-timeout=60s", "--endpoints", &clients]);
            run(etcdctl.args(user).args(["get", "a"]))
        };
        assert_eq!(get(&["--user=root:secret"]).unwrap(), "a\nnew\n");
        assert!(get(&[]).unwrap_err().contains("user name is empty"));
        restored += 1;
    }
    assert!(restored > 0);
}

#[test]
fn the_typescript_module_of_each_release_runs() {
    for archive in recorded("typescript.tar.xz") {
        let mut cluster = Cluster::assemble(1, &["--client-address="]);
        cluster.boot(0);
        let node = &cluster.nodes[0];
        let home = node.dir.parent().unwrap();
        run(Command::new("tar").arg("-xof").arg(archive).current_dir(home)).unwrap();
        wait_until("the node answers", || node.get("absent").is_ok());
        let machine = |words: &str| {
            let mut command = pgraft(PROGRAM, node);
            // The node compiles QuickJS, with a low priority.
            command.args(["--timeout=600000", "machine"]).args(words.split(' '));
            run(command.current_dir(home))
        };
        machine("install stock stock.wasm").unwrap();
        machine(r#"call stock {"put":{"what":"apples","amount":3}}"#).unwrap();
        let refusal = machine(r#"call stock {"take":{"what":"apples","amount":4}}"#).unwrap_err();
        assert!(refusal.contains("there is not so much"), "{refusal}");
        assert_eq!(machine(r#"query stock {"get":"apples"}"#).unwrap().trim(), "3");
        assert!(machine("rows stock").unwrap().contains(r#""amount":3,"changed":"2"#));
    }
}

/// `pgraft machine new` and its siblings need the program pgraft-check beside `pgraft`.
#[test]
fn every_released_command_has_its_flags_and_variables() {
    for file in recorded("flags.txt") {
        for line in fs::read_to_string(file).unwrap().lines() {
            let is_command = |word: &&str| word.starts_with(|c: char| c.is_ascii_lowercase());
            let (command, flags): (Vec<_>, Vec<_>) = line.split(' ').skip(1).partition(is_command);
            let help = run(Command::new(PROGRAM).args(&command).arg("--help")).unwrap();
            // Descriptions can name flags, too.
            let defined = help.lines().filter(|line| line.trim_start().starts_with('-'));
            let defined = defined.flat_map(|line| line.split_whitespace().take(2));
            let defined: Vec<&str> = defined.map(|word| word.split('[').next().unwrap()).collect();
            for flag in flags {
                let exists = defined.contains(&flag) || help.contains(&format!("[env: {flag}="));
                assert!(exists, "{command:?} has lost {flag}");
            }
        }
    }
    // A flag that pgraft does not know needs no value.
    for file in recorded("etcd-flags.txt") {
        for flag in fs::read_to_string(file).unwrap().lines() {
            let refusal = run(Command::new(PROGRAM).args(["etcd", "--version=true", flag]));
            assert!(refusal.is_err_and(|text| text.contains("needs a value")), "{flag} is lost");
        }
    }
}

/// Starts three nodes of the last release, and also returns its program.
fn cluster_of_the_release() -> (Cluster, PathBuf) {
    let old = PathBuf::from(std::env::var_os("PGRAFT_RELEASE").unwrap()).join("pgraft");
    let mut cluster = Cluster::assemble(3, &["--client-address="]);
    for at in 0..3 {
        cluster.nodes[at].program.clone_from(&old);
        cluster.boot(at);
    }
    cluster.leader();
    (cluster, old)
}

fn restart_with(cluster: &mut Cluster, at: usize, program: impl Into<PathBuf>) {
    assert!(cluster.nodes[at].stop());
    cluster.nodes[at].program = program.into();
    cluster.boot(at);
    wait_until("the node answers", || cluster.nodes[at].get("absent").is_ok());
}

#[test]
#[ignore = "needs the programs of the last release; scripts/test upgrade runs it"]
fn rolling_upgrade_of_nodes() {
    let (mut cluster, old) = cluster_of_the_release();
    let mut written = Vec::new();
    for upgraded in 0..3 {
        restart_with(&mut cluster, upgraded, PROGRAM);
        // Each version leads once, and each program talks to nodes of both versions.
        for leader in [0, 2] {
            cluster.hand_over_to(leader);
            for node in &cluster.nodes {
                wait_until("the node answers", || node.get("absent").is_ok());
                for program in [&old, Path::new(PROGRAM)] {
                    let key = format!("key{}", written.len());
                    run(pgraft(program, node).args(["kv", "put", &key, "value"])).unwrap();
                    run(pgraft(program, node).arg("status")).unwrap();
                    run(pgraft(program, node).args(["member", "list"])).unwrap();
                    written.push(key);
                }
            }
        }
    }
    for node in &cluster.nodes {
        assert!(written.iter().all(|key| node.get(key).unwrap().is_some()), "{}", node.name);
    }
}

/// Makes the node the leader and writes a key there. Each node must then have all `written` keys.
fn lead_and_write(cluster: &Cluster, at: usize, written: &mut Vec<String>) {
    cluster.hand_over_to(at);
    let key = format!("key{}", written.len());
    wait_until("the key is written", || cluster.nodes[at].put(&key, &key).is_ok());
    written.push(key);
    for node in &cluster.nodes {
        wait_until("the node answers", || node.get("absent").is_ok());
        for key in &*written {
            assert_eq!(node.get_stale(key).unwrap().as_ref(), Some(key), "{}", node.name);
        }
    }
}

#[test]
#[ignore = "needs the programs of the last release; scripts/test upgrade runs it"]
fn rolling_upgrade_of_nodes_has_a_way_back() {
    const NO_RETURN: &str = "machine upgrade membership --force";
    let (mut cluster, old) = cluster_of_the_release();
    let (new, mut written) = (PathBuf::from(PROGRAM), Vec::new());
    for (at, program) in [(0, &new), (1, &new), (0, &old), (0, &new), (2, &new), (2, &old)] {
        restart_with(&mut cluster, at, program);
        lead_and_write(&cluster, at, &mut written);
    }
    // A node that has returned counts as old, also while it is stopped.
    lead_and_write(&cluster, 0, &mut written);
    assert_fails(&cluster.nodes[0], NO_RETURN, 1, "node3 runs an earlier release");
    cluster.nodes[2].kill();
    assert_fails(&cluster.nodes[0], NO_RETURN, 1, "node3 does not answer");
    cluster.nodes[2].program.clone_from(&new);
    cluster.boot(2);
    lead_and_write(&cluster, 0, &mut written);
    assert!(!output(&cluster.nodes[0], "machine list").contains("1.3.0"));
    output(&cluster.nodes[0], NO_RETURN);
    assert!(output(&cluster.nodes[0], "machine list").contains("1.3.0"));

    // Afterwards the old program refuses the folder, and changes no row of either database.
    lead_and_write(&cluster, 0, &mut written);
    assert!(cluster.nodes[2].stop());
    let folder = cluster.nodes[2].dir.clone();
    let contents = || ["raft.db", "state-0.db"].map(|name| stored_values(&folder, name));
    let before = contents();
    cluster.nodes[2].program = old;
    cluster.boot(2);
    assert_ne!(cluster.nodes[2].wait_for_end(), Some(0));
    assert!(cluster.nodes[2].log().contains("has format version 3"));
    assert!(contents() == before, "the old program has changed a database");
    cluster.nodes[2].program = new;
    cluster.boot(2);
    lead_and_write(&cluster, 2, &mut written);
    assert!(cluster.nodes[2].stop());
    let has_changed = contents().iter().zip(&before).all(|(now, before)| now != before);
    assert!(has_changed, "the comparison misses a write");
}

/// The version, the schema and all rows of a database, read from a copy. Its bytes cannot be
/// compared, because a node that opens it can move pages from the write-ahead log to the file.
fn stored_values(folder: &Path, database: &str) -> Vec<Value> {
    let copy = tempfile::tempdir().unwrap();
    for name in [database.to_owned(), format!("{database}-wal")] {
        fs::copy(folder.join(&name), copy.path().join(&name)).unwrap();
    }
    let connection = Connection::open(copy.path().join(database)).unwrap();
    let mut schema = connection.prepare("SELECT name FROM pragma_table_list").unwrap();
    let tables = schema.query_map([], |row| row.get::<_, String>(0)).unwrap().map(Result::unwrap);
    let mut values = Vec::new();
    for table in tables.chain(["pragma_user_version".to_owned()]) {
        let mut statement = connection.prepare(&format!("SELECT * FROM {table}")).unwrap();
        let (columns, mut rows) = (statement.column_count(), statement.query([]).unwrap());
        while let Some(row) = rows.next().unwrap() {
            values.extend((0..columns).map(|column| row.get_unwrap::<_, Value>(column)));
        }
    }
    values
}
