//! Finds the files that a server must archive for its predecessors when it begins a timeline, and
//! puts them into its *backlog*. PostgreSQL itself would archive only the new timeline.
//!
//! The *end of the archive* is a position with two independent parts: the archive has the history
//! files up to its timeline, and the segments before its LSN. The backlog gets all later files.
//! These include an empty *placeholder* history file for each skipped timeline, because a recovery
//! stops searching at the first missing number. About 100 numbers (`TAKE_OVER_GAP`) are skipped by
//! a *take-over*, in which the survivors of a disaster form a new cluster, and by `abandon`, with
//! which one server leaves its cluster.
//!
//! A *lookup* asks `restore_command` whether the archive has a file already. A placeholder waits
//! for its lookup, because it could overwrite a real history file there.

use std::time::Duration;

use pgraft_failover::{Epoch, Era, Lsn, Position, TAKE_OVER_GAP, Timeline};
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::archive::PendingLookup;
use pgraft_supervisor::keeper::Observation;
use pgraft_supervisor::take_over::discarding_take_over;
use tokio::time::{Instant, timeout_at};

use super::{
    Archive, LIMIT, SLOT, change_backlog, faults, lookup, own_timeline, pg_wal_if_archiving,
    wake_archiver,
};
use crate::error::{Result, retryable};
use crate::files;
use crate::history::{self, History};
use crate::hub::Hub;
use crate::interfaces::ReadSettings;
use crate::options::Options;
use crate::postgres::slot_files;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};

/// How long a take-over or `abandon` waits for the archive.
pub(super) const LOOKUP_LIMIT: Duration = Duration::from_secs(5);
/// The backlog looks up the real history files up to an *uncertain* timeline before it archives
/// them. With this value, it looks up only placeholders.
const NONE_UNCERTAIN: Timeline = Timeline(0);

/// Fills the backlog, and prepares `archive_status`, before the promotion that begins `timeline`.
pub(crate) async fn inherit(hub: &Hub, archive: &Archive, timeline: Timeline) -> Result<()> {
    let instance = hub.running_instance()?;
    let wal = hub.keeper().wal().clone();
    let segment_bytes = instance.segment_bytes;
    let fork = wal.end();
    let end = Position { lsn: fork.lsn.align_down(segment_bytes), ..fork };
    archive.reset();
    let has_predecessor = hub.keeper().epoch() > Epoch(1);
    let known = if has_predecessor { hub.keeper().persistent_state().archived } else { None };
    // `from` is the end of the archive, or `None` unless `archive_mode` is `on`. Usually it is
    // `known` from the previous primary's heartbeats, but the first primary (epoch 1) has got none.
    let from = match (pg_wal_if_archiving(hub), known) {
        (None, _) => None,
        (_, Some(known)) => Some(Position { lsn: known.lsn.min(end.lsn), ..known }),
        // Era 0 is the cluster's original database, which can be older than the cluster.
        (Some(pg_wal), None) if hub.keeper().persistent_state().era == Era(0) => {
            Some(estimate_archive_end(hub.options, archive.config, &pg_wal, end).await?)
        }
        // pgraft's restore or major upgrade has made this database. The archive ends before the
        // first file that still has the status `.ready`.
        (Some(pg_wal), None) => {
            Some(pg_wal.ready()?.into_iter().fold(end, WalFile::limit_archive_end))
        }
    };
    // The position must be on disk first, because the next step overwrites the archive status from
    // which it may be derived, and a power cut can follow.
    hub.observe(Observation::Archived(from));
    if instance.configured.get("archive_mode") == "off" {
        return Ok(());
    } else if from.is_some()
        && !hub.wait_at_most(LIMIT, |it| it.has_stored(|state| state.archived == from)).await
    {
        return retryable("the end of the archive cannot be noted");
    }
    instance.own_timeline.set(Some(timeline));
    // If `from` is an estimate, the archive may have any of the earlier history files.
    let uncertain_timeline = if known.is_none() { end.timeline } else { NONE_UNCERTAIN };
    change_backlog(hub.options, archive, segment_bytes, move |backlog, pg_wal| {
        if from.is_some() {
            // Clear old `.ready` files, so that only the backlog decides what is archived.
            pg_wal.set_all_done(end)?;
        }
        backlog.inherit(pg_wal, &wal, from.unwrap_or(end), timeline, uncertain_timeline)?;
        pg_wal.sync()
    })
    .await?;
    // The WAL still ends on a timeline from before a take-over, so many numbers are skipped now.
    if hub.keeper().cluster().is_some_and(|it| discarding_take_over(it, end.timeline).is_some()) {
        queue_placeholders(hub, archive, segment_bytes).await;
    }
    Ok(())
}

/// Estimates how far the archive is complete, from the files of a data directory that is older than
/// its cluster. The `.ready` files are not enough: they can omit files that were set aside, and the
/// timeline of a manual restore.
async fn estimate_archive_end(
    options: &Options,
    config: &dyn ReadSettings,
    pg_wal: &WalFolder,
    end: Position,
) -> Result<Position> {
    let pgdata = &options.pgdata;
    let mut from = end;
    // An earlier cluster may have left the slot that kept its unarchived WAL.
    if let Some(lsn) = slot_files::stored_restart_lsn(pgdata, SLOT)? {
        from.lsn = end.lsn.min(lsn.align_down(pg_wal.segment_bytes));
    }
    if config.setting("restore_command").await?.is_empty() {
        // Nothing can be looked up, so earlier history files count as archived. But if a take-over
        // or `abandon` has begun this timeline, say 105 from 5, those after 5 are archived again.
        let parent = TimelineFiles::of(pgdata).fork(end.timeline)?.map(|it| it.timeline);
        from.timeline =
            parent.filter(|it| *it + TAKE_OVER_GAP <= end.timeline).unwrap_or(end.timeline);
    } else {
        // Go back over all consecutive history files. Lookups will show which are archived.
        while from.timeline > Timeline(1)
            && files::exists(&pg_wal.path(WalFile::History(from.timeline)))?
        {
            from.timeline -= 1;
        }
    }
    Ok(pg_wal.ready()?.into_iter().fold(from, WalFile::limit_archive_end))
}

/// Fills the backlog before the start at which an abandoned server ends `timeline` and begins its
/// own. The end of its WAL is not known yet, so it inherits only the placeholders.
pub(crate) async fn before_leaving(
    hub: &Hub,
    archive: &Archive,
    timeline: Timeline,
    segment_bytes: u64,
) -> Result<()> {
    archive.reset();
    if archive.config.setting("archive_mode").await? != "off" {
        let from = Position { timeline, lsn: Lsn::INVALID };
        let next = TimelineFiles::of(&hub.options.pgdata).newest()? + 1;
        let wal = WalHistory::default();
        change_backlog(hub.options, archive, segment_bytes, move |backlog, pg_wal| {
            backlog.inherit(pg_wal, &wal, from, next, NONE_UNCERTAIN)
        })
        .await?;
        queue_placeholders(hub, archive, segment_bytes).await;
    }
    Ok(())
}

/// Fills the backlog after each start of an abandoned server, from its newest history file.
pub(super) async fn after_leaving(hub: &Hub, archive: &Archive) -> Result<()> {
    let instance = hub.running_instance()?;
    let timelines = TimelineFiles::of(&hub.options.pgdata);
    let known = if instance.configured.archives() {
        hub.keeper().persistent_state().archived
    } else {
        None
    };
    let timeline =
        change_backlog(hub.options, archive, instance.segment_bytes, move |backlog, pg_wal| {
            let timeline = timelines.newest()?;
            let wal = WalHistory(timelines.history(timeline)?);
            // Without a known end of the archive, begin at the last fork, and skip the history
            // files that an earlier start has archived.
            let Some(mut from) = wal.0.last().copied() else { return Ok(timeline) };
            while pg_wal.is_done(WalFile::History(from.timeline + 1))? {
                from.timeline += 1;
            }
            backlog.inherit(pg_wal, &wal, known.unwrap_or(from), timeline, NONE_UNCERTAIN)?;
            pg_wal.sync().map(|()| timeline)
        });
    instance.own_timeline.set(Some(timeline.await?));
    Ok(())
}

/// Looks the placeholders up, and marks the missing ones as `.ready` before the archiver starts, so
/// that it takes them before any WAL of the new timeline. It stops at the first obstacle, and
/// [`look_up`] later does what is left.
async fn queue_placeholders(hub: &Hub, archive: &Archive, segment_bytes: u64) {
    let deadline = Instant::now() + LOOKUP_LIMIT;
    while let Some(pending @ PendingLookup { name: WalFile::History(timeline), .. }) =
        next_lookup(archive)
    {
        let Ok(is_found) =
            timeout_at(deadline, is_archived(hub, archive, segment_bytes, pending)).await
        else {
            return tracing::warn!("the archive is slow, so the new timeline begins without it");
        };
        // If a server has really used this timeline, the archive should get its real history. Only
        // a primary may write that over the placeholder, so this is left to `look_up`.
        let may_be_real =
            !is_found && real_history(hub, archive.history, timeline).await != Ok(None);
        if may_be_real {
            return;
        }
        let noted = note_lookup(hub.options, archive, segment_bytes, pending.name, is_found).await;
        if noted.is_err() {
            return;
        }
    }
}

/// Waits until this server has its own timeline and the backlog wants lookups, and makes them all.
/// A placeholder that the archive lacks is replaced by the real history, if there is one.
pub(crate) async fn look_up(hub: &Hub, archive: &Archive) -> Result<()> {
    let due = || if own_timeline(hub).is_some() { next_lookup(archive) } else { None };
    hub.wait_until(|_| due().is_some()).await;
    let segment_bytes = hub.running_instance()?.segment_bytes;
    while let Some(pending) = due() {
        let is_found = is_archived(hub, archive, segment_bytes, pending).await;
        if !is_found
            && let WalFile::History(timeline) = pending.name
            && let Some(lines) = real_history(hub, archive.history, timeline).await?
        {
            history::replace_placeholder(hub.options, timeline, lines).await?;
        }
        note_lookup(hub.options, archive, segment_bytes, pending.name, is_found).await?;
    }
    wake_archiver(hub, archive).await
}

fn next_lookup(archive: &Archive) -> Option<PendingLookup> {
    archive.backlog.borrow().next_lookup()
}

/// The history of a skipped timeline, if the failover state machine knows that it was really used.
/// An abandoned server does not ask, because it must not depend on its Raft node.
async fn real_history(
    hub: &Hub,
    history: &History,
    timeline: Timeline,
) -> Result<Option<Vec<Position>>> {
    let has_left = hub.keeper().final_phase().is_some();
    if has_left { Ok(None) } else { history::whole_history(hub, history, timeline).await }
}

/// Whether a lookup is needed and finds the file. A failure counts as "not found", because it is
/// harmless to offer the archive a file again.
async fn is_archived(
    hub: &Hub,
    archive: &Archive,
    segment_bytes: u64,
    PendingLookup { name, needs_lookup }: PendingLookup,
) -> bool {
    let pgdata = &hub.options.pgdata;
    let pg_wal = WalFolder::new(pgdata, segment_bytes);
    // With `Lsn::MAX`, the whole of a segment is compared with the local one.
    needs_lookup
        && lookup::is_archived(hub, archive, pgdata, &pg_wal, name, Lsn::MAX).await.unwrap_or_else(
            |why| {
                tracing::warn!(
                    "the search for {} in the archive has failed: {why}",
                    pg_wal.file_name(name)
                );
                false
            },
        )
}

/// Gives the backlog the result of a lookup. The backlog *gives up* a file that no server has, or
/// that the archive keeps refusing, and then asks for a last lookup. If that does not find the file
/// either, it is reported as a gap in the archive.
async fn note_lookup(
    options: &Options,
    archive: &Archive,
    segment_bytes: u64,
    name: WalFile,
    is_found: bool,
) -> Result<()> {
    let reason = archive.backlog.borrow().give_up_reason(name);
    if !is_found && let Some(reason) = reason {
        faults::record_gap(
            options,
            archive,
            &WalFolder::new(&options.pgdata, segment_bytes).file_name(name),
            reason,
        )
        .await?;
    }
    // A file that has been given up meanwhile gets another lookup.
    change_backlog(options, archive, segment_bytes, move |backlog, pg_wal| {
        match backlog.give_up_reason(name) == reason {
            true => backlog.on_lookup_result(pg_wal, name, is_found),
            false => Ok(()),
        }
    })
    .await
}
