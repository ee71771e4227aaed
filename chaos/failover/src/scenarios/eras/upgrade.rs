//! Scenarios for `pgraft failover upgrade`, which takes the cluster to a later major version with
//! `pg_upgrade`. It first tries the upgrade in a *rehearsal*. The servers keep the old database for
//! `--undo`, until `--finish` deletes it.
//!
//! `theirs` is a physical slot of the user, and `feed` a logical one.
//!
//! A *mark* is a row of the table `marks`; the marks show which commits a database has.
//!
//! `run_failover_expecting` runs `pgraft failover`, whose output must contain each listed text.
//! With `REFUSED` in the list, the command must fail.

use std::fs;

use pgraft_servers::Process;
use pgraft_servers::network::host;

use super::super::backups::{BackupTool, pause_archiver, resume_archiver};
use super::super::{pools, require, require_any_of, tools};
use super::{
    Layout, REFUSED, back_up, bootstrap_with_archive, check_cancel_of_failed_undo, commit_mark,
    require_gapless_archive, require_key_and_setting, require_marks_on_all, restore,
    run_failover_expecting, sql_on_primary, wait_for_cleanup, write_key_and_setting,
};
use crate::cluster::{Cluster, format_seconds};
use crate::testbed::at;

/// With a fillfactor of 10, each row of the table `wide` takes a page of 8 kB.
const ROWS_PER_MEGABYTE: u64 = 128;

/// Objects that need care. `pg_upgrade` keeps the old version of the extension. It loses the
/// replication origin, the setting for all roles, and the data of the extended statistics.
const UNUSUAL_OBJECTS: &str = "
    CREATE EXTENSION pg_stat_statements VERSION '1.8';
    CREATE VIEW slow AS SELECT blk_read_time FROM pg_stat_statements;
    SELECT pg_replication_origin_create('warehouse');
    ALTER ROLE ALL SET jit = off;
    CREATE TABLE visits (town int, zip int) PARTITION BY RANGE (town);
    CREATE TABLE rest PARTITION OF visits DEFAULT;
    INSERT INTO visits VALUES (1, 1), (2, 2);
    CREATE STATISTICS places ON town, zip FROM visits";

/// The arguments of `pgraft failover` for the upgrade. Without a later version, the scenario is
/// skipped.
pub(super) fn upgrade_command_or_skip(cluster: &mut Cluster<'_>) -> Option<String> {
    let bindir = cluster.testbed.options.upgrade_to.as_ref();
    if bindir.is_none() {
        cluster.is_skipped = true;
        cluster.add_to_report("this needs --upgrade-to".to_owned());
    }
    bindir.map(|it| format!("upgrade --bindir {}", it.display()))
}

pub(super) fn is_upgraded(cluster: &mut Cluster<'_>) -> Result<bool, String> {
    let old = cluster.testbed.installation.major.to_string();
    Ok(!sql_on_primary(cluster, "SHOW server_version")?.starts_with(&old))
}

/// Upgrades a cluster with slots and unusual objects, and undoes that without a loss while one
/// standby is down. Then upgrades under load, after which an undo must be refused, because it would
/// lose commits.
pub(crate) fn with_undo(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = upgrade_command_or_skip(cluster) else { return Ok(()) };
    let tool = BackupTool::plain(cluster);
    let keeps_logical_slots = cluster.testbed.installation.major >= 17;
    cluster.members.values_mut().for_each(|it| it.settings.push("wal_level=logical"));
    bootstrap_with_archive(cluster, &tool, Layout::MountPoints)?;
    commit_mark(cluster, "a")?;
    write_key_and_setting(cluster)?;
    check_obstacles_are_named(cluster, &upgrade, keeps_logical_slots)?;

    // The first upgrade must keep the statistics and the slots; logical ones from PostgreSQL 17 on.
    // `pg_upgrade` refuses a logical slot with unread WAL, so a reader confirms it each second.
    let reader = cluster.testbed.installation.programs().join("pg_recvlogical");
    let words = format!("-h {} -U postgres -d postgres -S feed --start -s1 -F1 -f -", host(1));
    let reader = tools::start(cluster, 1, &reader, &Vec::from_iter(words.split(' ')))?;
    // Only logical slots have a plugin.
    cluster.wait_for_sql(1, "SELECT active FROM pg_replication_slots WHERE plugin > ''", "t")?;
    cluster.sql(1, UNUSUAL_OBJECTS)?;
    // The output must name both slots, the origin and the lost setting, and must say which timeline
    // a restore of an old backup needs.
    run_failover_expecting(
        cluster,
        &upgrade,
        &["theirs", "feed", "warehouse", "SET jit", "recovery_target_timeline = "],
    )?;
    require(cluster.sql(1, "SELECT count(*) FROM pg_stats_ext")? == "1", "statistics are missing")?;
    drop(reader);
    for node in [2, 3] {
        cluster.shell(node, "test -s pg_replslot/theirs/state")?;
    }
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name IN ('theirs', 'feed')";
    cluster.wait_for_sql(1, slots, if keeps_logical_slots { "2" } else { "1" })?;
    require(is_upgraded(cluster)?, "the old version runs")?;
    require_marks_on_all(cluster, "a")?;
    // Nothing was written since the upgrade, so the undo loses nothing.
    cluster.kill(&[3]);
    run_failover_expecting(
        cluster,
        "upgrade --undo",
        // Every output contains the empty string.
        &["none is lost", if keeps_logical_slots { "feed" } else { "" }],
    )?;
    cluster.start(3)?;
    require(!is_upgraded(cluster)?, "the new version runs")?;
    let logical =
        sql_on_primary(cluster, "SELECT count(*) FROM pg_replication_slots WHERE plugin > ''")?;
    require(logical == "0", "a logical slot has outlived the undo")?;
    require_marks_on_all(cluster, "a")?;

    // This time, clients write, and the archiver hangs.
    let primary = cluster.heal_and_start_all()?;
    cluster.slow_clients_down();
    pause_archiver(cluster, primary)?;
    let since_us = cluster.journal.now_us();
    run_failover_expecting(cluster, &upgrade, &[])?;
    resume_archiver(cluster, primary)?;
    // The WAL begins anew after an upgrade, which the final checkers must know.
    cluster.first_timeline = cluster.timeline(primary)?;
    cluster.wait_for_commits(5)?;
    let pause_us = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    cluster.add_to_report(format!("writers paused {}", format_seconds(pause_us)));
    run_failover_expecting(cluster, "upgrade --undo", &[REFUSED, "--lose-commits"])?;
    cluster.stop_clients();
    cluster.kill(&cluster.servers());
    cluster.start_all()?;
    require(is_upgraded(cluster)?, "the old version runs after a restart")?;
    require_key_and_setting(cluster)?;
    run_failover_expecting(cluster, "upgrade --finish", &[])?;
    // The old database is deleted by now.
    run_failover_expecting(cluster, "upgrade --undo", &[REFUSED, "before --finish"])?;
    require_marks_on_all(cluster, "a").and_then(|()| wait_for_cleanup(cluster))
}

/// Creates obstacles, all of which `upgrade --check` must name. The unread slot `feed` is one only
/// if the upgrade keeps logical slots. Removes the others again.
fn check_obstacles_are_named(
    cluster: &mut Cluster<'_>,
    upgrade: &str,
    keeps_logical_slots: bool,
) -> Result<(), String> {
    cluster.sql(1, "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')")?;
    // `pg_upgrade --check` finds only the table. PostgreSQL 18 lacks the column of the view.
    cluster.sql(
        1,
        "CREATE TABLE odd (it regproc); CREATE VIEW old AS SELECT wal_sync FROM pg_stat_wal",
    )?;
    // n2's data directory is a mount point, which cannot be renamed. So the upgrade would keep the
    // old database inside it, in `pgraft.old/pgsql_tmp.0`. It must ask the operator to move these
    // foreign contents away.
    cluster.shell(2, "mkdir -p pgraft.old/pgsql_tmp.0/other")?;
    let words = [REFUSED, "public.odd.it", "wal_sync", "move it away", "drop them: feed"];
    let expected = if keeps_logical_slots { &words[..] } else { &words[..words.len() - 1] };
    run_failover_expecting(cluster, &format!("{upgrade} --check"), expected)?;
    cluster.shell(2, "rm -r pgraft.old")?;
    cluster.sql(1, "DROP TABLE odd; DROP VIEW old").and_then(|_| wait_for_cleanup(cluster))
}

/// An upgrade follows a restore, fails, and succeeds. Its archive must then allow a restore.
pub(crate) fn among_restores(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = upgrade_command_or_skip(cluster) else { return Ok(()) };
    let tool = BackupTool::plain(cluster);
    let upgrade = upgrade + " --no-rehearsal";
    bootstrap_with_archive(cluster, &tool, Layout::PlainFolders)?;
    let from = back_up(cluster, "old", "-Ft")?;
    commit_mark(cluster, "a")?;
    restore::preview_restore(cluster, &format!("now {from}"), "a")?;
    run_failover_expecting(cluster, "restore --accept", &[])?;
    // PostgreSQL 18 lacks this column, so the upgrade fails.
    sql_on_primary(cluster, "CREATE VIEW old AS SELECT wal_sync FROM pg_stat_wal")?;
    run_failover_expecting(cluster, &upgrade, &[REFUSED, "wal_sync"])?;
    sql_on_primary(cluster, "DROP VIEW old")?;
    sql_on_primary(cluster, "CREATE SEQUENCE invoices")?;
    // A command that is killed during its rehearsal must not begin the upgrade. The `--check` after
    // it waits for the end of that rehearsal, and must then succeed.
    let socket = cluster.members[&2].data_dir.join("pgraft.sock");
    // The command is killed as soon as the folder `pgdata.pgraft-1` appears on n2.
    let interrupt = "timeout 60 sh -c 'until [ -e $PGDATA.pgraft-1 ]; do sleep 0.1; done'; kill $!";
    let call = format!("pgraft --socket {} failover {upgrade}", socket.display());
    cluster.shell(2, &format!("{call} & {interrupt}"))?;
    run_failover_expecting(cluster, &format!("{upgrade} --check"), &[])?;
    // The new version goes on writing to the same archive, and the output must say so.
    run_failover_expecting(cluster, &upgrade, &["the archive continues"])?;
    // Even a used number of a sequence is a change that an undo would lose.
    sql_on_primary(cluster, "SELECT nextval('invoices')")?;
    run_failover_expecting(cluster, "upgrade --undo", &[REFUSED, "--lose-commits"])?;
    back_up(cluster, "new", "-Ft -X none")?;
    commit_mark(cluster, "b")?;
    // `from` names the folder of both backups. The new one has no WAL of its own (`-X none`). This
    // recovers it beside the running database, and requires both marks there.
    restore::preview_restore(cluster, &format!("now {from}"), "ab")?;
    run_failover_expecting(cluster, "restore --cancel", &[])?;
    check_cancel_of_failed_undo(cluster, "upgrade", "ab")?;
    run_failover_expecting(
        cluster,
        "upgrade --undo --lose-commits",
        &["lost: all commits since the upgrade"],
    )?;
    require_marks_on_all(cluster, "a").and_then(|()| require_gapless_archive(cluster))
}

/// Upgrades with `--alone`, which does not wait for the standbys, while pgbench writes through
/// PgBouncer. It must get no error, and its pause is reported. The database has 100 MB, or 5 GB
/// with `--full`.
pub(crate) fn alone(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = upgrade_command_or_skip(cluster) else { return Ok(()) };
    let Some(_pools) = pools::bootstrap_with_pools(cluster)? else { return Ok(()) };
    cluster.stop_clients();
    pools::wait_for_pool_target(cluster, &[1], 1)?;
    let rows = cluster.testbed.options.missed_megabytes() * ROWS_PER_MEGABYTE;
    let table = "CREATE TABLE wide WITH (fillfactor = 10) AS SELECT repeat('x', 500)";
    cluster.sql(1, &format!("{table} FROM generate_series(1, {rows})"))?;
    cluster.wait_until_stable()?;
    let script = tools::write(cluster, "insert", "INSERT INTO wide VALUES ('');\n\\sleep 50 ms")?;
    let mut pgbench = cluster.testbed.command("pgbench");
    let log = cluster.folder.join("said");
    // Two clients write through PgBouncer's port until they are stopped, and log each latency.
    pgbench.args(format!("-h {} -p 6432 -U postgres -nlc2 -T9999 -f {script}", host(1)).split(' '));
    let writers = Process::start(pgbench.current_dir(&cluster.folder), &log).map_err(at(&log))?;
    run_failover_expecting(cluster, &format!("{upgrade} --alone"), &[])?;
    cluster.first_timeline = cluster.timeline(1)?;
    // SIGALRM makes pgbench end as if its time were over.
    writers.signal(libc::SIGALRM);
    let said = || fs::read_to_string(&log).unwrap_or_default();
    cluster.wait_until("pgbench ends", |_| said().contains("tps = "))?;
    require(!said().contains("error") && is_upgraded(cluster)?, &said())?;
    // The third column of pgbench's log is the latency of a transaction, in microseconds.
    let longest = "cut -d ' ' -f 3 $PGDATA/pgbench_log.* | sort -n | tail -n 1";
    let pause = format_seconds(
        cluster.testbed.shell(longest, &cluster.folder)?.trim().parse().unwrap_or(0),
    );
    let log = cluster.log_since(1, 0);
    let (_, own) =
        log.lines().find_map(|it| it.split_once("pg_upgrade has taken")).unwrap_or_default();
    cluster.add_to_report(format!("writers paused {pause}, and pg_upgrade took{own}"));
    // `own` is the duration with its unit, or empty if the log lacks the line.
    require_any_of(own, &["s"])
}
