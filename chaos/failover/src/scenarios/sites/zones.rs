//! The scenario for `--site` and `--zone`. A site is a group of servers that are near to each
//! other, and a zone is a part of it that can fail by itself. From these names, the status tells
//! which losses the cluster survives.
//!
//! The *epoch* grows each time that a primary is appointed.

use pgraft_servers::network::Packets;
use serde_json::Value;

use super::super::{members, require};
use super::{await_status, await_votes, voting_nodes};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, links_between};

/// Restarts a server with other flags.
fn restart_with_flags(cluster: &mut Cluster<'_>, node: u64, flags: &str) -> Result<(), String> {
    cluster.stop(node)?;
    cluster.member(node).flags = flags.split(' ').map(str::to_owned).collect();
    cluster.heal_and_start_all().map(drop)
}

/// Waits until the status says that the cluster survives the losses in `survived`, but none in
/// `fatal`.
fn wait_for_survivable_losses(
    cluster: &mut Cluster<'_>,
    survived: &[&str],
    fatal: &[&str],
) -> Result<(), String> {
    let has =
        |list: &Value, loss: &&str| list.as_array().is_some_and(|it| it.contains(&(*loss).into()));
    let holds = |it: &Value| {
        let yes = &it["survives"];
        let no = &it["does_not_survive"];
        survived.iter().all(|loss| has(yes, loss) && !has(no, loss))
            && fatal.iter().all(|loss| has(no, loss) && !has(yes, loss))
    };
    await_status(cluster, 1, &format!("{survived:?}, but not {fatal:?}"), holds).map(drop)
}

/// Moves a server to a zone of its own, and adds one at another site, which must become an
/// asynchronous standby without a vote in Raft. The status must follow both changes.
pub(crate) fn named(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    for (node, zone) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.member(node).flags = vec!["--site=east".to_owned(), format!("--zone={zone}")];
    }
    cluster.bootstrap()?;
    cluster.slow_clients_down();
    // Zone a has two of the three servers, so its loss leaves no majority.
    wait_for_survivable_losses(cluster, &["any server", "zone b"], &["zone a"])?;
    restart_with_flags(cluster, 2, "--site=east --zone=c")?;
    wait_for_survivable_losses(cluster, &["any server", "zone a", "zone b", "zone c"], &[])?;

    // A server that joins at another site becomes asynchronous without the setting
    // `initial_role`. `is_async_standby` tells the harness to expect that. `a` is the primary.
    let a = cluster.wait_until_stable()?;
    cluster.create_member(4)?;
    cluster.member(4).flags = vec!["--site=west".to_owned()];
    cluster.member(4).is_async_standby = true;
    let add_command = members::start_new(cluster, 4)?;
    cluster.pgraft(a, &add_command)?;
    cluster.heal_and_start_all()?;
    await_votes(cluster, a, &[1, 2, 3])?;
    cluster.require_for_seconds(2, "the far node does not vote", |it| {
        !voting_nodes(it, a).contains(&4)
    })?;
    wait_for_survivable_losses(cluster, &["any server", "site west"], &["site east"])?;

    // Two zones lose their link, and later the far site and the primary are lost together.
    let epoch = cluster.overview_on(a).epoch;
    let b = cluster.other_servers(a)[0];
    let cut = cluster.cut_links(links_between(&[a], &[b]), Packets::All)?;
    cluster
        .require_for_seconds(cluster.failover_wait_seconds(), "the primary stays", |it| {
            it.overview_on(a).epoch == epoch
        })
        .map_err(cluster.note_stall())?;
    cluster.wait_for_commits(5)?;
    cluster.heal(cut)?;
    require(cluster.wait_until_stable()? == a, "a cut between two zones has caused a takeover")
        .map_err(cluster.note_stall())?;
    cluster.isolate(4)?;
    let since_us = cluster.kill(&[a]);
    cluster.wait_for_new_primary(since_us, a).map(drop)
}
