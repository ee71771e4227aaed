//! Finds the timelines that other servers have begun in the archive, for example in the test of a
//! backup. A recovery follows them, and the archive would refuse a second use of their numbers.

use std::path::Path;
use std::time::Duration;

use pgraft_failover::TAKE_OVER_GAP;
use pgraft_supervisor::archive::{Foreign, Search, last_known_timeline};
use tokio::time::Instant;

use super::{inherit, lookup, own_timeline};
use crate::duties::Duties;
use crate::postgres::timelines::Timelines;
use crate::scope::{aside, in_time};
use crate::trouble::Result;

const PAUSE: Duration = Duration::from_secs(30);
/// How long a planned change of the primary waits for the archive.
const BRIEF: Duration = Duration::from_secs(3);

/// `pgdata` is any data directory of the cluster's database. `None` if there is no archive to ask.
async fn search(server: &Duties, pgdata: &Path, own: u32) -> Result<Option<Search>> {
    let is_off =
        server.last_instance().is_some_and(|it| it.configured.get("archive_mode") == "off");
    if is_off || server.setting("restore_command").await?.is_empty() {
        return Ok(None);
    }
    let mut search = Search::new(own, server.keeper().last_taken_timeline().unwrap_or(own));
    lookup::search(server, pgdata, &mut search).await.map(|()| Some(search))
}

async fn report(server: &Duties, search: Option<&Search>) -> Result<()> {
    // A program that streams the WAL gets no placeholders.
    let skips_one =
        search.is_some() && super::marks(server).is_some() && server.own_slots().is_empty();
    let command = server.keeper().report_of_archive(search.map_or(0, Search::taken), skips_one);
    match command {
        Some(command) => server.node.command(&command).await.map(drop),
        None => Ok(()),
    }
}

pub(crate) async fn ask_briefly(server: &Duties, pgdata: &Path) {
    let Some(known) = server.keeper().last_taken_timeline() else { return };
    let ask = async { report(server, search(server, pgdata, known).await?.as_ref()).await };
    if let Err(why) = in_time(BRIEF, ask).await {
        tracing::warn!("the archive has not said which timelines it has: {why}");
    }
}

/// The timeline for `abandon`. It leaves the gap of a take-over, in which the others can go on.
pub(crate) async fn after_gap(server: &Duties) -> Result<u32> {
    let pgdata = &server.surroundings().options.pgdata;
    let known = server.last_cluster().as_ref().map_or(0, last_known_timeline);
    let known = aside(|| Timelines::of(pgdata).newest()).await?.max(known);
    let last = lookup::last_timeline(server, known, inherit::BRIEF).await.unwrap_or_else(|why| {
        tracing::warn!("the archive has not said which timelines it has: {why}");
        known
    });
    Ok(last + TAKE_OVER_GAP)
}

/// Whether the archive has another history file for the own timeline.
async fn is_used_twice(server: &Duties, own: u32) -> Result<bool> {
    let pgdata = &server.surroundings().options.pgdata;
    let Some(theirs) = lookup::history(server, pgdata, own).await? else { return Ok(false) };
    Ok(aside(move || Timelines::of(pgdata).fork(own)).await? != theirs.last().copied())
}

/// `last` has the timeline, the number of slots and the time of the last search.
pub(crate) async fn watch(
    server: &Duties,
    last: &mut Option<((u32, usize), Instant)>,
) -> Result<()> {
    let is_member = server.keeper().fate().is_none();
    let own = match server.keeper() {
        it if is_member => it.cluster().filter(|_| it.takes_commits()).map(|it| it.timeline),
        _ => own_timeline(server),
    };
    let Some(own) = own else { return Ok(()) };
    let now = (own, server.own_slots().len());
    if last.is_some_and(|(then, at)| then == now && at.elapsed() <= PAUSE) {
        return Ok(());
    }
    let search = search(server, &server.options.pgdata, own).await?;
    let reported = if is_member { report(server, search.as_ref()).await } else { Ok(()) };
    let foreign = match search.as_ref().map(Search::foreign) {
        Some(None) => is_used_twice(server, own).await?.then_some(Foreign::Passable(own)),
        found => found.flatten(),
    };
    if server.archive.foreign.replace(foreign) != foreign
        && let Some(Foreign::Passable(it) | Foreign::Replacing(it)) = foreign
    {
        tracing::warn!("another server has archived timeline {it}; see `pgraft failover status`");
    }
    reported.map(|()| *last = Some((now, Instant::now())))
}
