//! The decisions that make a recovery from the WAL archive reach the primary's timeline, although
//! failovers leave files unarchived and skip timelines. The *driver* does the I/O for them.
//!
//! With `recovery_target_timeline = latest`, PostgreSQL asks for one history file after the other,
//! and follows the last one that it gets. So the archive needs a history file for each number up to
//! the primary's timeline, and none for the next. A skipped number gets a *placeholder*: a history
//! file that names no parent.
//!
//! * [`ArchiveBacklog`]: the files that earlier primaries have left unarchived
//! * [`TimelineSearch`]: the timelines that other servers have begun in the archive
//! * [`EndSearch`]: the archive's last history file or segment

mod backlog;
mod end;
mod search;

use pgraft_failover::{Cluster, Lsn, Position, Timeline};
use serde::{Deserialize, Serialize};

pub use self::backlog::{ArchiveBacklog, ArchiverStats, GiveUpReason, PendingLookup};
pub use self::end::EndSearch;
pub use self::search::{ForeignTimeline, TimelineSearch};
use crate::wal::WalHistory;

/// A file that a restore needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum WalFile {
    /// The history file of this timeline.
    History(Timeline),
    /// The segment that begins here.
    Segment(Position),
}

impl WalFile {
    /// Lowers the end of an archive that lacks this file. An archive that ends at a position has
    /// the history files up to its timeline, and the WAL before its `lsn`.
    pub fn limit_archive_end(end: Position, lacking: WalFile) -> Position {
        match lacking {
            WalFile::History(timeline) => {
                Position { timeline: end.timeline.min(timeline - 1), ..end }
            }
            WalFile::Segment(start) => Position { lsn: end.lsn.min(start.lsn), ..end },
        }
    }

    /// Whether a server with this WAL has the whole content of the file, if it has the file.
    pub fn is_whole_in(self, wal: &WalHistory, segment_bytes: u64) -> bool {
        self.lsn().is_none_or(|lsn| whole_segments(wal, lsn, segment_bytes).next() == Some(self))
    }

    /// Where a segment begins.
    pub fn lsn(self) -> Option<Lsn> {
        if let WalFile::Segment(start) = self { Some(start.lsn) } else { None }
    }
}

/// The whole segments of this WAL from a position on. If a timeline ends within a segment, only the
/// file of the next timeline is whole.
pub fn whole_segments(wal: &WalHistory, from: Lsn, bytes: u64) -> impl Iterator<Item = WalFile> {
    (from.segment_number(bytes)..wal.end().lsn.segment_number(bytes)).filter_map(move |number| {
        // `wal` lists the end of each timeline. Take the first that goes beyond this segment.
        let timeline = wal.0.iter().find(|end| end.lsn.segment_number(bytes) > number)?.timeline;
        Some(WalFile::Segment(Position { timeline, lsn: Lsn::of_segment(number, bytes) }))
    })
}

/// The last timeline that this cluster, the one that has replaced it, or another server is known to
/// have used.
pub fn last_known_timeline(cluster: &Cluster) -> Timeline {
    let take_overs = cluster.sites.generation.take_overs.iter().map(|it| it.timeline);
    take_overs.fold(cluster.timeline.max(cluster.discards.last_foreign_timeline), Timeline::max)
}

/// What `pg_wal/archive_status` says about a file. A checkpoint that wants to remove a file without
/// a status keeps it, and marks it as ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveStatus {
    /// It waits for the archiver, which takes history files first, and then the oldest segment.
    Ready,
    /// A checkpoint may remove it.
    Done,
}

/// The folder `pg_wal`, which the driver provides.
pub trait PgWalFolder {
    /// A failure of the disk.
    type Error;

    /// The size of a segment.
    fn segment_bytes(&self) -> u64;
    /// The free space of its disk.
    fn free_bytes(&self) -> Result<u64, Self::Error>;
    /// Whether the file exists.
    fn has(&self, name: WalFile) -> Result<bool, Self::Error>;
    /// Whether the history file of this timeline exists, and has no parent.
    fn has_placeholder(&self, timeline: Timeline) -> Result<bool, Self::Error>;
    /// Whether no file waits for the archiver.
    fn is_idle(&self) -> Result<bool, Self::Error>;
    /// The archive status of a file.
    fn archive_status(&self, name: WalFile) -> Result<Option<ArchiveStatus>, Self::Error>;
    /// Replaces the archive status of a file, or removes it.
    fn set_archive_status(
        &mut self,
        name: WalFile,
        status: Option<ArchiveStatus>,
    ) -> Result<(), Self::Error>;
    /// Removes a file and its archive status.
    fn remove(&mut self, name: WalFile) -> Result<(), Self::Error>;
}
