//! The timelines in `pg_wal`: reads and writes their history files, removes unused ones, and tells
//! whether the stored WAL lets a replay continue.
//!
//! The failover state machine assigns the number of each new timeline, so that no two servers begin
//! the same one. PostgreSQL takes the first number that has no history file, so the numbers to skip
//! get a *placeholder* file.
//!
//! A `Position` is a timeline and an LSN. A *fork* is the position at which a timeline leaves its
//! parent.

use std::path::{Path, PathBuf};

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_formats::file_names;
use pgraft_formats::page::WalSizes;
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::history::is_valid;

use super::programs::ControlData;
use super::records::{WalReader, wal_reader};
use super::wal_folder::{WalFile, WalFolder};
use crate::error::Result;
use crate::files;
use crate::postgres::process_tree::require_stopped;

/// The history of a skipped timeline. An empty file would never be archived, and Barman rejects one
/// without a parent. No server can follow timeline 0.
const PLACEHOLDER: &str = "0\t0/0\tthis timeline was given to another server\n";
/// Limits the files that `write_missing_histories` writes: it looks only this many timelines back
/// from the newest one.
const RECREATED_HISTORIES_MAX: u32 = 250;
/// An upper bound for the length of the record that begins a timeline, with a page header.
const FIRST_RECORD_BYTES_MAX: u64 = 160;

/// The history file of a timeline of this WAL, as PostgreSQL writes it. `wal` lists the end of each
/// timeline, oldest first; one that it lacks was skipped.
pub(crate) fn history_text(wal: &WalHistory, timeline: Timeline) -> String {
    let line =
        |end: &Position| format!("{}\t{}\tno recovery target specified\n", end.timeline, end.lsn);
    match wal.0.iter().position(|end| end.timeline == timeline) {
        Some(index) => Vec::from_iter(wal.0[..index].iter().map(line)).join("\n"),
        None => PLACEHOLDER.to_owned(),
    }
}

/// Where each ancestor ends. The result is empty for a placeholder, and for a file that PostgreSQL
/// could not parse.
pub(crate) fn parse_history(text: &str) -> Vec<Position> {
    let ancestor = |line: &str| {
        let mut words = line.split_whitespace();
        Some(Position { timeline: words.next()?.parse().ok()?, lsn: Lsn::parse(words.next()?)? })
    };
    let lines = text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
    let ends: Option<Vec<Position>> = lines.map(ancestor).collect();
    ends.into_iter().flatten().filter(|it| it.timeline > Timeline(0)).collect()
}

/// Where the record is that a standing replay needs next.
#[derive(PartialEq, Eq)]
enum NextRecord {
    /// It has not arrived, is incomplete, or is damaged.
    Missing,
    /// PostgreSQL can replay it, and so is only busy or waits for a query.
    SameTimeline,
    /// PostgreSQL can be stuck: if the old timeline ends inside of a record, it keeps waiting for
    /// the rest of that one.
    AfterFork,
}

/// The folder `pg_wal` of a data directory.
pub(crate) struct TimelineFiles(PathBuf);

impl TimelineFiles {
    pub(crate) fn of(pgdata: &Path) -> TimelineFiles {
        TimelineFiles(pgdata.join("pg_wal"))
    }

    pub(crate) fn history_file(&self, timeline: Timeline) -> PathBuf {
        self.0.join(file_names::history_name(timeline))
    }

    /// Where each ancestor of a timeline ends.
    pub(crate) fn history(&self, timeline: Timeline) -> Result<Vec<Position>> {
        Ok(parse_history(&files::text(&self.history_file(timeline))?))
    }

    pub(crate) fn write_history(&self, timeline: Timeline, ends: &[Position]) -> Result<()> {
        // A history file has only the ends of the ancestors, so the timeline's own LSN is not used.
        let wal = WalHistory([ends, &[Position { timeline, lsn: Lsn::INVALID }]].concat());
        files::write(&self.history_file(timeline), history_text(&wal, timeline))
    }

    /// Writes the missing history files before the newest one. A base backup lacks them, and a
    /// rewind from a server without them removes them. But a standby that is behind asks its
    /// primary for each one.
    pub(crate) fn write_missing_histories(&self) -> Result<()> {
        let newest = self.newest()?;
        let ends = self.history(newest)?;
        let Some(root) = ends.first() else { return Ok(()) };
        if !is_valid(&ends, newest) {
            return Ok(());
        }
        let from = root.timeline.max(newest.saturating_sub(RECREATED_HISTORIES_MAX));
        for (index, end) in ends.iter().enumerate().filter(|(_, end)| end.timeline > from) {
            if !self.history(end.timeline).is_ok_and(|found| is_valid(&found, end.timeline)) {
                self.write_history(end.timeline, &ends[..index])?;
            }
        }
        self.write_placeholders(from, newest)
    }

    /// Whether a whole, valid record begins at the LSN of `end`, be it on the timeline of `end` or
    /// in the history of the newest timeline.
    pub(crate) fn has_record_after(&self, end: Position, sizes: WalSizes) -> Result<bool> {
        Ok(self.has_record_at(end.timeline, end.lsn, sizes)?
            || self.has_record_at(self.newest()?, end.lsn, sizes)?)
    }

    /// Whether a replay that stands at `end` has its next record, and need not change the timeline
    /// for it.
    pub(crate) fn can_replay_after(&self, end: Position, sizes: WalSizes) -> Result<bool> {
        Ok(self.next_record(end, sizes)? == NextRecord::SameTimeline)
    }

    fn next_record(&self, end: Position, sizes: WalSizes) -> Result<NextRecord> {
        if !self.has_record_after(end, sizes)? {
            Ok(NextRecord::Missing)
        } else if self.continues_at(end, sizes)? {
            Ok(NextRecord::AfterFork)
        } else {
            Ok(NextRecord::SameTimeline)
        }
    }

    /// Whether the WAL between the `end` of a replay and `flushed` is only a part of one record.
    pub(crate) fn has_only_partial_record(
        &self,
        end: Position,
        flushed: Position,
        sizes: WalSizes,
    ) -> Result<bool> {
        if end.timeline == flushed.timeline {
            return Ok(self.reader(end.timeline, sizes)?.is_incomplete(end.lsn, flushed.lsn));
        }
        // `flushed` is on a later timeline. If only a part of one record lies between the two,
        // `end` is the fork, and that record is the short one that begins a timeline. PostgreSQL
        // splits a record only at the end of a page. The record is not read, so a whole one that
        // ends exactly there also counts as partial.
        let is_in_first_record = (end.lsn..end.lsn + FIRST_RECORD_BYTES_MAX).contains(&flushed.lsn);
        Ok(is_in_first_record && flushed.lsn.is_multiple_of(sizes.page_bytes))
    }

    /// Looks beyond the `end` of a replay for WAL pages of the same timeline, and returns the start
    /// of the last one. After a crash, this shows how far the WAL had been written, so that a
    /// damaged record is not mistaken for the end of the WAL.
    pub(crate) fn last_written_page(
        &self,
        end: Position,
        sizes: WalSizes,
    ) -> Result<Option<Position>> {
        let segments = self.reader(end.timeline, sizes)?.source;
        let pg_wal = WalFolder::new(&self.0, sizes.segment_bytes);
        let mut last = None;
        for name in files::names(&self.0)? {
            if let Some(WalFile::Segment(start)) = pg_wal.parse(&name)
                && start.timeline == end.timeline
            {
                last = last.max(segments.last_written_page(start.lsn, end.lsn)?);
            }
        }
        Ok(last.map(|lsn| Position { lsn, ..end }))
    }

    /// Where the parent of a timeline ends.
    pub(crate) fn fork(&self, timeline: Timeline) -> Result<Option<Position>> {
        Ok(self.history(timeline)?.pop())
    }

    /// Whether the WAL continues on another timeline here: `fork` is a fork in the history of the
    /// newest timeline, and the first record beyond it is whole.
    pub(crate) fn continues_at(&self, fork: Position, sizes: WalSizes) -> Result<bool> {
        let newest = self.newest()?;
        Ok(self.history(newest)?.contains(&fork) && self.has_record_at(newest, fork.lsn, sizes)?)
    }

    /// The ends of all ancestors of the timeline of `end`, followed by `end` itself.
    pub(crate) fn wal_history(&self, end: Position) -> Result<WalHistory> {
        Ok(WalHistory(self.history(end.timeline)?.into_iter().chain([end]).collect()))
    }

    /// The highest timeline that has a file.
    pub(crate) fn newest(&self) -> Result<Timeline> {
        Ok(files::names(&self.0)?
            .iter()
            .filter_map(|it| file_names::timeline_of(it))
            .max()
            .unwrap_or(Timeline(1)))
    }

    /// The newest timeline, if it has no record here. Its files would keep a standby from starting,
    /// from following another timeline, or from reaching the end of its WAL.
    pub(crate) fn unused(&self, control: &ControlData) -> Result<Option<Timeline>> {
        let newest = self.newest()?;
        let sizes = control.wal_sizes();
        Ok((newest > control.timeline() && !self.is_begun(newest, sizes)?).then_some(newest))
    }

    /// Removes the files of unused timelines. PostgreSQL must not run.
    pub(crate) fn remove_unused(&self, control: &ControlData) -> Result<()> {
        require_stopped(self.0.parent().expect("pg_wal lies in a data directory"))?;
        while let Some(unused) = self.unused(control)? {
            tracing::info!("removing the files of timeline {unused}, which has no record here");
            for folder in [self.0.join("archive_status"), self.0.clone()] {
                let names = files::names(&folder)?;
                let names =
                    names.iter().filter(|name| file_names::timeline_of(name) == Some(unused));
                names.into_iter().try_for_each(|name| files::remove(&folder.join(name)))?;
            }
        }
        Ok(())
    }

    /// Makes a promotion from timeline `from` begin timeline `to`. PostgreSQL takes the first
    /// number that has no history file.
    pub(crate) fn write_placeholders(&self, from: Timeline, to: Timeline) -> Result<()> {
        let mut all = (from + 1).until(to).map(|it| self.history_file(it));
        all.try_for_each(
            |it| if files::exists(&it)? { Ok(()) } else { files::write(&it, PLACEHOLDER) },
        )
    }

    /// Whether a timeline has begun in these files, which means that its first record is whole.
    fn is_begun(&self, timeline: Timeline, sizes: WalSizes) -> Result<bool> {
        self.fork(timeline)?.map_or(Ok(false), |fork| self.has_record_at(timeline, fork.lsn, sizes))
    }

    /// Whether a whole, valid record begins at `lsn`, on this timeline or on an ancestor.
    fn has_record_at(&self, timeline: Timeline, lsn: Lsn, sizes: WalSizes) -> Result<bool> {
        Ok(self.reader(timeline, sizes)?.record_at(lsn)?.is_some())
    }

    /// Reads the WAL of a timeline and of its ancestors, as far as the files reach.
    pub(crate) fn reader(&self, timeline: Timeline, sizes: WalSizes) -> Result<WalReader> {
        Ok(wal_reader(
            self.0.clone(),
            self.wal_history(Position { timeline, lsn: Lsn::MAX })?,
            sizes,
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pgraft_formats::pg::{self, XLogPageHeaderData, XLogRecord};
    use pgraft_formats::version::Major;

    use super::*;

    const SIZES: WalSizes = WalSizes { segment_bytes: 1 << 20, page_bytes: 8192 };

    /// Timeline 3 begins at `start`, with a record of 50 bytes of which `written` have arrived.
    fn is_begun(start: u64, written: usize) -> bool {
        let folder = tempfile::tempdir().unwrap();
        let timelines = TimelineFiles(folder.path().to_owned());
        fs::write(
            timelines.history_file(Timeline(3)),
            format!("1\t0/40\twhy\n\n2\t0/{start:X}\t\n"),
        )
        .unwrap();
        let mut record = [7; 50];
        XLogRecord::xl_tot_len.write(&mut record, 50);
        let covered =
            [&record[pg::SizeOfXLogRecord..], &record[..XLogRecord::xl_crc.offset]].concat();
        XLogRecord::xl_crc.write(&mut record, crc32c::crc32c(&covered));
        let mut wal = vec![0; 2 << 20];
        for (number, page) in wal.chunks_mut(8192).enumerate() {
            XLogPageHeaderData::xlp_pageaddr.write(page, number as u64 * 8192);
        }
        // The bytes of the record skip the headers of segments and pages.
        let places = (start..).filter(|at| {
            at % SIZES.segment_bytes >= pg::SizeOfXLogLongPHD
                && at % SIZES.page_bytes >= pg::SizeOfXLogShortPHD
        });
        for (at, byte) in places.zip(&record[..written]) {
            wal[at as usize] = *byte;
        }
        for (number, segment) in wal.chunks(1 << 20).enumerate() {
            fs::write(folder.path().join(format!("00000003{number:016X}")), segment).unwrap();
        }
        assert_eq!(timelines.newest(), Ok(Timeline(3)));
        timelines.is_begun(Timeline(3), SIZES).unwrap()
    }

    #[test]
    fn only_a_whole_record_counts_also_across_pages_and_segments() {
        for start in [96, 8192 - 8, 8192, (1 << 20) - 16, 1 << 20] {
            assert_eq!([0, 49, 50].map(|written| is_begun(start, written)), [false, false, true]);
        }
    }

    #[test]
    fn a_timeline_is_not_removed_while_one_of_its_files_cannot_be_read() {
        let lines = [
            ("Bytes per WAL segment", SIZES.segment_bytes),
            ("WAL block size", SIZES.page_bytes),
            ("Latest checkpoint's TimeLineID", 1),
        ];
        let output = lines.map(|(label, value)| format!("{label}: {value}\n")).concat();
        let control = ControlData::parse(Major::new(17).unwrap(), &output);
        for name in ["00000003.history", "000000030000000000000000"] {
            let folder = tempfile::tempdir().unwrap();
            let (timelines, file) =
                (TimelineFiles(folder.path().to_owned()), folder.path().join(name));
            fs::write(timelines.history_file(Timeline(3)), "1\t0/60\t\n").unwrap();
            // Not even root can read a link to itself.
            files::remove(&file).unwrap();
            std::os::unix::fs::symlink(name, &file).unwrap();
            let error = timelines.unused(&control).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
            assert_eq!(
                (timelines.remove_unused(&control), timelines.newest()),
                (Err(error), Ok(Timeline(3)))
            );
            // An empty file can be read, and has no record.
            fs::remove_file(&file).and_then(|()| fs::write(&file, "")).unwrap();
            assert_eq!(
                (timelines.remove_unused(&control), timelines.newest()),
                (Ok(()), Ok(Timeline(1)))
            );
        }
    }

    #[test]
    fn skipped_timelines_have_no_history_and_replace_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let timelines = TimelineFiles(folder.path().to_owned());
        fs::write(timelines.history_file(Timeline(3)), "1\tA/10\t\n").unwrap();
        timelines.write_placeholders(Timeline(1), Timeline(5)).unwrap();
        assert_eq!(timelines.newest(), Ok(Timeline(4)));
        assert_eq!(
            timelines.history(Timeline(3)).unwrap(),
            [Position { timeline: Timeline(1), lsn: Lsn(0xA_0000_0010) }]
        );
        assert_eq!(
            (timelines.history(Timeline(4)), timelines.is_begun(Timeline(4), SIZES)),
            (Ok(vec![]), Ok(false))
        );
    }
}
