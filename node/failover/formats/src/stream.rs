//! Validates streamed WAL before a standby's WAL receiver gets it. The receiver checks nothing: it
//! confirms all that it has flushed, also behind a damaged record that the replay will never pass.
//!
//! The WAL arrives in pieces of any size. The validator checks each page header and each record's
//! checksum, and buffers only the headers.

use pgraft_failover::{Lsn, Timeline};

use crate::page::{self, WalSizes};
use crate::pg::{self, SizeOfXLogRecord, XLogPageHeaderData, XLogRecord};
use crate::record::{RecordKind, has_valid_crc};

/// The values that the page headers must have. No checksum covers them.
#[derive(Clone, Copy, Default)]
pub struct ExpectedPages {
    pub system_identifier: u64,
    pub sizes: WalSizes,
    pub timeline: Timeline,
    /// Pages that begin before this LSN may belong to an earlier timeline.
    pub timeline_start: Lsn,
    /// `xlp_magic`. If it is not known, the first page sets it.
    pub magic: Option<u16>,
}

impl ExpectedPages {
    /// Whether a page header has the expected values. Remembers the first magic number.
    fn accept(&mut self, header: &[u8], page_start: Lsn) -> bool {
        self.magic = self.magic.or(page::magic(header));
        let has_right_timeline = page::timeline(header).is_some_and(|timeline| {
            timeline == self.timeline
                || (timeline < self.timeline && page_start < self.timeline_start)
        });
        let has_right_long_header = page::system_identifier(header) == Some(self.system_identifier)
            && page::sizes(header) == Some(self.sizes);
        self.magic == page::magic(header)
            && has_right_timeline
            && page::address(header) == Some(page_start)
            && (!self.sizes.begins_segment(page_start) || has_right_long_header)
    }
}

#[derive(Default)]
pub struct StreamValidator {
    expected: ExpectedPages,
    /// Where the current record begins. Bytes before it are skipped.
    record_start: Lsn,
    /// The parts of these two headers that have arrived so far.
    record_header: Vec<u8>,
    page_header: Vec<u8>,
    /// The bytes of the current record that are still to come, once its length is known.
    remaining_bytes: Option<usize>,
    body_crc: u32,
    /// Whether the stream began inside the current record, which therefore cannot be checked.
    began_inside_record: bool,
}

impl StreamValidator {
    /// With [`Lsn::INVALID`] as `record_start`, the check begins at the first whole record.
    pub fn new(record_start: Lsn, expected: ExpectedPages) -> StreamValidator {
        let began_inside_record = record_start == Lsn::INVALID;
        StreamValidator { expected, record_start, began_inside_record, ..Default::default() }
    }

    /// The start of the first record that has not passed the check.
    pub fn record_start(&self) -> Lsn {
        self.record_start
    }

    /// Whether a message can end here: PostgreSQL sends up to the end of a record or of a page.
    pub fn may_end_at(&self, lsn: Lsn) -> bool {
        self.remaining_bytes.is_none() || self.expected.sizes.is_at_page_boundary(lsn)
    }

    /// Takes the next bytes, which begin at `lsn`. Returns whether the WAL is valid so far.
    pub fn feed(&mut self, mut lsn: Lsn, mut bytes: &[u8]) -> bool {
        let sizes = self.expected.sizes;
        while !bytes.is_empty() {
            let page_start = lsn.align_down(sizes.page_bytes);
            let header_bytes = sizes.header_bytes(page_start);
            let up_to = |end: Lsn| &bytes[..bytes.len().min(end.bytes_since(lsn) as usize)];
            // The next bytes are padding before a record, a page header, or part of a record.
            // `None` means that they are damaged.
            let consumed = if lsn < self.record_start {
                Some(up_to(self.record_start).len())
            } else if lsn < page_start + header_bytes {
                let piece = up_to(page_start + header_bytes);
                self.page_header.extend(piece);
                let is_complete = self.page_header.len() >= header_bytes as usize;
                let is_valid = if is_complete { self.begin_page(page_start) } else { true };
                is_valid.then_some(piece.len())
            } else {
                self.feed_record(lsn, up_to(page_start + sizes.page_bytes))
            };
            let Some(consumed) = consumed else { return false };
            lsn += consumed as u64;
            bytes = &bytes[consumed..];
        }
        true
    }

    /// Returns whether the page header that has just been completed is valid.
    fn begin_page(&mut self, page_start: Lsn) -> bool {
        let header = std::mem::take(&mut self.page_header);
        let flags = XLogPageHeaderData::xlp_info.read(&header).expect("the header is complete");
        let has_flag = |flag: u16| flags & flag != 0;
        // What the page says is left of a record that began on an earlier page.
        let continued_bytes = if has_flag(pg::XLP_FIRST_IS_CONTRECORD) {
            XLogPageHeaderData::xlp_rem_len.read(&header).map(|bytes| bytes as usize)
        } else {
            None
        };
        // After a crash, PostgreSQL abandons a record whose end it had not written.
        let abandons_record = has_flag(pg::XLP_FIRST_IS_OVERWRITE_CONTRECORD);
        let is_first_checked_page = self.began_inside_record && self.remaining_bytes.is_none();
        if abandons_record || is_first_checked_page {
            // There is no earlier length to compare with, so the page header is believed.
            self.remaining_bytes = continued_bytes;
            self.began_inside_record = continued_bytes.is_some();
            self.body_crc = 0;
            self.record_header.clear();
        }
        self.expected.accept(&header, page_start)
            && flags & !pg::XLP_ALL_FLAGS == 0
            && has_flag(pg::XLP_LONG_HEADER) == self.expected.sizes.begins_segment(page_start)
            && continued_bytes == self.remaining_bytes
    }

    /// Returns how many of the bytes it has consumed, or `None` if the record is damaged.
    fn feed_record(&mut self, lsn: Lsn, bytes: &[u8]) -> Option<usize> {
        let missing_in_header = SizeOfXLogRecord - self.record_header.len();
        let is_in_header = !self.began_inside_record && missing_in_header > 0;
        let wanted = if is_in_header { missing_in_header } else { self.remaining_bytes? };
        let bytes = &bytes[..wanted.min(bytes.len())];
        if is_in_header {
            self.record_header.extend_from_slice(bytes);
            if let Some(length) = XLogRecord::xl_tot_len.read(&self.record_header) {
                let body_bytes = (length as usize).checked_sub(SizeOfXLogRecord)?;
                self.remaining_bytes = Some(body_bytes + wanted - bytes.len());
            }
        } else {
            self.body_crc = crc32c::crc32c_append(self.body_crc, bytes);
            self.remaining_bytes = Some(wanted - bytes.len());
        }
        let is_complete = self.remaining_bytes == Some(0);
        let is_valid = if is_complete { self.end_record(lsn + bytes.len() as u64) } else { true };
        is_valid.then_some(bytes.len())
    }

    /// Moves on to the next record. Returns false instead if the checksum is wrong.
    fn end_record(&mut self, end: Lsn) -> bool {
        let segment_bytes = self.expected.sizes.segment_bytes;
        let skips_segment = if self.began_inside_record {
            // So few bytes can be the end of an XLOG_SWITCH, after which a segment has no records.
            end.offset_in(segment_bytes) < pg::SizeOfXLogLongPHD + SizeOfXLogRecord as u64
        } else if has_valid_crc(&self.record_header, self.body_crc) {
            RecordKind::from_header(&self.record_header) == Some(RecordKind::Switch)
        } else {
            return false;
        };
        self.record_start =
            end.align_up(if skips_segment { segment_bytes } else { pg::MAXIMUM_ALIGNOF });
        // If the switch was only a guess, the next segment can begin inside a record again.
        self.began_inside_record &= skips_segment;
        self.record_header.clear();
        self.remaining_bytes = None;
        self.body_crc = 0;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg::XLogLongPageHeaderData;

    const SIZES: WalSizes = WalSizes { segment_bytes: 512, page_bytes: 128 };
    /// The length of an XLOG_SWITCH, which has no body.
    const SWITCH: u32 = SizeOfXLogRecord as u32;

    fn record(length: u32) -> Vec<u8> {
        let mut bytes = vec![7; length as usize];
        XLogRecord::xl_tot_len.write(&mut bytes, length);
        if length == SWITCH {
            XLogRecord::xl_rmid.write(&mut bytes, pg::RM_XLOG_ID);
            XLogRecord::xl_info.write(&mut bytes, pg::XLOG_SWITCH);
        }
        let covered = [&bytes[SizeOfXLogRecord..], &bytes[..XLogRecord::xl_crc.offset]].concat();
        XLogRecord::xl_crc.write(&mut bytes, crc32c::crc32c(&covered));
        bytes
    }

    fn page_header(start: Lsn, continued_bytes: Option<u32>) -> Vec<u8> {
        let mut header = vec![0; SIZES.header_bytes(start) as usize];
        let mut flags = continued_bytes.map_or(0, |_| pg::XLP_FIRST_IS_CONTRECORD);
        if SIZES.begins_segment(start) {
            flags |= pg::XLP_LONG_HEADER;
            XLogLongPageHeaderData::xlp_seg_size.write(&mut header, SIZES.segment_bytes as u32);
            XLogLongPageHeaderData::xlp_xlog_blcksz.write(&mut header, SIZES.page_bytes as u32);
        }
        XLogPageHeaderData::xlp_info.write(&mut header, flags);
        XLogPageHeaderData::xlp_pageaddr.write(&mut header, start.0);
        XLogPageHeaderData::xlp_rem_len.write(&mut header, continued_bytes.unwrap_or(0));
        header
    }

    /// WAL with records of these lengths, and the offsets of the bytes in which every bit matters.
    fn wal(lengths: &[u32]) -> (Vec<u8>, Vec<usize>) {
        use XLogPageHeaderData::{xlp_info, xlp_rem_len, xlp_tli};
        let mut wal = Vec::new();
        let mut checked = Vec::new();
        for &length in lengths {
            for (written, byte) in (0..).zip(record(length)) {
                let at = wal.len();
                if at.is_multiple_of(SIZES.page_bytes as usize) {
                    let continued_bytes = (written > 0).then_some(length - written);
                    wal.extend(page_header(Lsn(at as u64), continued_bytes));
                    // The magic number; the timeline and the address; the rest of a long header.
                    checked.extend(at..at + xlp_info.offset);
                    checked.extend(at + xlp_tli.offset..at + xlp_rem_len.offset);
                    checked.extend(at + pg::SizeOfXLogShortPHD as usize..wal.len());
                }
                checked.push(wal.len());
                wal.push(byte);
            }
            let unit = if length == SWITCH { SIZES.segment_bytes } else { pg::MAXIMUM_ALIGNOF };
            wal.resize(wal.len().next_multiple_of(unit as usize), 0);
        }
        (wal, checked)
    }

    fn passes(wal: &[u8], from: usize, piece_bytes: usize) -> bool {
        let expected = ExpectedPages { sizes: SIZES, ..ExpectedPages::default() };
        let mut validator = StreamValidator::new(Lsn::INVALID, expected);
        let mut pieces = (from as u64..).step_by(piece_bytes).zip(wal[from..].chunks(piece_bytes));
        pieces.all(|(lsn, piece)| validator.feed(Lsn(lsn), piece))
            && validator.may_end_at(Lsn(wal.len() as u64))
    }

    #[test]
    fn good_wal_passes_from_each_segment_however_it_is_cut() {
        // The first record's length moves the switch across the boundaries of pages and of the
        // segment. The record of 700 bytes makes a later segment begin inside a record.
        for first in 25..450 {
            let (wal, _) = wal(&[first, SWITCH, 700, 30, 55]);
            for (from, size) in [(0, 1), (0, 13), (512, 100), (1024, 9999)] {
                assert!(passes(&wal, from, size), "{first} bytes, from {from} in pieces of {size}");
            }
        }
    }

    #[test]
    fn each_flipped_bit_of_a_record_or_a_page_header_is_found() {
        let (good, checked) = wal(&[80, 30, 300, SWITCH, 26, 30]);
        for offset in checked {
            for bit in 0..8 {
                let mut wal = good.clone();
                wal[offset] ^= 1 << bit;
                assert!(!passes(&wal, 0, 50), "bit {bit} at {offset}");
            }
        }
    }
}
