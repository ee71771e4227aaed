//! Finds the timelines that other servers have begun in the WAL archive, for example in the test of
//! a backup. A recovery follows them, and the archive would refuse a second use of their numbers.
//! So they are shown in the status, and reported to the failover state machine, which assigns the
//! timeline of each new primary.
//!
//! Usually such a timeline is *passable*: if the cluster is on 5 and the test has archived 6, the
//! next primary begins above 6, and a recovery reaches the cluster again. A *replacing* timeline is
//! never passed, because an operator has begun it to replace this cluster after a disaster.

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

/// Lower than every real timeline.
const NO_TIMELINE: Timeline = Timeline(0);
const SEARCH_EVERY: Duration = Duration::from_secs(30);
/// How long a planned change of the primary waits for the archive.
const SWITCHOVER_LIMIT: Duration = Duration::from_secs(3);

/// The circumstances of the last search. It is repeated at once if the own timeline changes, or the
/// number of the operator's physical slots, on which `skips_one` in `report` depends.
#[derive(Clone, Copy)]
pub(crate) struct LastTimelineSearch {
    timeline: Timeline,
    slot_count: usize,
    at: Instant,
}

/// Reads the archive's history files after the known timelines. `pgdata` is any data directory of
/// the cluster's database. `None` if there is no archive to ask.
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

/// Tells the state machine the last passable timeline, and `skips_one`: whether a failover should
/// leave out one more number. A failover does not wait for a new search, and another server may
/// have taken the next number since this one.
async fn report(hub: &Hub, slots: &Slots, search: Option<&TimelineSearch>) -> Result<()> {
    // A recovery stops at the first missing number, so a skipped one needs an empty history file in
    // the archive. A program that streams the WAL through a slot, such as `pg_receivewal`, would
    // not get that file. So `skips_one` is off while the operator has a physical slot.
    let skips_one = search.is_some()
        && super::pg_wal_if_archiving(hub).is_some()
        && slots.physical_slot_names().is_empty();
    let command = hub.keeper().archive_timelines_command(
        search.map_or(NO_TIMELINE, TimelineSearch::timeline_to_pass),
        skips_one,
    );
    match command {
        Some(command) => hub.node.command(&command).await.map(drop),
        // The state machine knows both already, or is too old to record them.
        None => Ok(()),
    }
}

/// Searches and reports before a planned change of the primary. A failure is only logged.
pub(crate) async fn search_and_report(hub: &Hub, archive: &Archive, pgdata: &Path) {
    // The highest timeline known to be used. An old state machine does not record it.
    let Some(known) = hub.keeper().last_taken_timeline() else { return };
    let ask = async {
        report(hub, archive.slots, search(hub, archive, pgdata, known).await?.as_ref()).await
    };
    if let Err(why) = with_timeout(SWITCHOVER_LIMIT, ask).await {
        tracing::warn!("the archive has not said which timelines it has: {why}");
    }
}

/// The timeline for a server that leaves its cluster with `abandon`. It lies far beyond all known
/// ones, so that the remaining servers can use the numbers in between.
pub(crate) async fn timeline_for_abandon(hub: &Hub, archive: &Archive) -> Result<Timeline> {
    let pgdata = &hub.options.pgdata;
    let known = hub.last_cluster().as_ref().map_or(NO_TIMELINE, last_known_timeline);
    let known = run_blocking(|| TimelineFiles::of(pgdata).newest()).await?.max(known);
    let last = lookup::last_timeline(hub, archive, known, inherit::LOOKUP_LIMIT)
        .await
        .unwrap_or_else(|why| {
            tracing::warn!("the archive has not said which timelines it has: {why}");
            known
        });
    Ok(last + TAKE_OVER_GAP)
}

/// Whether the archive has another history file for the own timeline.
async fn is_used_twice(hub: &Hub, archive: &Archive, own: Timeline) -> Result<bool> {
    let pgdata = &hub.options.pgdata;
    let Some(archived) = lookup::history(hub, archive, pgdata, own).await? else {
        return Ok(false);
    };
    // The last line of a history file says where its timeline forks from the parent.
    Ok(run_blocking(move || TimelineFiles::of(pgdata).fork(own)).await? != archived.last().copied())
}

/// Repeats the search periodically on a primary, and on a server that has left its cluster.
pub(crate) async fn watch(
    hub: &Hub,
    archive: &Archive,
    last: &mut Option<LastTimelineSearch>,
) -> Result<()> {
    // Only a server that has left its cluster has a final phase. It searches, but does not report.
    let is_member = hub.keeper().final_phase().is_none();
    let own = if !is_member {
        own_timeline(hub)
    } else if hub.keeper().takes_commits() {
        hub.keeper().cluster().map(|it| it.timeline)
    } else {
        None
    };
    let Some(own) = own else { return Ok(()) };
    let slot_count = archive.slots.physical_slot_names().len();
    let is_current = |last: LastTimelineSearch| {
        last.timeline == own && last.slot_count == slot_count && last.at.elapsed() <= SEARCH_EVERY
    };
    if last.is_some_and(is_current) {
        return Ok(());
    }
    let search = search(hub, archive, &hub.options.pgdata, own).await?;
    let reported =
        if is_member { report(hub, archive.slots, search.as_ref()).await } else { Ok(()) };
    let mut foreign = search.as_ref().and_then(TimelineSearch::foreign);
    if foreign.is_none() && search.as_ref().is_some_and(TimelineSearch::has_timed_out) {
        // The status keeps the result of the previous search, and also shows this error.
        return reported.and(Err(lookup::timed_out()));
    }
    // Even without a later timeline, another server may have used the number of ours. That is
    // passable: the next promotion begins a timeline above it.
    if search.is_some() && foreign.is_none() && is_used_twice(hub, archive, own).await? {
        foreign = Some(ForeignTimeline::Passable(own));
    }
    let previous = archive.foreign.replace(foreign);
    if previous != foreign
        && let Some(ForeignTimeline::Passable(it) | ForeignTimeline::Replacing(it)) = foreign
    {
        tracing::warn!("another server has archived timeline {it}; see `pgraft failover status`");
    }
    // After a failed report, the next call searches again.
    reported?;
    *last = Some(LastTimelineSearch { timeline: own, slot_count, at: Instant::now() });
    Ok(())
}
