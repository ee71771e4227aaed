//! Scenarios for three disasters: all data directories are deleted, the primary's site is lost, and
//! a table is dropped. Each types the commands that the manual and the messages name, while a
//! client inserts orders.
//!
//! In a *take-over*, the operator lets the survivors continue without a lost majority or site,
//! which can lose commits. The *line* is the network link between the *home* site, which has the
//! primary, and the *far* site.
//!
//! `run_failover_expecting` runs `pgraft failover`, whose output must contain each listed text.
//! With `REFUSED` in the list, the command must fail.

use std::collections::BTreeSet;
use std::fs;

use pgraft_run_types::status::Role;
use pgraft_servers::Process;
use pgraft_servers::network::{Line, host};

use super::backups::BackupTool;
use super::eras::{REFUSED, run_failover_expecting, sql_on_primary};
use super::sites::{self, run_and_print};
use super::{config, require, require_any_of, require_refusal, tools};
use crate::cluster::Cluster;

/// The present time in ISO 8601, which has no space and so is one word of a command.
const NOW: &str = "SELECT to_json(clock_timestamp()) #>> '{}'";

/// Makes a backup with pgBackRest, whose settings are only in the data directories. Returns a
/// client that adds orders on n1. The usual clients rest, because their checks allow no lost
/// commit. Returns `None` if the scenario is skipped for lack of pgBackRest.
fn bootstrap_with_orders(cluster: &mut Cluster<'_>) -> Result<Option<Process>, String> {
    let Some(tool) = BackupTool::pgbackrest(cluster)? else { return Ok(None) };

    cluster.members.values_mut().for_each(|it| it.settings.push("archive_mode=on"));
    config::bootstrap_configurable(cluster).and_then(|_| cluster.make_primary(1))?;
    cluster.stop_clients();
    for node in cluster.servers() {
        cluster.sql(node, &format!("ALTER SYSTEM SET archive_command = '{}'", tool.archive))?;
        cluster.sql(node, &format!("ALTER SYSTEM SET restore_command = '{}'", tool.fetch))?;
        cluster.sql(node, "SELECT pg_reload_conf()")?;
    }
    sql_on_primary(
        cluster,
        "CREATE EXTENSION IF NOT EXISTS pgraft; CREATE TABLE orders (id serial)",
    )?;
    // The scenarios take this role's access away after the backup. It must not come back.
    sql_on_primary(cluster, "CREATE ROLE former LOGIN IN ROLE pgraft_admin, pgraft_writer")?;
    cluster.shell(1, &tool.backup)?;
    let psql = cluster.testbed.installation.programs().join("psql");
    let file = cluster.folder.join("orders");
    let order = "'INSERT INTO orders DEFAULT VALUES RETURNING id'";
    // The client appends each acknowledged id to the file, and ends at its first error.
    let line = format!(
        "while {} -h {} -U postgres -XAqtc {order} >> {}; do sleep 0.1; done",
        psql.display(),
        host(1),
        file.display()
    );
    let client = tools::start(cluster, 1, "/bin/sh".as_ref(), &["-c", &line])?;
    await_orders(cluster).map(|_| Some(client))
}

fn acknowledged_orders(cluster: &Cluster<'_>) -> BTreeSet<String> {
    fs::read_to_string(cluster.folder.join("orders"))
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Waits for ten more orders, and returns all that were acknowledged.
fn await_orders(cluster: &mut Cluster<'_>) -> Result<BTreeSet<String>, String> {
    let before = acknowledged_orders(cluster).len();
    cluster.wait_for("the client writes", |it| {
        let orders = acknowledged_orders(it);
        (orders.len() >= before + 10).then_some(orders)
    })
}

/// Fails unless a server has the `needed` orders, and reports how many others are lost.
fn require_orders(
    cluster: &mut Cluster<'_>,
    node: u64,
    needed: &BTreeSet<String>,
) -> Result<(), String> {
    let all = acknowledged_orders(cluster);
    let found = BTreeSet::from_iter(cluster.sql(node, "TABLE orders")?.lines().map(str::to_owned));
    cluster.add_to_report(format!("{} of {} orders are lost", (&all - &found).len(), all.len()));
    require(needed.is_subset(&found), &format!("the orders {:?} are lost", needed - &found))
}

/// Returns the orders that the archive has, after the client has written more.
fn archive_orders(cluster: &mut Cluster<'_>) -> Result<BTreeSet<String>, String> {
    let orders = await_orders(cluster)?;
    let file = cluster.sql(1, "SELECT pg_walfile_name(pg_switch_wal())")?;
    cluster.wait_for_sql(
        1,
        &format!("SELECT last_archived_wal >= '{file}' FROM pg_stat_archiver"),
        "t",
    )?;
    await_orders(cluster).map(|_| orders)
}

/// The LSN that follows these words in a message.
fn lsn_after(said: &str, words: &str) -> Result<String, String> {
    let (_, rest) = said.split_once(words).ok_or(said)?;
    Ok(rest.chars().take_while(|it| it.is_ascii_hexdigit() || *it == '/').collect())
}

/// All data directories are deleted, and the primary's computer is gone. A restore must bring back
/// each archived order, and the `pg_hba.conf` that was changed after the backup.
pub(super) fn deleted(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(_client) = bootstrap_with_orders(cluster)? else { return Ok(()) };
    for node in cluster.servers() {
        cluster.shell(node, "sed -i '1i host all former all reject' pg_hba.conf")?;
        // `pgraft run` keeps a copy of the configuration outside of the data directory.
        let copy = cluster.members[&node].data_dir.join("run/configuration/pg_hba.conf");
        cluster.wait_until("the rules are copied", |_| {
            fs::read_to_string(&copy).is_ok_and(|it| it.contains("former all"))
        })?;
    }
    let archived = archive_orders(cluster)?;
    cluster.kill(&[1, 2, 3]);
    // n1 stays down, n2 loses a part of its data directory, and n3 all of it.
    for (node, line) in [(2, "rm -r base global *.conf"), (3, "rm -r ./*")] {
        cluster.shell(node, line).and_then(|_| cluster.start(node))?;
    }
    // The status must advise this command.
    cluster.wait_for_status_text(2, "restore --to TIME --on n3")?;
    // The last orders were never archived, so `now` cannot be reached.
    let said = run_failover_expecting(cluster, "restore --to now --on n3", &[REFUSED])?;
    let target = lsn_after(&said, "the last target that can be reached is ")?;
    run_failover_expecting(cluster, &format!("restore --to {target} --on n3"), &["--accept"])?;
    run_failover_expecting(cluster, "restore --accept", &["n3 is the primary"])?;
    run_failover_expecting(cluster, "remove n1", &[])?;
    cluster.kill_and_forget(1);
    run_failover_expecting(cluster, "restore --finish", &[])?;
    for node in [2, 3] {
        let login =
            cluster.login.connect(&format!("host={} user=former dbname=postgres", host(node)));
        require_any_of(&login.err().unwrap_or_default(), &["rejects"])?;
    }
    require_orders(cluster, 3, &archived)
}

/// The line fails while the home site (n1 to n3) archives more orders. When it is back, that site
/// is lost while the far standby n4 takes a base backup. The take-over on n4 must replay the
/// archive, and so get each archived order.
pub(super) fn lost_home(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !sites::prepare_or_skip(cluster)? {
        return Ok(());
    }
    let Some(_client) = bootstrap_with_orders(cluster)? else { return Ok(()) };
    cluster.cut_between_sites().and_then(|_| archive_orders(cluster))?;
    cluster.heal_all()?;
    cluster.wait_until("n4 hears the primary", |it| it.status_of(4).wal.lag_bytes.is_some())?;
    // `reinit` requests a base backup of n4 (the "order" in the next text is this request). On the
    // slow line, that backup still runs when the home site is lost.
    cluster.change_line(&Line { kbit_per_second: Some(2_000), ..cluster.line.clone() })?;
    cluster.wait_until("n4 accepts the order", |it| it.pgraft(4, "failover reinit n4").is_ok())?;
    cluster.wait_for_role(4, Role::Copying)?;
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_stat_progress_basebackup", "1")?;
    let archived = archive_orders(cluster).and_then(|_| archive_orders(cluster))?;
    cluster.kill(&[1, 2, 3]);
    cluster.wait_for_status_text(4, "`pgraft failover take-over` on n4")?;
    // Without `--lose-commits`, the command only prints its plan, which must say that the archive's
    // WAL is replayed before the promotion.
    require_any_of(
        &require_refusal(run_and_print(cluster, 4, "failover take-over"))?,
        &["is replayed first"],
    )?;
    run_and_print(cluster, 4, "failover take-over --lose-commits")?;
    (1..=3).for_each(|node| cluster.kill_and_forget(node));
    cluster.member(4).is_async_standby = false;
    require_orders(cluster, 4, &archived)
}

/// A migration drops a table while the client commits. The delayed standby n4 must give all its
/// rows back, and no order may be lost.
pub(super) fn dropped_table(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const COUNT: &str = "SELECT count(*) FROM prices";
    let Some(_client) = bootstrap_with_orders(cluster)? else { return Ok(()) };
    cluster.member(4).is_async_standby = true;
    // The role `copy` is an asynchronous standby. This one replays four hours late.
    run_failover_expecting(cluster, "role n4 copy --delay 4h", &[])?;
    // `replay --to` refuses a target at which a transaction holds an exclusive lock, because the
    // table could not be read there. The next three locks are released, each in another way, and
    // must not count.
    cluster.sql(1, "CREATE TABLE prices AS SELECT generate_series(1, 100); DROP ROLE former")?;
    cluster.sql(1, "BEGIN; SAVEPOINT it; LOCK prices; COMMIT")?;
    cluster.sql(1, "BEGIN; LOCK prices; PREPARE TRANSACTION 'x'")?;
    cluster.sql(1, "COMMIT PREPARED 'x'")?;
    // The migration locks `fees` before row 101 is inserted, and `prices` after it. No reader sees
    // the new table `fees`, so only the second lock may limit the replay: row 101 must be rescued.
    let mut migration = cluster.login.connect_to(1)?;
    migration.ask("BEGIN; CREATE TABLE fees (name text PRIMARY KEY)")?;
    cluster.sql(1, "INSERT INTO prices VALUES (101)")?;
    migration.ask("DROP TABLE prices")?;
    let time = await_orders(cluster).and_then(|_| cluster.sql(1, NOW))?;
    migration.ask("COMMIT")?;

    // The dropped role still exists on n4. pgraft's SQL functions act on the present state in Raft,
    // so n4 must refuse them to that role.
    let mut former =
        cluster.login.connect(&format!("host={} user=former dbname=postgres", host(4)))?;
    for call in ["kv_get('a')", "kv_put('a', 'b')", "failover_pause()"] {
        require_any_of(
            &require_refusal(former.ask(&format!("SELECT pgraft_{call}")))?,
            &["delayed standby"],
        )?;
    }
    // The superuser on the Unix socket may still do so.
    let local = format!("host={}", cluster.members[&4].home.display());
    cluster.login.connect(&local)?.ask("SELECT pgraft_kv_put('a', 'b')")?;

    // At `time`, the migration has locked the table. The refusal names an LSN before the lock.
    run_failover_expecting(cluster, "replay n4 --hold", &[])?;
    let said = run_failover_expecting(
        cluster,
        &format!("replay n4 --to {time}"),
        &[REFUSED, "has locked"],
    )?;
    run_failover_expecting(
        cluster,
        &format!("replay n4 --to {}", lsn_after(&said, "use --to ")?),
        &["is held at"],
    )?;
    let dump = format!("pg_dump -h {} -U postgres --lock-wait-timeout=20s --table=prices", host(4));
    cluster.shell(4, &format!("{dump} | psql -h {} -U postgres --single-transaction", host(1)))?;
    require(cluster.sql(1, COUNT)? == "101", "the table is not whole")?;
    run_failover_expecting(cluster, "replay n4 --resume", &[])?;
    run_failover_expecting(cluster, "role n4 copy --delay 0 --apply", &[])?;
    require_orders(cluster, 1, &acknowledged_orders(cluster))
}
