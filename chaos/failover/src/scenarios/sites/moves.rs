//! The planned move to the other site, also when it is interrupted.

use std::thread;
use std::time::Duration;

use rand::RngExt as _;

use super::super::{refusal, require, require_words};
use super::keys::KeyWriter;
use super::{EAST, Place, WEST, begin, votes};
use crate::cluster::{COPY, Cluster, REWIND, seconds};

/// The command that moves the cluster.
pub(in crate::scenarios) fn words(to: Place) -> String {
    format!("failover switch --site {}", to.name)
}

/// Moves the cluster. Returns the time of the command, and the longest pause of the writers.
pub(super) fn move_to(cluster: &mut Cluster<'_>, to: Place, on: u64) -> Result<[u64; 2], String> {
    let since_us = cluster.event(&format!("on n{on}: {}", words(to)));
    cluster.pgraft(on, &words(to))?;
    let took_us = cluster.journal.now_us() - since_us;
    let (primary, nodes) = (cluster.appointed(on), votes(cluster, on));
    let is_done = primary.is_some_and(|it| to.servers.contains(&it)) && nodes == to.servers;
    require(is_done, &format!("after the move, {primary:?} is the primary, and {nodes:?} vote"))?;
    cluster.commit(1)?;
    let pause_us = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    to.await_home(cluster).map(|_| [took_us, pause_us])
}

pub(crate) fn there_and_back(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !begin(cluster, false)? {
        return Ok(());
    }
    let keys = KeyWriter::start(cluster);
    require_words(&refusal(cluster.pgraft(1, "failover switch --site north"))?, &["north"])?;
    cluster.without(&[REWIND, COPY], &cluster.servers(), |cluster| {
        for (to, on) in [(WEST, 2), (EAST, 3)] {
            let [took, pause] = move_to(cluster, to, on)?.map(seconds);
            cluster.note(format!("to the {} in {took}, with a pause of {pause}", to.name));
            let epoch = cluster.view(on).epoch;
            move_to(cluster, to, on + 3)?;
            require(cluster.view(on).epoch == epoch, "a repeated move has changed the primary")?;
        }
        Ok(())
    })?;

    // No move begins across a cut line, and none waits for a dead server of the old site.
    cluster.cut_line()?;
    refusal(cluster.pgraft(1, &words(WEST)))?;
    cluster.commit(10)?;
    let a = EAST.await_home(cluster)?;
    cluster.kill(&[cluster.others(a)[0]]);
    move_to(cluster, WEST, a)?;

    // The new home needs nothing from the old one.
    let a = cluster.settle()?;
    cluster.cut_line()?;
    let since_us = cluster.kill(&[a]);
    cluster.takeover(since_us, a)?;
    keys.finish(cluster)
}

#[derive(Clone, Copy, Debug)]
enum Mishap {
    CutLine,
    KillCommand,
    KillPrimary,
}

pub(crate) fn cut(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let rounds = 2 * cluster.site.options.repetitions() as usize;
    interrupted(cluster, &vec![Mishap::CutLine; rounds])
}

pub(crate) fn killed(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let rounds = cluster.site.options.repetitions().div_ceil(2) as usize;
    interrupted(cluster, &[Mishap::KillCommand, Mishap::KillPrimary].repeat(rounds))
}

/// Words in the logs at the steps of a move, beginning with its command.
const STEPS: [&str; 6] = [
    "switch --site",
    "handing over to",
    "promoting PostgreSQL",
    "and takes commits",
    "gets a vote",
    "loses its vote",
];

/// The mishaps take the steps in turn. Each strikes at a random moment after its step.
fn interrupted(cluster: &mut Cluster<'_>, mishaps: &[Mishap]) -> Result<(), String> {
    if !begin(cluster, false)? {
        return Ok(());
    }
    cluster.slow_clients_down();
    let keys = KeyWriter::start(cluster);
    let steps = STEPS.iter().cycle().skip(cluster.rng.random_range(0..STEPS.len()));
    let mut outcomes = Vec::new();
    for (step, mishap) in steps.zip(mishaps) {
        let (to, on) = (Place::of_copies(cluster), cluster.rng.random_range(1..=6));
        let count = |it: &Cluster<'_>| it.logs().matches(step).count();
        let (before, after_us) = (count(cluster), cluster.rng.random_range(0..400_000));
        let mut process = cluster.begin_pgraft(on, &words(to))?;
        cluster.wait(step, |it| (count(it) > before || process.has_ended()).then_some(()))?;
        let mut command = Some(process);
        thread::sleep(Duration::from_micros(after_us));
        match mishap {
            Mishap::CutLine => drop(cluster.cut_line()?),
            Mishap::KillCommand => command = None,
            Mishap::KillPrimary => drop(cluster.kill(&[cluster.appointed(on).unwrap_or(on)])),
        }
        // A primary that is about to close still commits for a moment.
        cluster.during(cluster.takeover_time(), "time passes", |_| true)?;
        cluster.commit(10)?;
        let has_moved =
            cluster.journal.last_commit().is_some_and(|it| to.servers.contains(&it.server));
        let side = if has_moved { "new" } else { "old" };
        outcomes.push(format!("{mishap:?} {} after {step:?}: {side} site", seconds(after_us)));
        cluster.heal_all()?;
        cluster.start_all()?;
        if let Some(mut command) = command {
            cluster.wait("the command ends", |_| command.status())?;
        }
        cluster.until("all servers follow one primary", |it| {
            (1..=6).all(|node| {
                let own = it.own(node);
                let is_level = own.timeline == it.own(on).timeline && own.lag_bytes.is_some();
                own.works() && is_level && it.view(node).epoch == it.view(on).epoch
            })
        })?;
        move_to(cluster, to, on)?;
    }
    cluster.note(outcomes.join(", "));
    keys.finish(cluster)
}
