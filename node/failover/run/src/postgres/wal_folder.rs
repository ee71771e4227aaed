//! Names the segments and history files in `pg_wal`, and reads and sets their archive status: the
//! empty files `NAME.ready` and `NAME.done` in `archive_status`. PostgreSQL's archiver takes the
//! files that are `.ready`. pgraft sets the status itself, so that a new primary archives the WAL
//! that the former one has not archived.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_formats::{file_names, page};
use pgraft_supervisor::WalHistory;
pub(crate) use pgraft_supervisor::archive::WalFile;
use pgraft_supervisor::archive::{self, ArchiveStatus, PgWalFolder};

use crate::error::{Error, Result};
use crate::files;

/// The folder `pg_wal` of a data directory. A changed archive status is not synced by default,
/// because each promotion sets all of them anew.
pub(crate) struct WalFolder {
    folder: PathBuf,
    pub(crate) segment_bytes: u64,
}

impl WalFolder {
    pub(crate) fn new(pgdata: &Path, segment_bytes: u64) -> WalFolder {
        WalFolder { folder: pgdata.join("pg_wal"), segment_bytes }
    }

    pub(crate) fn file_name(&self, wal_file: WalFile) -> String {
        match wal_file {
            WalFile::History(timeline) => file_names::history_name(timeline),
            WalFile::Segment(Position { timeline, lsn }) => {
                file_names::segment_name(timeline, lsn, self.segment_bytes)
            }
        }
    }

    /// The inverse of [`Self::file_name`]. Returns `None` for other files, such as `.partial` ones.
    pub(crate) fn parse(&self, text: &str) -> Option<WalFile> {
        let timeline = file_names::timeline_of(text)?;
        let wal_file = if text.ends_with(".history") {
            // Timeline 1 has no history file.
            (timeline > Timeline(1)).then_some(WalFile::History(timeline))?
        } else {
            let lsn = file_names::segment_start(text, self.segment_bytes)?;
            WalFile::Segment(Position { timeline, lsn })
        };
        (self.file_name(wal_file) == text).then_some(wal_file)
    }

    pub(crate) fn path(&self, wal_file: WalFile) -> PathBuf {
        self.folder.join(self.file_name(wal_file))
    }

    /// False for a recycled segment, which has no WAL for its new name yet. An unreadable file
    /// counts as used.
    pub(crate) fn is_used(&self, start: Position) -> bool {
        let file = File::open(self.path(WalFile::Segment(start)));
        let mut header = [0; page::ADDRESS_END];
        let read = file.and_then(|file| file.read_exact_at(&mut header, 0));
        read.is_err() || page::address(&header) == Some(start.lsn)
    }

    /// The whole segments of this WAL from a position on.
    pub(crate) fn segments<'a>(
        &self,
        wal: &'a WalHistory,
        from: Lsn,
    ) -> impl Iterator<Item = WalFile> + 'a {
        archive::whole_segments(wal, from, self.segment_bytes)
    }

    fn status_file(&self, text: &str, kind: &str) -> PathBuf {
        self.folder.join(format!("archive_status/{text}.{kind}"))
    }

    fn change_status(&self, text: &str, old: &str, new: &str) -> Result<()> {
        files::rename_or_create(&self.status_file(text, old), &self.status_file(text, new))
    }

    /// Makes the changes of the archive status durable.
    pub(crate) fn sync(&self) -> Result<()> {
        files::sync(&self.folder.join("archive_status"))
    }

    pub(crate) fn set_done(&self, text: &str) -> Result<()> {
        self.change_status(text, "ready", "done")
    }

    pub(crate) fn is_done(&self, wal_file: WalFile) -> Result<bool> {
        files::exists(&self.status_file(&self.file_name(wal_file), "done"))
    }

    fn ready_names(&self) -> Result<Vec<String>> {
        let status_files = files::names(&self.folder.join("archive_status"))?;
        Ok(status_files
            .iter()
            .filter_map(|it| it.strip_suffix(".ready"))
            .map(str::to_owned)
            .collect())
    }

    pub(crate) fn ready(&self) -> Result<Vec<WalFile>> {
        Ok(self.ready_names()?.iter().filter_map(|text| self.parse(text)).collect())
    }

    /// Keeps PostgreSQL from archiving any file that exists before a promotion. A status `.ready`
    /// can come from an earlier time as the primary, or from a rewind. The segment that begins at
    /// `last` would be archived as `.partial`; two servers can do that with different contents, and
    /// no restore needs it.
    pub(crate) fn set_all_done(&self, last: Position) -> Result<()> {
        // Later segments are recycled files, whose future WAL must still be archived.
        let is_old = |text: &String| match self.parse(text) {
            Some(WalFile::Segment(start)) => {
                start.lsn <= last.lsn || start.timeline < last.timeline
            }
            Some(WalFile::History(_)) => true,
            None => text.ends_with(".partial"),
        };
        let old = files::names(&self.folder)?.into_iter().filter(is_old);
        let not_done =
            old.filter(|text| files::exists(&self.status_file(text, "done")) != Ok(true));
        self.ready_names()?.into_iter().chain(not_done).try_for_each(|text| self.set_done(&text))
    }
}

impl PgWalFolder for WalFolder {
    type Error = Error;

    fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    fn free_bytes(&self) -> Result<u64> {
        files::space(&self.folder).map(|disk| disk.free_bytes)
    }

    fn has(&self, wal_file: WalFile) -> Result<bool> {
        files::exists(&self.path(wal_file))
    }

    /// Whether the history file only makes a promotion skip this timeline's number. Such a file
    /// names timeline 0 as the parent, or begins with a comment.
    fn has_placeholder(&self, timeline: Timeline) -> Result<bool> {
        let content = files::read(&self.path(WalFile::History(timeline)))?;
        Ok(content.is_some_and(|it| matches!(it.first(), Some(b'0' | b'#'))))
    }

    fn is_idle(&self) -> Result<bool> {
        Ok(self.ready()?.is_empty())
    }

    fn archive_status(&self, wal_file: WalFile) -> Result<Option<ArchiveStatus>> {
        let has = |kind| files::exists(&self.status_file(&self.file_name(wal_file), kind));
        Ok(if has("ready")? {
            Some(ArchiveStatus::Ready)
        } else {
            has("done")?.then_some(ArchiveStatus::Done)
        })
    }

    fn set_archive_status(&mut self, wal_file: WalFile, mark: Option<ArchiveStatus>) -> Result<()> {
        let text = self.file_name(wal_file);
        match mark {
            Some(ArchiveStatus::Ready) => self.change_status(&text, "done", "ready"),
            Some(ArchiveStatus::Done) => self.set_done(&text),
            None => ["ready", "done"]
                .iter()
                .try_for_each(|it| files::remove(&self.status_file(&text, it))),
        }
    }

    fn remove(&mut self, wal_file: WalFile) -> Result<()> {
        files::remove(&self.path(wal_file))?;
        self.set_archive_status(wal_file, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    #[test]
    fn a_segment_belongs_to_the_timeline_in_which_it_ends() {
        let status_files = WalFolder::new(Path::new(""), SEGMENT);
        // Each pair is a timeline and its end. Timelines 1 and 3 end inside segment 255 (FF), so
        // timeline 4 completes it. Segment 258 is incomplete.
        let ends = [
            (1, 255 * SEGMENT + 9),
            (3, 255 * SEGMENT + 99),
            (4, 257 * SEGMENT),
            (9, 258 * SEGMENT + 9),
        ];
        let wal = WalHistory(
            ends.map(|(timeline, lsn)| Position { timeline: Timeline(timeline), lsn: Lsn(lsn) })
                .to_vec(),
        );
        let names: Vec<WalFile> = status_files.segments(&wal, Lsn(254 * SEGMENT)).collect();
        let texts: Vec<String> =
            names.iter().map(|wal_file| status_files.file_name(*wal_file)).collect();
        let expected = [
            "0000000100000000000000FE",
            "0000000400000000000000FF",
            "000000040000000100000000",
            "000000090000000100000001",
        ];
        assert_eq!(texts, expected);
        assert_eq!(expected.map(|text| status_files.parse(text).unwrap()), names[..]);
        assert!(names.iter().all(|wal_file| wal_file.is_whole_in(&wal, SEGMENT)));
        for text in ["0000000100000000000000FF", "000000090000000100000002"] {
            assert!(!status_files.parse(text).unwrap().is_whole_in(&wal, SEGMENT), "{text}");
        }
        assert_eq!(status_files.parse("0000000100000000000000FF.partial"), None);
    }
}
