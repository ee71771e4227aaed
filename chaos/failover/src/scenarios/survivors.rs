//! Follows "After the loss of a majority" in docs/FAILOVER.md, and other ways to a take-over.
//!
//! In a *take-over*, the operator lets the survivors continue without a lost majority or site,
//! which can lose commits. A *witness* is a Raft member without PostgreSQL. A *node* is the Raft
//! member of a server; its files are in `data_dir`, the folder `node`.

use pgraft_run_types::status::Role;
use pgraft_servers::network::{self, Line};

use super::backups::BackupTool;
use super::eras::run_failover_expecting;
use super::sites::{self, run_and_print};
use super::{config, require, require_any_of, require_refusal};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, Member, POSTGRES, format_seconds};

/// Runs the take-over that the status suggests. The plan, which the command prints without
/// `--lose-commits`, must have these words.
pub(super) fn take_over(
    cluster: &mut Cluster<'_>,
    node: u64,
    words: &[&str],
) -> Result<(), String> {
    cluster.wait_for_status_text(node, &format!("`pgraft failover take-over` on n{node}"))?;
    run_and_print(cluster, node, "failover status")?;
    let plan = require_refusal(run_and_print(cluster, node, "failover take-over"))?;
    words.iter().try_for_each(|it| require_any_of(&plan, &[it]))?;
    run_and_print(cluster, node, "failover take-over --lose-commits").map(drop)
}

/// Removes a lost member, and returns what it needs to start again.
fn remove_member(cluster: &mut Cluster<'_>, node: u64) -> Result<Member, String> {
    let member = cluster.members[&node].clone();
    cluster.kill_and_forget(node);
    run_and_print(cluster, 1, &format!("failover remove n{node}")).map(|_| member)
}

/// Starts the removed members 2 and 3, which are a majority of their old cluster. They must learn
/// of the take-over, and accept neither clients nor writes of keys.
fn require_old_members_closed(cluster: &mut Cluster<'_>, old: [Member; 2]) -> Result<(), String> {
    cluster.members.extend([2, 3].into_iter().zip(old));
    [2, 3].into_iter().try_for_each(|node| cluster.start(node))?;
    // Member 3 can be a witness, which `servers` omits.
    let servers = Vec::from_iter(cluster.servers().into_iter().filter(|it| [2, 3].contains(it)));
    cluster.wait_until("the old servers know of the take-over", |it| {
        servers.iter().all(|node| it.status_of(*node).membership.replaced)
    })?;
    cluster.require_for_seconds(
        cluster.failover_wait_seconds(),
        "the old servers stay closed",
        |it| servers.iter().all(|node| it.sql(*node, "SELECT 1").is_err()),
    )?;
    require_refusal(cluster.pgraft(3, "--timeout 1000 kv put colour stale"))?;
    run_and_print(cluster, 2, "failover status")?;
    [2, 3].into_iter().for_each(|node| cluster.kill_and_forget(node));
    Ok(())
}

/// Two servers of three are lost, are replaced under their names, and start again. The survivor
/// must keep its commits, keys and settings, and must not restart while the new servers join.
pub(super) fn replaced_majority(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = BackupTool::pgbackrest(cluster)? else { return Ok(()) };
    tool.configure(cluster);
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.bootstrap().and_then(|_| cluster.make_primary(1))?;
    cluster.start_clients(&[1, 2, 3]);
    cluster.slow_clients_down();
    cluster.shell(1, &tool.backup)?;
    cluster.pgraft(1, "kv put colour blue")?;
    cluster.pgraft(1, "config set work_mem=7MB")?;
    cluster.make_primary(2)?;
    // With n3 down, each commit needs n1. So the survivor has them all, as the checkers demand.
    cluster.kill(&[3]);
    cluster.wait_for_commits(10)?;

    let since_us = cluster.kill(&[2]);
    // The plan names the database that continues, and the servers that are left out.
    take_over(cluster, 1, &["present one of n1", "n2, n3", "keep them stopped"])?;
    cluster.wait_for_commit_on(since_us, |server| server == 1)?;
    require_any_of(&run_and_print(cluster, 1, "kv get colour")?, &["blue"])?;
    let since_us = cluster.journal.now_us();
    let old = cluster.forbid_starts(&[POSTGRES], &[1], |cluster| {
        let old = [remove_member(cluster, 2)?, remove_member(cluster, 3)?];
        for (node, former) in [4, 5].into_iter().zip(&old) {
            cluster.create_member(node)?;
            let new = cluster.member(node);
            new.name.clone_from(&former.name);
            new.settings.clone_from(&former.settings);
            run_and_print(
                cluster,
                1,
                &format!("member add {} {}", former.name, network::address(node)),
            )?;
            cluster.start(node)?;
        }
        run_and_print(cluster, 1, "failover status --wait=all")?;
        cluster.heal_and_start_all().map(|_| old)
    })?;
    let pause_us = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    cluster.add_to_report(format!(
        "longest pause while the new servers joined: {}",
        format_seconds(pause_us)
    ));
    config::wait_for_setting(cluster, "work_mem", "7MB")?;
    cluster.shell(1, &tool.backup)?;

    // n1, the only server that the old ones know, stays down. So they must learn of the take-over
    // from the new servers, which restart first and thus know only what they have stored.
    cluster.stop_clients();
    cluster.kill(&[1, 4, 5]);
    [4, 5].into_iter().try_for_each(|node| cluster.start(node))?;
    cluster.start_clients(&[1, 4, 5]);
    cluster.slow_clients_down();
    cluster.wait_for_commits(10)?;
    require_old_members_closed(cluster, old)?;
    require_any_of(&cluster.pgraft(5, "kv get colour")?, &["blue"])
}

/// Lets n1 take commits without its only standby, n2. Member 3 is the witness.
fn bootstrap_and_kill_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.bootstrap().and_then(|_| cluster.make_primary(1))?;
    cluster.start_clients(&[1]);
    cluster.slow_clients_down();
    cluster.kill(&[2]);
    cluster.wait_until("the primary is alone", |it| it.overview_on(1).standbys_needed == 0)?;
    cluster.wait_for_commits(10)
}

/// A primary that still takes commits has lost its standby and its witness. Its take-over must lose
/// no commit, and must make keys writable again.
pub(super) fn lost_witness(cluster: &mut Cluster<'_>) -> Result<(), String> {
    bootstrap_and_kill_standby(cluster)?;
    cluster.kill(&[3]);
    take_over(cluster, 1, &["no commit of n1"])?;
    cluster.pgraft(1, "kv put colour blue")?;
    let old = [remove_member(cluster, 2)?, remove_member(cluster, 3)?];
    // The slot that kept WAL for n2 must go with it.
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_replication_slots", "0")?;
    // `left-out` lists the servers that a take-over has left out. Release 1.2.0 wrote no such
    // file. Without it, the old server must ask by itself.
    cluster.stop(1)?;
    cluster.shell(1, "rm ../node/run/left-out")?;
    cluster.heal_and_start_all()?;
    require_old_members_closed(cluster, old)
}

/// The only server with all commits loses its `data_dir`, and joins with a new id. A take-over must
/// keep its database, and failover must work afterwards.
pub(super) fn rejoined_primary(cluster: &mut Cluster<'_>) -> Result<(), String> {
    bootstrap_and_kill_standby(cluster)?;
    cluster.kill(&[1]);
    cluster.shell(1, "rm -r ../node")?;
    cluster.start_all()?;
    cluster.wait_until("the node joins anew", |it| it.pgraft(1, "member rejoin").is_ok())?;
    take_over(cluster, 1, &["present one of n1", "n3; afterwards"])?;
    // The take-over has left the witness out. The file `rejoin` makes it join as a new member.
    cluster.stop(3)?;
    cluster.shell(1, &format!("touch {}/rejoin", cluster.members[&3].data_dir.display()))?;
    cluster.heal_and_start_all()?;
    // Only the slot for n2 may remain.
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_replication_slots", "1")?;
    cluster.wait_for_status_text(1, "survives loss of any server")?;
    cluster.start_clients(&[1, 2]);
    let since_us = cluster.kill(&[1]);
    cluster.wait_for_new_primary(since_us, 1).map(drop)
}

/// The primary's site is lost while the remote standby n4 takes a base backup after a point-in-time
/// restore. n4 must take over with the database from before the restore.
pub(super) fn lost_restore(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !sites::prepare_or_skip(cluster)? {
        return Ok(());
    }
    let tool = BackupTool::plain(cluster);
    tool.configure(cluster);
    cluster.bootstrap().and_then(|_| cluster.make_primary(1))?;
    cluster.stop_clients();
    cluster.shell(1, &tool.backup)?;
    cluster.sql(1, "CREATE TABLE orders (id int)")?;
    // The target lies before the INSERT, so only the database from before the restore has the row.
    let target = cluster.sql(1, "SELECT pg_current_wal_lsn()")?;
    cluster.sql(1, "INSERT INTO orders VALUES (1)")?;
    let backup = cluster.folder.join("backup");
    run_failover_expecting(
        cluster,
        &format!("restore --to {target} --on n1 --from {}", backup.display()),
        &[],
    )?;
    cluster.wait_for_sql(4, "TABLE orders", "1")?;
    // A slow link between the sites keeps n4 in its base backup until the kill.
    cluster.change_line(&Line { kbit_per_second: Some(1_000), ..cluster.line.clone() })?;
    let command = cluster.spawn_pgraft(1, "failover restore --accept --lose-commits")?;
    cluster.wait_for_role(4, Role::Copying)?;
    cluster.kill(&[1, 2, 3]);
    drop(command);
    take_over(cluster, 4, &["the previous one"])?;
    (1..=3).for_each(|node| cluster.kill_and_forget(node));
    // The final checks must expect n4 as the primary.
    cluster.member(4).is_async_standby = false;
    require(cluster.sql(4, "TABLE orders")? == "1", "n4 does not have the previous database")
}
