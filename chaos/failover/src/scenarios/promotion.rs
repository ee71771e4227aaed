//! Scenarios with faults in the middle of a failover. Cuts between the gates hold the servers at
//! the wanted moment.
//!
//! Clients write meanwhile, and checkers look for lost commits after each scenario. The *gate* is
//! the proxy in `pgraft run` that carries all replication. A standby has *left* when it has stopped
//! following the primary and has reported the end of its WAL, so that a successor can be chosen. A
//! *blank* server may lack commits, so it does not count until it has caught up. In the code, `a`
//! is the primary at the start, and `b` and `c` are its standbys.
//!
//! Raft *appoints* the server with the most WAL as the successor when enough servers have left: two
//! of three, or three of five. A cut of `GATE` stops replication and heartbeats, but not Raft.

use std::path::PathBuf;

use pgraft_run_types::status::Role;
use pgraft_run_types::{Lsn, Timeline};

use super::{bootstrap_three, primary_and_standbys, require, sql_writing_wal};
use crate::cluster::{Cluster, GATE, PG_BASEBACKUP, links_between};
use crate::timelines::{SEGMENT_NAME_LENGTH, file_names, histories};

/// When the appointed successor is killed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KillMoment {
    BeforePromotion,
    AfterPromotion,
}

/// What the primary does with the part of a WAL record that its standbys lack.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RestOfRecord {
    Flushed,
    Lost,
}

fn history_file(cluster: &Cluster<'_>, node: u64, timeline: u32) -> PathBuf {
    cluster.wal_dir(node).join(format!("{timeline:08X}.history"))
}

/// Waits until `node` knows of a successor of `old`, and returns it.
fn wait_for_appointment(cluster: &mut Cluster<'_>, node: u64, old: u64) -> Result<u64, String> {
    cluster.wait_for("a server is appointed", |it| {
        it.appointed_primary(node).filter(|new| *new != old)
    })
}

/// All servers are killed while the standbys have flushed WAL that they have not replayed. Only the
/// standbys return, and one must be promoted with all commits.
pub(super) fn unreplayed_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    for standby in [b, c] {
        cluster.record_event(&format!("freeze the replay of n{standby}"));
        let found = cluster.process(standby).signal_titled("startup", libc::SIGSTOP);
        require(found == 1, &format!("n{standby} has {found} startup processes"))?;
    }
    cluster.write_large_rows(true);
    cluster.wait_for_commits(50)?;
    cluster.write_large_rows(false);
    let behind = "SELECT pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn()";
    let bytes = [cluster.sql(b, behind)?, cluster.sql(c, behind)?];
    require(bytes.iter().all(|it| it != "0"), "a standby has replayed its WAL")?;
    cluster.add_to_report(format!("{} bytes were not replayed", bytes.join(" and ")));
    let since_us = cluster.kill(&[a, b, c]);
    cluster.start(b)?;
    cluster.start(c)?;
    cluster.wait_for_new_primary(since_us, a).map(drop)
}

/// Causes a failover, kills the successor just before or after its promotion, and returns that
/// server. The gates stay cut.
pub(super) fn kill_the_successor(
    cluster: &mut Cluster<'_>,
    primary: u64,
    moment: KillMoment,
) -> Result<u64, String> {
    let is_promoted = moment == KillMoment::AfterPromotion;
    let [a, b, c] = primary_and_standbys(cluster, primary);
    let timeline = cluster.timeline(a)? + 1;
    // While `c` is isolated, `b` gets more WAL. The cut of all gates then makes `b` leave. Its
    // appointment also needs the report of `c`, so it happens only when the isolation is healed.
    let isolation = cluster.isolate(c)?;
    cluster.wait_for_commits(10)?;
    cluster.cut_links(links_between(&[a, b, c], &[a, b, c]), GATE)?;
    cluster.wait_until("the first standby has left", |it| it.has_left_primary(b))?;
    // The report of `b` stays in Raft, so `b` is appointed even if it is dead.
    if !is_promoted {
        cluster.kill(&[b]);
    }
    cluster.heal(isolation)?;
    require(wait_for_appointment(cluster, c, a)? == b, "the furthest standby was not appointed")?;
    if is_promoted {
        cluster.wait_for_role(b, Role::Primary)?;
        cluster.kill(&[b]);
    }
    let exists = history_file(cluster, b, timeline).exists();
    require(exists == is_promoted, "the successor was killed at another moment")?;
    Ok(b)
}

/// Kills the successor before or after its promotion, and restarts it at once or later. Commits
/// must continue in all four cases.
pub(super) fn killed_successor(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = cluster.bootstrap()?;
    let moments = [KillMoment::BeforePromotion, KillMoment::AfterPromotion];
    for (moment, restarts_at_once) in moments.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let b = kill_the_successor(cluster, primary, moment)?;
        let since_us = cluster.journal.now_us();
        cluster.heal_all()?;
        if restarts_at_once {
            cluster.start(b)?;
        }
        cluster.wait_for_commit_on(since_us, |_| true)?;
        primary = cluster.heal_and_start_all()?;
    }
    Ok(())
}

/// Kills a standby that has only the beginning of a new timeline's first segment. After its
/// restart, it must report no less WAL than before, and must need no base backup.
pub(super) fn first_segment(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    let timeline = cluster.timeline(a)? + 1;
    // A timeline's first segment repeats the old timeline's WAL up to the fork. Here the fork lies
    // about 800 kB into a segment of 1 MB, but a connection between `b` and `c` hangs after 300 kB.
    // So the one that stays a standby gets a file of the new timeline that ends before its old WAL.
    cluster.stop_clients();
    cluster.sql(a, &format!("SELECT pg_switch_wal(); {}", sql_writing_wal(800_000)))?;
    cluster.wait_until_stable()?;
    cluster.stall_gate_after(&[b], c, 300_000)?;
    cluster.stall_gate_after(&[c], b, 300_000)?;
    let wal_position = |cluster: &Cluster<'_>, node| {
        let own = cluster.status_of(node);
        match (own.wal.timeline, own.wal.flush_lsn) {
            (Some(timeline), Some(lsn)) if own.running => Some((timeline, lsn)),
            _ => None,
        }
    };
    let positions = [wal_position(cluster, b), wal_position(cluster, c)];
    cluster.kill(&[a]);
    let (standby, before) = match wait_for_appointment(cluster, b, a)? == b {
        true => (c, positions[1]),
        false => (b, positions[0]),
    };
    // The standby's first connection may have used up its 300 kB on the old timeline, whose last
    // segment it fetches again. So end its WAL receiver, which makes it connect anew.
    cluster.wait_until("it knows the new timeline", |it| {
        history_file(it, standby, timeline).exists()
    })?;
    cluster.process(standby).signal_titled("walreceiver", libc::SIGTERM);
    let prefix = format!("{timeline:08X}");
    cluster.wait_until("the standby has a segment of the new timeline", |it| {
        file_names(&it.wal_dir(standby))
            .iter()
            .any(|name| name.len() == SEGMENT_NAME_LENGTH && name.starts_with(&prefix))
    })?;
    cluster.kill(&[standby]);
    // The cut keeps the restarted standby from fetching more, so it reports what is on its disk.
    cluster.cut_links(links_between(&[b], &[c]), GATE)?;
    cluster.forbid_starts(&[PG_BASEBACKUP], &[standby], |cluster| {
        cluster.start(standby)?;
        cluster
            .wait_until("the standby has started and left", |it| it.has_left_primary(standby))?;
        let after = wal_position(cluster, standby);
        let is_blank = cluster.status_of(standby).health.blank;
        // Positions compare by timeline, then by LSN. A missing one is below all others.
        require(after >= before && before.is_some(), &format!("{before:?} has become {after:?}"))?;
        let lowest_on_new_timeline = Some((Timeline(timeline), Lsn::INVALID));
        require(after < lowest_on_new_timeline, "the standby was killed too late")?;
        require(!is_blank, "the standby has become blank")?;
        cluster.heal_and_start_all().map(drop)
    })
}

/// Of five servers, the primary is killed, and then its successor, whose timeline only one standby
/// knows. The third primary must have the history files of both new timelines.
pub(super) fn two_successors(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.bootstrap()?;
    let standbys = cluster.other_servers(a);
    let timeline = cluster.timeline(a)? + 1;
    // This standby stays behind. So it is not appointed, and needs no rewind.
    let slow = standbys[0];
    let others = &standbys[1..];
    cluster.cut_links(links_between(&[a], &[slow]), GATE)?;
    cluster.wait_for_commits(10)?;
    // The successor will reach only `slow`. Two of five servers are too few for a commit.
    cluster.cut_links(links_between(others, others), GATE)?;
    let since_us = cluster.kill(&[a]);
    let successor = wait_for_appointment(cluster, slow, a)?;
    cluster.wait_until("one standby has the history file", |it| {
        history_file(it, slow, timeline).exists()
    })?;
    cluster.kill(&[successor]);
    require(cluster.journal.commits_since(since_us).is_empty(), "two servers have committed")?;
    cluster.heal_all()?;
    let third = cluster.wait_for_new_primary(since_us, a)?;
    let known = histories(&cluster.wal_dir(third))?;
    let is_complete = (timeline..=timeline + 1).all(|it| known.contains_key(&it));
    require(is_complete, &format!("the history files of n{third} are {known:?}"))
}

/// Kills the primary when the WAL of its standbys ends with a segment, and inside of a record.
/// Returns the new primary and its standby.
fn kill_inside_a_record(
    cluster: &mut Cluster<'_>,
    primary: u64,
    rest: RestOfRecord,
) -> Result<[u64; 2], String> {
    let [a, b, c] = primary_and_standbys(cluster, primary);
    cluster.stop_clients();
    cluster.sql(a, "CHECKPOINT")?;
    // The WAL writer would flush the end of the record.
    cluster.process(a).signal_titled("walwriter", libc::SIGSTOP);
    // The record is 4 MB larger than `wal_buffers`. PostgreSQL must therefore write out its
    // beginning, and flushes each segment that it fills. The end of the record stays in memory.
    let text = "repeat('x', pg_size_bytes(current_setting('wal_buffers'))::int + 4000000)";
    // Segments have 1 MB here, so an LSN at a boundary ends with five hexadecimal zeros. The query
    // is completed below with the primary's flush LSN.
    let is_cut = "SELECT (pg_last_wal_receive_lsn() - '0/0') % (1 << 20) = 0
        AND pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn() AND pg_last_wal_receive_lsn() =";
    let mut open = cluster.login.connect_to(a)?;
    open.ask(&format!("BEGIN; SELECT pg_logical_emit_message(true, '', {text})"))?;
    let end = open.ask("SELECT pg_current_wal_flush_lsn()")?;
    require(end.ends_with("00000"), &format!("the WAL was flushed up to {end}"))?;
    for standby in [b, c] {
        cluster.wait_for_sql(standby, &format!("{is_cut} '{end}'"), "t")?;
    }
    if rest == RestOfRecord::Flushed {
        cluster.isolate(a)?;
        // The commit flushes the rest of the record, but only on the isolated primary.
        open.send("COMMIT");
        cluster.wait_until("the primary closes", |it| !it.status_of(a).open)?;
    }
    let since_us = cluster.kill(&[a]);
    cluster.heal_all()?;
    cluster.start_clients(&[a, b, c]);
    cluster.slow_clients_down();
    Ok(if cluster.wait_for_new_primary(since_us, a)? == b { [b, c] } else { [c, b] })
}

/// Causes failovers while the standbys have only a part of a WAL record. The standby that is not
/// promoted must follow without a restart.
///
/// If a rewind removes WAL that a quorum has confirmed, the server saves it in a folder
/// `removed-wal-N` and logs that, as an alarm for lost commits. The partial record was confirmed,
/// but is no commit, so no server may raise this alarm.
///
/// Here the primaries are, in this order, `first`, `a`, `b` and `c`.
pub(super) fn cut_record(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let wait_for_replay = |cluster: &mut Cluster<'_>, primary, standby| {
        cluster.stop_clients();
        let end = cluster.sql(primary, "SELECT pg_current_wal_flush_lsn()")?;
        cluster.wait_for_sql(standby, &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t")
    };
    // No background work may flush the rest of the record.
    cluster.members.values_mut().for_each(|member| member.settings.push("autovacuum=off"));
    let first = cluster.bootstrap()?;
    let before = cluster.sql(first, "SELECT now()")?;
    let [a, standby] = kill_inside_a_record(cluster, first, RestOfRecord::Flushed)?;
    wait_for_replay(cluster, a, standby)?;
    let stayed =
        cluster.sql(standby, &format!("SELECT pg_postmaster_start_time() < '{before}'"))?;
    require(stayed == "t", "the standby was restarted")?;
    cluster.heal_and_start_all()?;
    let is_quiet = !cluster.log_since(first, 0).contains("removed-wal");
    require(is_quiet, "a confirmed part of a record raises the alarm for lost commits")?;

    // A standby waits for the rest of the record until it sees the segment in which that rest would
    // lie. pgraft normally makes the new primary reach that segment with `pg_switch_wal`. Renaming
    // the function prevents this. So `c` stores the commits of `b` without replaying them, and is
    // the only server that has them once `b` is killed.
    cluster.sql(a, "ALTER FUNCTION pg_switch_wal RENAME TO hidden")?;
    let [b, c] = kill_inside_a_record(cluster, a, RestOfRecord::Lost)?;
    cluster.wait_for_commits(5)?;
    // `b` now switches segments while isolated. That WAL is unconfirmed, but lies at LSNs that were
    // confirmed on the old timeline, for the partial record. Its removal must raise no alarm.
    let mut open = cluster.login.connect_to(b)?;
    cluster.isolate(b)?;
    open.ask("SELECT hidden()")?;
    let since_us = cluster.kill(&[b]);
    cluster.heal_all()?;
    cluster.start(a)?;
    require(
        cluster.wait_for_new_primary(since_us, b)? == c,
        "the furthest server was not appointed",
    )?;
    cluster.sql(c, "ALTER FUNCTION hidden RENAME TO pg_switch_wal")?;
    wait_for_replay(cluster, c, a)?;
    cluster.heal_and_start_all()?;
    let is_quiet = !cluster.log_since(b, 0).contains("removed-wal");
    require(is_quiet, "the next failover raises the alarm for lost commits")
}
