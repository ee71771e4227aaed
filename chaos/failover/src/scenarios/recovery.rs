//! Follows the procedures for lost disks and servers in docs/FAILOVER.md and docs/CONTAINERS.md.
//!
//! A *node* is the Raft member of a server; its files are in `data_dir`, the folder `node`. A
//! *blank* server may lack commits, so it does not count until it has caught up. A standby has
//! *left* when it has stopped following the primary and has reported the end of its WAL, so that a
//! successor can be chosen. `failover abandon` makes one server a primary on its own, outside of
//! the cluster. In the code, `a` is the primary at the start, and `b` and `c` are its standbys.

use std::fs;

use pgraft_run_types::status::Role;
use pgraft_servers::{network, page, run};

use super::{bootstrap_three, config, require, require_any_of, require_refusal, tools};
use crate::cluster::{Cluster, PG_BASEBACKUP};
use crate::testbed::at;

/// Copies both folders of a running server at one moment, as a snapshot of its volume does.
/// `shell` runs in `pgdata`, which lies beside `node`.
fn snapshot_volume(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.freeze(node);
    cluster.shell(node, "cd ..; mkdir backup; cp -a node pgdata backup")?;
    cluster.thaw(node);
    Ok(())
}

fn empty_both_folders(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.shell(node, "cd ..; rm -r node pgdata").map(drop)
}

fn rejoin(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.wait_until("the node joins anew", |it| it.pgraft(node, "member rejoin").is_ok())
}

/// "After a lost disk": one server loses only `data_dir`, and another is set back to a snapshot.
/// The first must work after `member rejoin`. The second must count as blank, so that no standby is
/// promoted without the last commits.
pub(super) fn lost_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    cluster.kill(&[c]);
    cluster.shell(c, "rm -r ../node")?;
    cluster.start(c)?;
    rejoin(cluster, c)?;
    cluster.make_primary(a)?;

    // Only `a` and `b` get the commits after the snapshot, and `b` then loses them.
    snapshot_volume(cluster, b)?;
    cluster.isolate(c)?;
    cluster.wait_for_commits(10)?;
    cluster.kill(&[a, b]);
    // The folder of the node stays the same one, as it does in a snapshot of a disk.
    // Removing `run/notes`, the persistent state of `pgraft run`, is the manual's step that makes
    // the server blank.
    cluster.shell(b, "cd ..; rm -r node/* pgdata; cp -a backup/* .; rm node/run/notes")?;
    cluster.start(b)?;
    cluster.heal_all()?;
    cluster.wait_until("the restored server is blank", |it| it.status_of(b).health.blank)?;
    cluster.require_for_seconds(cluster.failover_wait_seconds(), "nobody takes over", |it| {
        [b, c].iter().all(|node| it.status_of(*node).role != Role::Primary)
    })?;
    cluster.start(a)?;
    cluster.wait_for_commits(10)?;
    // A node writes this file if it finds that it must not take part in Raft with its old files.
    if cluster.members[&b].data_dir.join("excluded").exists() {
        rejoin(cluster, b)?;
    }
    Ok(())
}

/// "When no server is promoted", with a majority of the nodes. Both servers with the last commit
/// are lost. `failover force` must demand `--lose-commits`, and the former primary must save the
/// discarded WAL when it returns.
pub(super) fn forced(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.stop_clients();
    cluster.wait_until_stable()?;
    cluster.kill(&[c]);
    cluster.sql(a, "CREATE TABLE lost ()")?;
    cluster.kill(&[a, b]);
    cluster.shell(b, "cd ..; rm -r pgdata")?;
    [b, c].into_iter().try_for_each(|node| cluster.start(node))?;
    cluster.wait_for_status_text(c, "failover force")?;
    cluster.wait_until("the survivor has stated its position", |it| it.has_left_primary(c))?;
    let epoch = cluster.overview_on(c).epoch;
    let force = format!("failover force n{c}");
    let why = require_refusal(cluster.pgraft(c, &force))?;
    ["--lose-commits", "subscription"].iter().try_for_each(|it| require_any_of(&why, &[it]))?;
    require(
        cluster.overview_on(c).epoch == epoch,
        "a server was appointed without --lose-commits",
    )?;
    cluster.pgraft(c, &format!("{force} --lose-commits"))?;
    cluster.start_clients(&[a, b, c]);
    cluster.wait_for_commits(10)?;
    cluster.heal_and_start_all()?;
    cluster
        .wait_until("the lost commits are reported", |it| it.status_of(a).wal.has_removed_wal)?;
    cluster
        // The saved segments must contain the name of the table `lost`.
        .shell(a, "grep -q lost ../node/run/removed-wal-*/0*; rm -r ../node/run/removed-wal-*")?;
    cluster.wait_for_sql(a, "SELECT to_regclass('lost') IS NULL", "t")
}

/// "When no server is promoted", without a majority. The last standby abandons the cluster, and
/// bootstraps a new one from a snapshot of its node. Keys and settings must survive, and failover
/// must work again.
pub(super) fn lost_majority(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.bootstrap()?;
    cluster.make_primary(2)?;
    cluster.pgraft(1, "kv put colour blue")?;
    cluster.pgraft(1, "config set work_mem=7MB")?;
    config::wait_for_setting(cluster, "work_mem", "7MB")?;
    cluster.stop_clients();
    cluster.wait_until_stable()?;
    cluster.kill(&[2, 3]);
    cluster.wait_for_status_text(1, "failover abandon")?;
    let keys = cluster.folder.join("rescue.snapshot");
    cluster.pgraft(1, &format!("snapshot save --stale {}", keys.display()))?;
    cluster.pgraft(1, "failover abandon")?;
    cluster.start_clients(&[1]);
    cluster.wait_for_commits(10)?;
    cluster.stop_clients();
    cluster.stop(1)?;

    let old = &cluster.members[&1].data_dir;
    fs::remove_dir_all(old).map_err(at(old))?;
    [2, 3].into_iter().try_for_each(|node| empty_both_folders(cluster, node))?;
    let members = [1, 2, 3].map(|node| format!("n{node}={}", network::address(node))).join(",");
    for (node, member) in &cluster.members {
        let mut restore = cluster.testbed.command("pgraft");
        restore.args(["snapshot", "restore", "--initial-cluster", &members]).arg(&keys);
        run(restore.arg(format!("--name=n{node}")).env("PGRAFT_DATA_DIR", &member.data_dir))?;
    }
    let primary = cluster.forbid_starts(&[PG_BASEBACKUP], &[1], Cluster::heal_and_start_all)?;
    require_any_of(&cluster.pgraft(3, "kv get colour")?, &["blue"])?;
    config::wait_for_setting(cluster, "work_mem", "7MB")?;
    let since_us = cluster.kill(&[primary]);
    cluster.wait_for_new_primary(since_us, primary).map(drop)
}

/// "Restore all volumes". The primary changes between the two backups, and again after them. The
/// cluster must return with the rows, keys and settings of the backups, and survive a failover.
pub(super) fn restored_volumes(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // No program is needed, but the manual is.
    if tools::find_or_skip(cluster, []).is_none() {
        return Ok(());
    }
    // This is the manual's command that creates the file `moved` in `data_dir`.
    let confirm = page::example(&tools::document("docs/CONTAINERS.md")?, "/moved")?;
    cluster.bootstrap()?;
    cluster.make_primary(2)?;
    cluster.pgraft(2, "kv put colour blue")?;
    cluster.pgraft(2, "config set work_mem=7MB")?;
    cluster.stop_clients();
    // n2 is saved as the primary, and n3 as a standby of n1. n1 has no backup.
    for (saved, next) in [(2, 1), (3, 3)] {
        snapshot_volume(cluster, saved)?;
        cluster.wait_until_stable()?;
        cluster.pgraft(next, &format!("failover switch n{next}"))?;
        cluster.wait_until_stable()?;
    }
    // These are the mistakes that the restore undoes.
    cluster.sql(3, "DELETE FROM entries")?;
    cluster.pgraft(3, "kv put colour red")?;
    cluster.kill(&[1, 2, 3]);

    empty_both_folders(cluster, 1)?;
    for node in [2, 3] {
        cluster.shell(node, "cd ..; rm -r node pgdata; mv backup/* .")?;
    }
    // Each restored node notices that its folder has moved, and waits for the operator's
    // confirmation.
    cluster.start_all()?;
    for node in [2, 3] {
        cluster.wait_for_status_text(node, "/moved")?;
        cluster.shell(node, &format!("PGRAFT_DATA_DIR=../node; {confirm}"))?;
        cluster.stop(node)?;
        cluster.start(node)?;
    }
    cluster.pgraft(2, "failover status --wait")?;
    rejoin(cluster, 1)?;
    let primary = cluster.heal_and_start_all()?;
    require_any_of(&cluster.pgraft(1, "kv get colour")?, &["blue"])?;
    config::wait_for_setting(cluster, "work_mem", "7MB")?;
    let since_us = cluster.kill(&[primary]);
    cluster.wait_for_new_primary(since_us, primary).map(drop)
}
