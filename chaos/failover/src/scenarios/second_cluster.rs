//! Scenarios in which servers lose their folders, but keep the settings with which they once
//! bootstrapped the cluster. No second cluster, and none with older data, may come of it.
//!
//! The *founder* is the first primary of a new cluster. A *node* is the Raft member of a server;
//! its files are in `data_dir`, the folder `node`. `failover abandon` makes one server a primary on
//! its own, outside of the cluster.

use pgraft_run_types::status::Role;
use pgraft_servers::Identity;

use super::backups::{BackupTool, require_complete_archive};
use super::members::start_new;
use super::{require, require_any_of};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, PG_BASEBACKUP, POSTGRES};

/// Removes these folders of a stopped server.
fn delete_folders(cluster: &mut Cluster<'_>, node: u64, folders: &str) -> Result<(), String> {
    cluster.record_event(&format!("n{node} loses {folders}"));
    let member = &cluster.members[&node];
    // `shell` sets `$PGDATA` to its second argument, here the parent of `node` and `pgdata`.
    cluster.testbed.shell(&format!("cd $PGDATA && rm -rf {folders}"), &member.home)?;
    if !member.data_dir.exists() {
        cluster.testbed.create_data_dir(&member.data_dir);
    }
    Ok(())
}

/// Waits until n1 has heard from its former cluster, and lets it join as a new member. Its
/// PostgreSQL must not run at that time.
fn rejoin_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.wait_for_status_text(1, "calls this server as its member")?;
    require(!cluster.status_of(1).running, "n1 runs its database")?;
    cluster.pgraft(1, "--timeout 30000 member rejoin").map(drop)
}

/// One server grows to three, and then follows "After a lost disk" in docs/FAILOVER.md. Its
/// settings still list only itself, but it must join the others, and the archive must stay
/// complete.
pub(super) fn grown_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = BackupTool::pgbackrest(cluster)? else { return Ok(()) };
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    cluster.bootstrap()?;
    cluster.shell(1, &tool.backup)?;
    // While it is alone, it needs no command.
    cluster.kill(&[1]);
    delete_folders(cluster, 1, "node")?;
    cluster.heal_and_start_all()?;

    cluster.start_clients(&[1, 2, 3]);
    cluster.slow_clients_down();
    for node in [2, 3] {
        cluster.create_member(node)?;
        cluster.member(node).settings = cluster.members[&1].settings.clone();
        let add = start_new(cluster, node)?;
        cluster.pgraft(1, &add)?;
    }
    cluster.make_primary(1)?;
    // The status must warn that the settings of n1 list only itself.
    cluster.wait_for_status_text(2, "its settings would found a new cluster")?;

    // Its database knows of the others, even if they cannot call.
    let since_us = cluster.kill(&[1]);
    cluster.wait_for_new_primary(since_us, 1)?;
    delete_folders(cluster, 1, "node")?;
    cluster.isolate(1)?;
    cluster.forbid_starts(&[POSTGRES], &[1], |cluster| {
        cluster.start(1)?;
        cluster.wait_for_status_text(1, "has been in a cluster with other members")
    })?;
    cluster.heal_all()?;
    cluster.forbid_starts(&[PG_BASEBACKUP], &[1], |cluster| {
        rejoin_founder(cluster).and_then(|()| cluster.heal_and_start_all())
    })?;

    // Without any files, it hears them before it creates a database.
    cluster.kill(&[1]);
    delete_folders(cluster, 1, "node pgdata")?;
    cluster.start(1)?;
    rejoin_founder(cluster)?;
    cluster.heal_and_start_all()?;

    check_isolated_founder(cluster)?;
    let primary = cluster.heal_and_start_all()?;
    require_complete_archive(cluster, &tool, primary)
}

/// Without files and cut off, n1 cannot know of the others, and bootstraps a cluster of its own. It
/// must stop serving as soon as it hears them, and must tell the operator.
fn check_isolated_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // The clients avoid n1, whose new database will be thrown away.
    cluster.start_clients(&[2, 3]);
    cluster.slow_clients_down();
    cluster.kill(&[1]);
    delete_folders(cluster, 1, "node pgdata")?;
    cluster.isolate(1)?;
    cluster.start(1)?;
    cluster.wait_for_role(1, Role::Primary)?;
    cluster.heal_all()?;
    rejoin_founder(cluster)?;
    require(!cluster.wait_for_end(1)?.success(), "n1 has ended without an error")?;
    require_any_of(&cluster.log_since(1, 0), &["has served as a cluster of its own"])?;
    // This deletes the second cluster's database and the state of `pgraft run`. The node has
    // rejoined, and keeps its files.
    delete_folders(cluster, 1, "node/run pgdata")
}

fn lose_all_nodes(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.stop_clients();
    cluster.kill(&Vec::from_iter((1..=3).filter(|node| cluster.is_running(*node))));
    (1..=3).try_for_each(|node| delete_folders(cluster, node, "node"))
}

/// Starts all servers. None may start its database, and the founder says why.
fn require_refused_bootstrap(cluster: &mut Cluster<'_>, words: &str) -> Result<(), String> {
    cluster.forbid_starts(&[POSTGRES], &[1, 2, 3], |cluster| {
        cluster.start_all()?;
        cluster.wait_for_status_text(cluster.founder, words)
    })
}

/// All nodes lose their folders, and the founder is not the server with the most WAL. The bootstrap
/// must be refused, also after a restore of the nodes from a snapshot, until that server is the
/// founder.
pub(super) fn founded_again(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    let snapshot = cluster.folder.join("snapshot").display().to_string();
    cluster.pgraft(1, &format!("snapshot save {snapshot}"))?;
    cluster.stop_clients();
    cluster.stop(1)?;
    let mut session =
        cluster.wait_for("another leads", |it| it.login.connect_to_primary(&[2, 3]).ok())?;
    // The founder n1 lacks this commit, which must survive.
    session.ask("CREATE TABLE later AS SELECT 1 AS n")?;
    lose_all_nodes(cluster)?;
    // n3 has no files, so it knows no reason against a bootstrap. Only n2 has the table now.
    delete_folders(cluster, 3, "pgdata")?;
    require_refused_bootstrap(cluster, "`pgraft failover abandon` on n2")?;

    lose_all_nodes(cluster)?;
    for node in 1..=3 {
        let folder = cluster.members[&node].data_dir.display().to_string();
        let Identity { name, members, .. } = Identity::in_network(node, &[1, 2, 3], false);
        cluster.shell(1, &format!("rm -r {folder}"))?;
        let flags = format!("--data-dir {folder} --name {name} --initial-cluster {members}");
        cluster.pgraft(node, &format!("snapshot restore {snapshot} {flags}"))?;
    }
    // `joins` makes the settings of n1 say `existing` cluster. The founder is then the first member
    // in the list given to `snapshot restore`, which is n1 again.
    cluster.member(1).joins = true;
    require_refused_bootstrap(cluster, "n2 has more WAL")?;
    cluster.member(1).joins = false;
    (1..=3).try_for_each(|node| cluster.stop(node))?;
    cluster.founder = 2;
    cluster.heal_and_start_all()?;
    cluster.wait_for_sql(1, "TABLE later", "1")?;

    // The restored snapshot allows only one bootstrap, so the next one needs `abandon`. The other
    // servers keep their databases.
    cluster.make_primary(2)?;
    lose_all_nodes(cluster)?;
    require_refused_bootstrap(cluster, "this one is on timeline")?;
    cluster.pgraft(2, "failover abandon")?;
    cluster.stop(2)?;
    delete_folders(cluster, 2, "node")?;
    cluster.heal_and_start_all().map(drop)
}
