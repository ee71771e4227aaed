//! Scenarios in which servers lose their folders, but keep the settings with which they once
//! bootstrapped the cluster. No second cluster, and none with older data, may come of it.
//!
//! The *founder* is the first primary of a new cluster, usually n1. A server has two folders:
//! `pgdata` has its database, and `node` (its `data_dir`) has the files of its *node*, the Raft
//! member. The other nodes keep *calling* (connecting to) a member that has lost its files, which
//! tells it that its cluster still exists.
//!
//! A database that has been in a cluster with other members may found a new one only with the
//! operator's consent. The operator gives it with `failover abandon`, which makes the server a
//! primary on its own, or by restoring the nodes from a snapshot.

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

/// A cluster of only n1 grows to three servers. Then n1 loses folders, and follows "After a lost
/// disk" in docs/FAILOVER.md. Its settings still list only itself, but it must join the others, and
/// the WAL archive must stay complete.
pub(super) fn grown_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = BackupTool::pgbackrest(cluster)? else { return Ok(()) };
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    cluster.bootstrap()?;
    cluster.shell(1, &tool.backup)?;
    // While n1 is the only member, it must recover from the loss of `node` without an operator.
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

    // n1 loses `node` again, and is isolated, so that no call reaches it. Its `pgdata` records that
    // the cluster has had other members, which must keep it from starting PostgreSQL.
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

    // n1 loses both folders, but is reachable. The calls of the others must stop it before it runs
    // a new database.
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
    // Back in its first cluster, n1 has a foreign database, so `pgraft run` must end with an error.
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

/// Starts all servers, and waits until the founder's status gives a reason with these `words`. No
/// server may start PostgreSQL meanwhile.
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
    // n3 also loses its database, so only n2 has the table. n1 has no consent for a bootstrap, and
    // its advice must name n2, as the server with the most WAL.
    delete_folders(cluster, 3, "pgdata")?;
    require_refused_bootstrap(cluster, "`pgraft failover abandon` on n2")?;

    lose_all_nodes(cluster)?;
    // Restoring the snapshot gives the consent, but n1 must still refuse because of the WAL of n2.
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

    // That bootstrap has used up the consent. So after another loss of the nodes, even the last
    // primary n2 must refuse, and show how far its WAL goes, until the operator runs `abandon`. The
    // other servers keep their databases.
    cluster.make_primary(2)?;
    lose_all_nodes(cluster)?;
    require_refused_bootstrap(cluster, "this one is on timeline")?;
    cluster.pgraft(2, "failover abandon")?;
    cluster.stop(2)?;
    delete_folders(cluster, 2, "node")?;
    cluster.heal_and_start_all().map(drop)
}
