//! The headers of WAL pages. The first page of a segment has a long header, which also identifies
//! the database cluster. The functions return `None` if they get too few bytes.

use pgraft_failover::{Lsn, Timeline};

use crate::pg::{self, XLogLongPageHeaderData, XLogPageHeaderData};

/// How many bytes of a page [`address`] needs.
pub const ADDRESS_END: usize = XLogPageHeaderData::xlp_pageaddr.offset + size_of::<Lsn>();

/// The sizes into which a database cluster divides its WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalSizes {
    pub segment_bytes: u64,
    pub page_bytes: u64,
}

impl WalSizes {
    pub(crate) fn begins_segment(self, lsn: Lsn) -> bool {
        lsn.0.is_multiple_of(self.segment_bytes)
    }

    /// The length of the header of the page that begins at `page_start`.
    pub fn header_bytes(self, page_start: Lsn) -> u64 {
        if self.begins_segment(page_start) { pg::SizeOfXLogLongPHD } else { pg::SizeOfXLogShortPHD }
    }

    /// Whether `lsn` is the start of a page, or at most the length of a long header after it.
    pub(crate) fn is_at_page_boundary(self, lsn: Lsn) -> bool {
        lsn.offset_in(self.page_bytes) <= pg::SizeOfXLogLongPHD
    }
}

/// The version of the WAL format, which differs in each major version.
pub fn magic(page: &[u8]) -> Option<u16> {
    XLogPageHeaderData::xlp_magic.read(page)
}

/// The LSN for which the page was written. A recycled segment still has the pages of its old name.
pub fn address(page: &[u8]) -> Option<Lsn> {
    XLogPageHeaderData::xlp_pageaddr.read(page).map(Lsn)
}

/// The timeline on which the page was begun.
pub fn timeline(page: &[u8]) -> Option<Timeline> {
    XLogPageHeaderData::xlp_tli.read(page).map(Timeline)
}

pub fn system_identifier(first_page: &[u8]) -> Option<u64> {
    XLogLongPageHeaderData::xlp_sysid.read(first_page)
}

pub fn sizes(first_page: &[u8]) -> Option<WalSizes> {
    Some(WalSizes {
        segment_bytes: XLogLongPageHeaderData::xlp_seg_size.read(first_page)?.into(),
        page_bytes: XLogLongPageHeaderData::xlp_xlog_blcksz.read(first_page)?.into(),
    })
}
