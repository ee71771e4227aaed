//! One simulated file: the content that processes see, the durable content, and the unsynced
//! changes.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use pgraft_random::Rng;

use crate::loss::{Loss, LossOutcome};

/// Size of a sector. A disk writes a sector completely or not at all.
pub(crate) const SECTOR_BYTES: usize = 512;

/// An unsynced change of a file.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Pending {
    Write { at: usize, bytes: Arc<[u8]> },
    Truncate { bytes: usize },
}

/// The content of a file. Cloning is cheap, because the data is copied only on the next write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileData {
    view: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
    pending: Vec<Pending>,
    /// Whether the creation of the file is durable in the directory.
    pub(crate) name_durable: bool,
}

/// How much of the unsynced changes of one file survives a power loss.
#[derive(Clone, Copy)]
enum Surviving {
    Nothing,
    Everything,
    Prefix(usize),
    Some,
}

fn write_at(image: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    // Append the new bytes instead of zeros: in unoptimised builds `resize` is a slow loop.
    let inside = image.len().saturating_sub(at).min(bytes.len());
    if image.len() < at {
        image.resize(at, 0);
    }
    image[at..at + inside].copy_from_slice(&bytes[..inside]);
    image.extend_from_slice(&bytes[inside..]);
}

fn apply(image: &mut Arc<Vec<u8>>, pending: &Pending) {
    let image = Arc::make_mut(image);
    match pending {
        Pending::Write { at, bytes } => write_at(image, *at, bytes),
        Pending::Truncate { bytes } => image.resize(*bytes, 0),
    }
}

/// Splits a write into the sectors that it touches. Returns ranges of its bytes.
fn sectors(at: usize, bytes: usize) -> impl Iterator<Item = std::ops::Range<usize>> {
    let mut from = 0;
    std::iter::from_fn(move || {
        (from < bytes).then(|| {
            // Sector boundaries depend on the position in the file, not in the write.
            let to = bytes.min(from + SECTOR_BYTES - (at + from) % SECTOR_BYTES);
            std::mem::replace(&mut from, to)..to
        })
    })
}

/// Applies only the sectors whose bit is set in `mask`.
fn apply_torn(image: &mut Arc<Vec<u8>>, pending: &Pending, mask: u64) {
    let Pending::Write { at, bytes } = pending else {
        return apply(image, pending);
    };
    for (place, range) in sectors(*at, bytes.len()).enumerate() {
        if mask >> (place % 64) & 1 == 1 {
            write_at(Arc::make_mut(image), at + range.start, &bytes[range]);
        }
    }
}

impl Hash for FileData {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let FileData { view, durable, pending, name_durable } = self;
        (view, pending, name_durable).hash(hasher);
        // Comparing is much faster than hashing the same bytes twice.
        if view != durable {
            durable.hash(hasher);
        }
    }
}

impl FileData {
    pub(crate) fn contents(&self) -> &[u8] {
        &self.view
    }

    pub(crate) fn pending(&self) -> &[Pending] {
        &self.pending
    }

    pub(crate) fn write(&mut self, at: usize, bytes: &[u8]) {
        write_at(Arc::make_mut(&mut self.view), at, bytes);
        self.pending.push(Pending::Write { at, bytes: bytes.into() });
    }

    pub(crate) fn truncate(&mut self, bytes: usize) {
        Arc::make_mut(&mut self.view).resize(bytes, 0);
        self.pending.push(Pending::Truncate { bytes });
    }

    pub(crate) fn sync(&mut self) {
        for pending in self.pending.drain(..) {
            apply(&mut self.durable, &pending);
        }
    }

    /// Simulates a failed fsync ("fsyncgate"): the kernel marks the pages as clean, so no later
    /// sync writes them, but readers still see them. A part of the data may be durable.
    pub(crate) fn sync_failed(&mut self, rng: &mut Rng) {
        let nothing_arrives = rng.coin();
        for pending in self.pending.drain(..) {
            if !nothing_arrives && rng.coin() {
                apply(&mut self.durable, &pending);
            }
        }
    }

    /// Simulates that the kernel drops clean pages. Data that a failed sync has lost is then no
    /// longer visible.
    pub(crate) fn drop_caches(&mut self) {
        self.view = Arc::clone(&self.durable);
        for pending in &self.pending {
            apply(&mut self.view, pending);
        }
    }

    /// Makes everything durable that a process sees.
    pub(crate) fn settle(&mut self) {
        self.durable = Arc::clone(&self.view);
        self.pending.clear();
        self.name_durable = true;
    }

    pub(crate) fn flip(&mut self, byte: usize, bit: u8) {
        Arc::make_mut(&mut self.view)[byte] ^= 1 << bit;
        if let Some(durable) = Arc::make_mut(&mut self.durable).get_mut(byte) {
            *durable ^= 1 << bit;
        }
    }

    /// Simulates a power loss. `outcome` decides for each unsynced change whether it survives.
    pub(crate) fn power_loss(
        &mut self,
        mut outcome: impl FnMut(usize) -> LossOutcome,
        loss: &mut Loss,
    ) {
        let pending = std::mem::take(&mut self.pending);
        let mut gap = false;
        for (place, write) in pending.iter().enumerate() {
            let outcome = outcome(place);
            match outcome {
                LossOutcome::Lost => {}
                LossOutcome::Kept => apply(&mut self.durable, write),
                LossOutcome::Torn(mask) => apply_torn(&mut self.durable, write, mask),
            }
            loss.count(outcome, gap);
            gap |= outcome == LossOutcome::Lost;
        }
        self.view = Arc::clone(&self.durable);
    }

    /// Like `power_loss`, but decides at random.
    pub(crate) fn random_power_loss(&mut self, rng: &mut Rng, loss: &mut Loss) {
        let surviving = match rng.index(5) {
            0 => Surviving::Nothing,
            1 => Surviving::Everything,
            2 => Surviving::Prefix(rng.index(self.pending.len() + 1)),
            _ => Surviving::Some,
        };
        let outcome = |place: usize| {
            let (keep, torn) = match surviving {
                Surviving::Nothing => (false, false),
                Surviving::Everything => (true, false),
                Surviving::Prefix(end) => (place < end, place + 1 == end && rng.coin()),
                Surviving::Some => (rng.coin(), rng.index(4) == 0),
            };
            match (keep, torn) {
                (false, _) => LossOutcome::Lost,
                (true, false) => LossOutcome::Kept,
                (true, true) => LossOutcome::Torn(rng.number()),
            }
        };
        self.power_loss(outcome, loss);
    }
}
