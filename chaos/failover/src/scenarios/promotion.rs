//! Faults in the middle of a takeover. Cuts of the gates hold the servers at the wanted moment.

use std::path::PathBuf;

use pgraft_run_types::control::Role;

use super::{begin_three, require, roles, wal_record};
use crate::cluster::{COPY, Cluster, GATE, pairs};
use crate::timelines::{histories, names};

fn history_file(cluster: &Cluster<'_>, node: u64, timeline: u32) -> PathBuf {
    cluster.wal(node).join(format!("{timeline:08X}.history"))
}

/// Waits until `node` knows of a successor of `old`, and returns it.
fn appointment(cluster: &mut Cluster<'_>, node: u64, old: u64) -> Result<u64, String> {
    cluster.wait("a server is appointed", |it| it.appointed(node).filter(|new| *new != old))
}

pub(super) fn unreplayed_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    for standby in [b, c] {
        cluster.event(&format!("freeze the replay of n{standby}"));
        let found = cluster.process(standby).signal_titled("startup", libc::SIGSTOP);
        require(found == 1, &format!("n{standby} has {found} startup processes"))?;
    }
    cluster.write_large_rows(true);
    cluster.commit(50)?;
    cluster.write_large_rows(false);
    let behind = "SELECT pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn()";
    let bytes = [cluster.sql(b, behind)?, cluster.sql(c, behind)?];
    require(bytes.iter().all(|it| it != "0"), "a standby has replayed its WAL")?;
    cluster.note(format!("{} bytes were not replayed", bytes.join(" and ")));
    let since_us = cluster.kill(&[a, b, c]);
    cluster.start(b)?;
    cluster.start(c)?;
    cluster.takeover(since_us, a).map(drop)
}

/// Kills a server just before or after its promotion, and returns it. The gates stay cut.
pub(super) fn kill_the_successor(
    cluster: &mut Cluster<'_>,
    primary: u64,
    is_promoted: bool,
) -> Result<u64, String> {
    let [a, b, c] = roles(cluster, primary);
    let timeline = cluster.timeline(a)? + 1;
    // `b` gets ahead of `c` and leaves. It is appointed as soon as `c` reaches a majority.
    let isolation = cluster.isolate(c)?;
    cluster.commit(10)?;
    cluster.cut(pairs(&[a, b, c], &[a, b, c]), GATE)?;
    cluster.until("the first standby has left", |it| it.has_left(b))?;
    if !is_promoted {
        cluster.kill(&[b]);
    }
    cluster.heal(isolation)?;
    require(appointment(cluster, c, a)? == b, "the furthest standby was not appointed")?;
    if is_promoted {
        cluster.wait_for_role(b, Role::Primary)?;
        cluster.kill(&[b]);
    }
    let exists = history_file(cluster, b, timeline).exists();
    require(exists == is_promoted, "the successor was killed at another moment")?;
    Ok(b)
}

pub(super) fn killed_successor(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = cluster.begin()?;
    for (is_promoted, returns) in [(false, false), (false, true), (true, false), (true, true)] {
        let b = kill_the_successor(cluster, primary, is_promoted)?;
        let since_us = cluster.journal.now_us();
        cluster.heal_all()?;
        if returns {
            cluster.start(b)?;
        }
        cluster.resumption(since_us, |_| true)?;
        primary = cluster.recover()?;
    }
    Ok(())
}

pub(super) fn first_segment(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    let timeline = cluster.timeline(a)? + 1;
    // The new timeline begins late in a segment, and the standby gets only the first part of it.
    cluster.stop_clients();
    cluster.sql(a, &format!("SELECT pg_switch_wal(); {}", wal_record(800_000)))?;
    cluster.settle()?;
    cluster.stall(&[b], c, 300_000)?;
    cluster.stall(&[c], b, 300_000)?;
    let place = |cluster: &Cluster<'_>, node| {
        let own = cluster.own(node);
        own.timeline.zip(own.position).filter(|_| own.running)
    };
    let places = [place(cluster, b), place(cluster, c)];
    cluster.kill(&[a]);
    let (standby, before) = match appointment(cluster, b, a)? == b {
        true => (c, places[1]),
        false => (b, places[0]),
    };
    // Its first connection may hang in the old timeline, whose last segment it fetches again.
    cluster
        .until("it knows the new timeline", |it| history_file(it, standby, timeline).exists())?;
    cluster.process(standby).signal_titled("walreceiver", libc::SIGTERM);
    let prefix = format!("{timeline:08X}");
    cluster.until("the standby has a segment of the new timeline", |it| {
        names(&it.wal(standby)).iter().any(|name| name.len() == 24 && name.starts_with(&prefix))
    })?;
    cluster.kill(&[standby]);
    cluster.cut(pairs(&[b], &[c]), GATE)?;
    cluster.without(&[COPY], &[standby], |cluster| {
        cluster.start(standby)?;
        cluster.until("the standby has started and left", |it| it.has_left(standby))?;
        let (after, is_blank) = (place(cluster, standby), cluster.own(standby).blank);
        require(after >= before && before.is_some(), &format!("{before:?} has become {after:?}"))?;
        require(after < Some((timeline, 0)), "the standby was killed too late")?;
        require(!is_blank, "the standby has become blank")?;
        cluster.recover().map(drop)
    })
}

pub(super) fn two_successors(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.begin()?;
    let (standbys, timeline) = (cluster.others(a), cluster.timeline(a)? + 1);
    // This standby stays behind. So it is not appointed, and needs no rewind.
    let (slow, others) = (standbys[0], &standbys[1..]);
    cluster.cut(pairs(&[a], &[slow]), GATE)?;
    cluster.commit(10)?;
    cluster.cut(pairs(others, others), GATE)?;
    let since_us = cluster.kill(&[a]);
    let successor = appointment(cluster, slow, a)?;
    cluster.until("one standby has the history file", |it| {
        history_file(it, slow, timeline).exists()
    })?;
    cluster.kill(&[successor]);
    require(cluster.journal.commits_since(since_us).is_empty(), "two servers have committed")?;
    cluster.heal_all()?;
    let third = cluster.takeover(since_us, a)?;
    let known = histories(&cluster.wal(third))?;
    let is_complete = (timeline..=timeline + 1).all(|it| known.contains_key(&it));
    require(is_complete, &format!("the history files of n{third} are {known:?}"))
}

/// Kills the primary when the WAL of its standbys ends with a segment, and inside of a record.
/// With `completes`, the primary first stores the rest. Returns the new primary and its standby.
fn kill_inside_a_record(
    cluster: &mut Cluster<'_>,
    primary: u64,
    completes: bool,
) -> Result<[u64; 2], String> {
    let [a, b, c] = roles(cluster, primary);
    cluster.stop_clients();
    cluster.sql(a, "CHECKPOINT")?;
    cluster.process(a).signal_titled("walwriter", libc::SIGSTOP);
    // What does not fit into the buffers is written, and each full segment is flushed.
    let text = "repeat('x', pg_size_bytes(current_setting('wal_buffers'))::int + 4000000)";
    let is_cut = "SELECT (pg_last_wal_receive_lsn() - '0/0') % (1 << 20) = 0
        AND pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn() AND pg_last_wal_receive_lsn() =";
    let mut open = cluster.login.server(a)?;
    open.ask(&format!("BEGIN; SELECT pg_logical_emit_message(true, '', {text})"))?;
    let end = open.ask("SELECT pg_current_wal_flush_lsn()")?;
    require(end.ends_with("00000"), &format!("the WAL was flushed up to {end}"))?;
    for standby in [b, c] {
        cluster.wait_for_sql(standby, &format!("{is_cut} '{end}'"), "t")?;
    }
    if completes {
        cluster.isolate(a)?;
        open.send("COMMIT");
        cluster.until("the primary closes", |it| !it.own(a).open)?;
    }
    let since_us = cluster.kill(&[a]);
    cluster.heal_all()?;
    cluster.start_clients(&[a, b, c]);
    cluster.slow_clients_down();
    Ok(if cluster.takeover(since_us, a)? == b { [b, c] } else { [c, b] })
}

pub(super) fn cut_record(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let replays = |cluster: &mut Cluster<'_>, primary, standby| {
        cluster.stop_clients();
        let end = cluster.sql(primary, "SELECT pg_current_wal_flush_lsn()")?;
        cluster.wait_for_sql(standby, &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t")
    };
    cluster.members.values_mut().for_each(|member| member.settings.push("autovacuum=off"));
    let first = cluster.begin()?;
    let before = cluster.sql(first, "SELECT now()")?;
    let [a, standby] = kill_inside_a_record(cluster, first, true)?;
    replays(cluster, a, standby)?;
    let stayed =
        cluster.sql(standby, &format!("SELECT pg_postmaster_start_time() < '{before}'"))?;
    require(stayed == "t", "the standby was restarted")?;
    cluster.recover()?;
    let is_quiet = !cluster.log(first, 0).contains("removed-wal");
    require(is_quiet, "a confirmed part of a record raises the alarm for lost commits")?;

    // Now the replay keeps waiting, while the standby stores commits that only it will have.
    cluster.sql(a, "ALTER FUNCTION pg_switch_wal RENAME TO hidden")?;
    let [b, c] = kill_inside_a_record(cluster, a, false)?;
    cluster.commit(5)?;
    // Nobody confirms this WAL, which has the place of the confirmed part of the record.
    let mut open = cluster.login.server(b)?;
    cluster.isolate(b)?;
    open.ask("SELECT hidden()")?;
    let since_us = cluster.kill(&[b]);
    cluster.heal_all()?;
    cluster.start(a)?;
    require(cluster.takeover(since_us, b)? == c, "the furthest server was not appointed")?;
    cluster.sql(c, "ALTER FUNCTION hidden RENAME TO pg_switch_wal")?;
    replays(cluster, c, a)?;
    cluster.recover()?;
    let is_quiet = !cluster.log(b, 0).contains("removed-wal");
    require(is_quiet, "the next failover raises the alarm for lost commits")
}
