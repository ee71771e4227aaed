//! Scenarios for the background work of `pgraft run`. Its periodic health checks must be cheap but
//! effective, and a slow archiver must not delay a switchover.
//!
//! The *epoch* grows each time that a primary is appointed. A server is *open* while it accepts
//! clients. In the code, `a` is the primary at the start, and `b` is a standby.

use super::backups::BackupTool;
use super::eras::require_gapless_archive;
use super::{bootstrap_three, require, require_any_of};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, POSTMASTER};
use crate::timelines::file_names;

/// A check logs in to each database, of which `quiet_checks` creates eight. The scenario takes the
/// check for complete after this number of logins.
const LOGINS_PER_FULL_CHECK: usize = 11;

/// On an idle cluster with many databases, the checks must open few connections. They must still
/// notice an extension whose version is not installed, a frozen postmaster, and one that cannot
/// fork.
pub(super) fn quiet_checks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let settings = ["log_connections=on", "autovacuum=off"];
    cluster.members.values_mut().for_each(|it| it.settings.extend(settings));
    let all @ [a, b, _] = bootstrap_three(cluster)?;
    cluster.stop_clients();
    (0..8).try_for_each(|it| cluster.sql(a, &format!("CREATE DATABASE d{it}")).map(drop))?;
    cluster.wait_until_stable()?;
    // SIGHUP makes each server check all databases now.
    let logins = |it: &Cluster<'_>, node| it.log_since(node, 0).matches("authorized").count();
    let before = all.map(|node| logins(cluster, node));
    all.iter().for_each(|node| cluster.process(*node).signal(libc::SIGHUP));
    cluster.wait_until("each database is checked", |it| {
        all.into_iter()
            .zip(before)
            .all(|(node, count)| logins(it, node) >= count + LOGINS_PER_FULL_CHECK)
    })?;
    let starts = all.map(|node| (node, cluster.log_bytes(node)));
    // Count the log's "connection received". The checks run every 15 s, so this covers about two
    // rounds. The limit is generous: on a busy computer, each of the four checks of a round can
    // need a login of its own.
    cluster.require_for_seconds(30, "the servers open few connections", |it| {
        starts.iter().all(|(node, at)| it.log_since(*node, *at).matches("n received").count() <= 16)
    })?;

    // In the last database, the catalog claims a version for which no files are installed.
    let host = pgraft_servers::network::host(a);
    let change = "CREATE EXTENSION amcheck; UPDATE pg_extension SET extversion = '99'";
    cluster.login.connect(&format!("host={host} dbname=d7"))?.ask(change)?;
    cluster.wait_until("the defect is found", |it| {
        [a, b].iter().all(|n| !it.status_of(*n).health.defects.is_empty())
    })?;
    cluster.sql(a, "DROP DATABASE d7")?;

    cluster.start_clients(&all);
    cluster.wait_for_commits(5)?;
    let epoch = cluster.overview_on(b).epoch;
    cluster.process(a).signal_titled(POSTMASTER, libc::SIGSTOP);
    let replaced =
        cluster.wait_until("a frozen postmaster is replaced", |it| it.overview_on(b).epoch > epoch);
    cluster.process(a).signal_titled(POSTMASTER, libc::SIGCONT);
    replaced?;

    let a = cluster.heal_and_start_all()?;
    // Wait until the cluster can survive the loss of any server again.
    require_any_of(&cluster.pgraft(a, "failover status --wait=all")?, &["survives loss of any"])?;
    let epoch = cluster.overview_on(a).epoch;
    // A primary that cannot fork still serves its existing sessions. So it must stay open while the
    // failover is paused, and be replaced afterwards.
    cluster.pgraft(a, "failover pause")?;
    // The first line of this file is the postmaster's pid. With this limit, its forks fail.
    cluster.shell(a, "prlimit --nproc=1 --pid $(head -1 postmaster.pid)")?;
    cluster.wait_for_status_text(a, "cannot start a process")?;
    cluster
        .require_for_seconds(16, "a primary that nobody may replace stays open", |it| {
            it.status_of(a).open
        })
        .map_err(cluster.note_stall())?;
    cluster.pgraft(a, "failover resume")?;
    cluster.wait_until("a postmaster that cannot fork is replaced", |it| {
        it.overview_on(a).epoch > epoch
    })?;
    // The limit ends with the process. The final checks start the server again.
    cluster.kill(&[a]);
    Ok(())
}

/// Makes two switchovers while the archivers wait for the removal of the file `hold`. Each time,
/// the new primary must accept clients although the former one has unarchived WAL.
///
/// * From n1 to n2: n2 can archive that WAL, so n1's archiver is *relieved*. It is told to end, and
///   must finish only the file that it has begun.
/// * From n2 to n3: the `archive_command` of n3 always fails, so n2 must archive all its files.
pub(super) fn slow_archive(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const RELIEVED: &str = "the archiver ends after its present file";
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let archive = cluster.folder.join("archive");
    BackupTool::plain(cluster).configure(cluster);
    cluster.member(3).settings.push("archive_command=false");
    bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    for (old, new) in [(1, 2), (2, 3)] {
        require_gapless_archive(cluster)?;
        [old, new].iter().try_for_each(|node| cluster.shell(*node, "touch ../hold").map(drop))?;
        // Five segments pile up. The archiver hangs in its command for the first one.
        for _ in 0..5 {
            cluster
                .wait_for_commits(1)
                .and_then(|()| cluster.sql(old, "SELECT pg_switch_wal()"))?;
        }
        let successor_archives = new == 2;
        if successor_archives {
            // Remove one of these segments of 1 MB from both standbys, as if they came from a
            // recent base backup. n1 must send it to n2 before its archiver can be relieved.
            let file = "SELECT pg_walfile_name(pg_current_wal_lsn() - 3 * 1024 * 1024)";
            let file = cluster.sql(old, file)?;
            cluster.sql(old, "CHECKPOINT").and_then(|_| cluster.wait_until_stable())?;
            for node in [2, 3] {
                cluster.sql(node, "CHECKPOINT")?;
                cluster.shell(node, &format!("rm pg_wal/{file}"))?;
            }
        }
        let before = file_names(&archive).len();
        let _command = cluster.spawn_pgraft(new, &format!("failover switch n{new}"))?;
        cluster.wait_for("the new primary opens", |it| it.login.connect_to_primary(&[new]).ok())?;
        let is_relieved = |it: &Cluster<'_>| it.log_since(old, 0).contains(RELIEVED);
        match successor_archives {
            true => cluster.wait_until("the old archiver is relieved", is_relieved)?,
            false => cluster
                .require_for_seconds(6, "the only archiver goes on", |it| !is_relieved(it))?,
        }
        // The new archiver still waits, so all files that arrive are from the old one.
        cluster.shell(old, "rm ../hold").and_then(|_| cluster.wait_until_stable())?;
        let count = file_names(&archive).len() - before;
        require(
            if successor_archives { count == 1 } else { count >= 5 },
            &format!("{count} are archived"),
        )?;
        cluster.shell(new, "rm ../hold")?;
    }
    Ok(())
}
