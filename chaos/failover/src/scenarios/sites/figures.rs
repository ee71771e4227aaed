//! A benchmark with two sites. It measures commits, switchovers and failovers at home while the
//! line is healthy, slow or cut, and then planned moves of the primary to the other site. It prints
//! the times, and judges none.
//!
//! The *line* is the network link between the *home* site, which has the primary, and the *far*
//! site.

use std::time::Instant;

use super::super::sql_writing_wal;
use super::moves::move_to;
use super::{DEFAULT_SEGMENTS_FLAG, EAST, Site, prepare_or_skip, slow_line};
use crate::cluster::Cluster;

/// The times of one round at the home site.
struct HomeTimes {
    /// The median time of a commit.
    commit_us: u64,
    /// The pause of the writers in a switchover.
    switchover_us: u64,
    /// Their pause in a failover.
    failover_us: u64,
}

const LINES: [&str; 3] = ["healthy", "slow", "cut"];
const COMMITS: usize = 500;
/// For three servers, this occupies the slow line for ten seconds.
const BACKLOG_BYTES: u64 = 4_000_000;

/// The median and the extremes, in milliseconds.
fn median_and_range(mut times_us: Vec<u64>) -> String {
    times_us.sort_unstable();
    let ms = |place: usize| times_us[place] as f64 / 1e3;
    format!("{:.2} ms ({:.2} to {:.2})", ms(times_us.len() / 2), ms(0), ms(times_us.len() - 1))
}

/// Takes each measurement `--repeat` times, and prints the medians and ranges.
pub(crate) fn measure(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !prepare_or_skip(cluster)? {
        return Ok(());
    }
    cluster.member(1).flags.push(DEFAULT_SEGMENTS_FLAG.to_owned());
    cluster.bootstrap_without_template()?;
    EAST.wait_until_home(cluster).and_then(|it| cluster.sql(it, "CREATE TABLE timed (n int)"))?;
    let mut samples = LINES.map(|_| Vec::new());
    let rounds = cluster.testbed.options.repetitions() as usize;
    // The lines take turns, so that a change of the computer's load hits all alike.
    for line in (0..rounds).flat_map(|round| [0, 1, 2].map(|it| (it + round) % LINES.len())) {
        match LINES[line] {
            "slow" => cluster.change_line(&slow_line(cluster))?,
            "cut" => drop(cluster.cut_between_sites()?),
            _ => {}
        }
        samples[line].push(measure_at_home(cluster)?);
        // This heals the line, and starts the killed server.
        EAST.wait_until_home(cluster)?;
    }
    for (line, samples) in LINES.into_iter().zip(samples) {
        let commit = median_and_range(samples.iter().map(|it| it.commit_us).collect());
        let switchover = median_and_range(samples.iter().map(|it| it.switchover_us).collect());
        let failover = median_and_range(samples.iter().map(|it| it.failover_us).collect());
        println!("   {line}: commit {commit}, switchover {switchover}, failover {failover}");
    }
    cluster.start_clients(&cluster.servers());
    // Each move is requested on n1, and goes to the site that does not have the primary.
    let moves = (0..rounds).map(|_| move_to(cluster, Site::remote(cluster), 1));
    let moves = moves.collect::<Result<Vec<_>, String>>()?;
    let took = median_and_range(moves.iter().map(|it| it.command_us).collect());
    let pause = median_and_range(moves.iter().map(|it| it.pause_us).collect());
    println!("   move: command {took}, pause {pause}");
    Ok(())
}

/// Times commits, a switchover and a failover, each while WAL waits for the line.
fn measure_at_home(cluster: &mut Cluster<'_>) -> Result<HomeTimes, String> {
    cluster.stop_clients();
    let a = fill_line(cluster)?;
    let mut session = cluster.login.connect_to(a)?;
    let mut times_us = Vec::new();
    for _ in 0..COMMITS {
        let began = Instant::now();
        session.ask("INSERT INTO timed VALUES (1)")?;
        times_us.push(began.elapsed().as_micros() as u64);
    }
    times_us.sort_unstable();

    cluster.start_clients(&EAST.servers);
    cluster.wait_for_commits(10)?;
    let a = fill_line(cluster)?;
    let since_us = cluster.record_event("switch");
    cluster.pgraft(a, "failover switch")?;
    let switchover_us = pause_us(cluster, since_us, a)?;

    // The primary is usually also Raft's leader, so the measured failover must include an election.
    let b = cluster.wait_until_stable_among(&EAST.servers)?;
    cluster.wait_until("the primary leads", |it| {
        it.pgraft(b, &format!("leader transfer {b}")).is_ok()
    })?;
    let b = fill_line(cluster)?;
    let since_us = cluster.kill(&[b]);
    Ok(HomeTimes {
        commit_us: times_us[COMMITS / 2],
        switchover_us,
        failover_us: pause_us(cluster, since_us, b)?,
    })
}

/// Gives the line work, and returns the primary when the home site has that WAL.
fn fill_line(cluster: &mut Cluster<'_>) -> Result<u64, String> {
    let primary = cluster.wait_until_stable_among(&EAST.servers)?;
    cluster.sql(primary, &sql_writing_wal(BACKLOG_BYTES))?;
    cluster.wait_until_stable_among(&EAST.servers)
}

/// Waits for a commit on another server than `old`, and returns the longest pause of the writers
/// until then.
fn pause_us(cluster: &mut Cluster<'_>, since_us: u64, old: u64) -> Result<u64, String> {
    let first = cluster.wait_for("another server commits", |it| {
        it.journal.commits_since(since_us).into_iter().find(|it| it.server != old)
    })?;
    Ok(cluster.journal.longest_pause_us(since_us, first.ended_us))
}
