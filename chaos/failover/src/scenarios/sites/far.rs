//! The far site stops nothing at home, and the status tells how far behind it is.

use std::ops::Range;
use std::time::Duration;

use pgraft_servers::network::Line;
use serde_json::Value;

use super::super::{patroni, require, wal_record};
use super::{EAST, WEST, await_status, begin, observe, row, slow_line};
use crate::cluster::{COPY, Cluster, GATE, REWIND, pairs};

/// The WAL that the far servers lack, at least.
const BACKLOG: u64 = 4_000_000;

pub(crate) fn stops_nothing(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !begin(cluster, true)? {
        return Ok(());
    }
    cluster.start_clients(&EAST.servers);
    cluster.slow_clients_down();
    cluster.without(&[REWIND, COPY], &WEST.servers, |cluster| {
        observe(cluster, &slow_line(cluster))?;
        work_at_home(cluster, 1)?;
        cluster.cut_line()?;
        work_at_home(cluster, 2)?;
        cluster.kill(&WEST.servers);
        work_at_home(cluster, 3)?;
        unconfirmed_wal(cluster)
    })
}

/// All that an operator does, while the far site has a fault. Then the fault ends.
fn work_at_home(cluster: &mut Cluster<'_>, round: u64) -> Result<(), String> {
    let old = cluster.settle_among(&EAST.servers)?;
    cluster.sql(old, &wal_record(BACKLOG))?;
    cluster.commit(10)?;
    let since_us = cluster.kill(&[old]);
    cluster.takeover(since_us, old)?;
    cluster.start(old)?;
    let new = cluster.settle_among(&EAST.servers)?;
    let since_us = cluster.event(&format!("switch to n{old}"));
    cluster.pgraft(new, &format!("failover switch n{old}"))?;
    cluster.resumption(since_us, |server| server == old)?;
    let settings = "SELECT current_setting('work_mem'), current_setting('max_connections')";
    let values = format!("1{round}MB|11{round}");
    for words in [
        format!("kv put round {round}"),
        format!("config set work_mem=1{round}MB"),
        format!("config set max_connections=11{round}"),
        "failover restart".to_owned(),
    ] {
        cluster.settle_among(&EAST.servers)?;
        cluster.event(&format!("on n{new}: {words}"));
        cluster.pgraft(new, &words)?;
    }
    EAST.servers.into_iter().try_for_each(|node| cluster.wait_for_sql(node, settings, &values))?;
    cluster.commit(10)?;

    let primary = EAST.await_home(cluster)?;
    cluster.pgraft(primary, "failover restart --pending")?;
    WEST.servers.into_iter().try_for_each(|node| {
        cluster.wait_for_sql(node, settings, &values)?;
        cluster.wait_for_sql(node, "SELECT pgraft_kv_get('round')", &round.to_string())
    })?;
    cluster.settle().map(drop)
}

/// The primary reaches only the far servers, and then dies.
fn unconfirmed_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.settle()?;
    cluster.pgraft(a, "failover pause")?;
    let mut session = cluster.login.server(a)?;
    let before = cluster.own(a).position;
    cluster.cut(pairs(&[a], &EAST.servers), GATE)?;
    session.send(&wal_record(BACKLOG));
    let goal = before.map(|it| it + BACKLOG);
    cluster.until("the primary has stored the commit", |it| it.own(a).position > goal)?;
    cluster.during(2, "no far server has the commit", |it| {
        WEST.servers.iter().all(|node| it.own(*node).position < goal)
    })?;
    cluster.kill(&[a]);
    let b = cluster.others(a)[0];
    cluster.until("failover is resumed", |it| it.pgraft(b, "failover resume").is_ok())?;
    cluster.takeover(cluster.journal.now_us(), a)?;
    EAST.await_home(cluster).map(drop)
}

pub(crate) fn status(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !begin(cluster, false)? {
        return Ok(());
    }
    cluster.slow_clients_down();
    let a = cluster.settle()?;
    let b = cluster.others(a)[0];
    let status = await_status(cluster, b, "no lag", |it| is_behind(it, 0..BACKLOG, 0.0..2.0))?;
    let (place, survives) = (row(&status, 5), status["survives"].to_string());
    require(place["site"] == "west" && place["zone"] == "west-2", &place.to_string())?;
    let losses = ["site west", "zone east-1", "any server"];
    require(losses.iter().all(|it| survives.contains(it)), &status.to_string())?;
    require(status["does_not_survive"] == Value::from(["site east"]), &status.to_string())?;

    cluster.cut_line()?;
    cluster.sql(a, &wal_record(BACKLOG))?;
    for node in [a, b] {
        await_status(cluster, node, "the lag", |it| is_behind(it, BACKLOG..u64::MAX, 3.0..200.0))?;
    }
    let metrics = patroni::get(a, "/metrics")?;
    for (unit, least) in [("lag_bytes", BACKLOG as f64), ("lag_seconds", 3.0)] {
        let line = metrics.lines().find(|it| it.contains(unit) && it.contains("\"n5\""));
        let value = line.and_then(|it| it.rsplit(' ').next()?.parse::<f64>().ok());
        require(value >= Some(least), &format!("no {unit} of n5 above {least} in:\n{metrics}"))?;
    }
    cluster.heal_all()?;
    await_status(cluster, a, "no lag again", |it| is_behind(it, 0..BACKLOG, 0.0..2.0))?;

    observe(cluster, &Line { round_trip: Duration::from_millis(200), ..cluster.line.clone() })?;
    [a, 4].into_iter().try_for_each(|node| {
        let is_whole = |it: &Value| (1..=6).all(|node| row(it, node)["open"] == true);
        await_status(cluster, node, "all as open", |it| is_whole(it) && it["problem"].is_null())
            .map(drop)
    })
}

/// Whether the lag of each far server is in these ranges.
fn is_behind(status: &Value, bytes: Range<u64>, seconds: Range<f64>) -> bool {
    WEST.servers.map(|node| row(status, node)).iter().all(|it| {
        it["lag_bytes"].as_u64().is_some_and(|lag| bytes.contains(&lag))
            && it["lag_seconds"].as_f64().is_some_and(|lag| seconds.contains(&lag))
    })
}
