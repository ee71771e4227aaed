//! The names of the files in `pg_wal`, and their marks for PostgreSQL's archiver.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pgraft_failover::Position;
use pgraft_supervisor::Wal;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::trouble::Result;

/// A file that a restore needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Name {
    /// The history file of this timeline.
    History(u32),
    /// The segment that begins here.
    Segment(Position),
}

impl Name {
    /// Lowers the end of an archive that lacks this file. An archive that ends at a position has
    /// the history files up to its timeline, and the WAL before its `lsn`.
    pub(crate) fn limit(end: Position, lacking: Name) -> Position {
        match lacking {
            Name::History(it) => Position { timeline: end.timeline.min(it - 1), ..end },
            Name::Segment(it) => Position { lsn: end.lsn.min(it.lsn), ..end },
        }
    }

    /// Whether a server with this WAL has the whole content of the file, if it has the file.
    pub(crate) fn is_whole_in(self, wal: &Wal, marks: &Marks) -> bool {
        match self {
            Name::History(_) => true,
            Name::Segment(start) => marks.segments(wal, start.lsn).next() == Some(self),
        }
    }
}

/// The folder `pg_wal` of a data directory. The marks are not synced, because each promotion sets
/// them anew.
pub(crate) struct Marks {
    folder: PathBuf,
    pub(crate) segment_bytes: u64,
}

impl Marks {
    pub(crate) fn new(pgdata: &Path, segment_bytes: u64) -> Marks {
        Marks { folder: pgdata.join("pg_wal"), segment_bytes }
    }

    pub(crate) fn text(&self, name: Name) -> String {
        match name {
            Name::History(timeline) => format!("{timeline:08X}.history"),
            Name::Segment(Position { timeline, lsn }) => {
                let (high, low) = (lsn >> 32, (lsn & 0xffff_ffff) / self.segment_bytes);
                format!("{timeline:08X}{high:08X}{low:08X}")
            }
        }
    }

    pub(crate) fn parse(&self, text: &str) -> Option<Name> {
        let part = |at: usize| u32::from_str_radix(text.get(at..at + 8)?, 16).ok();
        let name = match text.ends_with(".history") {
            true => Name::History(part(0).filter(|timeline| *timeline > 1)?),
            false => {
                let lsn = u64::from(part(8)?) << 32 | (u64::from(part(16)?) * self.segment_bytes);
                Name::Segment(Position { timeline: part(0)?, lsn })
            }
        };
        (self.text(name) == text).then_some(name)
    }

    pub(crate) fn file(&self, name: Name) -> PathBuf {
        self.folder.join(self.text(name))
    }

    /// Whether a segment has WAL for its name. PostgreSQL renames old files for later use.
    pub(crate) fn is_used(&self, start: Position) -> bool {
        let (file, mut address) = (File::open(self.file(Name::Segment(start))), [0; 8]);
        let read = file.and_then(|file| file.read_exact_at(&mut address, 8));
        read.is_err() || u64::from_ne_bytes(address) == start.lsn
    }

    /// The whole segments of this WAL from a position on. If a timeline ends within a segment, only
    /// the file of the next timeline is whole.
    pub(crate) fn segments<'a>(&self, wal: &'a Wal, from: u64) -> impl Iterator<Item = Name> + 'a {
        let bytes = self.segment_bytes;
        (from / bytes..wal.end().lsn / bytes).filter_map(move |number| {
            let timeline = wal.0.iter().find(|end| end.lsn / bytes > number)?.timeline;
            Some(Name::Segment(Position { timeline, lsn: number * bytes }))
        })
    }

    fn mark(&self, text: &str, kind: &str) -> PathBuf {
        self.folder.join(format!("archive_status/{text}.{kind}"))
    }

    fn set(&self, text: &str, old: &str, new: &str) -> Result<()> {
        files::move_mark(&self.mark(text, old), &self.mark(text, new))
    }

    /// Brings the changed marks to the disk. A mark is empty, so it is always whole.
    pub(crate) fn sync(&self) -> Result<()> {
        files::sync(&self.folder.join("archive_status"))
    }

    pub(crate) fn set_ready(&self, name: Name) -> Result<()> {
        self.set(&self.text(name), "done", "ready")
    }

    pub(crate) fn set_done(&self, text: &str) -> Result<()> {
        self.set(text, "ready", "done")
    }

    pub(crate) fn is_ready(&self, name: Name) -> bool {
        files::exists(&self.mark(&self.text(name), "ready")) != Ok(false)
    }

    pub(crate) fn is_done(&self, name: Name) -> Result<bool> {
        files::exists(&self.mark(&self.text(name), "done"))
    }

    fn ready_texts(&self) -> Result<Vec<String>> {
        let marks = files::names(&self.folder.join("archive_status"))?;
        Ok(marks.iter().filter_map(|it| it.strip_suffix(".ready")).map(str::to_owned).collect())
    }

    pub(crate) fn ready(&self) -> Result<Vec<Name>> {
        Ok(self.ready_texts()?.iter().filter_map(|text| self.parse(text)).collect())
    }

    /// Keeps PostgreSQL from archiving a file that exists before a promotion. Its mark can come
    /// from an earlier time as the primary, or from a rewind. The segment that begins at `last`
    /// would be archived as `.partial`; two servers can do that with different contents, and no
    /// restore needs it.
    pub(crate) fn set_all_done(&self, last: Position) -> Result<()> {
        let is_old = |text: &String| match self.parse(text) {
            Some(Name::Segment(start)) => start.lsn <= last.lsn || start.timeline < last.timeline,
            Some(Name::History(_)) => true,
            None => text.ends_with(".partial"),
        };
        let old = files::names(&self.folder)?.into_iter().filter(is_old);
        let unmarked = old.filter(|text| files::exists(&self.mark(text, "done")) != Ok(true));
        self.ready_texts()?.into_iter().chain(unmarked).try_for_each(|text| self.set_done(&text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    #[test]
    fn a_segment_belongs_to_the_timeline_in_which_it_ends() {
        let marks = Marks::new(Path::new(""), SEGMENT);
        let ends = [(1, 255 * SEGMENT + 9), (3, 255 * SEGMENT + 99), (4, 257 * SEGMENT), (9, 0)];
        let mut wal = Wal(ends.map(|(timeline, lsn)| Position { timeline, lsn }).to_vec());
        wal.0[3].lsn = 258 * SEGMENT + 9;
        let names: Vec<Name> = marks.segments(&wal, 254 * SEGMENT).collect();
        let texts: Vec<String> = names.iter().map(|name| marks.text(*name)).collect();
        let expected = [
            "0000000100000000000000FE",
            "0000000400000000000000FF",
            "000000040000000100000000",
            "000000090000000100000001",
        ];
        assert_eq!(texts, expected);
        assert_eq!(expected.map(|text| marks.parse(text).unwrap()), names[..]);
        assert!(names.iter().all(|name| name.is_whole_in(&wal, &marks)));
        for text in ["0000000100000000000000FF", "000000090000000100000002"] {
            assert!(!marks.parse(text).unwrap().is_whole_in(&wal, &marks), "{text}");
        }
        assert_eq!(marks.parse("0000000100000000000000FF.partial"), None);
    }
}
