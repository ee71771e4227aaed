//! Servers that are slow, but not stuck. A plain primary with its standbys would only wait.

use std::cell::RefCell;

use pgraft_run_types::control::Role;
use pgraft_servers::disks::Blockage;

use super::{begin_three, refusal, require, require_words, wal_record};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, POSTGRES, REWIND};

/// Longer than the time after which a stuck primary or standby gets its first remedy.
const PATIENCE_SECONDS: u64 = 20;

/// Runs `disturb`, and requires that commits continue without a failover, restart or copy.
fn is_harmless(
    cluster: &mut Cluster<'_>,
    disturb: impl FnOnce(&mut Cluster<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let (all, epoch) = (cluster.servers(), cluster.view(1).epoch);
    cluster
        .without(&[POSTGRES, REWIND, COPY], &all, |it| disturb(it).and_then(|()| it.commit(10)))?;
    require(cluster.view(1).epoch == epoch, "another primary was appointed")
}

fn signal(cluster: &Cluster<'_>, nodes: &[u64], title: &str, signal: i32) -> Result<(), String> {
    let found = nodes.iter().map(|node| cluster.process(*node).signal_titled(title, signal));
    require(found.sum::<usize>() == nodes.len(), &format!("a process {title} is missing"))
}

fn have_given_up(cluster: &mut Cluster<'_>, standbys: [u64; 2]) -> Result<(), String> {
    standbys.into_iter().try_for_each(|node| cluster.wait_for_role(node, Role::Waiting))
}

pub(super) fn replay_backlog(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = begin_three(cluster)?;
    cluster.slow_clients_down();
    is_harmless(cluster, |cluster| {
        [a, b].into_iter().try_for_each(|node| cluster.isolate(node).map(drop))?;
        have_given_up(cluster, [b, c])?;
        cluster.heal_all()
    })?;

    signal(cluster, &[b, c], "startup", libc::SIGSTOP)?;
    cluster.commit(10)?;
    is_harmless(cluster, |cluster| {
        cluster.freeze(a);
        let waited = have_given_up(cluster, [b, c]);
        cluster.thaw(a);
        waited
    })?;
    cluster.until("the nodes have a leader", |it| it.pgraft(a, "kv put key value").is_ok())?;
    is_harmless(cluster, |cluster| {
        refusal(cluster.pgraft(a, &format!("failover switch n{b}")))?;
        require(cluster.log(a, 0).contains("does not catch up"), "the refusal has another cause")
    })?;

    let _command = cluster.begin_pgraft(a, &format!("failover switch n{b}"))?;
    cluster.during(3, "the primary serves", |it| it.own(a).open)?;
    let since_us = cluster.event("the replay continues");
    signal(cluster, &[b, c], "startup", libc::SIGCONT)?;
    require(cluster.takeover(since_us, a)? == b, "the switchover has not waited")
}

/// The primary is stopped. Its successor is ready, but the other standby does not replay.
pub(super) fn slow_bystander(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = begin_three(cluster)?;
    cluster.slow_clients_down();
    cluster.pgraft(a, &format!("failover prefer n{b}"))?;
    cluster.sql(c, "SELECT pg_wal_replay_pause()")?;
    cluster.stop(a)?;
    require(!cluster.log(a, 0).contains("does not catch up"), "the replay has stayed paused")?;
    require(cluster.recover()? == b, "the successor is not the primary")?;

    cluster.pgraft(b, &format!("failover prefer n{a}"))?;
    signal(cluster, &[c], "startup", libc::SIGSTOP)?;
    cluster.stop(b)?;
    signal(cluster, &[c], "startup", libc::SIGCONT)?;
    require_words(&cluster.log(b, 0), &[&format!("handing over to n{a}")])
}

pub(super) fn stalled_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.require_real_power() {
        return Ok(());
    }
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let a = cluster.begin()?;
    let reader = RefCell::new(cluster.login.server(a)?);
    let stall = |cluster: &mut Cluster<'_>, nodes: &[u64]| {
        cluster.event(&format!("the disks of {nodes:?} stall"));
        let disks = nodes.iter().flat_map(|node| cluster.real_disks(*node));
        let _stalls = Result::<Vec<_>, _>::from_iter(disks.map(Blockage::begin))?;
        let reads = |_: &Cluster<'_>| reader.borrow_mut().ask("SELECT 1").is_ok();
        cluster.during(PATIENCE_SECONDS, "reads work", reads)
    };
    is_harmless(cluster, |cluster| stall(cluster, &[1, 2, 3]))?;
    // Of three servers, a failover needs both standbys.
    let [_, c] = cluster.others(a)[..] else { return Ok(()) };
    cluster.kill(&[c]);
    is_harmless(cluster, |cluster| stall(cluster, &[a]))
}

pub(super) fn slow_stream(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.member(1).flags.push("--init-command=initdb --username=postgres".to_owned());
    let a = cluster.found()?;
    cluster.slow_clients_down();
    cluster.sql(a, &format!("SELECT pg_switch_wal(); {}", wal_record(10 << 20)))?;
    cluster.settle()?;
    // Each standby needs about 20 seconds to fetch the beginning of the segment again.
    cluster.slow_link(a, 8_000)?;
    is_harmless(cluster, |cluster| {
        let senders = "FROM pg_stat_replication WHERE sync_state = 'async'";
        cluster.sql(a, &format!("SELECT pg_terminate_backend(pid, 5000) {senders}")).map(drop)
    })?;
    cluster.end_slow_links()?;

    // WAL still arrives at the gate of a frozen receiver.
    let b = cluster.others(a)[0];
    let starts = cluster.count(&[b], POSTGRES);
    signal(cluster, &[b], "walreceiver", libc::SIGSTOP)?;
    cluster.wait_for_role(b, Role::Stopping)?;
    cluster.until("the standby starts again", |it| it.count(&[b], POSTGRES) > starts)?;
    require(!cluster.log(b, 0).contains("harder signal"), "the stop has waited for a minute")?;
    cluster.without(&[COPY], &[b], Cluster::recover).map(drop)
}
