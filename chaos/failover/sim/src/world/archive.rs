//! Models the files in the WAL archive and in a primary's `pg_wal`, and checks that a recovery to
//! the timeline `latest` reaches the primary. An LSN counts records.
//!
//! PostgreSQL's search for `latest` ends at the first missing history file, so a primary archives a
//! *placeholder* for each skipped timeline. An era is one database of the cluster; a restore or a
//! major upgrade begins the next.
//!
//! In a *take-over*, one site goes on without the other, and skips a range of timelines. The
//! *replaced* (old) site may still run, fail over, and write to the same archive. A recovery must
//! never follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use pgraft_failover::{Era, Lsn, Position, ServerId, Timeline};
use pgraft_model_postgres::Prefix;
use pgraft_supervisor::archive::{
    ArchiveStatus, PgWalFolder, TimelineSearch, WalFile, whole_segments,
};

use super::World;
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;

/// The number of records in a segment.
pub(crate) const SEGMENT: u64 = super::followers::SEGMENT as u64;
/// The segments of other servers that would fill a disk.
const DISK_SEGMENTS: u64 = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// A placeholder has no lines.
    History(Vec<Position>),
    /// Identifies the WAL up to the segment's end. It is `None` if the server's WAL is shorter.
    Segment(Option<Prefix>),
}

#[derive(Debug, Default)]
pub(crate) struct Archive {
    pub(crate) files: BTreeMap<WalFile, Content>,
    /// By era: where its backup begins. The operator makes a new one when a primary reports a gap.
    pub(crate) backups: BTreeMap<Era, Position>,
    /// By server: the position before which it has removed its WAL.
    pub(crate) removed: BTreeMap<ServerId, Lsn>,
    /// The timelines that a replaced site has begun.
    of_old_sites: BTreeSet<Timeline>,
}

/// The `pg_wal` of a primary.
#[derive(Debug, Default)]
pub(crate) struct WalFolder {
    pub(crate) statuses: BTreeMap<WalFile, ArchiveStatus>,
    /// The files that it has fetched from other servers, to archive them.
    pub(crate) fetched: BTreeSet<WalFile>,
    /// The folder has all segments from this LSN on.
    pub(crate) first: Lsn,
    /// The timelines whose history files are real, and no placeholders.
    pub(crate) timelines: BTreeSet<Timeline>,
}

impl WalFolder {
    pub(crate) fn next_ready(&self) -> Option<WalFile> {
        let (name, _) =
            self.statuses.iter().find(|(_, status)| **status == ArchiveStatus::Ready)?;
        Some(*name)
    }
}

impl PgWalFolder for WalFolder {
    type Error = Infallible;

    fn segment_bytes(&self) -> u64 {
        SEGMENT
    }

    fn free_bytes(&self) -> Result<u64, Infallible> {
        Ok(DISK_SEGMENTS.saturating_sub(self.fetched.len() as u64) * SEGMENT)
    }

    fn has(&self, name: WalFile) -> Result<bool, Infallible> {
        // A history file has no LSN, and is always there.
        Ok(name.lsn().is_none_or(|lsn| lsn >= self.first) || self.fetched.contains(&name))
    }

    fn has_placeholder(&self, timeline: Timeline) -> Result<bool, Infallible> {
        Ok(!self.timelines.contains(&timeline))
    }

    fn is_idle(&self) -> Result<bool, Infallible> {
        Ok(self.next_ready().is_none())
    }

    fn archive_status(&self, name: WalFile) -> Result<Option<ArchiveStatus>, Infallible> {
        Ok(self.statuses.get(&name).copied())
    }

    fn set_archive_status(
        &mut self,
        name: WalFile,
        mark: Option<ArchiveStatus>,
    ) -> Result<(), Infallible> {
        self.statuses.remove(&name);
        self.statuses.extend(mark.map(|it| (name, it)));
        Ok(())
    }

    fn remove(&mut self, name: WalFile) -> Result<(), Infallible> {
        self.fetched.remove(&name);
        self.set_archive_status(name, None)
    }
}

impl World {
    pub(crate) fn archive_works(&self) -> bool {
        self.followers.outage_until_ms <= self.now_ms
    }

    /// The content that a WAL file has on this server.
    pub(crate) fn content(&self, id: ServerId, name: WalFile) -> Content {
        match name {
            WalFile::Segment(start) => Content::Segment(self.data(id).prefix(start.lsn + SEGMENT)),
            WalFile::History(timeline) => {
                // The file lists the ends of all earlier timelines. For a timeline that is not in
                // this WAL, it is a placeholder.
                let mut ends = self.data(id).wal().0;
                ends.truncate(ends.iter().position(|it| it.timeline == timeline).unwrap_or(0));
                Content::History(ends)
            }
        }
    }

    pub(crate) fn first_kept(&self, id: ServerId) -> Lsn {
        self.archive.removed.get(&id).map_or(Lsn::INVALID, |lsn| lsn.align_down(SEGMENT))
    }

    /// Runs pgraft's real search for timelines after `own` that other servers have archived, and
    /// gives it each history file that it asks for.
    pub(crate) fn search_archive(&self, own: Timeline, known: Timeline) -> TimelineSearch {
        let mut search = TimelineSearch::new(own, known);
        while let Some(Content::History(lines)) =
            self.archive.files.get(&WalFile::History(search.wanted()))
        {
            search.on_history_found(lines);
        }
        search
    }

    /// The timeline that PostgreSQL takes for `latest`.
    fn latest(&self, from: Timeline) -> Timeline {
        from.until(Timeline::MAX)
            .find(|it| !self.archive.files.contains_key(&WalFile::History(*it + 1)))
            .unwrap_or(from)
    }

    /// A server outside of the cluster begins a timeline, and archives its history file.
    pub(crate) fn begin_elsewhere(&mut self, parent: Timeline, timeline: Timeline) {
        self.trace(format_args!("another server begins timeline {timeline}"));
        let history = Content::History(vec![Position { timeline: parent, lsn: Lsn::INVALID }]);
        self.archive.files.entry(WalFile::History(timeline)).or_insert(history);
    }

    /// The old site fails over, and so begins a timeline. `replaced` is its timeline at the
    /// take-over.
    pub(crate) fn fail_over_at_old_site(&mut self, replaced: Timeline) {
        let own = self.archive.of_old_sites.last().map_or(replaced, |it| replaced.max(*it));
        let search = self.search_archive(own, own);
        // A new primary chooses a timeline above those in the archive. But placeholders at the end
        // must not count: the survivors may be archiving them right now, on the way to their own
        // timeline. The planted bug counts them, so that `latest` can lead to the old site.
        let passes = self.bug == Some(PlantedBug::OldSitePasses);
        let timeline = if passes { search.last() } else { search.timeline_to_pass() } + 1;
        self.archive.of_old_sites.insert(timeline);
        self.begin_elsewhere(own, timeline);
    }

    /// Checks a primary's claim that the archive is complete up to `archived`. The archive must
    /// have its segments since the backup and its history file, and `latest` must be its timeline.
    /// A later timeline is excused if the status `warns` of it, unless it is that of an old site.
    pub(crate) fn check_recovery(&mut self, id: ServerId, archived: Position, warns: bool) {
        let backup = self.archive.backups[&self.server(id).persistent.era];
        let latest = self.latest(backup.timeline);
        let wal = self.data(id).wal().until(archived.lsn);
        let mut needed =
            whole_segments(&wal, backup.lsn, SEGMENT).chain([WalFile::History(archived.timeline)]);
        let lacking = needed.find(|it| self.archive.files.get(it) != Some(&self.content(id, *it)));
        let is_excused =
            warns && latest > archived.timeline && !self.archive.of_old_sites.contains(&latest);
        if lacking.is_some() || (latest != archived.timeline && !is_excused) {
            let how = format!(
                "server {id} has archived {archived:?}, but a recovery from {backup:?} follows \
                 timeline {latest}, and lacks {lacking:?}"
            );
            self.violate(Property::ArchiveLeads, &how);
        }
    }
}
