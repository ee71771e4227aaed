//! Finds the timelines that other servers have begun in the archive, for example in the test of a
//! backup. A recovery follows them, and the archive would refuse a second use of their numbers.

use std::path::Path;
use std::time::Duration;

use pgraft_failover::{TAKE_OVER_GAP, Timeline};
use pgraft_supervisor::archive::{ForeignTimeline, TimelineSearch, last_known_timeline};
use tokio::time::Instant;

use super::{Archive, inherit, lookup, own_timeline};
use crate::error::Result;
use crate::hub::Hub;
use crate::postgres::timelines::TimelineFiles;
use crate::scope::{run_blocking, with_timeout};
use crate::slots::Slots;

const PAUSE: Duration = Duration::from_secs(30);
/// How long a planned change of the primary waits for the archive.
const BRIEF: Duration = Duration::from_secs(3);

/// `pgdata` is any data directory of the cluster's database. `None` if there is no archive to ask.
async fn search(
    hub: &Hub,
    archive: &Archive,
    pgdata: &Path,
    own: Timeline,
) -> Result<Option<TimelineSearch>> {
    let is_off = hub.last_instance().is_some_and(|it| it.configured.get("archive_mode") == "off");
    if is_off || archive.config.setting("restore_command").await?.is_empty() {
        return Ok(None);
    }
    let mut search = TimelineSearch::new(own, hub.keeper().last_taken_timeline().unwrap_or(own));
    lookup::search(hub, archive, pgdata, &mut search).await.map(|()| Some(search))
}

async fn report(hub: &Hub, slots: &Slots, search: Option<&TimelineSearch>) -> Result<()> {
    // A program that streams the WAL gets no placeholders.
    let skips_one = search.is_some() && super::marks(hub).is_some() && slots.own_slots().is_empty();
    let command = hub
        .keeper()
        .archive_timelines_command(search.map_or(Timeline(0), TimelineSearch::taken), skips_one);
    match command {
        Some(command) => hub.node.command(&command).await.map(drop),
        None => Ok(()),
    }
}

pub(crate) async fn ask_briefly(hub: &Hub, archive: &Archive, pgdata: &Path) {
    let Some(known) = hub.keeper().last_taken_timeline() else { return };
    let ask = async {
        report(hub, archive.slots, search(hub, archive, pgdata, known).await?.as_ref()).await
    };
    if let Err(why) = with_timeout(BRIEF, ask).await {
        tracing::warn!("the archive has not said which timelines it has: {why}");
    }
}

/// The timeline for `abandon`. It leaves the gap of a take-over, in which the others can go on.
pub(crate) async fn after_gap(hub: &Hub, archive: &Archive) -> Result<Timeline> {
    let pgdata = &hub.options.pgdata;
    let known = hub.last_cluster().as_ref().map_or(Timeline(0), last_known_timeline);
    let known = run_blocking(|| TimelineFiles::of(pgdata).newest()).await?.max(known);
    let last =
        lookup::last_timeline(hub, archive, known, inherit::BRIEF).await.unwrap_or_else(|why| {
            tracing::warn!("the archive has not said which timelines it has: {why}");
            known
        });
    Ok(last + TAKE_OVER_GAP)
}

/// Whether the archive has another history file for the own timeline.
async fn is_used_twice(hub: &Hub, archive: &Archive, own: Timeline) -> Result<bool> {
    let pgdata = &hub.options.pgdata;
    let Some(theirs) = lookup::history(hub, archive, pgdata, own).await? else { return Ok(false) };
    Ok(run_blocking(move || TimelineFiles::of(pgdata).fork(own)).await? != theirs.last().copied())
}

/// `last` has the timeline, the number of slots and the time of the last search.
pub(crate) async fn watch(
    hub: &Hub,
    archive: &Archive,
    last: &mut Option<((Timeline, usize), Instant)>,
) -> Result<()> {
    let is_member = hub.keeper().final_phase().is_none();
    let own = match hub.keeper() {
        it if is_member => it.cluster().filter(|_| it.takes_commits()).map(|it| it.timeline),
        _ => own_timeline(hub),
    };
    let Some(own) = own else { return Ok(()) };
    let now = (own, archive.slots.own_slots().len());
    if last.is_some_and(|(then, at)| then == now && at.elapsed() <= PAUSE) {
        return Ok(());
    }
    let search = search(hub, archive, &hub.options.pgdata, own).await?;
    let reported =
        if is_member { report(hub, archive.slots, search.as_ref()).await } else { Ok(()) };
    let foreign = match search.as_ref().map(TimelineSearch::foreign) {
        Some(None) => {
            is_used_twice(hub, archive, own).await?.then_some(ForeignTimeline::Passable(own))
        }
        found => found.flatten(),
    };
    if archive.foreign.replace(foreign) != foreign
        && let Some(ForeignTimeline::Passable(it) | ForeignTimeline::Replacing(it)) = foreign
    {
        tracing::warn!("another server has archived timeline {it}; see `pgraft failover status`");
    }
    reported.map(|()| *last = Some((now, Instant::now())))
}
