//! What a server does while nothing happens, and what it need not wait for.

use super::backups::Tool;
use super::eras::has_whole_archive;
use super::{begin_three, require, require_words};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, POSTMASTER};
use crate::timelines::names;

/// The checks open few connections, and notice a new defect and a frozen postmaster.
pub(super) fn quiet_checks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let settings = ["log_connections=on", "autovacuum=off"];
    cluster.members.values_mut().for_each(|it| it.settings.extend(settings));
    let all @ [a, b, _] = begin_three(cluster)?;
    cluster.stop_clients();
    (0..8).try_for_each(|it| cluster.sql(a, &format!("CREATE DATABASE d{it}")).map(drop))?;
    cluster.settle()?;
    let logins = |it: &Cluster<'_>, node| it.log(node, 0).matches("authorized").count();
    let before = all.map(|node| logins(cluster, node));
    all.iter().for_each(|node| cluster.process(*node).signal(libc::SIGHUP));
    cluster.until("each database is checked", |it| {
        all.into_iter().zip(before).all(|(node, count)| logins(it, node) >= count + 11)
    })?;
    let starts = all.map(|node| (node, cluster.log_bytes(node)));
    // On a busy computer, each of the four checks of a round can need a login of its own.
    cluster.during(30, "the servers open few connections", |it| {
        starts.iter().all(|(node, at)| it.log(*node, *at).matches("n received").count() <= 16)
    })?;

    let host = pgraft_servers::network::host(a);
    let change = "CREATE EXTENSION amcheck; UPDATE pg_extension SET extversion = '99'";
    cluster.login.connect(&format!("host={host} dbname=d7"))?.ask(change)?;
    cluster
        .until("the defect is found", |it| [a, b].iter().all(|n| !it.own(*n).defects.is_empty()))?;
    cluster.sql(a, "DROP DATABASE d7")?;

    cluster.start_clients(&all);
    cluster.commit(5)?;
    let epoch = cluster.view(b).epoch;
    cluster.process(a).signal_titled(POSTMASTER, libc::SIGSTOP);
    let replaced = cluster.until("a frozen postmaster is replaced", |it| it.view(b).epoch > epoch);
    cluster.process(a).signal_titled(POSTMASTER, libc::SIGCONT);
    replaced?;

    let a = cluster.recover()?;
    require_words(&cluster.pgraft(a, "failover status --wait=all")?, &["survives loss of any"])?;
    let epoch = cluster.view(a).epoch;
    cluster.pgraft(a, "failover pause")?;
    cluster.shell(a, "prlimit --nproc=1 --pid $(head -1 postmaster.pid)")?;
    cluster.status_says(a, "cannot start a process")?;
    cluster.during(16, "a primary that nobody may replace stays open", |it| it.own(a).open)?;
    cluster.pgraft(a, "failover resume")?;
    cluster.until("a postmaster that cannot fork is replaced", |it| it.view(a).epoch > epoch)?;
    cluster.kill(&[a]);
    Ok(())
}

/// A former primary finishes one file, and leaves the others to a new primary that archives.
pub(super) fn slow_archive(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const RELIEVED: &str = "the archiver ends after its present file";
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let archive = cluster.folder.join("archive");
    Tool::plain(cluster).configure(cluster);
    cluster.member(3).settings.push("archive_command=false");
    begin_three(cluster)?;
    cluster.slow_clients_down();
    for (old, new) in [(1, 2), (2, 3)] {
        has_whole_archive(cluster)?;
        [old, new].iter().try_for_each(|node| cluster.shell(*node, "touch ../hold").map(drop))?;
        for _ in 0..5 {
            cluster.commit(1).and_then(|()| cluster.sql(old, "SELECT pg_switch_wal()"))?;
        }
        if new == 2 {
            // As after a recent copy, both standbys lack a file.
            let file = "SELECT pg_walfile_name(pg_current_wal_lsn() - 3 * 1024 * 1024)";
            let file = cluster.sql(old, file)?;
            cluster.sql(old, "CHECKPOINT").and_then(|_| cluster.settle())?;
            for node in [2, 3] {
                cluster.sql(node, "CHECKPOINT")?;
                cluster.shell(node, &format!("rm pg_wal/{file}"))?;
            }
        }
        let before = names(&archive).len();
        let _command = cluster.begin_pgraft(new, &format!("failover switch n{new}"))?;
        cluster.wait("the new primary opens", |it| it.login.primary_of(&[new]).ok())?;
        let (inherits, is_relieved) =
            (new == 2, |it: &Cluster<'_>| it.log(old, 0).contains(RELIEVED));
        match inherits {
            true => cluster.until("the old archiver is relieved", is_relieved)?,
            false => cluster.during(6, "the only archiver goes on", |it| !is_relieved(it))?,
        }
        cluster.shell(old, "rm ../hold").and_then(|_| cluster.settle())?;
        let count = names(&archive).len() - before;
        require(if inherits { count == 1 } else { count >= 5 }, &format!("{count} are archived"))?;
        cluster.shell(new, "rm ../hold")?;
    }
    Ok(())
}
