//! Follows the procedures for lost disks and servers in docs/FAILOVER.md and docs/CONTAINERS.md.

use std::fs;

use pgraft_run_types::control::Role;
use pgraft_servers::{network, page, run};

use super::{begin_three, config, refusal, require, require_words, tools};
use crate::cluster::{COPY, Cluster};
use crate::site::at;

/// Copies both folders of a running server at one moment, as a snapshot of its volume does.
fn back_up(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.freeze(node);
    cluster.shell(node, "cd ..; mkdir backup; cp -a node pgdata backup")?;
    cluster.thaw(node);
    Ok(())
}

fn empty_both_folders(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.shell(node, "cd ..; rm -r node pgdata").map(drop)
}

fn rejoin(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.until("the node joins anew", |it| it.pgraft(node, "member rejoin").is_ok())
}

/// "After a lost disk": one server loses only `data_dir`, and another is set back to a snapshot.
pub(super) fn lost_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    cluster.slow_clients_down();
    cluster.kill(&[c]);
    cluster.shell(c, "rm -r ../node")?;
    cluster.start(c)?;
    rejoin(cluster, c)?;
    cluster.lead(a)?;

    back_up(cluster, b)?;
    cluster.isolate(c)?;
    cluster.commit(10)?;
    cluster.kill(&[a, b]);
    // The folder of the node stays the same one, as it does in a snapshot of a disk.
    cluster.shell(b, "cd ..; rm -r node/* pgdata; cp -a backup/* .; rm node/run/notes")?;
    cluster.start(b)?;
    cluster.heal_all()?;
    cluster.until("the restored server is blank", |it| it.own(b).blank)?;
    cluster.during(cluster.takeover_time(), "nobody takes over", |it| {
        [b, c].iter().all(|node| it.own(*node).role != Role::Primary)
    })?;
    cluster.start(a)?;
    cluster.commit(10)?;
    if cluster.members[&b].data_dir.join("excluded").exists() {
        rejoin(cluster, b)?;
    }
    Ok(())
}

/// "When no server is promoted", with a majority of the nodes.
pub(super) fn forced(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    cluster.stop_clients();
    cluster.settle()?;
    cluster.kill(&[c]);
    cluster.sql(a, "CREATE TABLE lost ()")?;
    cluster.kill(&[a, b]);
    cluster.shell(b, "cd ..; rm -r pgdata")?;
    [b, c].into_iter().try_for_each(|node| cluster.start(node))?;
    cluster.status_says(c, "failover force")?;
    cluster.until("the survivor has stated its position", |it| it.has_left(c))?;
    let (epoch, force) = (cluster.view(c).epoch, format!("failover force n{c}"));
    let why = refusal(cluster.pgraft(c, &force))?;
    ["--lose-commits", "subscription"].iter().try_for_each(|it| require_words(&why, &[it]))?;
    require(cluster.view(c).epoch == epoch, "a server was appointed without --lose-commits")?;
    cluster.pgraft(c, &format!("{force} --lose-commits"))?;
    cluster.start_clients(&[a, b, c]);
    cluster.commit(10)?;
    cluster.recover()?;
    cluster.until("the lost commits are reported", |it| it.own(a).has_removed_wal)?;
    cluster
        .shell(a, "grep -q lost ../node/run/removed-wal-*/0*; rm -r ../node/run/removed-wal-*")?;
    cluster.wait_for_sql(a, "SELECT to_regclass('lost') IS NULL", "t")
}

/// "When no server is promoted", without a majority: a standby founds a new cluster with the keys.
pub(super) fn lost_majority(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.begin()?;
    cluster.lead(2)?;
    cluster.pgraft(1, "kv put colour blue")?;
    cluster.pgraft(1, "config set work_mem=7MB")?;
    config::all_show(cluster, "work_mem", "7MB")?;
    cluster.stop_clients();
    cluster.settle()?;
    cluster.kill(&[2, 3]);
    cluster.status_says(1, "failover abandon")?;
    let keys = cluster.folder.join("rescue.snapshot");
    cluster.pgraft(1, &format!("snapshot save --stale {}", keys.display()))?;
    cluster.pgraft(1, "failover abandon")?;
    cluster.start_clients(&[1]);
    cluster.commit(10)?;
    cluster.stop_clients();
    cluster.stop(1)?;

    let old = &cluster.members[&1].data_dir;
    fs::remove_dir_all(old).map_err(at(old))?;
    [2, 3].into_iter().try_for_each(|node| empty_both_folders(cluster, node))?;
    let members = [1, 2, 3].map(|node| format!("n{node}={}", network::address(node))).join(",");
    for (node, member) in &cluster.members {
        let mut restore = cluster.site.command("pgraft");
        restore.args(["snapshot", "restore", "--initial-cluster", &members]).arg(&keys);
        run(restore.arg(format!("--name=n{node}")).env("PGRAFT_DATA_DIR", &member.data_dir))?;
    }
    let primary = cluster.without(&[COPY], &[1], Cluster::recover)?;
    require_words(&cluster.pgraft(3, "kv get colour")?, &["blue"])?;
    config::all_show(cluster, "work_mem", "7MB")?;
    let since_us = cluster.kill(&[primary]);
    cluster.takeover(since_us, primary).map(drop)
}

/// "Restore all volumes". The primary changes between the two backups, and again after them.
pub(super) fn restored_volumes(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if tools::find(cluster, []).is_none() {
        return Ok(());
    }
    let confirm = page::example(&tools::document("docs/CONTAINERS.md")?, "/moved")?;
    cluster.begin()?;
    cluster.lead(2)?;
    cluster.pgraft(2, "kv put colour blue")?;
    cluster.pgraft(2, "config set work_mem=7MB")?;
    cluster.stop_clients();
    for (saved, next) in [(2, 1), (3, 3)] {
        back_up(cluster, saved)?;
        cluster.settle()?;
        cluster.pgraft(next, &format!("failover switch n{next}"))?;
        cluster.settle()?;
    }
    cluster.sql(3, "DELETE FROM entries")?;
    cluster.pgraft(3, "kv put colour red")?;
    cluster.kill(&[1, 2, 3]);

    empty_both_folders(cluster, 1)?;
    for node in [2, 3] {
        cluster.shell(node, "cd ..; rm -r node pgdata; mv backup/* .")?;
    }
    cluster.start_all()?;
    for node in [2, 3] {
        cluster.status_says(node, "/moved")?;
        cluster.shell(node, &format!("PGRAFT_DATA_DIR=../node; {confirm}"))?;
        cluster.stop(node)?;
        cluster.start(node)?;
    }
    cluster.pgraft(2, "failover status --wait")?;
    rejoin(cluster, 1)?;
    let primary = cluster.recover()?;
    require_words(&cluster.pgraft(1, "kv get colour")?, &["blue"])?;
    config::all_show(cluster, "work_mem", "7MB")?;
    let since_us = cluster.kill(&[primary]);
    cluster.takeover(since_us, primary).map(drop)
}
