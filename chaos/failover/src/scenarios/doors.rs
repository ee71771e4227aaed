//! Only a server of the cluster has a connection to a gate, and only while it is one.

use std::fs;
use std::path::Path;
use std::process::Command;

use pgraft_servers::network::{PORT, host};
use pgraft_servers::{Process, run};
use serde_json::json;

use super::planned::replace_authority;
use super::{begin_three, require, require_words, tools};
use crate::cluster::Cluster;
use crate::site::at;

/// Asks a gate for a session, with the certificate for `from` in `folder`. Returns the program that
/// holds the connection, and the reply.
fn call(
    cluster: &mut Cluster<'_>,
    from: u64,
    to: u64,
    folder: &Path,
) -> Result<(Process, String), String> {
    let machine = cluster.machine(to);
    let hello = json!({
        "version": 1, "system": machine["system"], "major": cluster.site.installation.major,
        "from": cluster.own(from).id, "to": cluster.own(to).id,
        "purpose": {"tool": {"epoch": machine["epoch"], "parameters": {}}},
    });
    let input = tools::write(cluster, "hello", &format!("{hello}\n"))?;
    let line = format!(
        "exec openssl s_client -quiet -connect {}:{} -cert n{from}.crt -key n{from}.key < {input}",
        host(to),
        PORT + 1
    );
    let log = folder.join(format!("n{from}.log"));
    let process = Process::start(Command::new("sh").args(["-c", &line]).current_dir(folder), &log);
    let process = process.map_err(at(&log))?;
    let reply = cluster.wait("the gate replies", |_| {
        let text = String::from_utf8_lossy(&fs::read(&log).ok()?).into_owned();
        text.lines().find(|line| line.starts_with(['"', '{'])).map(str::to_owned)
    })?;
    Ok((process, reply))
}

pub(super) fn certificates(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if tools::find(cluster, ["openssl"]).is_none() {
        return Ok(());
    }
    let [a, b, c] = begin_three(cluster)?;
    let (servers, clients) = (cluster.folder.join("ca"), cluster.folder.join("clients"));
    cluster.site.installation.folder(&clients);
    for name in ["ca.crt", "ca.key"] {
        cluster.site.installation.copy(&servers.join(name), &clients);
    }
    let issue = ["cert", "issue", "--client", "--name", &format!("n{b}")];
    run(cluster.site.command("pgraft").args(issue).arg(&clients))?;
    require_words(&call(cluster, b, a, &clients)?.1, &["but for the client"])?;

    let (mut stolen, first) = call(cluster, b, a, &servers)?;
    let (mut removed, second) = call(cluster, c, a, &servers)?;
    [first, second].iter().try_for_each(|reply| require_words(reply, &["accepted"]))?;
    cluster.discard(c);
    cluster.until("the removal", |it| it.pgraft(a, &format!("failover remove n{c}")).is_ok())?;
    cluster.wait("the session of the removed server ends", |_| removed.status())?;
    replace_authority(cluster, |_| require(!stolen.has_ended(), "a valid session has ended"))?;
    cluster.wait("the session of the old authority ends", |_| stolen.status()).map(drop)
}
