//! Scenarios for `pgraft failover switch --site`, the planned *move* of the primary and of Raft's
//! votes to the other site, also when it is interrupted. No commit and no key may be lost. n1 to n3
//! are in the east, with the first primary, and n4 to n6 are in the west.
//!
//! The *line* is the network link between the *home* site, which has the primary, and the *far*
//! site. The *epoch* grows each time that a primary is appointed.

use std::thread;
use std::time::Duration;

use rand::RngExt as _;

use super::super::{require, require_any_of, require_refusal};
use super::keys::KeyWriter;
use super::{EAST, Segments, Site, WEST, bootstrap_sites, voting_nodes};
use crate::cluster::{Cluster, PG_BASEBACKUP, PG_REWIND, format_seconds};

/// The times of one move.
pub(super) struct MoveTimes {
    pub(super) command_us: u64,
    /// The longest pause of the writers.
    pub(super) pause_us: u64,
}

/// The command that moves the cluster.
pub(in crate::scenarios) fn move_command(to: Site) -> String {
    format!("failover switch --site {}", to.name)
}

/// Moves the cluster with a command on the server `on`, and waits until all servers work.
pub(super) fn move_to(cluster: &mut Cluster<'_>, to: Site, on: u64) -> Result<MoveTimes, String> {
    let since_us = cluster.record_event(&format!("on n{on}: {}", move_command(to)));
    cluster.pgraft(on, &move_command(to))?;
    let command_us = cluster.journal.now_us() - since_us;
    let primary = cluster.appointed_primary(on);
    let nodes = voting_nodes(cluster, on);
    let is_done = primary.is_some_and(|it| to.servers.contains(&it)) && nodes == to.servers;
    require(is_done, &format!("after the move, {primary:?} is the primary, and {nodes:?} vote"))?;
    cluster.wait_for_commits(1)?;
    let pause_us = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    to.wait_until_home(cluster).map(|_| MoveTimes { command_us, pause_us })
}

/// Moves to the west and back, without a rewind or a base backup. Repeating a move must change
/// nothing. Then tries moves with a cut line and with a dead server.
pub(crate) fn there_and_back(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !bootstrap_sites(cluster, Segments::Small)? {
        return Ok(());
    }
    let keys = KeyWriter::start(cluster);
    require_any_of(
        &require_refusal(cluster.pgraft(1, "failover switch --site north"))?,
        &["north"],
    )?;
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &cluster.servers(), |cluster| {
        for (to, on) in [(WEST, 2), (EAST, 3)] {
            let times = move_to(cluster, to, on)?;
            let [took, pause] = [times.command_us, times.pause_us].map(format_seconds);
            cluster.add_to_report(format!("to the {} in {took}, with a pause of {pause}", to.name));
            let epoch = cluster.overview_on(on).epoch;
            // The move is repeated on the corresponding server in the west.
            move_to(cluster, to, on + 3)?;
            require(
                cluster.overview_on(on).epoch == epoch,
                "a repeated move has changed the primary",
            )?;
        }
        Ok(())
    })?;

    // No move begins across a cut line, and none waits for a dead server of the old site.
    cluster.cut_between_sites()?;
    require_refusal(cluster.pgraft(1, &move_command(WEST)))?;
    cluster.wait_for_commits(10)?;
    let a = EAST.wait_until_home(cluster)?;
    cluster.kill(&[cluster.other_servers(a)[0]]);
    move_to(cluster, WEST, a)?;

    // The new home needs nothing from the old one.
    let a = cluster.wait_until_stable()?;
    cluster.cut_between_sites()?;
    let since_us = cluster.kill(&[a]);
    cluster.wait_for_new_primary(since_us, a)?;
    keys.finish(cluster)
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    CutLine,
    KillCommand,
    KillPrimary,
}

/// Cuts the line during each move.
pub(crate) fn cut(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let rounds = 2 * cluster.testbed.options.repetitions() as usize;
    interrupt_moves(cluster, &vec![Interruption::CutLine; rounds])
}

/// Kills the command or the primary during each move.
pub(crate) fn killed(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let rounds = cluster.testbed.options.repetitions().div_ceil(2) as usize;
    interrupt_moves(cluster, &[Interruption::KillCommand, Interruption::KillPrimary].repeat(rounds))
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

/// Begins a move for each interruption, which happens at a random moment after the next of the
/// [`STEPS`]. One site must take commits afterwards, and the repeated command must complete the
/// move.
fn interrupt_moves(
    cluster: &mut Cluster<'_>,
    interruptions: &[Interruption],
) -> Result<(), String> {
    if !bootstrap_sites(cluster, Segments::Small)? {
        return Ok(());
    }
    cluster.slow_clients_down();
    let keys = KeyWriter::start(cluster);
    let steps = STEPS.iter().cycle().skip(cluster.rng.random_range(0..STEPS.len()));
    let mut outcomes = Vec::new();
    for (step, mishap) in steps.zip(interruptions) {
        // The target is the site that does not have the primary.
        let to = Site::remote(cluster);
        let on = cluster.rng.random_range(1..=6);
        let count = |it: &Cluster<'_>| it.logs().matches(step).count();
        let before = count(cluster);
        let after_us = cluster.rng.random_range(0..400_000);
        let mut process = cluster.spawn_pgraft(on, &move_command(to))?;
        cluster.wait_for(step, |it| (count(it) > before || process.has_ended()).then_some(()))?;
        // Dropping the process kills it.
        let mut command = Some(process);
        thread::sleep(Duration::from_micros(after_us));
        match mishap {
            Interruption::CutLine => drop(cluster.cut_between_sites()?),
            Interruption::KillCommand => command = None,
            Interruption::KillPrimary => {
                cluster.kill(&[cluster.appointed_primary(on).unwrap_or(on)]);
            }
        }
        // A primary that is about to close still commits for a moment.
        cluster.require_for_seconds(cluster.failover_wait_seconds(), "time passes", |_| true)?;
        cluster.wait_for_commits(10)?;
        let has_moved =
            cluster.journal.last_commit().is_some_and(|it| to.servers.contains(&it.server));
        let side = if has_moved { "new" } else { "old" };
        outcomes
            .push(format!("{mishap:?} {} after {step:?}: {side} site", format_seconds(after_us)));
        cluster.heal_all()?;
        cluster.start_all()?;
        if let Some(mut command) = command {
            cluster.wait_for("the command ends", |_| command.status())?;
        }
        cluster.wait_until("all servers follow one primary", |it| {
            (1..=6).all(|node| {
                let own = it.status_of(node);
                // A server reports a lag only while it has a primary.
                let is_level = own.wal.timeline == it.status_of(on).wal.timeline
                    && own.wal.lag_bytes.is_some();
                own.works() && is_level && it.overview_on(node).epoch == it.overview_on(on).epoch
            })
        })?;
        move_to(cluster, to, on)?;
    }
    cluster.add_to_report(outcomes.join(", "));
    keys.finish(cluster)
}
