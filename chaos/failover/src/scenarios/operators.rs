//! What operators do to a cluster: accidents, and commands of their own.

use std::fs;

use pgraft_run_types::fence::MARKER;
use pgraft_servers::run;

use super::{begin_three, require, require_words};
use crate::cluster::{COPY, Cluster};
use crate::site::at;

/// Waits until a server has been copied once more than `before`, and works again.
fn is_copied(cluster: &mut Cluster<'_>, node: u64, before: usize) -> Result<(), String> {
    cluster.until("the server is copied", |it| it.count(&[node], COPY) > before)?;
    cluster.settle().map(drop)
}

pub(super) fn accidents(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    cluster.event("ALTER SYSTEM empties synchronous_standby_names");
    cluster.sql(a, "ALTER SYSTEM SET synchronous_standby_names = ''")?;
    cluster.sql(a, "ALTER SYSTEM SET work_mem = '7MB'")?;
    cluster.sql(a, "SELECT pg_reload_conf()")?;
    cluster.wait_for_sql(a, "SHOW work_mem", "7MB")?;
    require_words(&cluster.sql(a, "SHOW synchronous_standby_names")?, &["pgraft_"])?;

    cluster.event(&format!("n{b} is promoted with SQL"));
    let copies = cluster.count(&[b], COPY);
    let _may_be_stopped_first = cluster.sql(b, "SELECT pg_promote(false)");
    is_copied(cluster, b, copies)?;

    cluster.event(&format!("n{c} runs as an ordinary server"));
    let (pgdata, copies) = (cluster.members[&c].pgdata.clone(), cluster.count(&[c], COPY));
    cluster.stop(c)?;
    for name in [MARKER, "standby.signal"] {
        fs::remove_file(pgdata.join(name)).map_err(at(&pgdata))?;
    }
    let mut alone = cluster.site.command("postgres");
    run(alone
        .args(["--single", "-D"])
        .arg(&pgdata)
        .arg("postgres")
        .stdin(std::process::Stdio::null()))?;
    cluster.start(c)?;
    is_copied(cluster, c, copies)?;

    cluster.event("the primary is stopped while failover is paused");
    let primary = cluster.settle()?;
    cluster.pgraft(primary, "failover pause")?;
    let since_us = cluster.event("SIGTERM");
    cluster.stop(primary)?;
    let next = cluster.takeover(since_us, primary)?;
    cluster.pgraft(next, "failover resume")?;
    cluster.recover()?;

    let since_us = cluster.event("pg_ctl stops the primary");
    let (pgdata, epoch) = (cluster.members[&next].pgdata.clone(), cluster.view(next).epoch);
    run(cluster.site.command("pg_ctl").args(["stop", "--no-wait", "--pgdata"]).arg(pgdata))?;
    cluster.until("a server is appointed", |it| it.view(next).epoch > epoch)?;
    cluster.resumption(since_us, |_| true).map(drop)
}

pub(super) fn commands(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let copy = |wal: &str| {
        let from = pgraft_servers::network::host(1);
        format!("--copy-command=pg_basebackup -h {from} -U postgres -c fast -X {wal} -D $PGDATA")
    };
    let announce = "--on-role-change=sleep 1; echo $PGRAFT_NAME $PGRAFT_ROLE >> ${PGDATA%/*}/roles";
    cluster.member(1).flags = vec![announce.to_owned()];
    cluster.member(2).flags = vec![announce.to_owned(), copy("stream")];
    // This backup cannot start, so the next attempt must do without the command.
    cluster.member(3).flags = vec![copy("none")];
    cluster.begin()?;
    let copies = [2, 3].map(|node| cluster.count(&[node], COPY));
    require(copies == [1, 2], &format!("n2 and n3 have made {copies:?} copies"))?;
    let kept = cluster.members[&3].home.join("pgdata.pgraft-old");
    require(!kept.exists(), "the useless copy was kept")?;
    cluster.lead(2)?;
    for (node, last) in [(1, "n1 primary\nn1 standby\n"), (2, "n2 standby\nn2 primary\n")] {
        let file = cluster.members[&node].home.join("roles");
        let is_there =
            |_: &Cluster<'_>| fs::read_to_string(&file).is_ok_and(|it| it.ends_with(last));
        cluster.until("the roles are announced", is_there)?;
    }
    cluster.stop(2)?;
    let roles = fs::read_to_string(cluster.members[&2].home.join("roles")).unwrap_or_default();
    require(roles.ends_with("n2 standby\n"), "n2 has ended before its last announcement")
}
