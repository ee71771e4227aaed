//! Scenarios in which the far site (west, n4 to n6) is slow, cut off or down. That must stop
//! nothing at home (east, n1 to n3), and the status must tell how far behind it is.
//!
//! The *line* is the network link between the *home* site, which has the primary, and the *far*
//! site. The *gate* is the proxy in `pgraft run` that carries all replication. In the code, `a` is
//! the primary at the start, and `b` is a standby.

use std::ops::Range;
use std::time::Duration;

use pgraft_servers::network::Line;
use serde_json::Value;

use super::super::{patroni, require, sql_writing_wal};
use super::{
    EAST, Segments, WEST, await_status, bootstrap_sites, change_and_verify_line, server_row,
    slow_line,
};
use crate::cluster::{Cluster, GATE, PG_BASEBACKUP, PG_REWIND, links_between};

/// The WAL that the far servers lack, at least.
const BACKLOG_BYTES: u64 = 4_000_000;

/// Works at home with a slow line, a cut line, and a dead far site. The far servers must catch up
/// each time, without a rewind or a base backup.
pub(crate) fn stops_nothing(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !bootstrap_sites(cluster, Segments::Default)? {
        return Ok(());
    }
    cluster.start_clients(&EAST.servers);
    cluster.slow_clients_down();
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &WEST.servers, |cluster| {
        change_and_verify_line(cluster, &slow_line(cluster))?;
        work_at_home(cluster, 1)?;
        cluster.cut_between_sites()?;
        work_at_home(cluster, 2)?;
        cluster.kill(&WEST.servers);
        work_at_home(cluster, 3)?;
        check_unconfirmed_wal_stays_home(cluster)
    })
}

/// Causes a failover and a switchover, changes a key and settings, and restarts the servers, while
/// the far site has a fault. Then ends the fault, after which the changes must reach the far site.
fn work_at_home(cluster: &mut Cluster<'_>, round: u64) -> Result<(), String> {
    let old = cluster.wait_until_stable_among(&EAST.servers)?;
    cluster.sql(old, &sql_writing_wal(BACKLOG_BYTES))?;
    cluster.wait_for_commits(10)?;
    let since_us = cluster.kill(&[old]);
    cluster.wait_for_new_primary(since_us, old)?;
    cluster.start(old)?;
    let new = cluster.wait_until_stable_among(&EAST.servers)?;
    let since_us = cluster.record_event(&format!("switch to n{old}"));
    cluster.pgraft(new, &format!("failover switch n{old}"))?;
    cluster.wait_for_commit_on(since_us, |server| server == old)?;
    let settings = "SELECT current_setting('work_mem'), current_setting('max_connections')";
    // Each round has its own values: 11MB and 111 in the first. `max_connections` needs a restart.
    let values = format!("1{round}MB|11{round}");
    for words in [
        format!("kv put round {round}"),
        format!("config set work_mem=1{round}MB"),
        format!("config set max_connections=11{round}"),
        "failover restart".to_owned(),
    ] {
        cluster.wait_until_stable_among(&EAST.servers)?;
        cluster.record_event(&format!("on n{new}: {words}"));
        cluster.pgraft(new, &words)?;
    }
    EAST.servers.into_iter().try_for_each(|node| cluster.wait_for_sql(node, settings, &values))?;
    cluster.wait_for_commits(10)?;

    // This heals the line and starts the far servers, which may have missed the restart.
    let primary = EAST.wait_until_home(cluster)?;
    cluster.pgraft(primary, "failover restart --pending")?;
    WEST.servers.into_iter().try_for_each(|node| {
        cluster.wait_for_sql(node, settings, &values)?;
        cluster.wait_for_sql(node, "SELECT pgraft_kv_get('round')", &round.to_string())
    })?;
    cluster.wait_until_stable().map(drop)
}

/// The primary reaches only the far servers, and then dies. They must not get the WAL that no
/// standby at home has confirmed.
fn check_unconfirmed_wal_stays_home(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.wait_until_stable()?;
    // The pause keeps `a` the primary while its standbys at home do not hear it.
    cluster.pgraft(a, "failover pause")?;
    let mut session = cluster.login.connect_to(a)?;
    let before = cluster.status_of(a).wal.flush_lsn;
    cluster.cut_links(links_between(&[a], &EAST.servers), GATE)?;
    session.send(&sql_writing_wal(BACKLOG_BYTES));
    // The commit lies beyond `goal`. A server that reports no LSN (`None`) compares as below it.
    let goal = before.map(|it| it + BACKLOG_BYTES);
    cluster.wait_until("the primary has stored the commit", |it| {
        it.status_of(a).wal.flush_lsn > goal
    })?;
    cluster.require_for_seconds(2, "no far server has the commit", |it| {
        WEST.servers.iter().all(|node| it.status_of(*node).wal.flush_lsn < goal)
    })?;
    cluster.kill(&[a]);
    let b = cluster.other_servers(a)[0];
    cluster.wait_until("failover is resumed", |it| it.pgraft(b, "failover resume").is_ok())?;
    cluster.wait_for_new_primary(cluster.journal.now_us(), a)?;
    EAST.wait_until_home(cluster).map(drop)
}

/// The status must name sites and zones, and the losses that the cluster survives. It and the
/// metrics must show the lag behind a cut line. A round trip of 200 ms must be no problem.
pub(crate) fn status(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !bootstrap_sites(cluster, Segments::Small)? {
        return Ok(());
    }
    cluster.slow_clients_down();
    let a = cluster.wait_until_stable()?;
    let b = cluster.other_servers(a)[0];
    let status =
        await_status(cluster, b, "no lag", |it| has_lag_within(it, 0..BACKLOG_BYTES, 0.0..2.0))?;
    // Each server has a zone of its own. n5 is the second server in the west.
    let place = server_row(&status, 5);
    let survives = status["survives"].to_string();
    require(place["site"] == "west" && place["zone"] == "west-2", &place.to_string())?;
    let losses = ["site west", "zone east-1", "any server"];
    require(losses.iter().all(|it| survives.contains(it)), &status.to_string())?;
    require(status["does_not_survive"] == Value::from(["site east"]), &status.to_string())?;

    cluster.cut_between_sites()?;
    cluster.sql(a, &sql_writing_wal(BACKLOG_BYTES))?;
    for node in [a, b] {
        await_status(cluster, node, "the lag", |it| {
            has_lag_within(it, BACKLOG_BYTES..u64::MAX, 3.0..200.0)
        })?;
    }
    // The metrics must show the least lag that the status has just shown. A line ends with its
    // value.
    let metrics = patroni::http_get(a, "/metrics")?;
    for (unit, least) in [("lag_bytes", BACKLOG_BYTES as f64), ("lag_seconds", 3.0)] {
        let line = metrics.lines().find(|it| it.contains(unit) && it.contains("\"n5\""));
        let value = line.and_then(|it| it.rsplit(' ').next()?.parse::<f64>().ok());
        let is_shown = value.is_some_and(|value| value >= least);
        require(is_shown, &format!("no {unit} of n5 above {least} in:\n{metrics}"))?;
    }
    cluster.heal_all()?;
    await_status(cluster, a, "no lag again", |it| has_lag_within(it, 0..BACKLOG_BYTES, 0.0..2.0))?;

    change_and_verify_line(
        cluster,
        &Line { round_trip: Duration::from_millis(200), ..cluster.line.clone() },
    )?;
    [a, 4].into_iter().try_for_each(|node| {
        let is_whole = |it: &Value| (1..=6).all(|node| server_row(it, node)["open"] == true);
        await_status(cluster, node, "all as open", |it| is_whole(it) && it["problem"].is_null())
            .map(drop)
    })
}

/// Whether the lag of each far server is in these ranges.
fn has_lag_within(status: &Value, bytes: Range<u64>, seconds: Range<f64>) -> bool {
    WEST.servers.map(|node| server_row(status, node)).iter().all(|it| {
        it["lag_bytes"].as_u64().is_some_and(|lag| bytes.contains(&lag))
            && it["lag_seconds"].as_f64().is_some_and(|lag| seconds.contains(&lag))
    })
}
