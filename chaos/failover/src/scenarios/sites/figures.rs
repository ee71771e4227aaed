//! Measures what the far site costs at home, and the pause of a move. No time is judged.

use std::time::Instant;

use super::super::wal_record;
use super::moves::move_to;
use super::{EAST, Place, USUAL_SEGMENTS, prepare, slow_line};
use crate::cluster::Cluster;

const LINES: [&str; 3] = ["healthy", "slow", "cut"];
const COMMITS: usize = 500;
/// For three servers, this occupies the slow line for ten seconds.
const BACKLOG: u64 = 4_000_000;

/// The median and the extremes, in milliseconds.
fn spread(mut times_us: Vec<u64>) -> String {
    times_us.sort_unstable();
    let ms = |place: usize| times_us[place] as f64 / 1e3;
    format!("{:.2} ms ({:.2} to {:.2})", ms(times_us.len() / 2), ms(0), ms(times_us.len() - 1))
}

pub(crate) fn measure(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !prepare(cluster)? {
        return Ok(());
    }
    cluster.member(1).flags.push(USUAL_SEGMENTS.to_owned());
    cluster.found()?;
    EAST.await_home(cluster).and_then(|it| cluster.sql(it, "CREATE TABLE timed (n int)"))?;
    let mut samples = LINES.map(|_| Vec::new());
    let rounds = cluster.site.options.repetitions() as usize;
    // The lines take turns, so that a change of the computer's load hits all alike.
    for line in (0..rounds).flat_map(|round| [0, 1, 2].map(|it| (it + round) % LINES.len())) {
        match LINES[line] {
            "slow" => cluster.change_line(&slow_line(cluster))?,
            "cut" => drop(cluster.cut_line()?),
            _ => {}
        }
        samples[line].push(at_home(cluster)?);
        EAST.await_home(cluster)?;
    }
    for (line, samples) in LINES.into_iter().zip(samples) {
        let [commit, switchover, failover] =
            [0, 1, 2].map(|place| spread(samples.iter().map(|it| it[place]).collect()));
        println!("   {line}: commit {commit}, switchover {switchover}, failover {failover}");
    }
    cluster.start_clients(&cluster.servers());
    let moves = (0..rounds).map(|_| move_to(cluster, Place::of_copies(cluster), 1));
    let moves = moves.collect::<Result<Vec<_>, String>>()?;
    let [took, pause] = [0, 1].map(|place| spread(moves.iter().map(|it| it[place]).collect()));
    println!("   move: command {took}, pause {pause}");
    Ok(())
}

/// The median time of a commit, and the pauses of a switchover and of a failover.
fn at_home(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.stop_clients();
    let a = fill_line(cluster)?;
    let (mut session, mut times_us) = (cluster.login.server(a)?, Vec::new());
    for _ in 0..COMMITS {
        let began = Instant::now();
        session.ask("INSERT INTO timed VALUES (1)")?;
        times_us.push(began.elapsed().as_micros() as u64);
    }
    times_us.sort_unstable();

    cluster.start_clients(&EAST.servers);
    cluster.commit(10)?;
    let a = fill_line(cluster)?;
    let since_us = cluster.event("switch");
    cluster.pgraft(a, "failover switch")?;
    let switchover_us = pause_us(cluster, since_us, a)?;

    // In a failover, the primary is usually the leader of the nodes.
    let b = cluster.settle_among(&EAST.servers)?;
    cluster
        .until("the primary leads", |it| it.pgraft(b, &format!("leader transfer {b}")).is_ok())?;
    let b = fill_line(cluster)?;
    let since_us = cluster.kill(&[b]);
    Ok([times_us[COMMITS / 2], switchover_us, pause_us(cluster, since_us, b)?])
}

/// Gives the line work, and returns the primary when the home site has that WAL.
fn fill_line(cluster: &mut Cluster<'_>) -> Result<u64, String> {
    let primary = cluster.settle_among(&EAST.servers)?;
    cluster.sql(primary, &wal_record(BACKLOG))?;
    cluster.settle_among(&EAST.servers)
}

fn pause_us(cluster: &mut Cluster<'_>, since_us: u64, old: u64) -> Result<u64, String> {
    let first = cluster.wait("another server commits", |it| {
        it.journal.commits_since(since_us).into_iter().find(|it| it.server != old)
    })?;
    Ok(cluster.journal.longest_pause_us(since_us, first.ended_us))
}
