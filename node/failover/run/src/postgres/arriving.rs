//! Checks the records of a stream of WAL before the WAL receiver gets them. The receiver confirms
//! all that it has flushed, also behind a damaged record that its replay will never pass.

use pgraft_failover::Position;

use super::records::{CHECKSUM, HEADER, INFO, MANAGER, PAGE_HEADERS, REST_OF_RECORD, SWITCH};

/// The flags of a page: it continues a record, has a long header, or gives up the last record.
const CONTINUES: u16 = 1;
const IS_LONG: u16 = 2;
const OVERWRITES: u16 = 8;
const ALL_FLAGS: u16 = 15;

/// What the headers of the pages must say. No checksum covers them.
#[derive(Clone, Copy, Default)]
pub(crate) struct Pages {
    pub(crate) system: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) page_bytes: u64,
    /// The timeline of the stream, and where that timeline begins.
    pub(crate) begin: Position,
    /// The number of the format. If it is not known, that of the first page counts.
    pub(crate) magic: Option<[u8; 2]>,
}

impl Pages {
    fn fit(&mut self, page: &[u8], top: u64) -> bool {
        let number = |at| u64::from(u32::from_ne_bytes(word(page, at)));
        let (timeline, newest) = (number(4), self.begin.timeline.into());
        let long = || (u64::from_ne_bytes(word(page, 24)), number(32), number(36));
        *self.magic.get_or_insert(word(page, 0)) == word(page, 0)
            && (timeline == newest || (timeline < newest && top < self.begin.lsn))
            && u64::from_ne_bytes(word(page, 8)) == top
            && (page.len() as u64 == PAGE_HEADERS.1
                || long() == (self.system, self.segment_bytes, self.page_bytes))
    }
}

#[derive(Default)]
pub(crate) struct Arriving {
    pages: Pages,
    /// Where the present record begins. The bytes before it are not looked at.
    pub(crate) start: u64,
    /// The parts of its header and of the page's header that have arrived.
    header: Vec<u8>,
    page: Vec<u8>,
    /// The bytes of the record that are still to come, once its length is known.
    missing: Option<usize>,
    checksum: u32,
    /// Whether the stream has begun inside of the record.
    is_partial: bool,
}

fn word<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the header is complete")
}

impl Arriving {
    /// A record begins at `start`. With 0, the check begins with the first whole record.
    pub(crate) fn new(start: u64, pages: Pages) -> Arriving {
        Arriving { pages, start, is_partial: start == 0, ..Arriving::default() }
    }

    /// Whether a message can end here: PostgreSQL sends up to the end of a record or of a page.
    pub(crate) fn may_end_at(&self, lsn: u64) -> bool {
        self.missing.is_none() || lsn % self.pages.page_bytes <= PAGE_HEADERS.0
    }

    /// Takes the next bytes, which begin at `lsn`. Returns whether all is valid so far.
    pub(crate) fn take(&mut self, mut lsn: u64, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            let (offset, top) = (lsn % self.pages.page_bytes, lsn - lsn % self.pages.page_bytes);
            let is_first = top.is_multiple_of(self.pages.segment_bytes);
            let head = if is_first { PAGE_HEADERS.0 } else { PAGE_HEADERS.1 };
            let part = |most: u64| &bytes[..bytes.len().min(most as usize)];
            let taken = if lsn < self.start {
                Some(part(self.start - lsn).len())
            } else if offset < head {
                self.page.extend(part(head - offset));
                let is_valid = self.page.len() < head as usize || self.begin_page(top, is_first);
                is_valid.then_some(part(head - offset).len())
            } else {
                self.take_of_record(lsn, part(self.pages.page_bytes - offset))
            };
            let Some(count) = taken else { return false };
            (lsn, bytes) = (lsn + count as u64, &bytes[count..]);
        }
        true
    }

    fn begin_page(&mut self, top: u64, is_first: bool) -> bool {
        let page = std::mem::take(&mut self.page);
        let flags = u16::from_ne_bytes(word(&page, 2));
        let rest = u32::from_ne_bytes(word(&page, REST_OF_RECORD)) as usize;
        let rest = (flags & CONTINUES != 0).then_some(rest);
        if flags & OVERWRITES != 0 || (self.is_partial && self.missing.is_none()) {
            (self.missing, self.is_partial, self.checksum) = (rest, rest.is_some(), 0);
            self.header.clear();
        }
        self.pages.fit(&page, top)
            && (flags & !ALL_FLAGS, flags & IS_LONG != 0) == (0, is_first)
            && rest == self.missing
    }

    /// Returns how many bytes it has used; `None` if the record is damaged.
    fn take_of_record(&mut self, lsn: u64, bytes: &[u8]) -> Option<usize> {
        let in_header = !self.is_partial && self.header.len() < HEADER;
        let wanted = if in_header { HEADER - self.header.len() } else { self.missing? };
        let bytes = &bytes[..wanted.min(bytes.len())];
        if !in_header {
            self.checksum = crc32c::crc32c_append(self.checksum, bytes);
            self.missing = Some(wanted - bytes.len());
        } else {
            self.header.extend_from_slice(bytes);
            if let Some(length) = self.header.first_chunk().copied().map(u32::from_ne_bytes) {
                self.missing = Some((length as usize).checked_sub(HEADER)? + wanted - bytes.len());
            }
        }
        if self.missing == Some(0) {
            self.end_record(lsn + bytes.len() as u64)?;
        }
        Some(bytes.len())
    }

    fn end_record(&mut self, end: u64) -> Option<()> {
        let (header, mut unit) = (&self.header, 8);
        if !self.is_partial {
            let sum = crc32c::crc32c_append(self.checksum, &header[..CHECKSUM]);
            (sum.to_ne_bytes() == word(header, CHECKSUM)).then_some(())?;
            if (header[MANAGER], header[INFO] & 0xf0) == SWITCH {
                unit = self.pages.segment_bytes;
            }
        } else if end % self.pages.segment_bytes < PAGE_HEADERS.0 + HEADER as u64 {
            // This can be the end of a switch, so the rest of the segment is not checked.
            unit = self.pages.segment_bytes;
        }
        self.header.clear();
        self.is_partial &= unit != 8;
        (self.start, self.missing, self.checksum) = (end.next_multiple_of(unit), None, 0);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// WAL with records of these lengths, and the places of their bytes. 24 is a switch.
    fn wal(lengths: &[u32]) -> (Vec<u8>, Vec<usize>) {
        let (mut all, mut places) = (Vec::new(), Vec::new());
        for length in lengths {
            let mut record = vec![7; *length as usize];
            record[..4].copy_from_slice(&length.to_ne_bytes());
            (record[MANAGER], record[INFO]) = if *length == 24 { SWITCH } else { (1, 0) };
            let sum = crc32c::crc32c(&[&record[HEADER..], &record[..CHECKSUM]].concat());
            record[CHECKSUM..HEADER].copy_from_slice(&sum.to_ne_bytes());
            for (done, byte) in (0..).zip(record) {
                let (top, is_long) = (all.len(), all.len() % 512 == 0);
                if top % 128 == 0 {
                    let flags = u16::from(done > 0) + IS_LONG * u16::from(is_long);
                    all.extend([[0; 2], flags.to_ne_bytes(), [0; 2], [0; 2]].concat());
                    all.extend((top as u64).to_ne_bytes());
                    all.extend(u32::to_ne_bytes(length - done));
                    all.extend([0; 4]);
                    all.extend(
                        [0, 0, 512, 128].into_iter().flat_map(u32::to_ne_bytes).filter(|_| is_long),
                    );
                    places.extend(
                        [top..top + 2, top + 4..top + 16, top + 24..all.len()]
                            .into_iter()
                            .flatten(),
                    );
                }
                places.push(all.len());
                all.push(byte);
            }
            all.resize(all.len().next_multiple_of(if *length == 24 { 512 } else { 8 }), 0);
        }
        (all, places)
    }

    fn passes(wal: &[u8], from: usize, size: usize) -> bool {
        let pages = Pages { segment_bytes: 512, page_bytes: 128, ..Pages::default() };
        let mut check = Arriving::new(0, pages);
        let mut pieces = (from as u64..).step_by(size).zip(wal[from..].chunks(size));
        pieces.all(|(lsn, it)| check.take(lsn, it)) && check.may_end_at(wal.len() as u64)
    }

    #[test]
    fn good_wal_passes_from_each_segment_however_it_is_cut() {
        for first in 25..450 {
            let (wal, _) = wal(&[first, 24, 700, 30, 55]);
            for (from, size) in [(0, 1), (0, 13), (512, 100), (1024, 9999)] {
                assert!(passes(&wal, from, size), "{first} bytes, from {from} in pieces of {size}");
            }
        }
    }

    #[test]
    fn each_flipped_bit_of_a_record_or_a_page_header_is_found() {
        let (good, places) = wal(&[80, 30, 300, 24, 26, 30]);
        for (place, bit) in places.iter().flat_map(|it| (0..8).map(move |bit| (*it, bit))) {
            let mut wal = good.clone();
            wal[place] ^= 1 << bit;
            assert!(!passes(&wal, 0, 50), "bit {bit} at {place}");
        }
    }
}
