//! Reads the records in the segments of `pg_wal`. Their header is the same in PostgreSQL 14 to 18.
//! `pg_waldump` would not do: it reads one timeline, and waits 5 s for each missing segment.

use std::io::ErrorKind::UnexpectedEof;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use pgraft_supervisor::Wal;

use crate::files;
use crate::trouble::{self, At, Trouble};

/// The header of the first page of a segment, and that of the other pages.
pub(crate) const PAGE_HEADERS: (u64, u64) = (40, 24);
/// Where the header of a page says how many bytes of an earlier record remain.
pub(super) const REST_OF_RECORD: usize = 16;
/// The length of the header of a record, and the places of its fields.
pub(super) const HEADER: usize = 24;
const TRANSACTION: usize = 4;
const PREVIOUS: usize = 8;
pub(super) const INFO: usize = 16;
pub(super) const MANAGER: usize = 17;
pub(super) const CHECKSUM: usize = 20;
/// How much of the data of a record is kept.
const DATA_BYTES_MAX: usize = 64;
/// The same for the end of a transaction, which lists its subtransactions.
const END_BYTES_MAX: usize = 16 << 20;
/// The [`Record::kind`] after which the WAL continues in the next segment.
pub(super) const SWITCH: (u8, u8) = (0, 0x40);

pub(super) struct Record {
    /// The resource manager, and its number for this kind of record.
    pub(super) kind: (u8, u8),
    pub(super) transaction: u32,
    /// The first bytes after the header.
    pub(super) data: Vec<u8>,
    /// Where the next record begins.
    pub(super) next: u64,
}

impl Record {
    /// The kind, without the bit that only flags more data.
    pub(super) fn action(&self) -> (u8, u8) {
        (self.kind.0, self.kind.1 & if self.kind.0 == 0 { 0xf0 } else { 0x70 })
    }

    /// The data of a record that names no page.
    pub(super) fn main_data(&self) -> &[u8] {
        let mut data = &self.data[..];
        while let [253, _, _, rest @ ..] | [252, _, _, _, _, rest @ ..] = data {
            data = rest;
        }
        match data {
            [255, _, rest @ ..] | [254, _, _, _, _, rest @ ..] => rest,
            _ => &[],
        }
    }
}

pub(crate) struct Reader {
    folder: PathBuf,
    wal: Wal,
    segment_bytes: u64,
    page_bytes: u64,
    /// The last page that was read, after its timeline and position.
    page: Option<((u32, u64), Vec<u8>)>,
    /// Where the last record has begun, and where the next one begins.
    last: (u64, u64),
}

/// Why a part of the WAL was not read.
enum Unread {
    /// It is missing or damaged.
    Invalid,
    /// Its segment exists, but cannot be read.
    Failed(Trouble),
}

fn number_at(bytes: &[u8], at: usize) -> Result<u32, Unread> {
    Ok(u32::from_ne_bytes(*bytes.get(at..).and_then(<[u8]>::first_chunk).ok_or(Unread::Invalid)?))
}

impl Reader {
    pub(crate) fn new(
        folder: PathBuf,
        wal: Wal,
        (segment_bytes, page_bytes): (u64, u64),
    ) -> Reader {
        Reader { folder, wal, segment_bytes, page_bytes, page: None, last: (0, u64::MAX) }
    }

    /// The page that has this position, if it can be read.
    pub(crate) fn page_at(&mut self, lsn: u64) -> Option<&[u8]> {
        self.page_with(lsn, lsn - lsn.checked_rem(self.page_bytes)?).ok()
    }

    pub(super) fn forget_page(&mut self) {
        self.page = None;
    }

    /// The record that begins here, if it is complete and has the right checksum. Fails if a
    /// segment cannot be read, because the record can exist then.
    pub(super) fn record_at(&mut self, lsn: u64) -> trouble::Result<Option<Record>> {
        match self.decode(lsn) {
            Ok(record) => Ok(Some(record)),
            Err(Unread::Invalid) => Ok(None),
            Err(Unread::Failed(why)) => Err(why),
        }
    }

    fn decode(&mut self, lsn: u64) -> Result<Record, Unread> {
        let (mut header, mut data, mut checksum) = (Vec::new(), Vec::new(), 0);
        let (start, _) = self.extent(lsn)?;
        let after_header = self.read(lsn, HEADER, |piece| header.extend_from_slice(piece))?;
        let length =
            (number_at(&header, 0)? as usize).checked_sub(HEADER).ok_or(Unread::Invalid)?;
        let kept = if header[MANAGER] == 1 { END_BYTES_MAX } else { DATA_BYTES_MAX };
        let end = self.read(after_header, length, |piece| {
            checksum = crc32c::crc32c_append(checksum, piece);
            data.extend_from_slice(&piece[..piece.len().min(kept - data.len())]);
        })?;
        if crc32c::crc32c_append(checksum, &header[..CHECKSUM]) != number_at(&header, CHECKSUM)? {
            return Err(Unread::Invalid);
        }
        let kind = (header[MANAGER], header[INFO] & 0xf0);
        let next = end.next_multiple_of(if kind == SWITCH { self.segment_bytes } else { 8 });
        // A file of another server can have good records at the same positions.
        if self.last.1 == lsn && header[PREVIOUS..INFO] != self.last.0.to_ne_bytes() {
            return Err(Unread::Invalid);
        }
        self.last = (start, next);
        Ok(Record { kind, transaction: number_at(&header, TRANSACTION)?, data, next })
    }

    /// Where a record begins after the header of its page, and the length that it claims.
    fn extent(&mut self, lsn: u64) -> Result<(u64, u64), Unread> {
        let mut length = Err(Unread::Invalid);
        let start = self.read(lsn, 4, |piece| length = number_at(piece, 0))? - 4;
        Ok((start, length?.into()))
    }

    /// Whether the length of the record that begins here reaches beyond `end`, the end of a page.
    fn is_cut(&mut self, lsn: u64, end: u64) -> bool {
        let starts = |bytes: u64| end.div_ceil(bytes) - lsn.div_ceil(bytes);
        let headers = starts(self.page_bytes) * PAGE_HEADERS.1
            + starts(self.segment_bytes) * (PAGE_HEADERS.0 - PAGE_HEADERS.1);
        self.extent(lsn).is_ok_and(|(_, length)| lsn + headers + length > end)
    }

    /// Whether a record that cannot be read may be good, and only lacks its part after `end`. A
    /// damaged length looks the same, until the header of the next page contradicts it.
    pub(crate) fn may_continue(&mut self, lsn: u64, end: u64) -> bool {
        let next = (lsn + 1).next_multiple_of(self.page_bytes);
        let mut fits_next_page = || {
            let (start, length) = self.extent(lsn).ok()?;
            let rest = number_at(self.page_with(next, next).ok()?, REST_OF_RECORD).ok()?;
            Some(start + length == next + u64::from(rest))
        };
        (end < next + PAGE_HEADERS.1 || fits_next_page() == Some(true)) && self.is_cut(lsn, end)
    }

    /// Whether WAL that was flushed up to `end` has no whole record from here on. PostgreSQL
    /// flushes and sends up to the end of a record or of a page.
    pub(crate) fn is_incomplete(&mut self, lsn: u64, end: u64) -> bool {
        end % self.page_bytes <= PAGE_HEADERS.0
            && self.may_continue(lsn, end)
            && matches!(self.has_false_header(lsn), Ok(false))
    }

    /// Whether a header does not name the record before it, or a length that ends within its page
    /// would give the right checksum.
    fn has_false_header(&mut self, lsn: u64) -> Result<bool, Unread> {
        let ((start, _), mut rest) = (self.extent(lsn)?, Vec::new());
        let room = (self.page_bytes - start % self.page_bytes) as usize;
        self.read(start, room, |piece| rest.extend_from_slice(piece))?;
        let Some((header, body)) = rest.split_at_mut_checked(HEADER) else { return Ok(false) };
        let previous = header[PREVIOUS..].first_chunk().copied().map_or(0, u64::from_ne_bytes);
        if previous >= lsn || self.decode(previous)?.next != lsn {
            return Ok(true);
        }
        let (stored, mut checksum) = (number_at(header, CHECKSUM)?, 0);
        Ok(body.iter().zip(HEADER as u32 + 1..).any(|(byte, length)| {
            checksum = crc32c::crc32c_append(checksum, &[*byte]);
            header[..4].copy_from_slice(&length.to_ne_bytes());
            crc32c::crc32c_append(checksum, &header[..CHECKSUM]) == stored
        }))
    }

    /// The start of the last page after `lsn` in this segment that the newest timeline has written.
    pub(super) fn last_page(&self, segment: u64, lsn: u64) -> trouble::Result<Option<u64>> {
        let timeline = self.wal.end().timeline;
        let is_written = |start| {
            let page = self.load(timeline, start)?;
            trouble::Result::Ok(page.is_some_and(|it| it[4..8] == timeline.to_ne_bytes()))
        };
        // A few pages without WAL can be damaged ones. More are the unused rest of the file.
        let first = segment.max((lsn + 1).next_multiple_of(self.page_bytes));
        let (mut last, gap) = (None, 16 * self.page_bytes);
        for start in (first..segment + self.segment_bytes).step_by(self.page_bytes as usize) {
            if start > last.unwrap_or(first) + gap {
                break;
            } else if is_written(start)? {
                last = Some(start);
            }
        }
        Ok(last)
    }

    /// Passes bytes of the WAL to `each`, without the headers of the pages. Returns their end.
    fn read(
        &mut self,
        mut at: u64,
        mut length: usize,
        mut each: impl FnMut(&[u8]),
    ) -> Result<u64, Unread> {
        while length > 0 {
            let start = at - at.checked_rem(self.page_bytes).ok_or(Unread::Invalid)?;
            let is_first = start.is_multiple_of(self.segment_bytes);
            at = at.max(start + if is_first { PAGE_HEADERS.0 } else { PAGE_HEADERS.1 });
            let offset = usize::try_from(at - start).or(Err(Unread::Invalid))?;
            let rest = self.page_with(at, start)?.get(offset..).ok_or(Unread::Invalid)?;
            let piece = &rest[..rest.len().min(length)];
            each(piece);
            (at, length) = (at + piece.len() as u64, length - piece.len());
        }
        Ok(at)
    }

    /// The first segment of a timeline repeats the beginning of its ancestor's last one, which may
    /// be missing or incomplete. So the newest file that has this position is used.
    fn page_with(&mut self, at: u64, start: u64) -> Result<&[u8], Unread> {
        let timelines = &self.wal.0[self.wal.0.partition_point(|end| end.lsn <= at)..];
        let place = (timelines.first().ok_or(Unread::Invalid)?.timeline, start);
        if self.page.as_ref().is_none_or(|(known, _)| *known != place) {
            let mut pages = timelines.iter().rev().map(|end| self.load(end.timeline, start));
            let page = pages.find_map(Result::transpose).ok_or(Unread::Invalid)?;
            self.page = Some((place, page.map_err(Unread::Failed)?));
        }
        self.page.as_ref().map(|(_, page)| page.as_slice()).ok_or(Unread::Invalid)
    }

    fn load(&self, timeline: u32, start: u64) -> trouble::Result<Option<Vec<u8>>> {
        let low = (start & 0xffff_ffff).checked_div(self.segment_bytes);
        let (Some(low), Ok(length)) = (low, self.page_bytes.try_into()) else { return Ok(None) };
        let path = self.folder.join(format!("{timeline:08X}{:08X}{low:08X}", start >> 32));
        let (mut page, offset) = (vec![0; length], start % self.segment_bytes);
        let Some(file) = files::open(&path)? else { return Ok(None) };
        match file.read_exact_at(&mut page, offset) {
            Err(error) if error.kind() == UnexpectedEof => return Ok(None),
            result => result.at(&path)?,
        }
        // A file that is used again still has the pages of its earlier place.
        Ok((page.get(8..16) == Some(&start.to_ne_bytes())).then_some(page))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use pgraft_failover::Position;

    use super::*;

    #[test]
    fn the_next_page_tells_a_damaged_length_from_a_record_that_continues() {
        let folder = tempfile::tempdir().unwrap();
        let file = File::create(folder.path().join("000000010000000000000000")).unwrap();
        file.set_len(4096).unwrap();
        file.write_all_at(&1024_u64.to_ne_bytes(), 1024 + 8).unwrap();
        file.write_all_at(&5000_u32.to_ne_bytes(), 1024 + 16).unwrap();
        for (lsn, good) in [(0, 5984_u32), (1016, 5008)] {
            for (length, end, may) in [(good, 2048, true), (9000, 2048, false), (9000, 1024, true)]
            {
                file.write_all_at(&length.to_ne_bytes(), lsn.max(PAGE_HEADERS.0)).unwrap();
                let wal = Wal(vec![Position { timeline: 1, lsn: end }]);
                let mut reader = Reader::new(folder.path().to_owned(), wal, (4096, 1024));
                assert_eq!(reader.may_continue(lsn, end), may, "{length} bytes at {lsn}, to {end}");
            }
        }
    }

    #[test]
    fn no_flipped_bit_makes_a_whole_record_an_incomplete_one() {
        let record = |length: u32, previous: u64| {
            let mut bytes = vec![7; length as usize];
            bytes[..4].copy_from_slice(&length.to_ne_bytes());
            bytes[PREVIOUS..INFO].copy_from_slice(&previous.to_ne_bytes());
            let checksum = crc32c::crc32c(&[&bytes[HEADER..], &bytes[..CHECKSUM]].concat());
            bytes[CHECKSUM..HEADER].copy_from_slice(&checksum.to_ne_bytes());
            bytes
        };
        let folder = tempfile::tempdir().unwrap();
        let is_incomplete = |last: &[u8], end| {
            let page = [&[0; 40][..], &record(880, 0), &last[..104]].concat();
            std::fs::write(folder.path().join("000000010000000000000000"), page).unwrap();
            let wal = Wal(vec![Position { timeline: 1, lsn: u64::MAX }]);
            Reader::new(folder.path().to_owned(), wal, (4096, 1024)).is_incomplete(920, end)
        };
        assert!(is_incomplete(&record(105, 40), 1024) && !is_incomplete(&record(105, 40), 1000));
        assert!(!is_incomplete(&[0; 104], 1024) && !is_incomplete(&[9; 104], 1024));
        for bit in 0..104 * 8 {
            let mut whole = record(104, 40);
            whole[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_incomplete(&whole, 1024), "bit {bit}");
        }
    }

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
