//! Repairs PostgreSQL's timeline history files. The failover state machine in Raft records each
//! *fork*: the position at which a timeline ends and the next begins, which is one line of such a
//! file. This module compares the files with those forks, and reports new forks to the machine. The
//! forks are kept per *era*: one database of the cluster, until a restore or major upgrade.
//!
//! PostgreSQL never changes such a file, and does not notice if it is missing. But a promotion
//! copies the file into the next history. With wrong lines, the other servers would take their own
//! WAL for that of another cluster.

use std::cell::RefCell;

use pgraft_failover::{Cluster, Command, Era, FORKS_MAX, ForkReport, Position, Query, Timeline};
use pgraft_supervisor::history::{corrected, is_complete, unreported_forks};

use crate::error::Result;
use crate::hub::Hub;
use crate::options::Options;
use crate::periods::SECOND;
use crate::postgres::timelines::TimelineFiles;
use crate::scope::{run_blocking, with_timeout};

/// The lines of the history file of one timeline.
#[derive(Default)]
struct TimelineForks {
    era: Era,
    timeline: Timeline,
    lines: Vec<Position>,
}

/// What this server has last exchanged with the state machine about the history of timelines.
#[derive(Default)]
pub(crate) struct History {
    /// The last whole history that was read from the machine.
    forks: RefCell<TimelineForks>,
    /// The last forks that were reported to the machine.
    reported: RefCell<Option<ForkReport>>,
}

/// The last lines of a history that the own node knows; `None` if its machine records no forks.
pub(crate) async fn recorded_forks(
    hub: &Hub,
    history: &History,
    timeline: Timeline,
) -> Result<Option<Vec<Position>>> {
    let era = hub.keeper().persistent_state().era;
    read_forks(hub, history, era, timeline).await
}

/// The whole history of a timeline of any era, if the machine knows that it has begun.
pub(crate) async fn whole_history(
    hub: &Hub,
    history: &History,
    timeline: Timeline,
) -> Result<Option<Vec<Position>>> {
    // `era_ends` has the former eras by their last timeline. A timeline belongs to the first era
    // that has ended on it or later, or else to the current one.
    let era_of = |cluster: &Cluster| {
        let next_end = cluster.discards.era_ends.range(timeline..).next();
        next_end.map_or(cluster.eras.current.number, |(_, end)| end.era)
    };
    let era = hub.keeper().cluster().map_or(Era(0), era_of);
    Ok(read_forks(hub, history, era, timeline).await?.filter(|it| is_complete(it)))
}

/// Writes the real history in place of the *placeholder*, the file without a fork that a skipped
/// timeline gets. Another era can have commits on that timeline, and their restore needs the real
/// history in the archive. A standby would follow that history, so only a primary does this.
pub(crate) async fn replace_placeholder(
    options: &Options,
    timeline: Timeline,
    lines: Vec<Position>,
) -> Result<()> {
    let timelines = TimelineFiles::of(&options.pgdata);
    run_blocking(move || match timelines.fork(timeline)? {
        Some(_) => Ok(()),
        None => timelines.write_history(timeline, &lines),
    })
    .await
}

/// Reads a history from the cache, or else from the machine, in pages from the newest fork back.
async fn read_forks(
    hub: &Hub,
    history: &History,
    era: Era,
    timeline: Timeline,
) -> Result<Option<Vec<Position>>> {
    let mut lines = Vec::<Position>::new();
    if history.forks.borrow().era == era && history.forks.borrow().timeline == timeline {
        return Ok(Some(history.forks.borrow().lines.clone()));
    }
    loop {
        let query = Query::Forks(era, lines.first().map_or(timeline, |it| it.timeline));
        let older: Option<Vec<Position>> = with_timeout(SECOND, hub.node.query(query)).await?;
        let Some(older) = older else { return Ok(None) };
        let is_last_page = older.len() < FORKS_MAX;
        lines.splice(..0, older);
        // Only a history that reaches back to the first timeline is cached.
        if is_complete(&lines) {
            history.forks.replace(TimelineForks { era, timeline, lines: lines.clone() });
        }
        if is_last_page {
            return Ok(Some(lines));
        }
    }
}

/// Rewrites a history file if it disagrees with the `known` lines. Returns whether it was wrong.
pub(crate) async fn repair_file(
    hub: &Hub,
    timeline: Timeline,
    known: Vec<Position>,
) -> Result<bool> {
    let timelines = TimelineFiles::of(&hub.options.pgdata);
    // Unless this server has got the timeline from this cluster, a valid file that disagrees can
    // describe another branch with the same number, and must stay.
    let from_cluster = hub.keeper().has_followed_timeline(timeline);
    run_blocking(move || {
        let found = timelines.history(timeline);
        let lines = found.as_deref().unwrap_or_default();
        let Some(right) = corrected(timeline, lines, &known, from_cluster) else {
            // There is nothing better to write, so the error of an unreadable file remains.
            return found.map(|_| false);
        };
        timelines.write_history(timeline, &right)?;
        // A file that stays unreadable must be a failure, and not the reason for another start.
        timelines.history(timeline)?;
        let path = timelines.history_file(timeline);
        tracing::warn!("wrote {} again; it was missing, changed or unreadable", path.display());
        Ok(true)
    })
    .await
}

/// The machine's lines, unless this server has a longer history in memory that ends with them.
pub(crate) fn longest_history(
    hub: &Hub,
    timeline: Timeline,
    known: Option<Vec<Position>>,
) -> Vec<Position> {
    let known = known.unwrap_or_default();
    match hub.keeper().timeline_history() {
        Some((own, lines)) if own == timeline && lines.ends_with(&known) => lines.to_vec(),
        _ => known,
    }
}

/// Reports the forks that the machine lacks, and repairs the current history file. Runs once a
/// second, and at once for a new timeline. The report never comes from a file, because the machine
/// would make its damage a fact for all servers.
/// It comes from `timeline_history()`, which is in memory: the lines that the primary had at its
/// promotion. `last` is the timeline of the previous call.
pub(crate) async fn report_and_repair(
    hub: &Hub,
    history: &History,
    last: &mut Timeline,
) -> Result<()> {
    hub.wait_at_most(SECOND, |it| {
        it.timeline_history().is_some_and(|(timeline, _)| timeline != *last)
    })
    .await;
    let own = hub.keeper().timeline_history().map(|(timeline, lines)| (timeline, lines.to_vec()));
    let Some(((timeline, lines), from)) = own.zip(hub.keeper().id()) else { return Ok(()) };
    *last = timeline;
    // Another periodic check reports a node that does not answer.
    let known = recorded_forks(hub, history, timeline).await.ok().flatten();
    let forks = known.as_ref().map(|it| unreported_forks(timeline, &lines, it)).unwrap_or_default();
    let report = ForkReport { from, era: hub.keeper().persistent_state().era, forks };
    let is_new = !report.forks.is_empty() && history.reported.borrow().as_ref() != Some(&report);
    // After a failure, the next call sends the report again.
    if is_new && hub.node.command(&Command::Forks(report.clone())).await.is_ok() {
        history.reported.replace(Some(report));
    }
    repair_file(hub, timeline, longest_history(hub, timeline, known)).await.map(drop)
}
