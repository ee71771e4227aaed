//! Two servers and a witness. Without its standby, the primary continues alone.

use pgraft_run_types::control::Role;
use pgraft_servers::network::Packets;

use super::{refusal, require, require_words};
use crate::cluster::{Cluster, GATE, RAFT, pairs};

const WITNESS: u64 = 3;

/// The primary and its standby, when both count.
fn both(cluster: &mut Cluster<'_>) -> Result<(u64, u64), String> {
    let primary = cluster.recover()?;
    Ok((primary, cluster.others(primary)[0]))
}

pub(super) fn faults(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.begin()?;
    let (a, b) = both(cluster)?;
    let since_us = cluster.kill(&[b]);
    cluster.resumption(since_us, |server| server == a)?;
    // A commit that began before the kill has waited, unless it was acknowledged at once.
    let answered = cluster.journal.answered_since(since_us + 500_000);
    let has_waited = answered.iter().any(|it| it.began_us < since_us + 500_000);
    require(has_waited, "no waiting commit was acknowledged")?;

    let (a, _) = both(cluster)?;
    let since_us = cluster.kill(&[a]);
    cluster.takeover(since_us, a)?;

    let (a, b) = both(cluster)?;
    cluster.cut(pairs(&[a], &[b]), Packets::All)?;
    cluster.resumption(cluster.journal.now_us(), |_| true)?;
    cluster.during(cluster.takeover_time(), "at most one server is an open primary", |it| {
        ![a, b].iter().map(|node| it.own(*node)).all(|it| it.role == Role::Primary && it.open)
    })?;

    let (a, _) = both(cluster)?;
    cluster.isolate(a)?;
    cluster.takeover(cluster.journal.now_us(), a).map(drop)
}

/// Cuts the gate until the primary continues alone, and returns the cut. The standby waits
/// meanwhile, because it could take over otherwise.
fn continue_alone(cluster: &mut Cluster<'_>, a: u64, b: u64) -> Result<usize, String> {
    cluster.pgraft(a, "failover pause")?;
    let cut = cluster.cut(pairs(&[a], &[b]), GATE)?;
    cluster
        .until("the primary is alone", |it| it.own(a).open && it.view(a).standbys_needed == 0)?;
    cluster.pgraft(a, "failover resume")?;
    cluster.commit(20)?;
    Ok(cut)
}

/// Kills a primary that is alone. The standby must not take over by itself.
fn kill_lone_primary(cluster: &mut Cluster<'_>, a: u64, b: u64) -> Result<(), String> {
    let epoch = cluster.view(a).epoch;
    cluster.kill(&[a]);
    cluster.until("the standby has left", |it| it.has_left(b))?;
    require_words(&refusal(cluster.pgraft(b, &format!("failover force n{b}")))?, &["lost"])?;
    require(cluster.view(b).epoch == epoch, "the standby was appointed")
}

pub(super) fn late_quorum(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.begin()?;
    let (a, b) = both(cluster)?;
    let (epoch, gate) = (cluster.view(a).epoch, continue_alone(cluster, a, b)?);
    // The standby catches up, but the primary's statement that it counts again is held back.
    let raft = cluster.cut(pairs(&[a], &[b, WITNESS]), RAFT)?;
    cluster.heal(gate)?;
    cluster.wait_for_role(b, Role::Standby)?;
    cluster.until("Raft has a leader", |it| it.pgraft(b, "kv put key value").is_ok())?;
    cluster.pgraft(b, "failover pause")?;
    cluster.commit(200)?;
    cluster.cut(pairs(&[a], &[b]), GATE)?;
    let since_us = cluster.journal.now_us();
    cluster.during(
        4,
        "the primary does not continue alone while its statement can arrive",
        |it| it.journal.commits_since(since_us).is_empty(),
    )?;
    cluster.heal(raft)?;
    cluster.commit(20)?;
    cluster.pgraft(a, "failover resume")?;
    kill_lone_primary(cluster, a, b)?;
    cluster.heal_all()?;
    cluster.during(cluster.takeover_time(), "there is no takeover", |it| it.view(b).epoch <= epoch)
}

/// Loses commits on purpose.
pub(super) fn forced_loss(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.begin()?;
    let (a, b) = both(cluster)?;
    continue_alone(cluster, a, b)?;
    kill_lone_primary(cluster, a, b)?;
    cluster.event(&format!("force n{b}"));
    cluster.pgraft(b, &format!("failover force n{b} --lose-commits"))?;
    cluster.note("the loss is planted".to_owned());
    Ok(())
}
