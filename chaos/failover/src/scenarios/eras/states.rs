//! A backup does not depend on the state of its server. It starts as an ordinary server without
//! further settings, and `pgraft failover restore` can use it.
//!
//! A *mark* is a row of the table `marks`; the marks show which commits a database has. `failover
//! abandon` makes one server a primary on its own, outside of the cluster.

use pgraft_run_types::fence::STATE_FILES;
use pgraft_servers::network::host;

use super::super::backups::BackupTool;
use super::super::{require, standalone};
use super::restore::preview_restore;
use super::{MARKS, commit_mark, run_failover_expecting, sql_on_primary};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};

/// Makes and restores backups of a primary, a standby, a delayed standby, a restored primary and an
/// abandoned server.
pub(crate) fn backups(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = BackupTool::pgbackrest(cluster)? else { return Ok(()) };
    cluster.failover_after = Some(2 * CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    cluster.bootstrap()?;
    cluster.stop_clients();
    sql_on_primary(cluster, "CREATE TABLE marks (mark text)")?;
    commit_mark(cluster, "a")?;
    check_backup_of_n1(cluster, &tool, "primary", "a")?;

    // n3 becomes an asynchronous standby (`copy`) that replays four hours late.
    run_failover_expecting(cluster, "role n3 copy --delay 4h", &[])?;
    for (node, state) in [(2, "standby"), (3, "delayed")] {
        let folder = cluster.folder.join(format!("{state}-backup")).display().to_string();
        let line = format!("pg_basebackup -h {} -U postgres -Nc fast -D {folder}", host(node));
        cluster.shell(node, &line)?;
        // The label has whole seconds, so a target in that second could precede the backup.
        cluster.sql(1, "SELECT pg_sleep_until(date_trunc('second', now()) + '1s')")?;
        // This recovers the backup beside n1's database, and requires the mark a in it.
        preview_restore(cluster, &format!("now --on n1 --from {folder}"), "a")?;
        // With `recovery.signal`, the copy ends its recovery instead of staying a standby.
        let copy = format!("cp -a {folder} $PGDATA; cd $PGDATA; mv standby.signal recovery.signal");
        require_standalone_start(cluster, &tool, state, &copy, "a")?;
        // The last preview is accepted, which makes n1 the restored primary for the next backup.
        run_failover_expecting(
            cluster,
            if node == 2 { "restore --cancel" } else { "restore --accept" },
            &[],
        )?;
    }
    // n3 replays the delayed WAL, and becomes a synchronous standby again.
    run_failover_expecting(cluster, "role n3 copy --delay 0 --apply", &[])?;
    run_failover_expecting(cluster, "role n3 voter", &[])?;
    commit_mark(cluster, "b")?;
    check_backup_of_n1(cluster, &tool, "restored", "ab")?;
    run_failover_expecting(cluster, "restore --finish", &[])?;

    // Without a majority, n1 refuses clients until `abandon`, which also drops pgraft's slots.
    cluster.kill(&[2, 3]);
    cluster.wait_until("n1 closes", |it| !it.status_of(1).open)?;
    cluster.pgraft(1, "failover abandon")?;
    cluster.sql(1, "INSERT INTO marks VALUES ('c')")?;
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_replication_slots", "0")?;
    check_backup_of_n1(cluster, &tool, "abandoned", "abc")?;

    // Without the Raft state in `../node`, n1 bootstraps a new cluster from its data. There the
    // abandoned server's backup fills the standby n3, and then replaces the database.
    cluster.kill(&[1]);
    cluster.shell(1, "rm -r ../node")?;
    for node in [2, 3] {
        cluster.shell(node, "rm -r ../node ../pgdata")?;
    }
    cluster.member(3).flags.push(format!("--copy-command={}", tool.restore));
    cluster.heal_and_start_all()?;
    cluster.stop_clients();
    let time = commit_mark(cluster, "d")?;
    commit_mark(cluster, "e")?;
    preview_restore(cluster, &time, "abcd")?;
    run_failover_expecting(cluster, "restore --accept", &[])?;
    commit_mark(cluster, "f")?;
    cluster.servers().into_iter().try_for_each(|node| cluster.wait_for_sql(node, MARKS, "abcdf"))
}

/// Makes a full backup of n1, which must start by itself with these marks.
fn check_backup_of_n1(
    cluster: &mut Cluster<'_>,
    tool: &BackupTool,
    state: &str,
    marks: &str,
) -> Result<(), String> {
    cluster.shell(1, &format!("export PGBACKREST_TYPE=full; {}", tool.backup))?;
    require_standalone_start(cluster, tool, state, &tool.restore, marks)
}

/// Restores a backup with the shell command `fill`, and starts it outside of the cluster. It must
/// have these marks, and none of pgraft's state files. `state` names the backup.
fn require_standalone_start(
    cluster: &mut Cluster<'_>,
    tool: &BackupTool,
    state: &str,
    fill: &str,
    marks: &str,
) -> Result<(), String> {
    let pgdata = cluster.folder.join(state);
    cluster.testbed.shell(fill, &pgdata)?;
    let server =
        standalone::start(cluster, &pgdata, &[&format!("restore_command={}", tool.fetch)])?;
    let found = server.try_connect("postgres")?.ask(MARKS)?;
    require(found == marks, &format!("the {state} backup has {found} instead of {marks}"))?;
    let left = Vec::from_iter(STATE_FILES.into_iter().filter(|it| pgdata.join(it).exists()));
    require(left.is_empty(), &format!("the {state} backup still has {left:?}"))
}
