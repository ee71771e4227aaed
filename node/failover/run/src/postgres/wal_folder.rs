//! The names of the files in `pg_wal`, and their marks for PostgreSQL's archiver.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_formats::{file_names, page};
use pgraft_supervisor::WalHistory;
pub(crate) use pgraft_supervisor::archive::WalFile;
use pgraft_supervisor::archive::{self, ArchiveStatus, PgWal};

use crate::error::{Error, Result};
use crate::files;

/// The folder `pg_wal` of a data directory. The marks are not synced, because each promotion sets
/// them anew.
pub(crate) struct WalFolder {
    folder: PathBuf,
    pub(crate) segment_bytes: u64,
}

impl WalFolder {
    pub(crate) fn new(pgdata: &Path, segment_bytes: u64) -> WalFolder {
        WalFolder { folder: pgdata.join("pg_wal"), segment_bytes }
    }

    pub(crate) fn file_name(&self, name: WalFile) -> String {
        match name {
            WalFile::History(timeline) => file_names::history_name(timeline),
            WalFile::Segment(Position { timeline, lsn }) => {
                file_names::segment_name(timeline, lsn, self.segment_bytes)
            }
        }
    }

    pub(crate) fn parse(&self, text: &str) -> Option<WalFile> {
        let timeline = file_names::timeline_of(text)?;
        let name = if text.ends_with(".history") {
            (timeline > Timeline(1)).then_some(WalFile::History(timeline))?
        } else {
            let lsn = file_names::segment_start(text, self.segment_bytes)?;
            WalFile::Segment(Position { timeline, lsn })
        };
        (self.file_name(name) == text).then_some(name)
    }

    pub(crate) fn path(&self, name: WalFile) -> PathBuf {
        self.folder.join(self.file_name(name))
    }

    /// Whether a segment has WAL for its name. PostgreSQL renames old files for later use.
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
        archive::segments(wal, from, self.segment_bytes)
    }

    fn mark_file(&self, text: &str, kind: &str) -> PathBuf {
        self.folder.join(format!("archive_status/{text}.{kind}"))
    }

    fn set(&self, text: &str, old: &str, new: &str) -> Result<()> {
        files::move_mark(&self.mark_file(text, old), &self.mark_file(text, new))
    }

    /// Brings the changed marks to the disk. A mark is empty, so it is always whole.
    pub(crate) fn sync(&self) -> Result<()> {
        files::sync(&self.folder.join("archive_status"))
    }

    pub(crate) fn set_done(&self, text: &str) -> Result<()> {
        self.set(text, "ready", "done")
    }

    pub(crate) fn is_done(&self, name: WalFile) -> Result<bool> {
        files::exists(&self.mark_file(&self.file_name(name), "done"))
    }

    fn ready_texts(&self) -> Result<Vec<String>> {
        let marks = files::names(&self.folder.join("archive_status"))?;
        Ok(marks.iter().filter_map(|it| it.strip_suffix(".ready")).map(str::to_owned).collect())
    }

    pub(crate) fn ready(&self) -> Result<Vec<WalFile>> {
        Ok(self.ready_texts()?.iter().filter_map(|text| self.parse(text)).collect())
    }

    /// Keeps PostgreSQL from archiving a file that exists before a promotion. Its mark can come
    /// from an earlier time as the primary, or from a rewind. The segment that begins at `last`
    /// would be archived as `.partial`; two servers can do that with different contents, and no
    /// restore needs it.
    pub(crate) fn set_all_done(&self, last: Position) -> Result<()> {
        let is_old = |text: &String| match self.parse(text) {
            Some(WalFile::Segment(start)) => {
                start.lsn <= last.lsn || start.timeline < last.timeline
            }
            Some(WalFile::History(_)) => true,
            None => text.ends_with(".partial"),
        };
        let old = files::names(&self.folder)?.into_iter().filter(is_old);
        let unmarked = old.filter(|text| files::exists(&self.mark_file(text, "done")) != Ok(true));
        self.ready_texts()?.into_iter().chain(unmarked).try_for_each(|text| self.set_done(&text))
    }
}

impl PgWal for WalFolder {
    type Error = Error;

    fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    fn free_bytes(&self) -> Result<u64> {
        // Some file systems report no sizes.
        files::space(&self.folder).map(|(free, all)| if all == 0 { u64::MAX } else { free })
    }

    fn has(&self, name: WalFile) -> Result<bool> {
        files::exists(&self.path(name))
    }

    fn has_placeholder(&self, timeline: Timeline) -> Result<bool> {
        let content = files::read(&self.path(WalFile::History(timeline)))?;
        Ok(content.is_some_and(|it| matches!(it.first(), Some(b'0' | b'#'))))
    }

    fn is_idle(&self) -> Result<bool> {
        Ok(self.ready()?.is_empty())
    }

    fn mark(&self, name: WalFile) -> Result<Option<ArchiveStatus>> {
        let has = |kind| files::exists(&self.mark_file(&self.file_name(name), kind));
        Ok(if has("ready")? {
            Some(ArchiveStatus::Ready)
        } else {
            has("done")?.then_some(ArchiveStatus::Done)
        })
    }

    fn set_mark(&mut self, name: WalFile, mark: Option<ArchiveStatus>) -> Result<()> {
        let text = self.file_name(name);
        match mark {
            Some(ArchiveStatus::Ready) => self.set(&text, "done", "ready"),
            Some(ArchiveStatus::Done) => self.set_done(&text),
            None => ["ready", "done"]
                .iter()
                .try_for_each(|it| files::remove(&self.mark_file(&text, it))),
        }
    }

    fn remove(&mut self, name: WalFile) -> Result<()> {
        files::remove(&self.path(name))?;
        self.set_mark(name, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    #[test]
    fn a_segment_belongs_to_the_timeline_in_which_it_ends() {
        let marks = WalFolder::new(Path::new(""), SEGMENT);
        let ends = [(1, 255 * SEGMENT + 9), (3, 255 * SEGMENT + 99), (4, 257 * SEGMENT), (9, 0)];
        let mut wal = WalHistory(
            ends.map(|(timeline, lsn)| Position { timeline: Timeline(timeline), lsn: Lsn(lsn) })
                .to_vec(),
        );
        wal.0[3].lsn = Lsn(258 * SEGMENT + 9);
        let names: Vec<WalFile> = marks.segments(&wal, Lsn(254 * SEGMENT)).collect();
        let texts: Vec<String> = names.iter().map(|name| marks.file_name(*name)).collect();
        let expected = [
            "0000000100000000000000FE",
            "0000000400000000000000FF",
            "000000040000000100000000",
            "000000090000000100000001",
        ];
        assert_eq!(texts, expected);
        assert_eq!(expected.map(|text| marks.parse(text).unwrap()), names[..]);
        assert!(names.iter().all(|name| name.is_whole_in(&wal, SEGMENT)));
        for text in ["0000000100000000000000FF", "000000090000000100000002"] {
            assert!(!marks.parse(text).unwrap().is_whole_in(&wal, SEGMENT), "{text}");
        }
        assert_eq!(marks.parse("0000000100000000000000FF.partial"), None);
    }
}
