//! Protects a standby from damaged WAL of its primary. The gate, pgraft's replication proxy, passes
//! each piece of the replication stream through this module before the standby's WAL receiver gets
//! it. A piece can begin and end anywhere in a message.
//!
//! New records are validated. For WAL that the standby has already replayed, its own bytes replace
//! the primary's: a stream begins at the start of a segment, and the receiver overwrites its file
//! from there, so a damaged record would replace a good one.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use pgraft_failover::{Lsn, Position};
use pgraft_formats::page;
use pgraft_formats::stream::{ExpectedPages, StreamValidator};

use super::Gateway;
use crate::error::Result;
use crate::files;
use crate::hub::Hub;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::postgres::wire::{FRAME_BYTES, WAL_HEADER_BYTES, lsn_at};
use crate::replay::replayed;
use crate::scope::run_blocking;

/// The bytes that precede the WAL in a `CopyData` message with `XLogData`.
const HEAD_BYTES: usize = FRAME_BYTES + WAL_HEADER_BYTES;

/// A part of a piece with WAL that the standby has already replayed.
struct Overlap {
    lsn: Lsn,
    in_piece: Range<usize>,
}

/// The state of one replication stream.
#[derive(Default)]
pub(super) struct IncomingWal {
    /// The segment in which the standby's replay stood when the stream began.
    file: PathBuf,
    /// The part of that segment that was replayed.
    replayed: Range<Lsn>,
    page_bytes: u64,
    /// The first bytes of the current message, at most [`HEAD_BYTES`].
    head: Vec<u8>,
    /// How many bytes of the current message have passed.
    passed: usize,
    validator: StreamValidator,
    /// The start of a record that has arrived damaged.
    pub(super) damaged: Option<Lsn>,
}

impl IncomingWal {
    /// Prepares for a stream that the WAL receiver has asked to begin at `asked`. Also returns
    /// where it must begin instead, if it would continue a record whose stored part may be damaged.
    ///
    /// For example, the replay stands near the end of segment 5, at a record that continues in
    /// segment 6, and the receiver asks for segment 6. The record can be validated only as a whole,
    /// so its beginning is read from the standby's own file. If that part is missing or invalid, or
    /// the record has arrived damaged before, the stream must begin with segment 5.
    pub(super) async fn of(
        hub: &Hub,
        gateway: &Gateway,
        asked: Position,
    ) -> Result<(IncomingWal, Option<Lsn>)> {
        let instance = hub.running_instance()?;
        let pgdata = &hub.options.pgdata;
        let end = replayed(&instance.wal_report().await?);
        let sizes = instance.wal_sizes();
        let page_bytes = sizes.page_bytes;
        let system_identifier = hub.keeper().persistent_state().system_id;
        // An earlier stream may have stored the beginning of a record that then proved damaged.
        let was_refused = gateway.damaged_record.get() == Some(end.lsn);
        run_blocking(move || {
            let timelines = TimelineFiles::of(pgdata);
            let mut stored = timelines.reader(end.timeline, sizes)?;
            let expected = ExpectedPages {
                system_identifier,
                sizes,
                timeline: asked.timeline,
                timeline_start: timelines.fork(asked.timeline)?.map_or(Lsn::INVALID, |it| it.lsn),
                magic: stored.page_at(end.lsn.saturating_sub(1)).and_then(page::magic),
            };
            // The validator begins at `end`, the end of the replay. `is_valid` feeds it the stored
            // pages from there to the start of the stream. If they must be fetched again, it is
            // reset.
            let mut validator = StreamValidator::new(end.lsn, expected);
            // There are no such pages if the stream begins before the page of the replay.
            let mut page_starts = end.lsn.starts_until(asked.lsn, page_bytes);
            let is_valid = |start| {
                !was_refused
                    && stored.page_at(start).is_some_and(|page| validator.feed(start, page))
            };
            let must_fetch_again = end.lsn > Lsn::INVALID && !page_starts.all(is_valid);
            if must_fetch_again {
                validator = StreamValidator::new(end.lsn, expected);
            }
            let segment_start = end.lsn.align_down(sizes.segment_bytes);
            let incoming = IncomingWal {
                file: WalFolder::new(pgdata, sizes.segment_bytes).path(WalFile::Segment(end)),
                replayed: segment_start..end.lsn,
                page_bytes,
                validator,
                ..IncomingWal::default()
            };
            Ok((incoming, must_fetch_again.then_some(segment_start)))
        })
        .await
    }

    /// Sets `damaged` at the first invalid record. The validator gets no more bytes after that.
    /// PostgreSQL ends a message only at the end of a record or a page, so any other end is damage.
    fn validate(&mut self, lsn: Lsn, bytes: &[u8], ends_message: bool) {
        let is_valid = self.damaged.is_none()
            && self.validator.feed(lsn, bytes)
            && (!ends_message || self.validator.may_end_at(lsn + bytes.len() as u64));
        self.damaged = (!is_valid).then_some(self.validator.record_start());
    }

    /// The length of the current message, including its *frame*: the type byte and the four bytes
    /// of the length. Until the frame has arrived, this is the length of the frame alone.
    fn message_bytes(&self) -> usize {
        let Some([_kind, length @ ..]) = self.head.first_chunk::<FRAME_BYTES>() else {
            return FRAME_BYTES;
        };
        (1 + u32::from_be_bytes(*length) as usize).max(FRAME_BYTES)
    }

    /// Follows the messages in a piece, validates their WAL, and returns its replayed parts.
    fn scan(&mut self, piece: &[u8]) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        let mut at = 0;
        while at < piece.len() {
            let mut count = (self.message_bytes() - self.passed).min(piece.len() - at);
            // Each round takes either bytes of the head, or bytes after it. The latter are WAL if
            // the head has CopyData (`d`), four bytes of length, XLogData (`w`), and then the start
            // LSN.
            if self.passed < HEAD_BYTES {
                count = count.min(HEAD_BYTES - self.passed);
                self.head.extend(&piece[at..at + count]);
            } else if let [b'd', _, _, _, _, b'w', rest @ ..] = &self.head[..] {
                let lsn =
                    lsn_at(rest, 0).unwrap_or(Lsn::INVALID) + (self.passed - HEAD_BYTES) as u64;
                // This many bytes from `lsn` on have been replayed.
                let left = usize::try_from(self.replayed.end.bytes_since(lsn)).unwrap_or(count);
                if self.replayed.contains(&lsn) {
                    overlaps.push(Overlap { lsn, in_piece: at..at + count.min(left) });
                }
                let ends_message = self.passed + count == self.message_bytes();
                self.validate(lsn, &piece[at..at + count], ends_message);
            }
            at += count;
            self.passed += count;
            if self.passed == self.message_bytes() {
                self.head.clear();
                self.passed = 0;
            }
        }
        overlaps
    }

    /// Validates the next piece, which can set `damaged`. If its replayed WAL differs from the
    /// standby's, returns the piece with the standby's bytes. Pages that the standby's file does
    /// not have stay as the primary has sent them.
    pub(super) async fn validate_and_correct(&mut self, piece: &[u8]) -> Option<Vec<u8>> {
        let overlaps = self.scan(piece);
        let (first, last) = (overlaps.first()?, overlaps.last()?);
        let page_bytes = self.page_bytes as usize;
        // `own` gets the standby's whole pages from `start` on.
        let start = first.lsn.align_down(self.page_bytes);
        let length = (last.lsn - start) as usize + last.in_piece.len();
        let mut own = vec![0; length.next_multiple_of(page_bytes)];
        let path = self.file.clone();
        let offset = start - self.replayed.start;
        let read =
            move || files::open(&path).ok()??.read_exact_at(&mut own, offset).ok().map(|()| own);
        let own = run_blocking(read).await?;
        // Below, `from` is an index into `own`, and `to` is the index of the same byte in the
        // piece.
        let mut corrected = None;
        for Overlap { lsn, in_piece } in overlaps {
            let from = (lsn - start) as usize;
            if own[from..from + in_piece.len()] == piece[in_piece.clone()] {
                continue;
            }
            for (from, to) in (from..).zip(in_piece) {
                let page_offset = from - from % page_bytes;
                // A page with another address is left over in a recycled file, and is not this WAL.
                if page::address(&own[page_offset..]) == Some(start + page_offset as u64) {
                    corrected.get_or_insert_with(|| piece.to_vec())[to] = own[from];
                }
            }
        }
        let corrected = corrected.filter(|it| it != piece)?;
        let file = self.file.display();
        tracing::warn!("{file} differs from the primary's WAL, and is kept; check both disks");
        Some(corrected)
    }
}

#[cfg(test)]
mod tests {
    use pgraft_formats::pg::XLogPageHeaderData;

    use super::*;
    use crate::postgres::wire::message;

    /// Sends `wal` from LSN 0 in messages of 96 bytes, each followed by a keepalive and a CopyDone.
    fn stream(wal: &[u8]) -> Vec<u8> {
        let parts = wal.chunks(96).zip((0_u64..).step_by(96)).flat_map(|(part, lsn)| {
            let data = [&b"w"[..], &lsn.to_be_bytes(), &[0; 16], part].concat();
            [message(b'd', &data), message(b'd', &[b'k'; 18]), message(b'c', b"")]
        });
        parts.flatten().collect()
    }

    #[tokio::test]
    async fn own_pages_are_kept_up_to_the_end_of_the_replay_however_the_stream_is_cut() {
        let (folder, mut own) = (tempfile::tempdir().unwrap(), [1; 256]);
        // The standby has four pages of 64 bytes, filled with 1, and has replayed 216 bytes. The
        // primary sends only 2s. The second page gets no address, as if it were from a recycled
        // file.
        for page_offset in [0, 128, 192] {
            XLogPageHeaderData::xlp_pageaddr.write(&mut own[page_offset..], page_offset as u64);
        }
        let expected = stream(&[&own[..64], &[2; 64], &own[128..216], &[2; 40]].concat());
        for size in [1, 7, 30, 100, 1000] {
            let (file, mut passed) = (folder.path().join("wal"), Vec::new());
            std::fs::write(&file, own).unwrap();
            let mut incoming = IncomingWal {
                file,
                replayed: Lsn::INVALID..Lsn(216),
                // This turns the validation off, because these bytes are no records.
                damaged: Some(Lsn::INVALID),
                page_bytes: 64,
                ..IncomingWal::default()
            };
            for piece in stream(&[2; 256]).chunks(size) {
                passed.extend(incoming.validate_and_correct(piece).await.unwrap_or(piece.to_vec()));
            }
            assert_eq!(passed, expected, "pieces of {size} bytes");
        }
    }
}
