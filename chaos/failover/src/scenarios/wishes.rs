//! The operator's wishes about the next primary: a copy never is, and a preferred server wins ties.

use pgraft_servers::PATIENCE;

use super::members::start_new;
use super::{begin_three, refusal, require, require_words};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, GATE, POSTGRES, REWIND, pairs};

/// The server that joins as a copy.
const D: u64 = 4;

/// The primary states each change of the voters, so even a short one would be noticed.
fn join_as_copy(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    let statements = |cluster: &Cluster<'_>| {
        let machine = cluster.machine(primary);
        (machine["epoch"].as_u64(), machine["servers"][primary.to_string()]["statements"].as_u64())
    };
    let (before, servers) = (statements(cluster), cluster.servers());
    require(before.1.is_some(), "the primary has made no statement")?;
    cluster.without(&[POSTGRES], &servers, |cluster| {
        cluster.create(D)?;
        cluster.member(D).flags = vec!["--initial-role=copy".to_owned()];
        cluster.member(D).is_copy = true;
        let words = start_new(cluster, D)?;
        cluster.pgraft(primary, &words)?;
        cluster.start_clients(&cluster.servers());
        cluster.recover()?;
        cluster.during(2, "the copy is no voter", |it| !it.own(D).voter)
    })?;
    require(statements(cluster) == before, "the voters have changed while the copy joined")
}

pub(super) fn copies(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = begin_three(cluster)?;
    join_as_copy(cluster, a)?;
    cluster.pgraft(a, &format!("failover prefer n{D}"))?;
    require_words(&refusal(cluster.pgraft(a, &format!("failover switch n{D}")))?, &["voter"])?;

    cluster.sql(a, "CREATE EXTENSION IF NOT EXISTS pgraft")?;
    cluster
        .until("the primary leads", |it| it.pgraft(a, &format!("leader transfer {a}")).is_ok())?;
    let leads = format!("SELECT pgraft_get_leader() IN (0, {a})");
    cluster.wait_for_sql(D, &leads, "t")?;

    // The primary reaches only the copy. The pause keeps the voters from taking over.
    cluster.pgraft(a, "failover pause")?;
    let mut session = cluster.login.server(a)?;
    cluster.cut(pairs(&[a], &[b, c]), GATE)?;
    let since_us = cluster.journal.now_us();
    session.send("CREATE TABLE lonely ()");
    let is_silent = |it: &Cluster<'_>| it.journal.commits_since(since_us).is_empty();
    cluster.during(cluster.takeover_time(), "no commit is acknowledged", is_silent)?;
    require(!cluster.own(a).open, "the answers of the copy keep the primary open")?;
    // Voters that cannot reach this server at all need another leader for a takeover.
    cluster.wait_for_sql(D, &leads, "f")?;
    let furthest = cluster.own(b).position.max(cluster.own(c).position);
    require(cluster.own(a).position > furthest, "the primary has no unconfirmed WAL")?;
    require(cluster.own(D).position <= furthest, "the copy is ahead of the voters")?;

    cluster.kill(&[a]);
    require(session.receive(PATIENCE).is_err(), "the copy has acknowledged a commit")?;
    let primary = cluster.without(&[REWIND, COPY], &[D], |cluster| {
        cluster.until("failover is resumed", |it| it.pgraft(b, "failover resume").is_ok())?;
        let next = cluster.takeover(cluster.journal.now_us(), a)?;
        require(next != D, "the copy was appointed")?;
        cluster.recover()
    })?;
    require(cluster.sql(D, "SELECT to_regclass('lonely')")?.is_empty(), "the copy is ahead")?;

    // The setting counts only for the first role.
    cluster.pgraft(primary, &format!("failover role n{D} voter"))?;
    cluster.member(D).is_copy = false;
    cluster.stop(D)?;
    cluster.recover()?;
    cluster.lead(D)
}

/// Without a preference, the lowest id wins a tie. So the highest one is preferred.
pub(super) fn preferred(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.begin()?;
    cluster.lead(1)?;
    cluster.pgraft(2, "failover prefer n3")?;
    cluster.during(2, "the primary stays", |it| it.appointed(2) == Some(1))?;

    let since_us = cluster.event("on n2: switch");
    cluster.pgraft(2, "failover switch")?;
    require(cluster.takeover(since_us, 1)? == 3, "a switchover has chosen another server")?;
    cluster.lead(1)?;
    let since_us = cluster.journal.now_us();
    cluster.stop(1)?;
    require(cluster.takeover(since_us, 1)? == 3, "a stopped primary has chosen another server")?;
    cluster.recover()?;

    cluster.lead(1)?;
    cluster.stop_clients();
    cluster.until("the standbys are equal", |it| it.own(2).position == it.own(3).position)?;
    cluster.freeze(1);
    // An idle primary still writes a record now and then.
    let is_level = |it: &Cluster<'_>| it.own(2).position <= it.own(3).position;
    let is_tie = cluster.during(1, "n2 is not ahead", is_level).is_ok();
    cluster.kill(&[1]);
    let next = cluster.wait("a takeover", |it| it.appointed(2).filter(|node| *node != 1))?;
    require(next == 3 || !is_tie, "the preferred server has lost a tie")?;
    cluster.recover()?;

    // It does not win with less WAL.
    cluster.lead(1)?;
    cluster.cut(pairs(&[1], &[3]), GATE)?;
    cluster.commit(10)?;
    let since_us = cluster.kill(&[1]);
    require(cluster.takeover(since_us, 1)? == 2, "the preferred server has won with less WAL")
}
