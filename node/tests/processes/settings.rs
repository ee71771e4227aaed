//! Runs `pgraft` with settings, files and quotes as people type them.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::cluster::Cluster;

fn pgraft(folder: &Path, arguments: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgraft"));
    command.env("PGRAFT_SOCKET", "node1/pgraft.sock").current_dir(folder);
    pgraft_servers::run(command.args(arguments)).unwrap();
}

#[test]
fn a_node_runs_with_settings_as_people_type_them() {
    let flags = ["--config", "{dir}.toml", "--heartbeat-interval", "0.3s", "--log-level", "INFO"];
    let mut cluster = Cluster::assemble(1, &flags);
    let home = cluster.nodes[0].dir.parent().unwrap().to_owned();
    let save_on_windows = |name: &str, text: &str| {
        let text = format!("\u{feff}{}", text.trim_end().replace('\n', "\r\n"));
        fs::write(home.join(name), text).unwrap();
    };
    let edit = |name: &str| save_on_windows(name, &fs::read_to_string(home.join(name)).unwrap());
    pgraft(&home, &["cert", "init", "."]);
    ["ca.crt", "ca.key"].into_iter().for_each(edit);
    pgraft(&home, &["cert", "issue", ".", "--name", "node1"]);
    ["node1.crt", "node1.key"].into_iter().for_each(edit);
    let folder = home.display();
    // The heartbeat interval is too long for the default of the election timeout.
    let settings = format!(
        "Election_Timeout = '1.5 s'\nquota_backend_bytes = '2GB'\nclient_address = ''\n\
         auto_compaction_retention = 1000\nauto_compaction_mode = 'Revision'\n\
         read_consistency = 'Stale'\nallow_unencrypted = 'off'\ncert_file = '{folder}/node1.crt'\n\
         key_file = '{folder}/node1.key'\ntrusted_ca_file = '{folder}/ca.crt'"
    );
    save_on_windows("node1.toml", &settings);
    cluster.members = format!(",node1=HTTP://{},", cluster.nodes[0].address);
    cluster.nodes[0].address = cluster.nodes[0].address.replace("127.0.0.1", "*");
    cluster.boot(0);
    cluster.leader();
    assert_eq!(cluster.nodes[0].status().unwrap()["node_id"], 1);

    let (compare, put) = (r#"version("a key") = "0""#, r#"put 'a key' "one\ttwo""#);
    pgraft(&home, &["kv", "txn", "--compare", compare, "--then", put]);
    assert_eq!(cluster.nodes[0].get("a key").unwrap().as_deref(), Some("one\ttwo"));
}
