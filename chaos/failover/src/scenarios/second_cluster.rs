//! Servers lose their folders and keep their settings. No second cluster may come of it.

use pgraft_run_types::control::Role;
use pgraft_servers::Identity;

use super::backups::{Tool, has_all_commits};
use super::members::start_new;
use super::{require, require_words};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, POSTGRES};

/// Removes these folders of a stopped server.
fn lose(cluster: &mut Cluster<'_>, node: u64, folders: &str) -> Result<(), String> {
    cluster.event(&format!("n{node} loses {folders}"));
    let member = &cluster.members[&node];
    cluster.site.shell(&format!("cd $PGDATA && rm -rf {folders}"), &member.home)?;
    if !member.data_dir.exists() {
        cluster.site.create_data_dir(&member.data_dir);
    }
    Ok(())
}

fn rejoin(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.status_says(1, "calls this server as its member")?;
    require(!cluster.own(1).running, "n1 runs its database")?;
    cluster.pgraft(1, "--timeout 30000 member rejoin").map(drop)
}

/// One server grows to three, and then follows "After a lost disk" in docs/FAILOVER.md.
pub(super) fn grown_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = Tool::pgbackrest(cluster)? else { return Ok(()) };
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    cluster.begin()?;
    cluster.shell(1, &tool.backup)?;
    // While it is alone, it needs no command.
    cluster.kill(&[1]);
    lose(cluster, 1, "node")?;
    cluster.recover()?;

    cluster.start_clients(&[1, 2, 3]);
    cluster.slow_clients_down();
    for node in [2, 3] {
        cluster.create(node)?;
        cluster.member(node).settings = cluster.members[&1].settings.clone();
        let add = start_new(cluster, node)?;
        cluster.pgraft(1, &add)?;
    }
    cluster.lead(1)?;
    cluster.status_says(2, "its settings would found a new cluster")?;

    // Its database knows of the others, even if they cannot call.
    let since_us = cluster.kill(&[1]);
    cluster.takeover(since_us, 1)?;
    lose(cluster, 1, "node")?;
    cluster.isolate(1)?;
    cluster.without(&[POSTGRES], &[1], |cluster| {
        cluster.start(1)?;
        cluster.status_says(1, "has been in a cluster with other members")
    })?;
    cluster.heal_all()?;
    cluster.without(&[COPY], &[1], |cluster| rejoin(cluster).and_then(|()| cluster.recover()))?;

    // Without any files, it hears them before it creates a database.
    cluster.kill(&[1]);
    lose(cluster, 1, "node pgdata")?;
    cluster.start(1)?;
    rejoin(cluster)?;
    cluster.recover()?;

    closes_at_first_contact(cluster)?;
    let primary = cluster.recover()?;
    has_all_commits(cluster, &tool, primary)
}

fn closes_at_first_contact(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.start_clients(&[2, 3]);
    cluster.slow_clients_down();
    cluster.kill(&[1]);
    lose(cluster, 1, "node pgdata")?;
    cluster.isolate(1)?;
    cluster.start(1)?;
    cluster.wait_for_role(1, Role::Primary)?;
    cluster.heal_all()?;
    rejoin(cluster)?;
    require(!cluster.wait_for_end(1)?.success(), "n1 has ended without an error")?;
    require_words(&cluster.log(1, 0), &["has served as a cluster of its own"])?;
    lose(cluster, 1, "node/run pgdata")
}

fn lose_all_nodes(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.stop_clients();
    cluster.kill(&Vec::from_iter((1..=3).filter(|node| cluster.runs(*node))));
    (1..=3).try_for_each(|node| lose(cluster, node, "node"))
}

/// Starts all servers. None may start its database, and the founder says why.
fn stays_closed(cluster: &mut Cluster<'_>, words: &str) -> Result<(), String> {
    cluster.without(&[POSTGRES], &[1, 2, 3], |cluster| {
        cluster.start_all()?;
        cluster.status_says(cluster.founder, words)
    })
}

/// All nodes lose their folders, and the first server is not the one that is furthest.
pub(super) fn founded_again(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.begin()?;
    cluster.lead(1)?;
    let snapshot = cluster.folder.join("snapshot").display().to_string();
    cluster.pgraft(1, &format!("snapshot save {snapshot}"))?;
    cluster.stop_clients();
    cluster.stop(1)?;
    let mut session = cluster.wait("another leads", |it| it.login.primary_of(&[2, 3]).ok())?;
    session.ask("CREATE TABLE later AS SELECT 1 AS n")?;
    lose_all_nodes(cluster)?;
    // This server knows nothing, and invites the others.
    lose(cluster, 3, "pgdata")?;
    stays_closed(cluster, "`pgraft failover abandon` on n2")?;

    lose_all_nodes(cluster)?;
    for node in 1..=3 {
        let folder = cluster.members[&node].data_dir.display().to_string();
        let Identity { name, members, .. } = Identity::in_network(node, &[1, 2, 3], false);
        cluster.shell(1, &format!("rm -r {folder}"))?;
        let flags = format!("--data-dir {folder} --name {name} --initial-cluster {members}");
        cluster.pgraft(node, &format!("snapshot restore {snapshot} {flags}"))?;
    }
    // With `existing` in the settings, the list of the restore names the founder.
    cluster.member(1).joins = true;
    stays_closed(cluster, "n2 has more WAL")?;
    cluster.member(1).joins = false;
    (1..=3).try_for_each(|node| cluster.stop(node))?;
    cluster.founder = 2;
    cluster.recover()?;
    cluster.wait_for_sql(1, "TABLE later", "1")?;

    // The restore has counted once. The other servers keep their databases after `abandon`.
    cluster.lead(2)?;
    lose_all_nodes(cluster)?;
    stays_closed(cluster, "this one is on timeline")?;
    cluster.pgraft(2, "failover abandon")?;
    cluster.stop(2)?;
    lose(cluster, 2, "node")?;
    cluster.recover().map(drop)
}
