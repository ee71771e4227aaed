//! Both operations on one server without standbys, and the ways out of them.

use super::super::backups::Tool;
use super::super::require;
use super::restore::shows;
use super::upgrade::{self, is_upgraded};
use super::{
    REFUSED, all_have, back_up, begin, has_no_shelves, has_whole_archive, mark, on_primary, says,
    takes_undo_back,
};
use crate::cluster::Cluster;

const CARRIED: &str = "SELECT string_agg(setting, ' ' ORDER BY name) FROM pg_settings
    WHERE name IN ('max_connections', 'wal_segment_size', 'wal_level', 'data_checksums')";

pub(crate) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = upgrade::command(cluster) else { return Ok(()) };
    cluster.member(1).has_points = true;
    let tool = Tool::plain(cluster);
    begin(cluster, &tool, false)?;
    if !cluster.require_points() {
        return Ok(());
    }
    restores(cluster)?;
    upgrades(cluster, &(upgrade + " --no-rehearsal"))?;
    all_have(cluster, "abc").and_then(|()| has_whole_archive(cluster))
}

fn restart_with(cluster: &mut Cluster<'_>, connections: &str) -> Result<(), String> {
    on_primary(cluster, &format!("ALTER SYSTEM SET max_connections = {connections}"))?;
    says(cluster, "restart", &[])?;
    cluster.wait_for_sql(1, "SHOW max_connections", connections)
}

/// The WAL needs a higher `max_connections` than the backup and the server have.
fn restores(cluster: &mut Cluster<'_>) -> Result<(), String> {
    mark(cluster, "a")?;
    let from = back_up(cluster, "plain", "-Fp")?;
    restart_with(cluster, "150")?;
    let time = mark(cluster, "b")?;
    restart_with(cluster, "10")?;
    mark(cluster, "c")?;
    shows(cluster, &format!("{time} {from}"), "ab")?;

    says(cluster, "restore --accept", &[])?;
    says(cluster, "upgrade --finish", &[REFUSED, "restore --finish"])?;

    takes_undo_back(cluster, "restore", "ab")?;
    says(cluster, "restore --undo", &[])?;
    says(cluster, "restore --undo", &[REFUSED, "once"])?;
    says(cluster, "restore --finish", &[]).and_then(|_| has_no_shelves(cluster))
}

fn upgrades(cluster: &mut Cluster<'_>, upgrade: &str) -> Result<(), String> {
    let before = on_primary(cluster, CARRIED)?;
    cluster.arm(1, "the work on the stopped database: run pg_upgrade", "hang", 1..=1)?;
    let _command = cluster.begin_pgraft(1, &format!("failover {upgrade}"))?;
    cluster.until("pg_upgrade is to run", |it| it.strikes(1) > 0)?;

    says(cluster, "upgrade --cancel", &["keeps its database"])?;
    require(!is_upgraded(cluster)?, "the new version runs")?;
    cluster.disarm(1);

    says(cluster, upgrade, &["copied instead of linked"])?;
    let after = on_primary(cluster, CARRIED)?;
    require(is_upgraded(cluster)? && after == before, &format!("{before} has become {after}"))?;

    // The server's files stay as they are, so the old version must accept them.
    cluster.shell(1, "echo 'local all fired reject' > pg_hba.conf")?;
    on_primary(cluster, "ALTER SYSTEM SET io_workers = 2")?;
    says(cluster, "upgrade --undo", &[REFUSED, "io_workers"])?;
    on_primary(cluster, "ALTER SYSTEM RESET io_workers")?;
    says(cluster, "upgrade --undo", &["none is lost"])?;
    cluster.shell(1, "grep fired pg_hba.conf")?;
    require(!is_upgraded(cluster)?, "the new version runs")?;
    says(cluster, "upgrade --finish", &[]).and_then(|_| has_no_shelves(cluster))
}
