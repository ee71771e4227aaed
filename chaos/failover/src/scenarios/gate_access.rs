//! The scenario for access to the gate, the proxy in `pgraft run` that carries all replication.
//! Only a server of the cluster may have a connection to it, and only while it is a member with a
//! trusted certificate.
//!
//! In the code, `a` is the primary at the start, and `b` and `c` are its standbys.

use std::fs;
use std::path::Path;
use std::process::Command;

use pgraft_servers::network::{PORT, host};
use pgraft_servers::{Process, run};
use serde_json::json;

use super::planned::replace_authority;
use super::{bootstrap_three, require, require_any_of, tools};
use crate::cluster::Cluster;
use crate::testbed::at;

/// Asks a gate for a session, with the certificate for `from` in `folder`. Returns the program that
/// holds the connection, and the reply.
fn connect_to_gate(
    cluster: &mut Cluster<'_>,
    from: u64,
    to: u64,
    folder: &Path,
) -> Result<(Process, String), String> {
    // A connection begins with one line of JSON. It must match the database's system identifier and
    // the epoch (the number of the primary's appointment), which Raft's state machine stores. The
    // purpose `tool` asks for a session as for a rewind or a base backup.
    let machine = cluster.machine_state(to);
    let hello = json!({
        "version": 1, "system": machine["system"], "major": cluster.testbed.installation.major,
        "from": cluster.status_of(from).id, "to": cluster.status_of(to).id,
        "purpose": {"tool": {"epoch": machine["epoch"], "parameters": {}}},
    });
    let input = tools::write(cluster, "hello", &format!("{hello}\n"))?;
    // The gate listens one port above Raft. `-quiet` keeps the connection after the input ends.
    let line = format!(
        "exec openssl s_client -quiet -connect {}:{} -cert n{from}.crt -key n{from}.key < {input}",
        host(to),
        PORT + 1
    );
    let log = folder.join(format!("n{from}.log"));
    let process = Process::start(Command::new("sh").args(["-c", &line]).current_dir(folder), &log);
    let process = process.map_err(at(&log))?;
    let reply = cluster.wait_for("the gate replies", |_| {
        let text = String::from_utf8_lossy(&fs::read(&log).ok()?).into_owned();
        // The reply is a JSON string or object, among the messages of openssl.
        text.lines().find(|line| line.starts_with(['"', '{'])).map(str::to_owned)
    })?;
    Ok((process, reply))
}

/// The gate must refuse a client's certificate that has a server's name. It must end an accepted
/// session when its server is removed, or when its certificate authority is no longer trusted.
pub(super) fn certificates(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if tools::find_or_skip(cluster, ["openssl"]).is_none() {
        return Ok(());
    }
    let [a, b, c] = bootstrap_three(cluster)?;
    let servers = cluster.folder.join("ca");
    let clients = cluster.folder.join("clients");
    cluster.testbed.installation.folder(&clients);
    for name in ["ca.crt", "ca.key"] {
        cluster.testbed.installation.copy(&servers.join(name), &clients);
    }
    let issue = ["cert", "issue", "--client", "--name", &format!("n{b}")];
    run(cluster.testbed.command("pgraft").args(issue).arg(&clients))?;
    let (client, refusal) = connect_to_gate(cluster, b, a, &clients)?;
    require_any_of(&refusal, &["but for the client"])?;
    drop(client);

    // `stolen` stands for a thief of `b`'s key. openssl exits when the gate ends its session.
    let (mut stolen, first) = connect_to_gate(cluster, b, a, &servers)?;
    let (mut removed, second) = connect_to_gate(cluster, c, a, &servers)?;
    [first, second].iter().try_for_each(|reply| require_any_of(reply, &["accepted"]))?;
    cluster.kill_and_forget(c);
    cluster
        .wait_until("the removal", |it| it.pgraft(a, &format!("failover remove n{c}")).is_ok())?;
    cluster.wait_for("the session of the removed server ends", |_| removed.status())?;
    // The closure runs while the servers still trust both the old and the new authority.
    replace_authority(cluster, |_| require(!stolen.has_ended(), "a valid session has ended"))?;
    cluster.wait_for("the session of the old authority ends", |_| stolen.status()).map(drop)
}
