//! Servers that come back with older data, and one that leaves the cluster for good.

use std::fs;
use std::path::Path;

use pgraft_run_types::control::Role;
use pgraft_servers::{network, run};

use super::{begin_three, require, require_words};
use crate::cluster::{COPY, Cluster, REWIND};
use crate::site::at;

fn restore(cluster: &mut Cluster<'_>, node: u64, backup: &Path) -> Result<(), String> {
    cluster.event(&format!("restore n{node}"));
    let pgdata = &cluster.members[&node].pgdata;
    fs::remove_dir_all(pgdata).and_then(|()| fs::rename(backup, pgdata)).map_err(at(pgdata))
}

/// Lets the clients commit for some seconds, because a server notes its position once a second.
fn advance(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.commit(50)?;
    cluster.during(3, "time passes", |_| true)
}

pub(super) fn standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    let (backup, epoch) = (cluster.folder.join("backup"), cluster.view(a).epoch);
    let mut command = cluster.site.command("pg_basebackup");
    command.args(["--host", &network::host(a), "--username=postgres", "--checkpoint=fast"]);
    run(command.arg("--no-sync").arg("--pgdata").arg(&backup))?;
    cluster.isolate(c)?;
    advance(cluster)?;
    cluster.kill(&[a, b]);
    restore(cluster, b, &backup)?;
    cluster.start(b)?;
    cluster.heal_all()?;
    cluster.until("both standbys have left", |it| it.has_left(b) && it.has_left(c))?;
    cluster.during(cluster.takeover_time(), "nobody is appointed", |it| {
        [b, c].iter().all(|node| it.view(*node).epoch <= epoch)
    })?;
    let name = format!("n{b}");
    cluster.until_status(c, "calls the restored server blank", |status| {
        let row = status.lines().find(|line| line.split_whitespace().nth(1) == Some(&name));
        row.is_some_and(|it| it.contains("blank"))
    })
}

/// Restores the primary from a copy that was made while it was stopped, and then from a snapshot
/// of its present timeline.
pub(super) fn primary(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.begin()?;
    let (backup, pgdata) = (cluster.folder.join("backup"), cluster.members[&a].pgdata.clone());
    for is_cold in [true, false] {
        cluster.lead(a)?;
        if is_cold {
            cluster.stop(a)?;
            cluster.site.installation.copy(&pgdata, &backup);
        } else {
            cluster.pgraft(a, "failover pause")?;
            cluster.freeze(a);
            cluster.site.installation.copy(&pgdata, &backup);
            cluster.thaw(a);
            cluster.recover()?;
            cluster.pgraft(a, "failover resume")?;
        }
        cluster.recover()?;
        cluster.lead(a)?;
        advance(cluster)?;
        let since_us = cluster.kill(&cluster.members.keys().copied().collect::<Vec<_>>());
        restore(cluster, a, &backup)?;
        cluster.start_all()?;
        let first = cluster.resumption(since_us, |_| true)?;
        require(first != a && cluster.recover()? != a, "the restored server was appointed")?;
    }
    Ok(())
}

pub(super) fn abandon(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    // What a restore or another cluster manager leaves behind.
    for old in ["recovery_target_time = '2020-01-01 00:00+00'", "synchronous_standby_names = gone"]
    {
        cluster.sql(c, &format!("ALTER SYSTEM SET {old}"))?;
    }
    // Otherwise the survivor could lack commits that only the lost servers have.
    cluster.stop_clients();
    cluster.settle()?;
    let since_us = cluster.kill(&[a, b]);
    let warning = cluster.pgraft(c, "failover abandon")?;
    require_words(&warning, &["on their own", "by themselves", "without it"])?;
    cluster.start_clients(&[c]);
    cluster.resumption(since_us, |server| server == c)?;
    cluster.without(&[REWIND, COPY], &[c], |cluster| {
        cluster.start_all()?;
        let mut other = cluster.wait("the two continue", |it| it.login.primary_of(&[a, b]).ok())?;
        other.ask("CREATE TABLE elsewhere AS SELECT 1 AS n")?;
        for restarts in [true, false] {
            let is_alone = |it: &Cluster<'_>| it.own(c).role == Role::Abandoned;
            cluster.during(cluster.takeover_time(), "the survivor stays alone", is_alone)?;
            cluster.commit(10)?;
            if restarts {
                cluster.stop(c)?;
                cluster.start(c)?;
                cluster.commit(10)?;
            }
        }
        Ok(())
    })?;
    let source = "SELECT source FROM pg_settings WHERE name = 'synchronous_standby_names'";
    cluster.wait_for_sql(c, source, "configuration file")?;
    cluster.discard(a);
    cluster.discard(b);
    cluster.wait_for_sql(c, "SELECT to_regclass('elsewhere') IS NULL", "t")
}
