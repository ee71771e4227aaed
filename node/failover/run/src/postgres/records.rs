//! Reads the records in the segments of `pg_wal`. Their header is the same in PostgreSQL 14 to 18.
//! `pg_waldump` would not do: it reads one timeline, and waits 5 s for each missing segment.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use pgraft_supervisor::Wal;

/// The header of the first page of a segment, and that of the other pages.
pub(crate) const PAGE_HEADERS: (u64, u64) = (40, 24);
/// The length of the header of a record, and the places of its fields.
const HEADER: usize = 24;
const TRANSACTION: usize = 4;
const INFO: usize = 16;
const MANAGER: usize = 17;
const CHECKSUM: usize = 20;
/// How much of the data of a record is kept.
const DATA_BYTES_MAX: usize = 64;
/// The [`Record::kind`] after which the WAL continues in the next segment.
const SWITCH: (u8, u8) = (0, 0x40);

pub(super) struct Record {
    /// The resource manager, and its number for this kind of record.
    pub(super) kind: (u8, u8),
    pub(super) transaction: u32,
    /// The first bytes after the header.
    pub(super) data: Vec<u8>,
    /// Where the next record begins.
    pub(super) next: u64,
}

pub(crate) struct Reader {
    folder: PathBuf,
    wal: Wal,
    segment_bytes: u64,
    page_bytes: u64,
    /// The last page that was read, after its timeline and position.
    page: Option<((u32, u64), Vec<u8>)>,
}

fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

impl Reader {
    pub(crate) fn new(
        folder: PathBuf,
        wal: Wal,
        (segment_bytes, page_bytes): (u64, u64),
    ) -> Reader {
        Reader { folder, wal, segment_bytes, page_bytes, page: None }
    }

    /// The record that begins here, if it is complete and has the right checksum.
    pub(super) fn record_at(&mut self, lsn: u64) -> Option<Record> {
        let (mut header, mut data, mut checksum) = (Vec::new(), Vec::new(), 0);
        let after_header = self.read(lsn, HEADER, |piece| header.extend_from_slice(piece))?;
        let length = (number_at(&header, 0)? as usize).checked_sub(HEADER)?;
        let end = self.read(after_header, length, |piece| {
            checksum = crc32c::crc32c_append(checksum, piece);
            data.extend_from_slice(&piece[..piece.len().min(DATA_BYTES_MAX - data.len())]);
        })?;
        if crc32c::crc32c_append(checksum, &header[..CHECKSUM]) != number_at(&header, CHECKSUM)? {
            return None;
        }
        let kind = (header[MANAGER], header[INFO] & 0xf0);
        let next = end.next_multiple_of(if kind == SWITCH { self.segment_bytes } else { 8 });
        Some(Record { kind, transaction: number_at(&header, TRANSACTION)?, data, next })
    }

    /// Whether the record that begins here continues after `end`, which is the end of a page.
    pub(crate) fn is_cut(&mut self, lsn: u64, end: u64) -> bool {
        let mut length = None;
        self.read(lsn, 4, |piece| length = number_at(piece, 0));
        let starts = |bytes: u64| end.div_ceil(bytes) - lsn.div_ceil(bytes);
        let headers = starts(self.page_bytes) * PAGE_HEADERS.1
            + starts(self.segment_bytes) * (PAGE_HEADERS.0 - PAGE_HEADERS.1);
        length.is_some_and(|length| lsn + headers + u64::from(length) > end)
    }

    /// Passes bytes of the WAL to `each`, without the headers of the pages. Returns their end.
    fn read(&mut self, mut at: u64, mut length: usize, mut each: impl FnMut(&[u8])) -> Option<u64> {
        while length > 0 {
            let start = at - at.checked_rem(self.page_bytes)?;
            let is_first = start.is_multiple_of(self.segment_bytes);
            at = at.max(start + if is_first { PAGE_HEADERS.0 } else { PAGE_HEADERS.1 });
            let rest = self.page_with(at, start)?.get(usize::try_from(at - start).ok()?..)?;
            let piece = &rest[..rest.len().min(length)];
            each(piece);
            (at, length) = (at + piece.len() as u64, length - piece.len());
        }
        Some(at)
    }

    /// The first segment of a timeline repeats the beginning of its ancestor's last one, which may
    /// be missing or incomplete. So the newest file that has this position is used.
    fn page_with(&mut self, at: u64, start: u64) -> Option<&[u8]> {
        let timelines = &self.wal.0[self.wal.0.partition_point(|end| end.lsn <= at)..];
        let place = (timelines.first()?.timeline, start);
        if self.page.as_ref().is_none_or(|(known, _)| *known != place) {
            let page = timelines.iter().rev().find_map(|end| self.load(end.timeline, start))?;
            self.page = Some((place, page));
        }
        self.page.as_ref().map(|(_, page)| page.as_slice())
    }

    fn load(&self, timeline: u32, start: u64) -> Option<Vec<u8>> {
        let (high, low) = (start >> 32, (start & 0xffff_ffff).checked_div(self.segment_bytes)?);
        let file =
            File::open(self.folder.join(format!("{timeline:08X}{high:08X}{low:08X}"))).ok()?;
        let mut page = vec![0; usize::try_from(self.page_bytes).ok()?];
        file.read_exact_at(&mut page, start % self.segment_bytes).ok()?;
        // A file that is used again still has the pages of its earlier place.
        (page.get(8..16)? == start.to_ne_bytes()).then_some(page)
    }
}

#[cfg(test)]
mod tests {
    use pgraft_failover::Position;

    use super::*;

    #[test]
    fn a_record_that_ends_with_its_page_is_not_cut() {
        let folder = tempfile::tempdir().unwrap();
        let file = File::create(folder.path().join("000000010000000000000000")).unwrap();
        file.set_len(4096).unwrap();
        for (lsn, end, fits) in [(0, 1024, 984_u32), (1016, 2048, 1008), (1000, 5120, 4008)] {
            for length in [fits, fits + 1] {
                file.write_all_at(&length.to_ne_bytes(), lsn.max(PAGE_HEADERS.0)).unwrap();
                let wal = Wal(vec![Position { timeline: 1, lsn: end }]);
                let mut reader = Reader::new(folder.path().to_owned(), wal, (4096, 1024));
                assert_eq!(reader.is_cut(lsn, end), length > fits, "{length} bytes at {lsn}");
            }
        }
    }
}
