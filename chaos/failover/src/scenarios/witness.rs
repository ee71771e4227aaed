//! Scenarios with two servers and a witness, a Raft member without PostgreSQL. A primary that loses
//! its standby records in Raft, with a *statement*, that it continues alone. From then on, the
//! standby must not be promoted.
//!
//! The *gate* is the proxy in `pgraft run` that carries all replication. A standby has *left* when
//! it has stopped following the primary and has reported the end of its WAL, so that a successor
//! can be chosen. The *epoch* grows each time that a primary is appointed.

use pgraft_run_types::status::Role;
use pgraft_servers::network::Packets;

use super::{require, require_any_of, require_refusal};
use crate::cluster::{Cluster, GATE, RAFT, links_between};

/// Half a second: a commit that ends later than this after a kill has waited for the dead standby.
const WAITING_US: u64 = 500_000;

const WITNESS: u64 = 3;

/// Heals the cluster, and returns the primary and its standby when commits need both again.
fn heal_both(cluster: &mut Cluster<'_>) -> Result<(u64, u64), String> {
    let primary = cluster.heal_and_start_all()?;
    Ok((primary, cluster.other_servers(primary)[0]))
}

/// Kills the standby `b`, kills the primary `a`, cuts the link between them, and isolates the
/// primary. Commits must continue each time, on only one server.
pub(super) fn faults(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.bootstrap()?;
    let (a, b) = heal_both(cluster)?;
    let since_us = cluster.kill(&[b]);
    cluster.wait_for_commit_on(since_us, |server| server == a)?;
    // A commit that spans the moment `WAITING_US` after the kill has waited for the dead standby.
    // It must succeed when the primary continues alone.
    let answered = cluster.journal.answered_since(since_us + WAITING_US);
    let has_waited = answered.iter().any(|it| it.began_us < since_us + WAITING_US);
    require(has_waited, "no waiting commit was acknowledged")?;

    let (a, _) = heal_both(cluster)?;
    let since_us = cluster.kill(&[a]);
    cluster.wait_for_new_primary(since_us, a)?;

    let (a, b) = heal_both(cluster)?;
    cluster.cut_links(links_between(&[a], &[b]), Packets::All)?;
    cluster.wait_for_commit_on(cluster.journal.now_us(), |_| true)?;
    cluster.require_for_seconds(
        cluster.failover_wait_seconds(),
        "at most one server is an open primary",
        |it| {
            let is_open_primary = |node| {
                let status = it.status_of(node);
                status.role == Role::Primary && status.open
            };
            !(is_open_primary(a) && is_open_primary(b))
        },
    )?;

    let (a, _) = heal_both(cluster)?;
    cluster.isolate(a)?;
    cluster.wait_for_new_primary(cluster.journal.now_us(), a).map(drop)
}

/// Cuts the gate until the primary continues alone, and returns the cut. Failover is paused
/// meanwhile, because the standby could take over otherwise.
fn continue_alone(cluster: &mut Cluster<'_>, a: u64, b: u64) -> Result<usize, String> {
    cluster.pgraft(a, "failover pause")?;
    let cut = cluster.cut_links(links_between(&[a], &[b]), GATE)?;
    cluster.wait_until("the primary is alone", |it| {
        it.status_of(a).open && it.overview_on(a).standbys_needed == 0
    })?;
    cluster.pgraft(a, "failover resume")?;
    cluster.wait_for_commits(20)?;
    Ok(cut)
}

/// Kills a primary that is alone. The standby must not take over by itself.
fn kill_lone_primary(cluster: &mut Cluster<'_>, a: u64, b: u64) -> Result<(), String> {
    let epoch = cluster.overview_on(a).epoch;
    cluster.kill(&[a]);
    cluster.wait_until("the standby has left", |it| it.has_left_primary(b))?;
    // Without `--lose-commits`, even `force` must refuse, and warn of lost commits.
    require_any_of(
        &require_refusal(cluster.pgraft(b, &format!("failover force n{b}")))?,
        &["lost"],
    )?;
    require(cluster.overview_on(b).epoch == epoch, "the standby was appointed")
}

/// The statement of the primary `a` that its standby `b` counts again is delayed, and the standby
/// is lost once more. The primary must not commit alone while that statement can arrive, because
/// the standby could then be promoted without those commits.
pub(super) fn late_quorum(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.bootstrap()?;
    let (a, b) = heal_both(cluster)?;
    let epoch = cluster.overview_on(a).epoch;
    let gate = continue_alone(cluster, a, b)?;
    // The standby catches up, but the primary's statement that it counts again is held back.
    let raft = cluster.cut_links(links_between(&[a], &[b, WITNESS]), RAFT)?;
    cluster.heal(gate)?;
    cluster.wait_for_role(b, Role::Standby)?;
    // `b` and the witness are a majority. The pause keeps `b` from taking over at the next cut.
    cluster.wait_until("Raft has a leader", |it| it.pgraft(b, "kv put key value").is_ok())?;
    cluster.pgraft(b, "failover pause")?;
    cluster.wait_for_commits(200)?;
    cluster.cut_links(links_between(&[a], &[b]), GATE)?;
    let since_us = cluster.journal.now_us();
    cluster.require_for_seconds(
        4,
        "the primary does not continue alone while its statement can arrive",
        |it| it.journal.commits_since(since_us).is_empty(),
    )?;
    // With Raft back, the primary can record again that it is alone, and commits go on.
    cluster.heal(raft)?;
    cluster.wait_for_commits(20)?;
    cluster.pgraft(a, "failover resume")?;
    kill_lone_primary(cluster, a, b)?;
    cluster.heal_all()?;
    cluster.require_for_seconds(cluster.failover_wait_seconds(), "there is no takeover", |it| {
        it.overview_on(b).epoch <= epoch
    })
}

/// A planted fault: forces the promotion of a standby that lacks commits. The checker of durability
/// must find the loss.
pub(super) fn forced_loss(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.bootstrap()?;
    let (a, b) = heal_both(cluster)?;
    continue_alone(cluster, a, b)?;
    kill_lone_primary(cluster, a, b)?;
    cluster.record_event(&format!("force n{b}"));
    cluster.pgraft(b, &format!("failover force n{b} --lose-commits"))?;
    cluster.add_to_report("the loss is planted".to_owned());
    Ok(())
}
