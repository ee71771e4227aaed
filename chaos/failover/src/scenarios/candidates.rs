//! Scenarios for the operator's influence on the choice of the next primary. An asynchronous
//! standby is never promoted. A server named with `failover prefer` is chosen among standbys with
//! equally much WAL.
//!
//! The role `copy` is an asynchronous standby; a *voter* counts for commits and can be promoted.
//! The *gate* is the proxy in `pgraft run` that carries all replication. A server is *open* while
//! it accepts clients. In the code, `a` is the primary at the start, and `b` and `c` are its
//! standbys.

use pgraft_servers::PATIENCE;

use super::members::start_new;
use super::{bootstrap_three, require, require_any_of, require_refusal};
use crate::cluster::{
    CALM_FAILOVER_AFTER, Cluster, GATE, PG_BASEBACKUP, PG_REWIND, POSTGRES, links_between,
};

/// The fourth server, which joins as an asynchronous standby.
const D: u64 = 4;

/// Adds n4, which must not be a voter even for a moment. The primary reports each change of the
/// voters in a *statement* to the replicated state machine, so their number must stay the same.
fn join_as_async_standby(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    let statements = |cluster: &Cluster<'_>| {
        let machine = cluster.machine_state(primary);
        (machine["epoch"].as_u64(), machine["servers"][primary.to_string()]["statements"].as_u64())
    };
    let before @ (_epoch, statement_count) = statements(cluster);
    let servers = cluster.servers();
    require(statement_count.is_some(), "the primary has made no statement")?;
    cluster.forbid_starts(&[POSTGRES], &servers, |cluster| {
        cluster.create_member(D)?;
        cluster.member(D).flags = vec!["--initial-role=copy".to_owned()];
        cluster.member(D).is_async_standby = true;
        let words = start_new(cluster, D)?;
        cluster.pgraft(primary, &words)?;
        cluster.start_clients(&cluster.servers());
        cluster.heal_and_start_all()?;
        cluster
            .require_for_seconds(2, "the copy is no voter", |it| !it.status_of(D).membership.voter)
    })?;
    require(statements(cluster) == before, "the voters have changed while the copy joined")
}

/// An asynchronous standby must not confirm commits, get WAL that no voter has, or be promoted,
/// even if it is preferred. After `failover role` has made it a voter, it can become the primary.
pub(super) fn async_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = bootstrap_three(cluster)?;
    join_as_async_standby(cluster, a)?;
    cluster.pgraft(a, &format!("failover prefer n{D}"))?;
    require_any_of(
        &require_refusal(cluster.pgraft(a, &format!("failover switch n{D}")))?,
        &["voter"],
    )?;

    cluster.sql(a, "CREATE EXTENSION IF NOT EXISTS pgraft")?;
    // Make the primary the leader of Raft, too.
    cluster.wait_until("the primary leads", |it| {
        it.pgraft(a, &format!("leader transfer {a}")).is_ok()
    })?;
    // 0 means that no leader is known. So this is false only once another server leads.
    let leads = format!("SELECT pgraft_get_leader() IN (0, {a})");
    cluster.wait_for_sql(D, &leads, "t")?;

    // The primary reaches only the copy. The pause keeps the voters from taking over.
    cluster.pgraft(a, "failover pause")?;
    let mut session = cluster.login.connect_to(a)?;
    cluster.cut_links(links_between(&[a], &[b, c]), GATE)?;
    let since_us = cluster.journal.now_us();
    // `send` does not wait for the answer. This commit must hang, and never reach n4.
    session.send("CREATE TABLE lonely ()");
    let is_silent = |it: &Cluster<'_>| it.journal.commits_since(since_us).is_empty();
    cluster.require_for_seconds(
        cluster.failover_wait_seconds(),
        "no commit is acknowledged",
        is_silent,
    )?;
    require(!cluster.status_of(a).open, "the answers of the copy keep the primary open")?;
    // The primary gives up the leadership of Raft. Voters that cannot reach it at all would need
    // another leader for a failover.
    cluster.wait_for_sql(D, &leads, "f")?;
    let furthest = cluster.status_of(b).wal.flush_lsn.max(cluster.status_of(c).wal.flush_lsn);
    require(cluster.status_of(a).wal.flush_lsn > furthest, "the primary has no unconfirmed WAL")?;
    require(cluster.status_of(D).wal.flush_lsn <= furthest, "the copy is ahead of the voters")?;

    cluster.kill(&[a]);
    require(session.receive(PATIENCE).is_err(), "the copy has acknowledged a commit")?;
    let primary = cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &[D], |cluster| {
        cluster.wait_until("failover is resumed", |it| it.pgraft(b, "failover resume").is_ok())?;
        let next = cluster.wait_for_new_primary(cluster.journal.now_us(), a)?;
        require(next != D, "the copy was appointed")?;
        cluster.heal_and_start_all()
    })?;
    require(cluster.sql(D, "SELECT to_regclass('lonely')")?.is_empty(), "the copy is ahead")?;

    // `--initial-role` applies only when a server joins, so n4 stays a voter through a restart.
    cluster.pgraft(primary, &format!("failover role n{D} voter"))?;
    cluster.member(D).is_async_standby = false;
    cluster.stop(D)?;
    cluster.heal_and_start_all()?;
    cluster.make_primary(D)
}

/// The preferred server must win a switchover, a stop of the primary, and a failover with equal
/// WAL, but not one with less WAL. Without a preference the lowest id wins a tie, so the highest
/// one is preferred.
pub(super) fn preferred(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    cluster.pgraft(2, "failover prefer n3")?;
    cluster.require_for_seconds(2, "the primary stays", |it| it.appointed_primary(2) == Some(1))?;

    let since_us = cluster.record_event("on n2: switch");
    cluster.pgraft(2, "failover switch")?;
    require(
        cluster.wait_for_new_primary(since_us, 1)? == 3,
        "a switchover has chosen another server",
    )?;
    cluster.make_primary(1)?;
    let since_us = cluster.journal.now_us();
    cluster.stop(1)?;
    require(
        cluster.wait_for_new_primary(since_us, 1)? == 3,
        "a stopped primary has chosen another server",
    )?;
    cluster.heal_and_start_all()?;

    cluster.make_primary(1)?;
    cluster.stop_clients();
    cluster.wait_until("the standbys are equal", |it| {
        it.status_of(2).wal.flush_lsn == it.status_of(3).wal.flush_lsn
    })?;
    cluster.freeze(1);
    // An idle primary still writes a record now and then. If only n2 has got one, there is no tie,
    // and n2 may win.
    let n2_is_not_ahead =
        |it: &Cluster<'_>| it.status_of(2).wal.flush_lsn <= it.status_of(3).wal.flush_lsn;
    let is_tie = cluster.require_for_seconds(1, "n2 is not ahead", n2_is_not_ahead).is_ok();
    cluster.kill(&[1]);
    let next =
        cluster.wait_for("a takeover", |it| it.appointed_primary(2).filter(|node| *node != 1))?;
    require(next == 3 || !is_tie, "the preferred server has lost a tie")?;
    cluster.heal_and_start_all()?;

    // It does not win with less WAL.
    cluster.make_primary(1)?;
    cluster.cut_links(links_between(&[1], &[3]), GATE)?;
    cluster.wait_for_commits(10)?;
    let since_us = cluster.kill(&[1]);
    require(
        cluster.wait_for_new_primary(since_us, 1)? == 2,
        "the preferred server has won with less WAL",
    )
}
