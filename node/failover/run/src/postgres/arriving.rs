//! Adapts [`StreamValidator`], which checks streamed WAL, to the types of the gate.

use pgraft_failover::{Lsn, Position};
use pgraft_formats::page::WalSizes;
use pgraft_formats::stream::{ExpectedPages, StreamValidator};

/// See [`ExpectedPages`].
pub(crate) struct Pages {
    pub(crate) system: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) page_bytes: u64,
    pub(crate) begin: Position,
    pub(crate) magic: Option<[u8; 2]>,
}

#[derive(Default)]
pub(crate) struct WalValidator {
    validator: StreamValidator,
    /// Where the present record begins.
    pub(crate) start: Lsn,
}

impl WalValidator {
    pub(crate) fn new(start: Lsn, pages: Pages) -> WalValidator {
        let expected = ExpectedPages {
            system_identifier: pages.system,
            sizes: WalSizes { segment_bytes: pages.segment_bytes, page_bytes: pages.page_bytes },
            timeline: pages.begin.timeline,
            timeline_start: pages.begin.lsn,
            magic: pages.magic.map(u16::from_ne_bytes),
        };
        WalValidator { validator: StreamValidator::new(start, expected), start }
    }

    pub(crate) fn may_end_at(&self, lsn: Lsn) -> bool {
        self.validator.may_end_at(lsn)
    }

    pub(crate) fn take(&mut self, lsn: Lsn, bytes: &[u8]) -> bool {
        let is_valid = self.validator.feed(lsn, bytes);
        self.start = self.validator.record_start();
        is_valid
    }
}
