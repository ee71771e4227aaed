//! A cluster that runs gets the names of its zones and sites.

use pgraft_servers::network::Packets;
use serde_json::Value;

use super::super::{members, require};
use super::{await_status, await_votes, votes};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, pairs};

/// Restarts a server with other flags.
fn rename(cluster: &mut Cluster<'_>, node: u64, flags: &str) -> Result<(), String> {
    cluster.stop(node)?;
    cluster.member(node).flags = flags.split(' ').map(str::to_owned).collect();
    cluster.recover().map(drop)
}

fn expect(cluster: &mut Cluster<'_>, survived: &[&str], fatal: &[&str]) -> Result<(), String> {
    let has =
        |list: &Value, loss: &&str| list.as_array().is_some_and(|it| it.contains(&(*loss).into()));
    let holds = |it: &Value| {
        let (yes, no) = (&it["survives"], &it["does_not_survive"]);
        survived.iter().all(|loss| has(yes, loss) && !has(no, loss))
            && fatal.iter().all(|loss| has(no, loss) && !has(yes, loss))
    };
    await_status(cluster, 1, &format!("{survived:?}, but not {fatal:?}"), holds).map(drop)
}

pub(crate) fn named(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    for (node, zone) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.member(node).flags = vec!["--site=east".to_owned(), format!("--zone={zone}")];
    }
    cluster.begin()?;
    cluster.slow_clients_down();
    expect(cluster, &["any server", "zone b"], &["zone a"])?;
    rename(cluster, 2, "--site=east --zone=c")?;
    expect(cluster, &["any server", "zone a", "zone b", "zone c"], &[])?;

    // A server that joins at another site needs no `initial_role`.
    let a = cluster.settle()?;
    cluster.create(4)?;
    cluster.member(4).flags = vec!["--site=west".to_owned()];
    cluster.member(4).is_copy = true;
    let words = members::start_new(cluster, 4)?;
    cluster.pgraft(a, &words)?;
    cluster.recover()?;
    await_votes(cluster, a, &[1, 2, 3])?;
    cluster.during(2, "the far node does not vote", |it| !votes(it, a).contains(&4))?;
    expect(cluster, &["any server", "site west"], &["site east"])?;

    // Two zones lose their link, and later the far site and the primary are lost together.
    let (epoch, b) = (cluster.view(a).epoch, cluster.others(a)[0]);
    let cut = cluster.cut(pairs(&[a], &[b]), Packets::All)?;
    cluster.during(cluster.takeover_time(), "the primary stays", |it| it.view(a).epoch == epoch)?;
    cluster.commit(5)?;
    cluster.heal(cut)?;
    require(cluster.settle()? == a, "a cut between two zones has caused a takeover")?;
    cluster.isolate(4)?;
    let since_us = cluster.kill(&[a]);
    cluster.takeover(since_us, a).map(drop)
}
