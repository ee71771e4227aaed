//! Keeps the primary's damaged WAL away from a standby. New records are checked.
//!
//! The standby keeps the older ones that it has. Each stream begins at the start of a segment, and
//! the WAL receiver overwrites its file from there, so one damaged record would replace a good one.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use pgraft_failover::{Lsn, Position};

use super::Gateway;
use crate::error::Result;
use crate::files;
use crate::hub::Hub;
use crate::postgres::arriving::{Pages, WalValidator};
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::postgres::wire::{WAL_HEADER_BYTES, lsn_at};
use crate::replay::replayed;
use crate::scope::run_blocking;

/// The type and the length of a message.
const FRAME_BYTES: usize = 5;

/// One stream of WAL.
#[derive(Default)]
pub(super) struct IncomingWal {
    file: PathBuf,
    /// The positions that the file has, up to the end of the replay.
    own: Range<Lsn>,
    page_bytes: u64,
    /// The beginning of the present message, and how many of its bytes have passed.
    head: Vec<u8>,
    passed: usize,
    records: WalValidator,
    /// The start of a record that has arrived damaged.
    pub(super) damaged: Option<Lsn>,
}

impl IncomingWal {
    /// For a stream that is about to begin. Also returns where it must begin instead, if it would
    /// continue a record whose stored part may be damaged.
    pub(super) async fn of(
        hub: &Hub,
        gateway: &Gateway,
        asked: Position,
    ) -> Result<(IncomingWal, Option<Lsn>)> {
        let (instance, pgdata) = (hub.running_instance()?, &hub.options.pgdata);
        let (end, (segment_bytes, page_bytes)) =
            (replayed(&instance.wal_report(false).await?), instance.wal_sizes());
        let (system, is_suspect) =
            (hub.keeper().persistent_state().system_id, gateway.refused.get() == Some(end.lsn));
        run_blocking(move || {
            let timelines = TimelineFiles::of(pgdata);
            let mut stored = timelines.reader(end.timeline, (segment_bytes, page_bytes))?;
            let begin = Position {
                lsn: timelines.fork(asked.timeline)?.map_or(Lsn::INVALID, |it| it.lsn),
                ..asked
            };
            let magic =
                stored.page_at(end.lsn.saturating_sub(1)).and_then(|it| it.first_chunk().copied());
            let new = || {
                WalValidator::new(
                    end.lsn,
                    Pages { system, segment_bytes, page_bytes, begin, magic },
                )
            };
            let (mut records, start) = (new(), end.lsn.align_down(segment_bytes));
            let mut tops = end.lsn.starts_until(asked.lsn, page_bytes);
            let mut is_good =
                |top| !is_suspect && stored.page_at(top).is_some_and(|it| records.take(top, it));
            let instead = (end.lsn > Lsn::INVALID && !tops.all(&mut is_good)).then_some(start);
            let records = if instead.is_some() { new() } else { records };
            let file = WalFolder::new(pgdata, segment_bytes).path(WalFile::Segment(end));
            Ok((
                IncomingWal {
                    file,
                    own: start..end.lsn,
                    page_bytes,
                    records,
                    ..IncomingWal::default()
                },
                instead,
            ))
        })
        .await
    }

    fn check(&mut self, lsn: Lsn, bytes: &[u8], ends_message: bool) {
        let is_valid = self.damaged.is_none()
            && self.records.take(lsn, bytes)
            && (!ends_message || self.records.may_end_at(lsn + bytes.len() as u64));
        self.damaged = (!is_valid).then_some(self.records.start);
    }

    /// Checks a piece. Returns its places with WAL that the standby has, each after its position.
    fn find(&mut self, piece: &[u8]) -> Vec<(Lsn, Range<usize>)> {
        const HEAD_BYTES: usize = FRAME_BYTES + WAL_HEADER_BYTES;
        let length = |head: &[u8]| match *head {
            [_, a, b, c, d, ..] => (u32::from_be_bytes([a, b, c, d]) as usize + 1).max(FRAME_BYTES),
            _ => FRAME_BYTES,
        };
        let (mut at, mut found) = (0, Vec::new());
        while at < piece.len() {
            let mut count = (length(&self.head) - self.passed).min(piece.len() - at);
            if self.passed < HEAD_BYTES {
                count = count.min(HEAD_BYTES - self.passed);
                self.head.extend(&piece[at..at + count]);
            } else if let [b'd', _, _, _, _, b'w', rest @ ..] = &self.head[..] {
                let lsn =
                    lsn_at(rest, 0).unwrap_or(Lsn::INVALID) + (self.passed - HEAD_BYTES) as u64;
                let left = usize::try_from(self.own.end.bytes_since(lsn)).unwrap_or(count);
                found.extend(self.own.contains(&lsn).then(|| (lsn, at..at + count.min(left))));
                self.check(lsn, &piece[at..at + count], self.passed + count == length(&self.head));
            }
            (at, self.passed) = (at + count, self.passed + count);
            if self.passed == length(&self.head) {
                self.head.clear();
                self.passed = 0;
            }
        }
        found
    }

    /// The piece with the standby's own bytes, if they differ. Pages that its file does not have
    /// come from the primary.
    pub(super) async fn keep(&mut self, piece: &[u8]) -> Option<Vec<u8>> {
        let found = self.find(piece);
        let ((first, _), (last, place)) = (found.first()?, found.last()?);
        let (start, page) = (first.align_down(self.page_bytes), self.page_bytes as usize);
        let mut own = vec![0; ((*last - start) as usize + place.len()).next_multiple_of(page)];
        let (path, offset) = (self.file.clone(), start - self.own.start);
        let read =
            move || files::open(&path).ok()??.read_exact_at(&mut own, offset).ok().map(|()| own);
        let (own, mut kept) = (run_blocking(read).await?, None);
        for (lsn, place) in found {
            let from = (lsn - start) as usize;
            if own[from..from + place.len()] == piece[place.clone()] {
                continue;
            }
            for (from, to) in (from..).zip(place) {
                let top = from - from % page;
                if own[top + 8..top + 16] == (start + top as u64).0.to_ne_bytes() {
                    kept.get_or_insert_with(|| piece.to_vec())[to] = own[from];
                }
            }
        }
        let kept = kept.filter(|it| it != piece)?;
        let file = self.file.display();
        tracing::warn!("{file} differs from the primary's WAL, and is kept; check both disks");
        Some(kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::wire::message;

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
        // The second page is from a recycled file.
        for top in [0, 128, 192] {
            own[top + 8..top + 16].copy_from_slice(&(top as u64).to_ne_bytes());
        }
        let expected = stream(&[&own[..64], &[2; 64], &own[128..216], &[2; 40]].concat());
        for size in [1, 7, 30, 100, 1000] {
            let (file, mut passed) = (folder.path().join("wal"), Vec::new());
            std::fs::write(&file, own).unwrap();
            let mut inflow = IncomingWal {
                file,
                own: Lsn::INVALID..Lsn(216),
                damaged: Some(Lsn::INVALID),
                page_bytes: 64,
                ..IncomingWal::default()
            };
            for piece in stream(&[2; 256]).chunks(size) {
                passed.extend(inflow.keep(piece).await.unwrap_or(piece.to_vec()));
            }
            assert_eq!(passed, expected, "pieces of {size} bytes");
        }
    }
}
