//! Scenarios with a server whose data directory was replaced by an older backup without pgraft's
//! knowledge, and with a server that leaves the cluster for good.
//!
//! A *blank* server may lack commits, so it does not count until it has caught up. A standby has
//! *left* when it has stopped following the primary and has reported the end of its WAL, so that a
//! successor can be chosen. The *epoch* grows each time that a primary is appointed. `failover
//! abandon` makes one server a primary on its own, outside of the cluster. In the code, `a` is the
//! primary at the start, and `b` and `c` are its standbys.

use std::fs;
use std::path::Path;

use pgraft_run_types::status::Role;
use pgraft_servers::{network, run};

use super::{bootstrap_three, require, require_any_of};
use crate::cluster::{Cluster, PG_BASEBACKUP, PG_REWIND};
use crate::testbed::at;

fn replace_pgdata(cluster: &mut Cluster<'_>, node: u64, backup: &Path) -> Result<(), String> {
    cluster.record_event(&format!("restore n{node}"));
    let pgdata = &cluster.members[&node].pgdata;
    fs::remove_dir_all(pgdata).and_then(|()| fs::rename(backup, pgdata)).map_err(at(pgdata))
}

/// Lets the clients commit for some seconds. Once a second, a server records its WAL position
/// outside of the data directory; a restored directory is behind that record.
fn commit_for_a_while(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.wait_for_commits(50)?;
    cluster.require_for_seconds(3, "time passes", |_| true)
}

/// Only the primary and `b` have the last commits. Both are killed, and `b` returns from a backup.
/// It must count as blank, and no server may be appointed.
pub(super) fn standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    let backup = cluster.folder.join("backup");
    let epoch = cluster.overview_on(a).epoch;
    let mut command = cluster.testbed.command("pg_basebackup");
    command.args(["--host", &network::host(a), "--username=postgres", "--checkpoint=fast"]);
    run(command.arg("--no-sync").arg("--pgdata").arg(&backup))?;
    cluster.isolate(c)?;
    commit_for_a_while(cluster)?;
    cluster.kill(&[a, b]);
    replace_pgdata(cluster, b, &backup)?;
    cluster.start(b)?;
    cluster.heal_all()?;
    cluster.wait_until("both standbys have left", |it| {
        it.has_left_primary(b) && it.has_left_primary(c)
    })?;
    cluster.require_for_seconds(cluster.failover_wait_seconds(), "nobody is appointed", |it| {
        [b, c].iter().all(|node| it.overview_on(*node).epoch <= epoch)
    })?;
    let name = format!("n{b}");
    cluster.wait_for_status(c, "calls the restored server blank", |status| {
        // The second column of the status has the server's name.
        let row = status.lines().find(|line| line.split_whitespace().nth(1) == Some(&name));
        row.is_some_and(|it| it.contains("blank"))
    })
}

/// Restores the primary from a copy that was made while it was stopped, and then from a snapshot of
/// its present timeline. All servers start together, and the restored one must not become the
/// primary.
pub(super) fn primary(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.bootstrap()?;
    let backup = cluster.folder.join("backup");
    let pgdata = cluster.members[&a].pgdata.clone();
    for is_cold in [true, false] {
        cluster.make_primary(a)?;
        if is_cold {
            cluster.stop(a)?;
            cluster.testbed.installation.copy(&pgdata, &backup);
        } else {
            // Without the pause, the freeze would cause a failover, and so a new timeline.
            cluster.pgraft(a, "failover pause")?;
            cluster.freeze(a);
            cluster.testbed.installation.copy(&pgdata, &backup);
            cluster.thaw(a);
            cluster.heal_and_start_all()?;
            cluster.pgraft(a, "failover resume")?;
        }
        cluster.heal_and_start_all()?;
        cluster.make_primary(a)?;
        commit_for_a_while(cluster)?;
        let since_us = cluster.kill(&cluster.members.keys().copied().collect::<Vec<_>>());
        replace_pgdata(cluster, a, &backup)?;
        cluster.start_all()?;
        let first = cluster.wait_for_commit_on(since_us, |_| true)?;
        require(
            first != a && cluster.heal_and_start_all()? != a,
            "the restored server was appointed",
        )?;
    }
    Ok(())
}

/// The last standby abandons the cluster, and must take commits despite leftover settings. It must
/// stay on its own when the other two return, also after a restart.
pub(super) fn abandon(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    // What a restore or another cluster manager leaves behind.
    for old in ["recovery_target_time = '2020-01-01 00:00+00'", "synchronous_standby_names = gone"]
    {
        cluster.sql(c, &format!("ALTER SYSTEM SET {old}"))?;
    }
    // Otherwise the survivor could lack commits that only the lost servers have.
    cluster.stop_clients();
    cluster.wait_until_stable()?;
    let since_us = cluster.kill(&[a, b]);
    let warning = cluster.pgraft(c, "failover abandon")?;
    require_any_of(&warning, &["on their own", "by themselves", "without it"])?;
    cluster.start_clients(&[c]);
    cluster.wait_for_commit_on(since_us, |server| server == c)?;
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &[c], |cluster| {
        cluster.start_all()?;
        // `a` and `b` are a majority, and continue the old cluster. Their table must never reach
        // `c`.
        let mut other =
            cluster.wait_for("the two continue", |it| it.login.connect_to_primary(&[a, b]).ok())?;
        other.ask("CREATE TABLE elsewhere AS SELECT 1 AS n")?;
        for restarts in [true, false] {
            let is_alone = |it: &Cluster<'_>| it.status_of(c).role == Role::Abandoned;
            cluster.require_for_seconds(
                cluster.failover_wait_seconds(),
                "the survivor stays alone",
                is_alone,
            )?;
            cluster.wait_for_commits(10)?;
            if restarts {
                cluster.stop(c)?;
                cluster.start(c)?;
                cluster.wait_for_commits(10)?;
            }
        }
        Ok(())
    })?;
    // The setting must come from the files again, not from pgraft's command line.
    let source = "SELECT source FROM pg_settings WHERE name = 'synchronous_standby_names'";
    cluster.wait_for_sql(c, source, "configuration file")?;
    // The final checkers must look only at `c`, which has the clients' commits.
    cluster.kill_and_forget(a);
    cluster.kill_and_forget(b);
    cluster.wait_for_sql(c, "SELECT to_regclass('elsewhere') IS NULL", "t")
}
