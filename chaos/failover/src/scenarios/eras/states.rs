//! A backup does not depend on the state of its server. It starts as an ordinary server without
//! further settings, and `pgraft failover restore` can use it.

use pgraft_run_types::fence::STATE_FILES;
use pgraft_servers::network::host;

use super::super::backups::Tool;
use super::super::{ordinary, require};
use super::restore::shows;
use super::{MARKS, mark, on_primary, says};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};

pub(crate) fn backups(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = Tool::pgbackrest(cluster)? else { return Ok(()) };
    cluster.failover_after = Some(2 * CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    cluster.begin()?;
    cluster.stop_clients();
    on_primary(cluster, "CREATE TABLE marks (mark text)")?;
    mark(cluster, "a")?;
    of_first_server(cluster, &tool, "primary", "a")?;

    says(cluster, "role n3 copy --delay 4h", &[])?;
    for (node, state) in [(2, "standby"), (3, "delayed")] {
        let folder = cluster.folder.join(format!("{state}-backup")).display().to_string();
        let line = format!("pg_basebackup -h {} -U postgres -Nc fast -D {folder}", host(node));
        cluster.shell(node, &line)?;
        // The label has whole seconds, so a target in that second could precede the backup.
        cluster.sql(1, "SELECT pg_sleep_until(date_trunc('second', now()) + '1s')")?;
        shows(cluster, &format!("now --on n1 --from {folder}"), "a")?;
        let copy = format!("cp -a {folder} $PGDATA; cd $PGDATA; mv standby.signal recovery.signal");
        starts_alone(cluster, &tool, state, &copy, "a")?;
        says(cluster, if node == 2 { "restore --cancel" } else { "restore --accept" }, &[])?;
    }
    says(cluster, "role n3 copy --delay 0 --apply", &[])?;
    says(cluster, "role n3 voter", &[])?;
    mark(cluster, "b")?;
    of_first_server(cluster, &tool, "restored", "ab")?;
    says(cluster, "restore --finish", &[])?;

    cluster.kill(&[2, 3]);
    cluster.until("n1 closes", |it| !it.own(1).open)?;
    cluster.pgraft(1, "failover abandon")?;
    cluster.sql(1, "INSERT INTO marks VALUES ('c')")?;
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_replication_slots", "0")?;
    of_first_server(cluster, &tool, "abandoned", "abc")?;

    // In the new cluster, that backup fills a standby, and then replaces the database.
    cluster.kill(&[1]);
    cluster.shell(1, "rm -r ../node")?;
    for node in [2, 3] {
        cluster.shell(node, "rm -r ../node ../pgdata")?;
    }
    cluster.member(3).flags.push(format!("--copy-command={}", tool.restore));
    cluster.recover()?;
    cluster.stop_clients();
    let time = mark(cluster, "d")?;
    mark(cluster, "e")?;
    shows(cluster, &time, "abcd")?;
    says(cluster, "restore --accept", &[])?;
    mark(cluster, "f")?;
    cluster.servers().into_iter().try_for_each(|node| cluster.wait_for_sql(node, MARKS, "abcdf"))
}

fn of_first_server(
    cluster: &mut Cluster<'_>,
    tool: &Tool,
    state: &str,
    marks: &str,
) -> Result<(), String> {
    cluster.shell(1, &format!("export PGBACKREST_TYPE=full; {}", tool.backup))?;
    starts_alone(cluster, tool, state, &tool.restore, marks)
}

/// `fill` is the shell command that restores the files.
fn starts_alone(
    cluster: &mut Cluster<'_>,
    tool: &Tool,
    state: &str,
    fill: &str,
    marks: &str,
) -> Result<(), String> {
    let pgdata = cluster.folder.join(state);
    cluster.site.shell(fill, &pgdata)?;
    let server = ordinary::start(cluster, &pgdata, &[&format!("restore_command={}", tool.fetch)])?;
    let found = server.try_connect("postgres")?.ask(MARKS)?;
    require(found == marks, &format!("the {state} backup has {found} instead of {marks}"))?;
    let left = Vec::from_iter(STATE_FILES.into_iter().filter(|it| pgdata.join(it).exists()));
    require(left.is_empty(), &format!("the {state} backup still has {left:?}"))
}
