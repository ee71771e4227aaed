//! The certificates of all servers expire, and are renewed afterwards.

use std::fs;

use pgraft_servers::run;
use pgraft_tls::{Authority, Certificate, Issued, date};

use super::{begin_three, patroni, require, require_words};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};
use crate::site::at;

/// Enough for a start of all servers on a busy computer.
const LIFETIME_SECONDS: i64 = 60;

fn let_expire(cluster: &Cluster<'_>, end: i64) -> Result<(), String> {
    let folder = cluster.folder.join("ca");
    let read = |name: &str| fs::read_to_string(folder.join(name)).map_err(at(&folder));
    let authority = Issued { certificate: read("ca.crt")?, key: read("ca.key")? };
    let authority = Authority::open(&authority).map_err(|it| it.to_string())?;
    for name in cluster.servers().iter().map(|node| format!("n{node}.crt")) {
        let short = authority.renew(&Certificate::from_pem(&read(&name)?)?, 0, end);
        fs::write(folder.join(name), short.map_err(|it| it.to_string())?).map_err(at(&folder))?;
    }
    Ok(())
}

/// Gives a standby the files of another server. Its gate must keep its own.
fn mix_up(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    let each = |line: &str| format!("cd ../../ca; for end in crt key; do {line}; done");
    cluster.shell(b, &each(&format!("cp -b n{c}.$end n{b}.$end")))?;
    cluster.process(b).signal(libc::SIGHUP);
    cluster.until("the gate refuses the files", |it| {
        it.log(b, 0).contains(&format!("not for n{b}"))
    })?;
    // This needs new connections.
    cluster.lead(b)?;
    cluster.shell(a, &each(&format!("mv n{b}.$end~ n{b}.$end"))).map(drop)
}

pub(super) fn certificates(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let all = begin_three(cluster)?;
    cluster.slow_clients_down();
    cluster.sql(all[0], "CREATE EXTENSION pgraft")?;
    mix_up(cluster, all)?;

    let now = cluster.sql(all[1], "SELECT extract(epoch FROM now())::bigint")?;
    let end = now.parse::<i64>().map_err(|it| it.to_string())? + LIFETIME_SECONDS;
    cluster.kill(&all);
    let_expire(cluster, end)?;
    let a = cluster.recover()?;
    let count = "SELECT count(*) FROM pgraft.servers WHERE certificate_expires";
    cluster.wait_for_sql(a, &format!("{count} = to_timestamp({end})"), "3")?;
    cluster.status_says(a, &format!("expires on {}", date(end)))?;
    let metric = format!("pgraft_certificate_expiry_timestamp_seconds {end}");
    require_words(&patroni::get(a, "/metrics")?, &[&metric])?;

    let epoch = cluster.view(a).epoch;
    cluster.wait_for_sql(a, &format!("SELECT now() > to_timestamp({end})"), "t")?;
    cluster.during(20, "no server takes over", |it| it.view(a).epoch == epoch)?;
    cluster.commit(10)?;
    cluster.pgraft(a, "kv put after expiry")?;
    cluster.status_says(a, "has expired on")?;
    let b = cluster.others(a)[0];
    cluster.kill(&[b]);
    cluster.start(b)?;
    cluster.during(cluster.takeover_time(), "a new connection is refused", |it| !it.own(b).open)?;
    cluster.commit(10)?;

    run(cluster.site.command("pgraft").args(["cert", "renew"]).arg(cluster.folder.join("ca")))?;
    cluster.recover()?;
    cluster.wait_for_sql(a, &format!("{count} > now() + '4 years'"), "3")?;
    require(cluster.view(a).epoch == epoch, "there was a takeover")
}
