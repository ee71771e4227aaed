//! Reads records from stored WAL, like PostgreSQL's `xlogreader.c`. If a record cannot be read, the
//! reader can also tell whether it is damaged, or whether its end has just not arrived yet.
//!
//! `pg_waldump` would not do: it reads one timeline, and waits 5 s for each missing segment.

use pgraft_failover::Lsn;

use crate::page::WalSizes;
use crate::pg::{self, SizeOfXLogRecord, XLogPageHeaderData, XLogRecord};
use crate::record::{Record, RecordKind, has_valid_crc};

/// How much of a record's body is kept.
const BODY_BYTES_MAX: usize = 64;
/// The limit for the records of transactions, because a commit lists all its subtransactions.
const XACT_BODY_BYTES_MAX: usize = 16 << 20;

/// Provides the pages of the WAL.
pub trait PageSource {
    type Error;

    /// The whole page that contains `lsn`, and so begins at `page_start`. Returns `None` if the
    /// page is missing, or if its header has another address.
    fn page(&mut self, lsn: Lsn, page_start: Lsn) -> Result<Option<&[u8]>, Self::Error>;
}

pub struct RecordReader<S> {
    pub source: S,
    sizes: WalSizes,
    last_read: Option<LastRead>,
}

/// Where the record that was read last begins, and where its successor begins.
#[derive(Clone, Copy)]
struct LastRead {
    start: Lsn,
    next: Lsn,
}

/// Where a record begins, after any page header, and its unverified `xl_tot_len`.
struct Extent {
    start: Lsn,
    length: u64,
}

enum ReadError<E> {
    /// The WAL is missing or damaged.
    Invalid,
    Source(E),
}

use ReadError::Invalid;

impl<S: PageSource> RecordReader<S> {
    pub fn new(source: S, sizes: WalSizes) -> RecordReader<S> {
        RecordReader { source, sizes, last_read: None }
    }

    /// The page that contains `lsn`, if it can be read.
    pub fn page_at(&mut self, lsn: Lsn) -> Option<&[u8]> {
        self.source.page(lsn, self.page_start(lsn)?).ok()?
    }

    /// The record at `lsn`, if it is complete and has the right checksum. An error of the source is
    /// passed on, because the record may exist then.
    ///
    /// If a crash has cut the record off, and PostgreSQL has then written on in the same timeline,
    /// this returns the first record of that new WAL, as a replay would.
    pub fn record_at(&mut self, lsn: Lsn) -> Result<Option<Record>, S::Error> {
        let decoded = match self.decode(lsn) {
            Err(Invalid) => self.decode_overwrite(lsn),
            decoded => decoded,
        };
        match decoded {
            Ok(record) => Ok(Some(record)),
            Err(Invalid) => Ok(None),
            Err(ReadError::Source(error)) => Err(error),
        }
    }

    /// Whether the unreadable record at `lsn` may be valid, and only lacks its part after `end`. A
    /// damaged length looks the same, until the header of the next page contradicts it.
    pub fn may_continue(&mut self, lsn: Lsn, end: Lsn) -> bool {
        // The `+ 1` moves on even if `lsn` is itself the start of a page.
        let next_page = (lsn + 1).align_up(self.sizes.page_bytes);
        let has_next_header = end >= next_page + pg::SizeOfXLogShortPHD;
        (!has_next_header || self.is_length_confirmed(lsn, next_page))
            && self.extends_beyond(lsn, end)
    }

    /// Whether WAL that was flushed up to `end` has only the beginning of a record at `lsn`. This
    /// is stricter than [`Self::may_continue`]: PostgreSQL flushes and sends up to the end of a
    /// record or of a page, and the record's header must be plausible.
    pub fn is_incomplete(&mut self, lsn: Lsn, end: Lsn) -> bool {
        self.sizes.is_at_page_boundary(end)
            && self.may_continue(lsn, end)
            && matches!(self.has_damaged_header(lsn), Ok(false))
    }

    fn decode(&mut self, lsn: Lsn) -> Result<Record, ReadError<S::Error>> {
        let start = self.extent(lsn)?.start;
        let mut header = Vec::new();
        let body_start = self.read(lsn, SizeOfXLogRecord, |piece| header.extend(piece))?;
        let total_bytes = XLogRecord::xl_tot_len.read(&header).ok_or(Invalid)? as usize;
        let body_bytes = total_bytes.checked_sub(SizeOfXLogRecord).ok_or(Invalid)?;
        let kept_bytes = match XLogRecord::xl_rmid.read(&header) {
            Some(pg::RM_XACT_ID) => XACT_BODY_BYTES_MAX,
            _ => BODY_BYTES_MAX,
        };
        let mut body_prefix = Vec::new();
        let mut body_crc = 0;
        let end = self.read(body_start, body_bytes, |piece| {
            body_crc = crc32c::crc32c_append(body_crc, piece);
            body_prefix.extend(&piece[..piece.len().min(kept_bytes - body_prefix.len())]);
        })?;
        if !has_valid_crc(&header, body_crc) {
            return Err(Invalid);
        }
        // A segment from another server can have valid records at the same positions.
        let previous = Lsn(XLogRecord::xl_prev.read(&header).ok_or(Invalid)?);
        if self.last_read.is_some_and(|last| last.next == lsn && last.start != previous) {
            return Err(Invalid);
        }
        let kind = RecordKind::from_header(&header).ok_or(Invalid)?;
        let xid = XLogRecord::xl_xid.read(&header).ok_or(Invalid)?;
        let next = match kind {
            RecordKind::Switch => end.align_up(self.sizes.segment_bytes),
            _ => end.align_up(pg::MAXIMUM_ALIGNOF),
        };
        self.last_read = Some(LastRead { start, next });
        Ok(Record { kind, xid, next, body_prefix })
    }

    /// Reads the `XLOG_OVERWRITE_CONTRECORD` that stands in place of the rest of the record at
    /// `lsn`. It begins a page, and its data begins with the LSN of the abandoned record.
    fn decode_overwrite(&mut self, lsn: Lsn) -> Result<Record, ReadError<S::Error>> {
        let Extent { start, length } = self.extent(lsn)?;
        let mut page_start = (start + 1).align_up(self.sizes.page_bytes);
        let mut read_bytes = page_start - start;
        while read_bytes < length {
            let header_bytes = self.sizes.header_bytes(page_start);
            let page = self.source.page(page_start + header_bytes, page_start);
            let page = page.map_err(ReadError::Source)?.ok_or(Invalid)?;
            let flags = XLogPageHeaderData::xlp_info.read(page).ok_or(Invalid)?;
            let remaining = XLogPageHeaderData::xlp_rem_len.read(page).ok_or(Invalid)?;
            if flags & pg::XLP_FIRST_IS_OVERWRITE_CONTRECORD != 0 {
                let record = self.decode(page_start)?;
                let names_it = record.main_data().starts_with(&start.0.to_ne_bytes());
                return if names_it { Ok(record) } else { Err(Invalid) };
            } else if read_bytes + u64::from(remaining) != length {
                break;
            }
            read_bytes += self.sizes.page_bytes - header_bytes;
            page_start += self.sizes.page_bytes;
        }
        Err(Invalid)
    }

    /// Reads only `xl_tot_len`, the first field. The rest of the header can be on the next page.
    fn extent(&mut self, lsn: Lsn) -> Result<Extent, ReadError<S::Error>> {
        let field_bytes = size_of::<u32>();
        let mut length = None;
        let end =
            self.read(lsn, field_bytes, |piece| length = XLogRecord::xl_tot_len.read(piece))?;
        Ok(Extent { start: end - field_bytes as u64, length: length.ok_or(Invalid)?.into() })
    }

    /// Whether `xlp_rem_len` of the next page agrees with the length of the record at `lsn`.
    fn is_length_confirmed(&mut self, lsn: Lsn, next_page: Lsn) -> bool {
        let Ok(Extent { start, length }) = self.extent(lsn) else { return false };
        self.page_at(next_page)
            .and_then(|page| XLogPageHeaderData::xlp_rem_len.read(page))
            .is_some_and(|remaining| start + length == next_page + u64::from(remaining))
    }

    /// Whether the record at `lsn`, according to its length, ends after `end`, the end of a page.
    fn extends_beyond(&mut self, lsn: Lsn, end: Lsn) -> bool {
        // Counts the pages or segments that begin in `lsn..end`. Their headers take up LSNs, but
        // are not part of the record's length.
        let boundaries =
            |unit_bytes: u64| end.0.div_ceil(unit_bytes).saturating_sub(lsn.0.div_ceil(unit_bytes));
        let long_header_extra = pg::SizeOfXLogLongPHD - pg::SizeOfXLogShortPHD;
        let page_header_bytes = boundaries(self.sizes.page_bytes) * pg::SizeOfXLogShortPHD
            + boundaries(self.sizes.segment_bytes) * long_header_extra;
        self.extent(lsn).is_ok_and(|extent| lsn + page_header_bytes + extent.length > end)
    }

    /// Whether `xl_prev` does not lead to the preceding record, or the checksum would be right with
    /// another length that ends within the page.
    fn has_damaged_header(&mut self, lsn: Lsn) -> Result<bool, ReadError<S::Error>> {
        let start = self.extent(lsn)?.start;
        let bytes_in_page = self.sizes.page_bytes - start.offset_in(self.sizes.page_bytes);
        let mut rest_of_page = Vec::new();
        self.read(start, bytes_in_page as usize, |piece| rest_of_page.extend(piece))?;
        // A header that continues on the next page cannot be judged.
        let Some((header, body)) = rest_of_page.split_at_mut_checked(SizeOfXLogRecord) else {
            return Ok(false);
        };
        let previous = Lsn(XLogRecord::xl_prev.read(header).ok_or(Invalid)?);
        if previous >= lsn || self.decode(previous)?.next != lsn {
            return Ok(true);
        }
        let mut body_crc = 0;
        // Try each byte of the page as the last one of the record.
        for (last_byte, length) in body.iter().zip(SizeOfXLogRecord as u32 + 1..) {
            body_crc = crc32c::crc32c_append(body_crc, &[*last_byte]);
            XLogRecord::xl_tot_len.write(header, length);
            if has_valid_crc(header, body_crc) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Passes `length` bytes of WAL to `consume`, without the page headers. Returns their end.
    fn read(
        &mut self,
        mut lsn: Lsn,
        mut length: usize,
        mut consume: impl FnMut(&[u8]),
    ) -> Result<Lsn, ReadError<S::Error>> {
        while length > 0 {
            let page_start = self.page_start(lsn).ok_or(Invalid)?;
            lsn = lsn.max(page_start + self.sizes.header_bytes(page_start));
            let page = self.source.page(lsn, page_start).map_err(ReadError::Source)?;
            let offset = lsn.bytes_since(page_start) as usize;
            let rest = page.and_then(|page| page.get(offset..)).ok_or(Invalid)?;
            let piece = &rest[..rest.len().min(length)];
            consume(piece);
            lsn += piece.len() as u64;
            length -= piece.len();
        }
        Ok(lsn)
    }

    /// Returns `None` if the size of a page is unknown, and so is 0.
    fn page_start(&self, lsn: Lsn) -> Option<Lsn> {
        Some(lsn - lsn.0.checked_rem(self.sizes.page_bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE_BYTES: usize = 1024;
    const SIZES: WalSizes = WalSizes { segment_bytes: 4096, page_bytes: PAGE_BYTES as u64 };

    impl PageSource for Vec<u8> {
        type Error = ();

        fn page(&mut self, _: Lsn, page_start: Lsn) -> Result<Option<&[u8]>, ()> {
            Ok(self.chunks_exact(PAGE_BYTES).nth(page_start.0 as usize / PAGE_BYTES))
        }
    }

    /// Reads two pages that are empty apart from the length of a record at `lsn`.
    fn reader_with_length(lsn: u64, length: u32) -> RecordReader<Vec<u8>> {
        let mut wal = vec![0; 2 * PAGE_BYTES];
        XLogRecord::xl_tot_len.write(&mut wal[lsn.max(pg::SizeOfXLogLongPHD) as usize..], length);
        RecordReader::new(wal, SIZES)
    }

    #[test]
    fn the_next_page_tells_a_damaged_length_from_a_record_that_continues() {
        // The second page announces 5000 more bytes. The first holds 984 bytes of a record at 0
        // (after the long header of 40), or 8 of one at 1016. So 9000 is a damaged length.
        for (lsn, right_length) in [(0, 5984), (1016, 5008)] {
            let may_continue = |length, end| {
                let mut reader = reader_with_length(lsn, length);
                XLogPageHeaderData::xlp_rem_len.write(&mut reader.source[PAGE_BYTES..], 5000);
                reader.may_continue(Lsn(lsn), end)
            };
            assert!(may_continue(right_length, Lsn(2048)), "at {lsn}");
            assert!(!may_continue(9000, Lsn(2048)), "at {lsn}");
            assert!(may_continue(9000, Lsn(1024)), "at {lsn}");
        }
    }

    #[test]
    fn no_flipped_bit_makes_a_whole_record_an_incomplete_one() {
        let record = |length: u32, previous: u64| {
            let mut bytes = vec![7; length as usize];
            XLogRecord::xl_tot_len.write(&mut bytes, length);
            XLogRecord::xl_prev.write(&mut bytes, previous);
            let covered =
                [&bytes[SizeOfXLogRecord..], &bytes[..XLogRecord::xl_crc.offset]].concat();
            XLogRecord::xl_crc.write(&mut bytes, crc32c::crc32c(&covered));
            bytes
        };
        // After its header and a first record, the page has room for 104 bytes of the last record.
        let is_incomplete = |last: &[u8], end| {
            let page = [&[0; 40][..], &record(880, 0), &last[..104]].concat();
            RecordReader::new(page, SIZES).is_incomplete(Lsn(920), Lsn(end))
        };
        // A record of 105 bytes is cut, but only the end of the page (1024) is a plausible cut.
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
        // `room` is `end - lsn` without the page headers: 40 bytes at 0 and 4096, otherwise 24.
        for (lsn, end, room) in [(0, 1024, 984), (1016, 2048, 1008), (1000, 5120, 4008)] {
            for length in [room, room + 1] {
                let is_cut = reader_with_length(lsn, length).extends_beyond(Lsn(lsn), Lsn(end));
                assert_eq!(is_cut, length > room, "{length} bytes at {lsn}");
            }
        }
    }

    #[test]
    fn a_record_that_a_crash_has_cut_off_is_skipped() {
        // The record at 1016 has 8 bytes on the first page, and fills the second. The third page
        // begins with a record that names it.
        let next = |flags, overwritten_lsn: u64| {
            let mut reader = reader_with_length(1016, 5008);
            let second = &mut reader.source[PAGE_BYTES..];
            XLogPageHeaderData::xlp_rem_len.write(second, 5000);
            let mut third = vec![0; PAGE_BYTES];
            XLogPageHeaderData::xlp_info.write(&mut third, flags);
            let record = &mut third[24..66];
            XLogRecord::xl_tot_len.write(record, 42);
            record[24..26].copy_from_slice(&[pg::XLR_BLOCK_ID_DATA_SHORT, 16]);
            record[26..34].copy_from_slice(&overwritten_lsn.to_ne_bytes());
            let covered = [&record[24..], &record[..XLogRecord::xl_crc.offset]].concat();
            XLogRecord::xl_crc.write(record, crc32c::crc32c(&covered));
            reader.source.extend(third);
            reader.record_at(Lsn(1016)).unwrap().map(|it| it.next)
        };
        assert_eq!(next(pg::XLP_FIRST_IS_OVERWRITE_CONTRECORD, 1016), Some(Lsn(2120)));
        assert_eq!(next(pg::XLP_FIRST_IS_OVERWRITE_CONTRECORD, 1008), None);
        assert_eq!(next(0, 1016), None);
    }
}
