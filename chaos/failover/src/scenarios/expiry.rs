//! The certificates of all servers expire, and are renewed afterwards.
//!
//! The *gate* is the proxy in `pgraft run` that carries all replication. The *epoch* grows each
//! time that a primary is appointed. A server is *open* while it accepts clients.

use std::fs;

use pgraft_servers::run;
use pgraft_tls::{Authority, Certificate, Issued, date};

use super::{bootstrap_three, patroni, require, require_any_of};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};
use crate::testbed::at;

/// Enough for a start of all servers on a busy computer.
const LIFETIME_SECONDS: i64 = 60;

/// Reissues the servers' certificates, so that they expire at the Unix time `end`.
fn set_expiry(cluster: &Cluster<'_>, end: i64) -> Result<(), String> {
    let folder = cluster.folder.join("ca");
    let read = |name: &str| fs::read_to_string(folder.join(name)).map_err(at(&folder));
    let authority = Issued { certificate: read("ca.crt")?, key: read("ca.key")? };
    let authority = Authority::open(&authority).map_err(|it| it.to_string())?;
    for name in cluster.servers().iter().map(|node| format!("n{node}.crt")) {
        // A renewal at the time `end` that is valid for no day expires at `end`.
        let valid_days = 0;
        let short = authority.renew(&Certificate::from_pem(&read(&name)?)?, valid_days, end);
        fs::write(folder.join(name), short.map_err(|it| it.to_string())?).map_err(at(&folder))?;
    }
    Ok(())
}

/// Gives the standby `b` the certificate and key of the standby `c`. Its gate must keep using its
/// own. `b` then replaces `a` as the primary.
fn check_wrong_certificate(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    // All servers read their files from the folder `ca`. `cp -b` keeps the originals with a `~`.
    let each = |line: &str| format!("cd ../../ca; for end in crt key; do {line}; done");
    cluster.shell(b, &each(&format!("cp -b n{c}.$end n{b}.$end")))?;
    cluster.process(b).signal(libc::SIGHUP);
    cluster.wait_until("the gate refuses the files", |it| {
        it.log_since(b, 0).contains(&format!("not for n{b}"))
    })?;
    // A switchover needs new connections, so it shows that `b` still uses its own certificate.
    cluster.make_primary(b)?;
    cluster.shell(a, &each(&format!("mv n{b}.$end~ n{b}.$end"))).map(drop)
}

/// SQL, the status and the metrics must announce the expiry. After it, existing connections must
/// keep working, and new ones must be refused until `cert renew`. No failover may happen.
pub(super) fn certificates(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let all = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    cluster.sql(all[0], "CREATE EXTENSION pgraft")?;
    check_wrong_certificate(cluster, all)?;

    // Restart all servers with short-lived certificates. `all[1]` is the primary before the
    // restart, and `a` the one after it.
    let now = cluster.sql(all[1], "SELECT extract(epoch FROM now())::bigint")?;
    let end = now.parse::<i64>().map_err(|it| it.to_string())? + LIFETIME_SECONDS;
    cluster.kill(&all);
    set_expiry(cluster, end)?;
    let a = cluster.heal_and_start_all()?;
    let count = "SELECT count(*) FROM pgraft.servers WHERE certificate_expires";
    cluster.wait_for_sql(a, &format!("{count} = to_timestamp({end})"), "3")?;
    cluster.wait_for_status_text(a, &format!("expires on {}", date(end)))?;
    let metric = format!("pgraft_certificate_expiry_timestamp_seconds {end}");
    require_any_of(&patroni::http_get(a, "/metrics")?, &[&metric])?;

    // After the expiry, replication (the commits) and Raft (`kv put`) keep their connections.
    let epoch = cluster.overview_on(a).epoch;
    cluster.wait_for_sql(a, &format!("SELECT now() > to_timestamp({end})"), "t")?;
    cluster
        .require_for_seconds(20, "no server takes over", |it| it.overview_on(a).epoch == epoch)?;
    cluster.wait_for_commits(10)?;
    cluster.pgraft(a, "kv put after expiry")?;
    cluster.wait_for_status_text(a, "has expired on")?;
    // A restarted standby needs new connections, so it stays closed.
    let b = cluster.other_servers(a)[0];
    cluster.kill(&[b]);
    cluster.start(b)?;
    cluster.require_for_seconds(
        cluster.failover_wait_seconds(),
        "a new connection is refused",
        |it| !it.status_of(b).open,
    )?;
    cluster.wait_for_commits(10)?;

    // The running servers must pick up the renewed files.
    run(cluster.testbed.command("pgraft").args(["cert", "renew"]).arg(cluster.folder.join("ca")))?;
    cluster.heal_and_start_all()?;
    cluster.wait_for_sql(a, &format!("{count} > now() + '4 years'"), "3")?;
    require(cluster.overview_on(a).epoch == epoch, "there was a takeover")
}
