//! Keeps the WAL that a standby has, when the primary sends it again.
//!
//! Each stream begins at the start of a segment, and the WAL receiver overwrites its file from
//! there. So one damaged record on the primary would replace the good one on every standby.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use pgraft_failover::Position;

use super::Gateway;
use crate::duties::replay::replayed;
use crate::files;
use crate::postgres::marks::{Marks, Name};
use crate::postgres::wire::{WAL_HEADER_BYTES, number_at};
use crate::scope::aside;

/// The type and the length of a message.
const FRAME_BYTES: usize = 5;

/// The part of a stream before the end of the replay.
pub(super) struct Overlap {
    file: PathBuf,
    /// The positions that the file has.
    own: Range<u64>,
    page_bytes: u64,
    /// The beginning of the present message, and how many of its bytes have passed.
    head: Vec<u8>,
    passed: usize,
    pub(super) is_over: bool,
}

impl Overlap {
    /// For a stream that is about to begin.
    pub(super) async fn of(server: &Gateway) -> Option<Overlap> {
        let instance = server.instance()?;
        let (end, (segment_bytes, page_bytes)) =
            (replayed(&instance.report(false).await.ok()?), instance.sizes());
        let start = Position { lsn: end.lsn - end.lsn % segment_bytes, ..end };
        let file = Marks::new(&server.options.pgdata, segment_bytes).file(Name::Segment(start));
        let (own, head) = (start.lsn..end.lsn, Vec::new());
        Some(Overlap { file, own, page_bytes, head, passed: 0, is_over: false })
    }

    /// The places in a piece with WAL that the standby has, each after its position.
    fn find(&mut self, piece: &[u8]) -> Vec<(u64, Range<usize>)> {
        const HEAD_BYTES: usize = FRAME_BYTES + WAL_HEADER_BYTES;
        let length = |head: &[u8]| match *head {
            [_, a, b, c, d, ..] => (u32::from_be_bytes([a, b, c, d]) as usize + 1).max(FRAME_BYTES),
            _ => FRAME_BYTES,
        };
        let (mut at, mut found) = (0, Vec::new());
        while at < piece.len() && !self.is_over {
            let mut count = (length(&self.head) - self.passed).min(piece.len() - at);
            if self.passed < HEAD_BYTES {
                count = count.min(HEAD_BYTES - self.passed);
                self.head.extend(&piece[at..at + count]);
            } else if let [b'd', _, _, _, _, b'w', rest @ ..] = &self.head[..] {
                let lsn = number_at(rest, 0).unwrap_or(0) + (self.passed - HEAD_BYTES) as u64;
                let left = usize::try_from(self.own.end.saturating_sub(lsn)).unwrap_or(count);
                found.extend(self.own.contains(&lsn).then(|| (lsn, at..at + count.min(left))));
                self.is_over = left <= count;
            }
            (at, self.passed) = (at + count, self.passed + count);
            if self.passed == length(&self.head) {
                (self.head, self.passed) = (Vec::new(), 0);
            }
        }
        found
    }

    /// The piece with the standby's own bytes, if they differ. Pages that its file does not have
    /// come from the primary.
    pub(super) async fn keep(&mut self, piece: &[u8]) -> Option<Vec<u8>> {
        let found = self.find(piece);
        let ((first, _), (last, place)) = (found.first()?, found.last()?);
        let (start, page) = (first - first % self.page_bytes, self.page_bytes as usize);
        let mut own = vec![0; ((last - start) as usize + place.len()).next_multiple_of(page)];
        let (path, offset) = (self.file.clone(), start - self.own.start);
        let read =
            move || files::open(&path).ok()??.read_exact_at(&mut own, offset).ok().map(|()| own);
        let (own, mut kept) = (aside(read).await?, None);
        for (lsn, place) in found {
            let from = (lsn - start) as usize;
            if own[from..from + place.len()] == piece[place.clone()] {
                continue;
            }
            for (from, to) in (from..).zip(place) {
                let top = from - from % page;
                if own[top + 8..top + 16] == (start + top as u64).to_ne_bytes() {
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
            let (file, head, mut passed) = (folder.path().join("wal"), Vec::new(), Vec::new());
            std::fs::write(&file, own).unwrap();
            let mut overlap =
                Overlap { file, own: 0..216, page_bytes: 64, head, passed: 0, is_over: false };
            for piece in stream(&[2; 256]).chunks(size) {
                passed.extend(overlap.keep(piece).await.unwrap_or(piece.to_vec()));
            }
            assert!(passed == expected && overlap.is_over, "pieces of {size} bytes");
        }
    }
}
