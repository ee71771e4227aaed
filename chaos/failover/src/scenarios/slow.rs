//! Scenarios with servers that are slow, but not stuck. A plain primary with its standbys would
//! only wait, so pgraft must not make it worse with a failover, a restart or a base backup.
//!
//! The *epoch* grows each time that a primary is appointed. The *gate* is the proxy in `pgraft run`
//! that carries all replication. In the code, `a` is the primary at the start, and `b` and `c` are
//! its standbys.

use std::cell::RefCell;

use pgraft_run_types::status::Role;
use pgraft_servers::disks::Blockage;

use super::{bootstrap_three, require, require_any_of, require_refusal, sql_writing_wal};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, PG_BASEBACKUP, PG_REWIND, POSTGRES};

/// Longer than the time after which a stuck primary or standby gets its first remedy.
const PATIENCE_SECONDS: u64 = 20;

/// Runs `disturb`, and requires that commits continue without a failover, restart or copy.
fn require_harmless(
    cluster: &mut Cluster<'_>,
    disturb: impl FnOnce(&mut Cluster<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let all = cluster.servers();
    let epoch = cluster.overview_on(1).epoch;
    cluster.forbid_starts(&[POSTGRES, PG_REWIND, PG_BASEBACKUP], &all, |it| {
        disturb(it).and_then(|()| it.wait_for_commits(10))
    })?;
    require(cluster.overview_on(1).epoch == epoch, "another primary was appointed")
        .map_err(cluster.note_stall())
}

/// Sends a signal to the process with this title on each of these servers.
fn signal_process(
    cluster: &Cluster<'_>,
    nodes: &[u64],
    title: &str,
    signal: i32,
) -> Result<(), String> {
    let found = nodes.iter().map(|node| cluster.process(*node).signal_titled(title, signal));
    require(found.sum::<usize>() == nodes.len(), &format!("a process {title} is missing"))
}

/// Waits until both standbys have stopped following the silent primary.
fn wait_until_detached(cluster: &mut Cluster<'_>, standbys: [u64; 2]) -> Result<(), String> {
    standbys.into_iter().try_for_each(|node| cluster.wait_for_role(node, Role::Waiting))
}

/// The standbys lose the primary for a while, but cannot replace it: first for lack of a majority,
/// then because their replay is frozen. They must return to it. A switchover must wait for the
/// replay, or be refused.
pub(super) fn replay_backlog(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    require_harmless(cluster, |cluster| {
        // With two servers isolated, all three are alone.
        [a, b].into_iter().try_for_each(|node| cluster.isolate(node).map(drop))?;
        wait_until_detached(cluster, [b, c])?;
        cluster.heal_all()
    })?;

    // The startup process replays the WAL. The standbys still flush it, so commits go on.
    signal_process(cluster, &[b, c], "startup", libc::SIGSTOP)?;
    cluster.wait_for_commits(10)?;
    require_harmless(cluster, |cluster| {
        cluster.freeze(a);
        let waited = wait_until_detached(cluster, [b, c]);
        cluster.thaw(a);
        waited
    })?;
    // The write of a key shows that Raft works, so only the replay can cause the refusal.
    cluster.wait_until("the nodes have a leader", |it| it.pgraft(a, "kv put key value").is_ok())?;
    require_harmless(cluster, |cluster| {
        require_refusal(cluster.pgraft(a, &format!("failover switch n{b}")))?;
        require(
            cluster.log_since(a, 0).contains("does not catch up"),
            "the refusal has another cause",
        )
    })?;

    // While a switchover waits for the replay, the primary must accept clients (`open`).
    let _command = cluster.spawn_pgraft(a, &format!("failover switch n{b}"))?;
    cluster
        .require_for_seconds(3, "the primary serves", |it| it.status_of(a).open)
        .map_err(cluster.note_stall())?;
    let since_us = cluster.record_event("the replay continues");
    signal_process(cluster, &[b, c], "startup", libc::SIGCONT)?;
    require(cluster.wait_for_new_primary(since_us, a)? == b, "the switchover has not waited")
}

/// The primary is stopped. Its successor is ready, but the other standby does not replay. The
/// primary must still hand over to the successor.
pub(super) fn slow_bystander(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    cluster.pgraft(a, &format!("failover prefer n{b}"))?;
    // First the replay is only paused, which must not make the primary wait in vain.
    cluster.sql(c, "SELECT pg_wal_replay_pause()")?;
    cluster.stop(a)?;
    require(
        !cluster.log_since(a, 0).contains("does not catch up"),
        "the replay has stayed paused",
    )?;
    require(cluster.heal_and_start_all()? == b, "the successor is not the primary")
        .map_err(cluster.note_stall())?;

    // Then the replay is frozen, so that pgraft cannot resume it.
    cluster.pgraft(b, &format!("failover prefer n{a}"))?;
    signal_process(cluster, &[c], "startup", libc::SIGSTOP)?;
    cluster.stop(b)?;
    signal_process(cluster, &[c], "startup", libc::SIGCONT)?;
    require_any_of(&cluster.log_since(b, 0), &[&format!("handing over to n{a}")])
}

/// All disks stall, and then those of a primary that cannot be replaced. Reads must keep working,
/// and commits must continue afterwards.
pub(super) fn stalled_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let a = cluster.bootstrap()?;
    let reader = RefCell::new(cluster.login.connect_to(a)?);
    let stall = |cluster: &mut Cluster<'_>, nodes: &[u64]| {
        cluster.record_event(&format!("the disks of {nodes:?} stall"));
        let disks = nodes.iter().flat_map(|node| cluster.real_disks(*node));
        // The disks work again when this value is dropped.
        let _stalls = Result::<Vec<_>, _>::from_iter(disks.map(Blockage::begin))?;
        let reads = |_: &Cluster<'_>| reader.borrow_mut().ask("SELECT 1").is_ok();
        cluster
            .require_for_seconds(PATIENCE_SECONDS, "reads work", reads)
            .map_err(cluster.note_stall())
    };
    require_harmless(cluster, |cluster| stall(cluster, &[1, 2, 3]))?;
    // Of three servers, a failover needs both standbys.
    let [_, c] = cluster.other_servers(a)[..] else { return Ok(()) };
    cluster.kill(&[c]);
    require_harmless(cluster, |cluster| stall(cluster, &[a]))
}

/// Standbys that reconnect over a slow link make no progress for a while, and must be left alone. A
/// standby whose WAL receiver is frozen must be restarted.
pub(super) fn slow_stream(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    // A plain `initdb` makes segments of 16 MB. The scenario fills 10 MB of a new one.
    cluster.member(1).flags.push("--init-command=initdb --username=postgres".to_owned());
    let a = cluster.bootstrap_without_template()?;
    cluster.slow_clients_down();
    cluster.sql(a, &format!("SELECT pg_switch_wal(); {}", sql_writing_wal(10 << 20)))?;
    cluster.wait_until_stable()?;
    // Each standby needs about 20 seconds to fetch the beginning of the segment again.
    let kbit_per_second = 8_000;
    cluster.slow_link(a, kbit_per_second)?;
    require_harmless(cluster, |cluster| {
        // End the standbys' WAL senders, so that both reconnect. PostgreSQL lists them as `async`:
        // its only synchronous standby is a local connection of the gate, which counts the
        // standbys' confirmations itself.
        let senders = "FROM pg_stat_replication WHERE sync_state = 'async'";
        cluster.sql(a, &format!("SELECT pg_terminate_backend(pid, 5000) {senders}")).map(drop)
    })?;
    cluster.end_slow_links()?;

    // WAL still arrives at the gate of a frozen receiver.
    let b = cluster.other_servers(a)[0];
    let starts = cluster.count_starts(&[b], POSTGRES);
    signal_process(cluster, &[b], "walreceiver", libc::SIGSTOP)?;
    cluster.wait_for_role(b, Role::Stopping)?;
    cluster
        .wait_until("the standby starts again", |it| it.count_starts(&[b], POSTGRES) > starts)?;
    // pgraft logs these words if PostgreSQL has not stopped in time.
    require(
        !cluster.log_since(b, 0).contains("harder signal"),
        "the stop has waited for a minute",
    )?;
    cluster.forbid_starts(&[PG_BASEBACKUP], &[b], Cluster::heal_and_start_all).map(drop)
}
