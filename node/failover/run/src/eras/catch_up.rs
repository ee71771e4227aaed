//! Gives the furthest server of a take-over the WAL that the lost site has archived. The server
//! replays it at the start that belongs to each take-over.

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
use crate::link::protocol::Segment;
use crate::postgres::records::Reader;
use crate::postgres::scan;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::{run_blocking, with_timeout};
use crate::{files, history, replay};

/// The archive can have been lost with the site. This is its time for one file, before the consent.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// The replay and the promotion need room, too.
const SPARE_SEGMENTS: u64 = 16;

/// The history that continues the WAL of this server, as far as its node knows the timelines.
struct Sequel<'a> {
    hub: &'a Hub,
    staging: &'a Staging,
    own: Position,
    path: WalHistory,
    marks: WalFolder,
}

impl Sequel<'_> {
    async fn of<'a>(hub: &'a Hub, staging: &'a Staging) -> Result<Sequel<'a>> {
        let (pgdata, own) = (
            &hub.options.pgdata,
            replay::replayed(&hub.running_instance()?.wal_report(false).await?),
        );
        let timeline = hub.last_cluster().map_or(Timeline(0), |it| it.timeline);
        let forks = history::whole(hub, staging.history, timeline).await.ok().flatten();
        let path =
            forks.map(|it| WalHistory([it, vec![Position { timeline, lsn: Lsn::MAX }]].concat()));
        let path = path
            .filter(|it| it.leads_to(own))
            .unwrap_or(TimelineFiles::of(pgdata).wal(own)?.until(Lsn::MAX));
        Ok(Sequel {
            hub,
            staging,
            own,
            path,
            marks: WalFolder::new(pgdata, hub.running_instance()?.segment_bytes),
        })
    }

    async fn fetch(&self, number: u64) -> Result<Option<(Position, Vec<u8>)>> {
        let (Sequel { path, marks, .. }, bytes) = (self, self.marks.segment_bytes);
        let Some(name @ WalFile::Segment(start)) =
            marks.segments(path, Lsn::of_segment(number, bytes)).next()
        else {
            return Ok(None);
        };
        let wanted =
            Segment { system: self.hub.keeper().persistent_state().system_id, start, bytes };
        let content = lookup::fetch(
            self.hub,
            self.staging.archive,
            &self.hub.options.pgdata,
            &marks.file_name(name),
        )
        .await?;
        Ok(content.filter(|it| sources::fits(wanted, it)).map(|it| (start, it)))
    }
}

/// Finds the end of the archive with few requests, and changes nothing.
pub(super) async fn survey(hub: &Hub, staging: &Staging, found: &mut Findings) -> Result<()> {
    if staging.config.setting("restore_command").await?.is_empty() {
        let archives =
            hub.last_instance().is_some_and(|it| it.configured.get("archive_mode") != "off");
        let why = "restore_command is not set; to get its commits, set it in postgresql.conf, \
                   and repeat the command";
        return if archives { retryable(why) } else { Ok(()) };
    }
    let sequel = Sequel::of(hub, staging).await?;
    let bytes = sequel.marks.segment_bytes;
    let mut search = EndSearch::new(sequel.own.lsn.segment_number(bytes));
    found.end = Some(Lsn::INVALID);
    while let Some(number) = search.wanted() {
        let is_found = with_timeout(ANSWER_LIMIT, sequel.fetch(number)).await?.is_some();
        search.note(is_found);
        if is_found {
            found.end = Some(Lsn::of_segment(search.end(), bytes));
        }
    }
    let known = hub.last_cluster().map_or(Timeline(0), |it| {
        it.discards.last_foreign_timeline.max(sequel.path.end().timeline)
    });
    let last = lookup::last_timeline(hub, staging.archive, known, ANSWER_LIMIT).await?;
    found.later_timeline = (last > known).then_some(last);
    Ok(())
}

/// Adds the WAL before `end` to `pg_wal`. The findings say how far its records are good.
pub(super) async fn fetch(
    hub: &Hub,
    staging: &Staging,
    end: Lsn,
    found: &mut Findings,
) -> Result<()> {
    let sequel @ Sequel { own, path, marks, .. } = &Sequel::of(hub, staging).await?;
    let (pgdata, sizes, mut at) =
        (&hub.options.pgdata, hub.running_instance()?.wal_sizes(), own.lsn);
    for number in own.lsn.segment_number(sizes.0)..end.segment_number(sizes.0) {
        found.end = Some(at);
        let Some((start, content)) = sequel.fetch(number).await? else {
            return retryable("restore_command does not deliver the next file");
        };
        if files::is_full(&pgdata.join(WAL), SPARE_SEGMENTS * sizes.0)? {
            return retryable("the disk of pg_wal is full");
        } else if hub.keeper().primary_end().is_some() {
            return retryable("the primary answers again");
        }
        let (path, is_own) = (path.until(start.lsn + sizes.0), start.timeline == own.timeline);
        let good = if is_own { own.lsn.max(hub.keeper().flushed().lsn) } else { Lsn::INVALID };
        sources::extend(marks.path(WalFile::Segment(start)), start, good, content).await?;
        let is_whole;
        (at, is_whole) = run_blocking(move || {
            if let (false, Some((last, forks))) = (is_own, path.0.split_last()) {
                TimelineFiles::of(pgdata).write_history(last.timeline, forks)?;
            }
            scan::end_of_records(
                Reader::new(pgdata.join(WAL), path, sizes),
                at,
                start.lsn + sizes.0,
            )
        })
        .await?;
        found.end = Some(at);
        if !is_whole {
            return retryable(format!("the archived WAL is damaged at {at}"));
        }
    }
    Ok(())
}
