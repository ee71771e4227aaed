//! Reads WAL records from the segment files in a folder, along one history of timelines. This file
//! finds and loads the pages, and `pgraft_formats::reader` decodes the records in them.

use std::io::ErrorKind::UnexpectedEof;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use pgraft_failover::{Lsn, Timeline};
use pgraft_formats::file_names::segment_name;
use pgraft_formats::page::{self, WalSizes};
use pgraft_formats::reader::{PageSource, RecordReader};
use pgraft_supervisor::WalHistory;

use crate::error::{AtPath, Error, Result};
use crate::files;

/// How many pages the search looks beyond the last one with WAL, or beyond its first page. A gap
/// that ends within them can be damage. A longer one is the unused rest of a segment.
const DAMAGED_PAGES_MAX: u64 = 16;

pub(crate) type WalReader = RecordReader<SegmentFiles>;

/// Returns a reader of the segments in `folder` that belong to the history `wal`.
pub(crate) fn wal_reader(folder: PathBuf, wal: WalHistory, sizes: WalSizes) -> WalReader {
    RecordReader::new(SegmentFiles { folder, wal, sizes, cached: None }, sizes)
}

pub(crate) struct SegmentFiles {
    folder: PathBuf,
    /// Where each timeline of the history ends.
    wal: WalHistory,
    sizes: WalSizes,
    cached: Option<CachedPage>,
}

struct CachedPage {
    timeline: Timeline,
    start: Lsn,
    bytes: Vec<u8>,
}

impl PageSource for SegmentFiles {
    type Error = Error;

    /// Returns the page that begins at `start`, in order to read the WAL at `lsn`.
    ///
    /// The first segment of a timeline repeats the beginning of its ancestor's last one, which may
    /// be missing or incomplete. So the newest file that has this position is used.
    fn page(&mut self, lsn: Lsn, start: Lsn) -> Result<Option<&[u8]>> {
        let WalHistory(ends) = &self.wal;
        // The first timeline that ends after `lsn` contains it, and the others descend from that
        // one.
        let later_ends = &ends[ends.partition_point(|end| end.lsn <= lsn)..];
        let timelines = later_ends.iter().map(|end| end.timeline);
        let Some(timeline) = timelines.clone().next() else { return Ok(None) };
        if self.cached.as_ref().is_none_or(|page| page.timeline != timeline || page.start != start)
        {
            let newest = timelines.rev().find_map(|it| self.load(it, start).transpose());
            let Some(bytes) = newest.transpose()? else { return Ok(None) };
            self.cached = Some(CachedPage { timeline, start, bytes });
        }
        Ok(self.cached.as_ref().map(|page| page.bytes.as_slice()))
    }
}

impl SegmentFiles {
    pub(super) fn clear_cache(&mut self) {
        self.cached = None;
    }

    /// The start of the last page after `lsn` in one segment that the newest timeline has written.
    pub(super) fn last_written_page(&self, segment_start: Lsn, lsn: Lsn) -> Result<Option<Lsn>> {
        let WalSizes { segment_bytes, page_bytes } = self.sizes;
        let timeline = self.wal.end().timeline;
        let first = segment_start.max((lsn + 1).align_up(page_bytes));
        let mut start = first;
        let mut last = None;
        while start < segment_start + segment_bytes
            && start <= last.unwrap_or(first) + DAMAGED_PAGES_MAX * page_bytes
        {
            if self.load(timeline, start)?.is_some_and(|it| page::timeline(&it) == Some(timeline)) {
                last = Some(start);
            }
            start += page_bytes;
        }
        Ok(last)
    }

    /// Reads the page at `start` from this timeline's file. `None` if the file or the page is
    /// missing.
    fn load(&self, timeline: Timeline, start: Lsn) -> Result<Option<Vec<u8>>> {
        let WalSizes { segment_bytes, page_bytes } = self.sizes;
        let Some(offset) = start.0.checked_rem(segment_bytes) else { return Ok(None) };
        let path = self.folder.join(segment_name(timeline, start, segment_bytes));
        let Some(file) = files::open(&path)? else { return Ok(None) };
        let mut bytes = vec![0; page_bytes as usize];
        match file.read_exact_at(&mut bytes, offset) {
            Err(error) if error.kind() == UnexpectedEof => return Ok(None),
            result => result.at(&path)?,
        }
        // A recycled segment still has the pages of its old name.
        Ok((page::address(&bytes) == Some(start)).then_some(bytes))
    }
}
