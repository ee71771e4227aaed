//! Scenarios in which an operator bypasses pgraft with PostgreSQL's own tools, or gives `pgraft
//! run` shell commands to call. A server is *copied* when a base backup replaces its data
//! directory.
//!
//! The *epoch* grows each time that a primary is appointed. In the code, `a` is the primary at the
//! start, and `b` and `c` are its standbys.

use std::fs;

use pgraft_run_types::fence::MARKER;
use pgraft_servers::run;

use super::{bootstrap_three, require, require_any_of};
use crate::cluster::{Cluster, PG_BASEBACKUP};
use crate::testbed::at;

/// Waits until a server has been copied once more than `before`, and works again.
fn wait_for_base_backup(cluster: &mut Cluster<'_>, node: u64, before: usize) -> Result<(), String> {
    cluster.wait_until("the server is copied", |it| {
        it.count_starts(&[node], PG_BASEBACKUP) > before
    })?;
    cluster.wait_until_stable().map(drop)
}

/// `ALTER SYSTEM` must not turn synchronous replication off. A standby that was promoted or run by
/// hand must be copied. After a stop of the primary with SIGTERM or `pg_ctl`, commits must
/// continue.
pub(super) fn accidents(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.record_event("ALTER SYSTEM empties synchronous_standby_names");
    cluster.sql(a, "ALTER SYSTEM SET synchronous_standby_names = ''")?;
    // `work_mem` only shows when the reload has happened. pgraft's own standby names, which begin
    // with `pgraft_`, must still apply then.
    cluster.sql(a, "ALTER SYSTEM SET work_mem = '7MB'")?;
    cluster.sql(a, "SELECT pg_reload_conf()")?;
    cluster.wait_for_sql(a, "SHOW work_mem", "7MB")?;
    require_any_of(&cluster.sql(a, "SHOW synchronous_standby_names")?, &["pgraft_"])?;

    cluster.record_event(&format!("n{b} is promoted with SQL"));
    let copies = cluster.count_starts(&[b], PG_BASEBACKUP);
    let _may_be_stopped_first = cluster.sql(b, "SELECT pg_promote(false)");
    wait_for_base_backup(cluster, b, copies)?;

    cluster.record_event(&format!("n{c} runs as an ordinary server"));
    let pgdata = cluster.members[&c].pgdata.clone();
    let copies = cluster.count_starts(&[c], PG_BASEBACKUP);
    cluster.stop(c)?;
    // `MARKER` declares the directory part of a failover cluster. Without both files, single-user
    // mode ends recovery and writes WAL of its own.
    for name in [MARKER, "standby.signal"] {
        fs::remove_file(pgdata.join(name)).map_err(at(&pgdata))?;
    }
    let mut alone = cluster.testbed.command("postgres");
    run(alone
        .args(["--single", "-D"])
        .arg(&pgdata)
        .arg("postgres")
        .stdin(std::process::Stdio::null()))?;
    cluster.start(c)?;
    wait_for_base_backup(cluster, c, copies)?;

    cluster.record_event("the primary is stopped while failover is paused");
    let primary = cluster.wait_until_stable()?;
    // The pause must not keep a primary that is stopped cleanly from handing over.
    cluster.pgraft(primary, "failover pause")?;
    let since_us = cluster.record_event("SIGTERM");
    cluster.stop(primary)?;
    let next = cluster.wait_for_new_primary(since_us, primary)?;
    cluster.pgraft(next, "failover resume")?;
    cluster.heal_and_start_all()?;

    let since_us = cluster.record_event("pg_ctl stops the primary");
    let pgdata = cluster.members[&next].pgdata.clone();
    let epoch = cluster.overview_on(next).epoch;
    run(cluster.testbed.command("pg_ctl").args(["stop", "--no-wait", "--pgdata"]).arg(pgdata))?;
    cluster.wait_until("a server is appointed", |it| it.overview_on(next).epoch > epoch)?;
    cluster.wait_for_commit_on(since_us, |_| true).map(drop)
}

/// `--copy-command` must fill a standby, and `pg_basebackup` must replace a result that cannot
/// start. `--on-role-change` must get each role in order, also during a stop.
pub(super) fn commands(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let copy = |wal: &str| {
        let from = pgraft_servers::network::host(1);
        format!("--copy-command=pg_basebackup -h {from} -U postgres -c fast -X {wal} -D $PGDATA")
    };
    // The hook appends to `roles` beside the data directory. It sleeps, so that a stop must wait
    // for it.
    let announce = "--on-role-change=sleep 1; echo $PGRAFT_NAME $PGRAFT_ROLE >> ${PGDATA%/*}/roles";
    cluster.member(1).flags = vec![announce.to_owned()];
    cluster.member(2).flags = vec![announce.to_owned(), copy("stream")];
    // Without WAL this backup cannot start, so n3 needs a second one, without the command.
    cluster.member(3).flags = vec![copy("none")];
    cluster.bootstrap()?;
    let copies = [2, 3].map(|node| cluster.count_starts(&[node], PG_BASEBACKUP));
    require(copies == [1, 2], &format!("n2 and n3 have made {copies:?} copies"))?;
    // pgraft keeps a replaced data directory under this name.
    let kept = cluster.members[&3].home.join("pgdata.pgraft-old");
    require(!kept.exists(), "the useless copy was kept")?;
    cluster.make_primary(2)?;
    for (node, last) in [(1, "n1 primary\nn1 standby\n"), (2, "n2 standby\nn2 primary\n")] {
        let file = cluster.members[&node].home.join("roles");
        let is_there =
            |_: &Cluster<'_>| fs::read_to_string(&file).is_ok_and(|it| it.ends_with(last));
        cluster.wait_until("the roles are announced", is_there)?;
    }
    // The stopping primary gives up its role, and must wait for the hook that announces this.
    cluster.stop(2)?;
    let roles = fs::read_to_string(cluster.members[&2].home.join("roles")).unwrap_or_default();
    require(roles.ends_with("n2 standby\n"), "n2 has ended before its last announcement")
}
