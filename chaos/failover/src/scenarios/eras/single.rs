//! The scenario for a point-in-time restore and a major upgrade on a single server. Each replaces
//! the database, and keeps the former one for `--undo` until `--finish`.
//!
//! A *mark* is a row of the table `marks`; the marks show which commits a database has. A *fault
//! point* is a named I/O step of `pgraft run` at which a development build can inject a fault.

use super::super::backups::BackupTool;
use super::super::require;
use super::restore::preview_restore;
use super::upgrade::{self, is_upgraded};
use super::{
    Layout, REFUSED, back_up, bootstrap_with_archive, check_cancel_of_failed_undo, commit_mark,
    require_gapless_archive, require_marks_on_all, run_failover_expecting, sql_on_primary,
    wait_for_cleanup,
};
use crate::cluster::Cluster;

/// Settings that the upgraded database must have kept.
const CARRIED_SETTINGS: &str = "SELECT string_agg(setting, ' ' ORDER BY name) FROM pg_settings
    WHERE name IN ('max_connections', 'wal_segment_size', 'wal_level', 'data_checksums')";

/// Restores and upgrades, and undoes both. All commits and a complete archive must remain.
pub(crate) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = upgrade::upgrade_command_or_skip(cluster) else { return Ok(()) };
    cluster.member(1).has_fault_points = true;
    let tool = BackupTool::plain(cluster);
    bootstrap_with_archive(cluster, &tool, Layout::PlainFolders)?;
    if !cluster.has_fault_points_or_skip() {
        return Ok(());
    }
    restore_and_undo(cluster)?;
    // The flag skips the trial run that precedes an upgrade.
    upgrade_and_undo(cluster, &(upgrade + " --no-rehearsal"))?;
    require_marks_on_all(cluster, "abc").and_then(|()| require_gapless_archive(cluster))
}

fn restart_with(cluster: &mut Cluster<'_>, connections: &str) -> Result<(), String> {
    sql_on_primary(cluster, &format!("ALTER SYSTEM SET max_connections = {connections}"))?;
    run_failover_expecting(cluster, "restart", &[])?;
    cluster.wait_for_sql(1, "SHOW max_connections", connections)
}

/// Restores WAL that needs a higher `max_connections` than the backup and the server have. The undo
/// must work exactly once.
fn restore_and_undo(cluster: &mut Cluster<'_>) -> Result<(), String> {
    commit_mark(cluster, "a")?;
    let from = back_up(cluster, "plain", "-Fp")?;
    restart_with(cluster, "150")?;
    let time = commit_mark(cluster, "b")?;
    restart_with(cluster, "10")?;
    commit_mark(cluster, "c")?;
    // The mark b was written with 150 connections. This recovers the backup beside the running
    // database, and requires the marks a and b there; `--accept` then installs it.
    preview_restore(cluster, &format!("{time} {from}"), "ab")?;

    run_failover_expecting(cluster, "restore --accept", &[])?;
    // `REFUSED` demands a failure, and the output must contain the other words.
    run_failover_expecting(cluster, "upgrade --finish", &[REFUSED, "restore --finish"])?;

    check_cancel_of_failed_undo(cluster, "restore", "ab")?;
    run_failover_expecting(cluster, "restore --undo", &[])?;
    run_failover_expecting(cluster, "restore --undo", &[REFUSED, "once"])?;
    run_failover_expecting(cluster, "restore --finish", &[]).and_then(|_| wait_for_cleanup(cluster))
}

/// Cancels an upgrade that hangs at `pg_upgrade`. Then upgrades, and undoes that. `upgrade` is the
/// command.
fn upgrade_and_undo(cluster: &mut Cluster<'_>, upgrade: &str) -> Result<(), String> {
    let before = sql_on_primary(cluster, CARRIED_SETTINGS)?;
    // Only the first pass of the point hangs.
    cluster.inject_fault(1, "the work on the stopped database: run pg_upgrade", "hang", 1..=1)?;
    let _command = cluster.spawn_pgraft(1, &format!("failover {upgrade}"))?;
    cluster.wait_until("pg_upgrade is to run", |it| it.fault_hits(1) > 0)?;

    run_failover_expecting(cluster, "upgrade --cancel", &["keeps its database"])?;
    require(!is_upgraded(cluster)?, "the new version runs")?;
    cluster.remove_fault(1);

    run_failover_expecting(cluster, upgrade, &["copied instead of linked"])?;
    let after = sql_on_primary(cluster, CARRIED_SETTINGS)?;
    require(is_upgraded(cluster)? && after == before, &format!("{before} has become {after}"))?;

    // An undo keeps the present configuration files: the new line of `pg_hba.conf` must survive. So
    // the old version must accept them, and `io_workers` exists only from PostgreSQL 18 on.
    cluster.shell(1, "echo 'local all fired reject' > pg_hba.conf")?;
    sql_on_primary(cluster, "ALTER SYSTEM SET io_workers = 2")?;
    run_failover_expecting(cluster, "upgrade --undo", &[REFUSED, "io_workers"])?;
    sql_on_primary(cluster, "ALTER SYSTEM RESET io_workers")?;
    run_failover_expecting(cluster, "upgrade --undo", &["none is lost"])?;
    cluster.shell(1, "grep fired pg_hba.conf")?;
    require(!is_upgraded(cluster)?, "the new version runs")?;
    run_failover_expecting(cluster, "upgrade --finish", &[]).and_then(|_| wait_for_cleanup(cluster))
}
