//! Gives the backlog its files when a server begins a timeline: by a failover, by a take-over, or
//! by `abandon`.

use std::time::Duration;

use pgraft_failover::{Epoch, Era, Lsn, Position, TAKE_OVER_GAP, Timeline};
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::archive::PendingLookup;
use pgraft_supervisor::keeper::Observation;
use pgraft_supervisor::take_over::replacing;
use tokio::time::{Instant, timeout_at};

use super::{
    Archive, LIMIT, SLOT, change_backlog, faults, lookup, marks, own_timeline, wake_archiver,
};
use crate::error::{Result, retryable};
use crate::files;
use crate::history::{self, History};
use crate::hub::Hub;
use crate::interfaces::ReadSettings;
use crate::options::Options;
use crate::postgres::logical;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};

/// How long a take-over or `abandon` waits for the archive.
pub(super) const BRIEF: Duration = Duration::from_secs(5);

/// Prepares the archiver's marks for a promotion that begins this timeline.
pub(crate) async fn inherit(hub: &Hub, archive: &Archive, timeline: Timeline) -> Result<()> {
    let (instance, wal) = (hub.running_instance()?, hub.keeper().wal().clone());
    let (bytes, fork) = (instance.segment_bytes, wal.end());
    let end = Position { lsn: fork.lsn.align_down(bytes), ..fork };
    archive.forget();
    let known =
        hub.keeper().persistent_state().archived.filter(|_| hub.keeper().epoch() > Epoch(1));
    let from = match (marks(hub), known) {
        (None, _) => None,
        (_, Some(known)) => Some(Position { lsn: known.lsn.min(end.lsn), ..known }),
        (Some(marks), None) if hub.keeper().persistent_state().era == Era(0) => {
            Some(reached_earlier(hub.options, archive.config, &marks, end).await?)
        }
        (Some(marks), None) => Some(marks.ready()?.into_iter().fold(end, WalFile::limit)),
    };
    // The next step erases what the marks say, and a power cut can follow it.
    hub.observe(Observation::Archived(from));
    if instance.configured.get("archive_mode") == "off" {
        return Ok(());
    } else if from.is_some()
        && !hub.wait_at_most(LIMIT, |it| it.has_stored(|notes| notes.archived == from)).await
    {
        return retryable("the end of the archive cannot be noted");
    }
    instance.own_timeline.set(Some(timeline));
    let doubted = if known.is_none() { end.timeline } else { Timeline(0) };
    change_backlog(hub.options, archive, bytes, move |backlog, marks| {
        if from.is_some() {
            marks.set_all_done(end)?;
        }
        backlog.inherit(marks, &wal, from.unwrap_or(end), timeline, doubted)?;
        marks.sync()
    })
    .await?;
    if hub.keeper().cluster().is_some_and(|it| replacing(it, end.timeline).is_some()) {
        mark_gap(hub, archive, bytes).await;
    }
    Ok(())
}

/// How far the archive is complete for a founder, which has only the files of its earlier life.
/// The marks can lack files that were set aside, and the timeline of a restore by hand.
async fn reached_earlier(
    options: &Options,
    config: &dyn ReadSettings,
    marks: &WalFolder,
    end: Position,
) -> Result<Position> {
    let (pgdata, mut from) = (&options.pgdata, end);
    if let Some(lsn) = logical::stored_start(pgdata, SLOT)? {
        from.lsn = end.lsn.min(lsn.align_down(marks.segment_bytes));
    }
    if config.setting("restore_command").await?.is_empty() {
        // Nothing can be looked up, so only the placeholders of the last gap are offered.
        let parent = TimelineFiles::of(pgdata).fork(end.timeline)?.map(|it| it.timeline);
        from.timeline =
            parent.filter(|it| *it + TAKE_OVER_GAP <= end.timeline).unwrap_or(end.timeline);
    } else {
        while from.timeline > Timeline(1)
            && files::exists(&marks.path(WalFile::History(from.timeline)))?
        {
            from.timeline -= 1;
        }
    }
    Ok(marks.ready()?.into_iter().fold(from, WalFile::limit))
}

/// Before the start at which an abandoned server leaves this timeline. The end of its WAL is not
/// known yet, so it inherits only the placeholders.
pub(crate) async fn before_leaving(
    hub: &Hub,
    archive: &Archive,
    timeline: Timeline,
    bytes: u64,
) -> Result<()> {
    archive.forget();
    if archive.config.setting("archive_mode").await? != "off" {
        let from = Position { timeline, lsn: Lsn::INVALID };
        let next = TimelineFiles::of(&hub.options.pgdata).newest()? + 1;
        let wal = WalHistory::default();
        change_backlog(hub.options, archive, bytes, move |it, marks| {
            it.inherit(marks, &wal, from, next, Timeline(0))
        })
        .await?;
        mark_gap(hub, archive, bytes).await;
    }
    Ok(())
}

/// After each start of an abandoned server.
pub(super) async fn after_leaving(hub: &Hub, archive: &Archive) -> Result<()> {
    let (instance, timelines) = (hub.running_instance()?, TimelineFiles::of(&hub.options.pgdata));
    let known = hub.keeper().persistent_state().archived.filter(|_| instance.configured.archives());
    let timeline =
        change_backlog(hub.options, archive, instance.segment_bytes, move |backlog, marks| {
            let timeline = timelines.newest()?;
            let wal = WalHistory(timelines.history(timeline)?);
            let Some(mut from) = wal.0.last().copied() else { return Ok(timeline) };
            while marks.is_done(WalFile::History(from.timeline + 1))? {
                from.timeline += 1;
            }
            backlog.inherit(marks, &wal, known.unwrap_or(from), timeline, Timeline(0))?;
            marks.sync().map(|()| timeline)
        });
    instance.own_timeline.set(Some(timeline.await?));
    Ok(())
}

/// Marks the placeholders before the archiver starts, so that it takes them before any WAL of the
/// new timeline. [`look_up`] does what is left.
async fn mark_gap(hub: &Hub, archive: &Archive, bytes: u64) {
    let deadline = Instant::now() + BRIEF;
    while let Some(doubt @ PendingLookup { name: WalFile::History(timeline), .. }) =
        next_doubt(archive)
    {
        let Ok(is_found) = timeout_at(deadline, is_archived(hub, archive, bytes, doubt)).await
        else {
            return tracing::warn!("the archive is slow, so the new timeline begins without it");
        };
        // Only a primary may write the real history in the place of a placeholder.
        let is_real = !is_found && real_history(hub, archive.history, timeline).await != Ok(None);
        if is_real || note_lookup(hub.options, archive, bytes, doubt.name, is_found).await.is_err()
        {
            return;
        }
    }
}

/// Asks the archive for the files that it may have already. A new primary begins at once.
pub(crate) async fn look_up(hub: &Hub, archive: &Archive) -> Result<()> {
    let due = || next_doubt(archive).filter(|_| own_timeline(hub).is_some());
    hub.wait_until(|_| due().is_some()).await;
    let bytes = hub.running_instance()?.segment_bytes;
    while let Some(doubt) = due() {
        let is_found = is_archived(hub, archive, bytes, doubt).await;
        if let (WalFile::History(timeline), false) = (doubt.name, is_found)
            && let Some(lines) = real_history(hub, archive.history, timeline).await?
        {
            history::replace_placeholder(hub.options, timeline, lines).await?;
        }
        note_lookup(hub.options, archive, bytes, doubt.name, is_found).await?;
    }
    wake_archiver(hub, archive).await
}

fn next_doubt(archive: &Archive) -> Option<PendingLookup> {
    archive.backlog.borrow().next_lookup()
}

/// An abandoned server does not depend on its node.
async fn real_history(
    hub: &Hub,
    history: &History,
    timeline: Timeline,
) -> Result<Option<Vec<Position>>> {
    let has_left = hub.keeper().final_phase().is_some();
    if has_left { Ok(None) } else { history::whole(hub, history, timeline).await }
}

/// To offer the archive a file again is harmless, so a failure does not stop the work.
async fn is_archived(
    hub: &Hub,
    archive: &Archive,
    bytes: u64,
    PendingLookup { name, needs_lookup }: PendingLookup,
) -> bool {
    let (pgdata, marks) = (&hub.options.pgdata, WalFolder::new(&hub.options.pgdata, bytes));
    needs_lookup
        && lookup::is_archived(hub, archive, pgdata, &marks, name, Lsn::MAX).await.unwrap_or_else(
            |why| {
                tracing::warn!(
                    "the search for {} in the archive has failed: {why}",
                    marks.file_name(name)
                );
                false
            },
        )
}

async fn note_lookup(
    options: &Options,
    archive: &Archive,
    bytes: u64,
    name: WalFile,
    is_found: bool,
) -> Result<()> {
    let loss = archive.backlog.borrow().give_up_reason(name);
    if let Some(loss) = loss.filter(|_| !is_found) {
        faults::record(
            options,
            archive,
            &WalFolder::new(&options.pgdata, bytes).file_name(name),
            loss,
        )
        .await?;
    }
    // A file that has been given up meanwhile gets another lookup.
    change_backlog(options, archive, bytes, move |it, marks| {
        match it.give_up_reason(name) == loss {
            true => it.note_lookup(marks, name, is_found),
            false => Ok(()),
        }
    })
    .await
}
