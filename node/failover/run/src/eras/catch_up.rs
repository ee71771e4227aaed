//! Reduces the loss of commits in a take-over, in which the surviving servers continue without the
//! primary's site. That site may have archived WAL that no survivor has received.
//!
//! This runs on the survivor with the most WAL. [`find_archive_end`] looks how far the archive
//! reaches, before the operator consents. [`fetch`] then copies that WAL into `pg_wal`, and
//! PostgreSQL replays it at the restart that is part of each take-over.

use std::time::Duration;

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::archive::EndSearch;
use pgraft_supervisor::operator::Findings;

use super::{Staging, sources};
use crate::archive::lookup;
use crate::directory::WAL;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::protocol::SegmentRequest;
use crate::postgres::records::wal_reader;
use crate::postgres::scan;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::{run_blocking, with_timeout};
use crate::{files, history, replay};

/// The timeout for one file in the search for the end. The archive may be lost with the site.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Room for this many segments stays free, for the replay and the promotion.
const SPARE_SEGMENTS: u64 = 16;

/// The archived WAL that continues the WAL of this server.
struct Continuation<'a> {
    hub: &'a Hub,
    staging: &'a Staging,
    /// The end of the WAL that this server has replayed.
    replayed: Position,
    /// The timelines from there on, as far as this server's Raft node knows them.
    path: WalHistory,
    wal_folder: WalFolder,
}

impl Continuation<'_> {
    async fn of<'a>(hub: &'a Hub, staging: &'a Staging) -> Result<Continuation<'a>> {
        let pgdata = &hub.options.pgdata;
        let replayed = replay::replayed(&hub.running_instance()?.wal_report().await?);
        // The cluster's history is preferred, because it can have a timeline that this server has
        // not received. Otherwise the own files count. `Lsn::MAX` leaves the last timeline open.
        let timeline = hub.last_cluster().map_or(Timeline(0), |it| it.timeline);
        let forks = history::whole_history(hub, staging.history, timeline).await.ok().flatten();
        let path =
            forks.map(|it| WalHistory([it, vec![Position { timeline, lsn: Lsn::MAX }]].concat()));
        let path = path
            .filter(|it| it.leads_to(replayed))
            .unwrap_or(TimelineFiles::of(pgdata).wal_history(replayed)?.until(Lsn::MAX));
        Ok(Continuation {
            hub,
            staging,
            replayed,
            path,
            wal_folder: WalFolder::new(pgdata, hub.running_instance()?.segment_bytes),
        })
    }

    /// Returns the start and the content of the segment with this number, if the archive has it.
    async fn fetch(&self, number: u64) -> Result<Option<(Position, Vec<u8>)>> {
        let Continuation { path, wal_folder, .. } = self;
        let bytes = wal_folder.segment_bytes;
        let Some(name @ WalFile::Segment(start)) =
            wal_folder.segments(path, Lsn::of_segment(number, bytes)).next()
        else {
            return Ok(None);
        };
        let wanted =
            SegmentRequest { system: self.hub.keeper().persistent_state().system_id, start, bytes };
        let content = lookup::fetch(
            self.hub,
            self.staging.archive,
            &self.hub.options.pgdata,
            &wal_folder.file_name(name),
        )
        .await?;
        Ok(content.filter(|it| sources::is_wanted_segment(wanted, it)).map(|it| (start, it)))
    }
}

/// Finds the end of the archive with few requests, and whether it has a timeline that this server
/// does not know. Changes nothing.
pub(super) async fn find_archive_end(
    hub: &Hub,
    staging: &Staging,
    findings: &mut Findings,
) -> Result<()> {
    if staging.config.setting("restore_command").await?.is_empty() {
        let archives =
            hub.last_instance().is_some_and(|it| it.configured.get("archive_mode") != "off");
        let why = "restore_command is not set; to get its commits, set it in postgresql.conf, \
                   and repeat the command";
        return if archives { retryable(why) } else { Ok(()) };
    }
    let continuation = Continuation::of(hub, staging).await?;
    let bytes = continuation.wal_folder.segment_bytes;
    let mut search = EndSearch::new(continuation.replayed.lsn.segment_number(bytes));
    // This says that there is an archive, in which nothing has been found so far.
    findings.end = Some(Lsn::INVALID);
    while let Some(number) = search.wanted() {
        let is_found = with_timeout(LOOKUP_TIMEOUT, continuation.fetch(number)).await?.is_some();
        search.on_lookup_result(is_found);
        if is_found {
            findings.end = Some(Lsn::of_segment(search.end(), bytes));
        }
    }
    // A foreign timeline is one that another program is known to have begun in the archive.
    let known = hub.last_cluster().map_or(Timeline(0), |it| {
        it.discards.last_foreign_timeline.max(continuation.path.end().timeline)
    });
    let last = lookup::last_timeline(hub, staging.archive, known, LOOKUP_TIMEOUT).await?;
    findings.later_timeline = (last > known).then_some(last);
    Ok(())
}

/// Adds the WAL before `end` to `pg_wal`. The findings say how far its records are good.
pub(super) async fn fetch(
    hub: &Hub,
    staging: &Staging,
    end: Lsn,
    findings: &mut Findings,
) -> Result<()> {
    let continuation @ Continuation { replayed, path, wal_folder, .. } =
        &Continuation::of(hub, staging).await?;
    let pgdata = &hub.options.pgdata;
    let sizes = hub.running_instance()?.wal_sizes();
    let segment_bytes = sizes.segment_bytes;
    let mut valid_end = replayed.lsn;
    for number in replayed.lsn.segment_number(segment_bytes)..end.segment_number(segment_bytes) {
        findings.end = Some(valid_end);
        let Some((start, content)) = continuation.fetch(number).await? else {
            return retryable("restore_command does not deliver the next file");
        };
        if files::is_full(&pgdata.join(WAL), SPARE_SEGMENTS * segment_bytes)? {
            return retryable("the disk of pg_wal is full");
        } else if hub.keeper().live_primary_wal_end().is_some() {
            return retryable("the primary answers again");
        }
        let path = path.until(start.lsn + segment_bytes);
        let is_same_timeline = start.timeline == replayed.timeline;
        // The WAL that this server has stays untouched. A file of a later timeline is written
        // whole.
        let keep_up_to = if is_same_timeline {
            replayed.lsn.max(hub.keeper().flushed().lsn)
        } else {
            Lsn::INVALID
        };
        sources::write_segment_from(
            wal_folder.path(WalFile::Segment(start)),
            start,
            keep_up_to,
            content,
        )
        .await?;
        let records_end = run_blocking(move || {
            if !is_same_timeline && let Some((last, forks)) = path.0.split_last() {
                TimelineFiles::of(pgdata).write_history(last.timeline, forks)?;
            }
            scan::end_of_records(
                wal_reader(pgdata.join(WAL), path, sizes),
                valid_end,
                start.lsn + segment_bytes,
            )
        })
        .await?;
        valid_end = records_end.lsn;
        findings.end = Some(valid_end);
        if !records_end.is_undamaged {
            return retryable(format!("the archived WAL is damaged at {valid_end}"));
        }
    }
    Ok(())
}
