//! Follows "After the loss of a majority" in docs/FAILOVER.md, and other ways to a take-over.

use pgraft_run_types::control::Role;
use pgraft_servers::network::{self, Line};

use super::backups::Tool;
use super::eras::says;
use super::sites::{self, typed};
use super::{config, refusal, require, require_words};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, Member, POSTGRES, seconds};

/// Does what the status says. The plan must have these words.
fn take_over(cluster: &mut Cluster<'_>, node: u64, words: &[&str]) -> Result<(), String> {
    cluster.status_says(node, &format!("`pgraft failover take-over` on n{node}"))?;
    typed(cluster, node, "failover status")?;
    let plan = refusal(typed(cluster, node, "failover take-over"))?;
    words.iter().try_for_each(|it| require_words(&plan, &[it]))?;
    typed(cluster, node, "failover take-over --lose-commits").map(drop)
}

/// Removes a lost member, and returns what it needs to start again.
fn remove(cluster: &mut Cluster<'_>, node: u64) -> Result<Member, String> {
    let member = cluster.members[&node].clone();
    cluster.discard(node);
    typed(cluster, 1, &format!("failover remove n{node}")).map(|_| member)
}

/// Starts the removed members 2 and 3, which are a majority of their old cluster.
fn stay_closed(cluster: &mut Cluster<'_>, old: [Member; 2]) -> Result<(), String> {
    cluster.members.extend([2, 3].into_iter().zip(old));
    [2, 3].into_iter().try_for_each(|node| cluster.start(node))?;
    let servers = Vec::from_iter(cluster.servers().into_iter().filter(|it| [2, 3].contains(it)));
    cluster.until("the old servers know of the take-over", |it| {
        servers.iter().all(|node| it.own(*node).replaced)
    })?;
    cluster.during(cluster.takeover_time(), "the old servers stay closed", |it| {
        servers.iter().all(|node| it.sql(*node, "SELECT 1").is_err())
    })?;
    refusal(cluster.pgraft(3, "--timeout 1000 kv put colour stale"))?;
    typed(cluster, 2, "failover status")?;
    [2, 3].into_iter().for_each(|node| cluster.discard(node));
    Ok(())
}

/// Two servers of three are lost, are replaced under their names, and start again.
pub(super) fn replaced_majority(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = Tool::pgbackrest(cluster)? else { return Ok(()) };
    tool.configure(cluster);
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.begin().and_then(|_| cluster.lead(1))?;
    cluster.start_clients(&[1, 2, 3]);
    cluster.slow_clients_down();
    cluster.shell(1, &tool.backup)?;
    cluster.pgraft(1, "kv put colour blue")?;
    cluster.pgraft(1, "config set work_mem=7MB")?;
    cluster.lead(2)?;
    // The survivor then has each acknowledged commit, as the checkers demand.
    cluster.kill(&[3]);
    cluster.commit(10)?;

    let since_us = cluster.kill(&[2]);
    take_over(cluster, 1, &["present one of n1", "n2, n3", "keep them stopped"])?;
    cluster.resumption(since_us, |server| server == 1)?;
    require_words(&typed(cluster, 1, "kv get colour")?, &["blue"])?;
    let since_us = cluster.journal.now_us();
    let old = cluster.without(&[POSTGRES], &[1], |cluster| {
        let old = [remove(cluster, 2)?, remove(cluster, 3)?];
        for (node, former) in [4, 5].into_iter().zip(&old) {
            cluster.create(node)?;
            let new = cluster.member(node);
            (new.name, new.settings) = (former.name.clone(), former.settings.clone());
            typed(cluster, 1, &format!("member add {} {}", former.name, network::address(node)))?;
            cluster.start(node)?;
        }
        typed(cluster, 1, "failover status --wait=all")?;
        cluster.recover().map(|_| old)
    })?;
    let pause_us = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    cluster.note(format!("longest pause while the new servers joined: {}", seconds(pause_us)));
    config::all_show(cluster, "work_mem", "7MB")?;
    cluster.shell(1, &tool.backup)?;

    // The old servers reach no server that they know, and the others have started since.
    cluster.stop_clients();
    cluster.kill(&[1, 4, 5]);
    [4, 5].into_iter().try_for_each(|node| cluster.start(node))?;
    cluster.start_clients(&[1, 4, 5]);
    cluster.slow_clients_down();
    cluster.commit(10)?;
    stay_closed(cluster, old)?;
    require_words(&cluster.pgraft(5, "kv get colour")?, &["blue"])
}

/// Lets n1 take commits without its only standby.
fn begin_alone(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.begin().and_then(|_| cluster.lead(1))?;
    cluster.start_clients(&[1]);
    cluster.slow_clients_down();
    cluster.kill(&[2]);
    cluster.until("the primary is alone", |it| it.view(1).standbys_needed == 0)?;
    cluster.commit(10)
}

/// A primary that still takes commits has lost its standby and its witness.
pub(super) fn lost_witness(cluster: &mut Cluster<'_>) -> Result<(), String> {
    begin_alone(cluster)?;
    cluster.kill(&[3]);
    take_over(cluster, 1, &["no commit of n1"])?;
    cluster.pgraft(1, "kv put colour blue")?;
    let old = [remove(cluster, 2)?, remove(cluster, 3)?];
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_replication_slots", "0")?;
    // A take-over of release 1.2.0 has left no such file, so the old server must ask.
    cluster.stop(1)?;
    cluster.shell(1, "rm ../node/run/left-out")?;
    cluster.recover()?;
    stay_closed(cluster, old)
}

/// The only server with all commits loses its `data_dir`, and joins with a new id.
pub(super) fn rejoined_primary(cluster: &mut Cluster<'_>) -> Result<(), String> {
    begin_alone(cluster)?;
    cluster.kill(&[1]);
    cluster.shell(1, "rm -r ../node")?;
    cluster.start_all()?;
    cluster.until("the node joins anew", |it| it.pgraft(1, "member rejoin").is_ok())?;
    take_over(cluster, 1, &["present one of n1", "n3; afterwards"])?;
    cluster.stop(3)?;
    cluster.shell(1, &format!("touch {}/rejoin", cluster.members[&3].data_dir.display()))?;
    cluster.recover()?;
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_replication_slots", "1")?;
    cluster.status_says(1, "survives loss of any server")?;
    cluster.start_clients(&[1, 2]);
    let since_us = cluster.kill(&[1]);
    cluster.takeover(since_us, 1).map(drop)
}

/// The home site is lost while its remote standby copies a restored database.
pub(super) fn lost_restore(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !sites::prepare(cluster)? {
        return Ok(());
    }
    let tool = Tool::plain(cluster);
    tool.configure(cluster);
    cluster.begin().and_then(|_| cluster.lead(1))?;
    cluster.stop_clients();
    cluster.shell(1, &tool.backup)?;
    cluster.sql(1, "CREATE TABLE orders (id int)")?;
    let target = cluster.sql(1, "SELECT pg_current_wal_lsn()")?;
    cluster.sql(1, "INSERT INTO orders VALUES (1)")?;
    let backup = cluster.folder.join("backup");
    says(cluster, &format!("restore --to {target} --on n1 --from {}", backup.display()), &[])?;
    cluster.wait_for_sql(4, "TABLE orders", "1")?;
    cluster.change_line(&Line { kbit_per_second: Some(1_000), ..cluster.line.clone() })?;
    let command = cluster.begin_pgraft(1, "failover restore --accept --lose-commits")?;
    cluster.wait_for_role(4, Role::Copying)?;
    cluster.kill(&[1, 2, 3]);
    drop(command);
    take_over(cluster, 4, &["the previous one"])?;
    (1..=3).for_each(|node| cluster.discard(node));
    cluster.member(4).is_copy = false;
    require(cluster.sql(4, "TABLE orders")? == "1", "n4 does not have the previous database")
}
