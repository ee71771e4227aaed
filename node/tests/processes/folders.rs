//! Runs `pgraft node` in unusual data directories.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use crate::cluster::Cluster;

fn pgraft(cluster: &Cluster, folder: &Path, words: &str) {
    let node = &cluster.nodes[0];
    let mut command = Command::new(&node.program);
    command.env("PGRAFT_SOCKET", node.socket()).env("PGRAFT_DATA_DIR", &node.dir);
    pgraft_servers::run(command.args(words.split(' ')).current_dir(folder)).unwrap();
}

#[test]
fn a_path_may_be_long_and_need_not_be_text() {
    let mut cluster = Cluster::assemble(1, &[]);
    let home = cluster.nodes[0].dir.parent().unwrap().to_owned();
    let long = home.join(vec!["x".repeat(250); 12].join("/"));
    fs::create_dir_all(&long).unwrap();
    cluster.nodes[0].dir = long.join(OsStr::from_bytes(b"a \xff\n"));
    cluster.boot(0);
    cluster.leader();
    cluster.nodes[0].put("key", "value").unwrap();
    cluster.nodes[0].kill();
    cluster.boot(0);
    cluster.leader();
    assert_eq!(fs::metadata(cluster.nodes[0].dir.join("raft.db")).unwrap().mode() & 0o027, 0);
    pgraft(&cluster, &home, "bench get --clients 1 --seconds 1");
    pgraft(&cluster, &home, "snapshot save file");
    cluster.nodes[0].kill();

    cluster.nodes[0].dir = long.join("restored");
    let members = &cluster.members;
    pgraft(
        &cluster,
        &home,
        &format!("snapshot restore file --name node1 --initial-cluster {members}"),
    );
    assert_eq!(fs::metadata(cluster.nodes[0].dir.join("raft.db")).unwrap().mode() & 0o027, 0);
    cluster.boot(0);
    cluster.leader();
    assert_eq!(cluster.nodes[0].get("key").unwrap().as_deref(), Some("value"));
}

#[test]
fn inside_a_postgresql_server_the_socket_has_a_name_that_pg_rewind_skips() {
    let mut cluster = Cluster::assemble(1, &[]);
    let dir = cluster.nodes[0].dir.clone();
    fs::create_dir(dir.with_file_name("global")).unwrap();
    fs::write(dir.with_file_name("global/pg_control"), "").unwrap();
    fs::create_dir(&dir).unwrap();
    drop(std::os::unix::net::UnixListener::bind(cluster.nodes[0].socket()).unwrap());
    cluster.boot(0);
    cluster.leader();
    cluster.nodes[0].put("key", "value").unwrap();
    assert!(dir.join("pgsql_tmp.sock").exists() && !cluster.nodes[0].socket().exists());
    assert!(cluster.nodes[0].log().contains("inside the data directory of PostgreSQL"));
}
