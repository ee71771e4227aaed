//! The state of all network links: which are cut, how slow they are, and how many frames are lost
//! or damaged. The connections ask it about each frame.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pgraft_watch as watch;

use crate::journal::Journal;
use crate::seed::{Rng, Seed};
use crate::sim::points::Points;

/// Shares of frames with a certain fault, per mille.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Noise {
    /// Lost frames.
    pub(super) lose: u64,
    /// Frames that are sent twice.
    pub(super) duplicate: u64,
    /// Frames that are sent after the next one.
    pub(super) reorder: u64,
    /// Frames with a flipped bit.
    pub(super) corrupt: u64,
}

/// The effect of network faults on one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// It arrives `late_ms` later than the normal latency.
    Arrives { late_ms: u64 },
    /// It never arrives.
    Lost,
    /// It arrives twice.
    Twice,
    /// It is sent after the next frame.
    HeldBack,
    /// This bit, counted from the start of the frame, is flipped.
    Damaged { bit: u64 },
}

/// The state of all links in a run.
pub(super) struct Links {
    inner: Mutex<Inner>,
    /// Changes whenever links are cut or healed.
    changes: watch::Sender<u64>,
    pub(super) points: Points,
    journal: Journal,
}

struct Inner {
    /// The cut links of each fault, with the number of the fault. A link is a pair of sender and
    /// receiver.
    cuts: Vec<(u64, BTreeSet<(u64, u64)>)>,
    noise: Noise,
    delay_ms_max: u64,
    slow: Vec<(u64, u64, u64)>,
    rng: Rng,
}

impl Links {
    /// A network without faults.
    pub(super) fn new(seed: Seed, journal: Journal) -> Links {
        let inner = Inner {
            cuts: Vec::new(),
            noise: Noise::default(),
            delay_ms_max: 0,
            slow: Vec::new(),
            rng: seed.stream("weather"),
        };
        Links {
            inner: Mutex::new(inner),
            changes: watch::channel(0).0,
            points: Points::default(),
            journal,
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Cuts links. [`Links::heal`] ends the cut with the same `number`.
    pub(super) fn cut(&self, number: u64, links: impl IntoIterator<Item = (u64, u64)>) {
        self.inner().cuts.push((number, links.into_iter().collect()));
        self.changes.send_modify(|change| *change += 1);
    }

    /// Ends a cut.
    pub(super) fn heal(&self, number: u64) {
        self.inner().cuts.retain(|(cut, _)| *cut != number);
        self.changes.send_modify(|change| *change += 1);
    }

    /// Whether the link from one node to the other is cut. Only a sender asks this.
    pub(super) fn is_cut(&self, from: u64, to: u64) -> bool {
        let inner = self.inner();
        let cut = inner.cuts.iter().find(|(_, links)| links.contains(&(from, to)));
        let Some((_, links)) = cut else { return false };
        let is_mutual = links.contains(&(to, from));
        self.journal.mark(if is_mutual { "links_cut" } else { "links_cut_one_way" });
        true
    }

    /// A channel that changes whenever links are cut or healed.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Sets the shares of lost and damaged frames on all links.
    pub(super) fn set_noise(&self, noise: Noise) {
        self.inner().noise = noise;
    }

    /// Sets the maximum additional latency on all links, in milliseconds.
    pub(super) fn set_delay(&self, ms_max: u64) {
        self.inner().delay_ms_max = ms_max;
    }

    /// Sets the additional latency of one link, in milliseconds.
    pub(super) fn set_slow(&self, from: u64, to: u64, ms: u64) {
        let mut inner = self.inner();
        inner.slow.retain(|(slow_from, slow_to, _)| (*slow_from, *slow_to) != (from, to));
        if ms > 0 {
            inner.slow.push((from, to, ms));
        }
    }

    /// Draws the effect of network faults on the next frame of a link. `bytes` is its length.
    pub(super) fn delivery(&self, from: u64, to: u64, bytes: usize) -> Delivery {
        let mut inner = self.inner();
        let Noise { lose, duplicate, reorder, corrupt } = inner.noise;
        if lose + duplicate + reorder + corrupt > 0 {
            let draw = inner.rng.below(1000);
            if draw < lose + duplicate + reorder + corrupt {
                self.journal.mark("frames_spoilt");
            }
            if draw < lose {
                return Delivery::Lost;
            } else if draw < lose + duplicate {
                return Delivery::Twice;
            } else if draw < lose + duplicate + reorder {
                return Delivery::HeldBack;
            } else if draw < lose + duplicate + reorder + corrupt {
                let bit = inner.rng.below(bytes as u64 * 8);
                return Delivery::Damaged { bit };
            }
        }
        let slow = inner.slow.iter().find(|(a, b, _)| (*a, *b) == (from, to));
        let mut late_ms = slow.map_or(0, |(_, _, ms)| *ms);
        if inner.delay_ms_max > 0 {
            let max = inner.delay_ms_max;
            late_ms += inner.rng.below(max + 1);
        }
        if late_ms > 0 {
            self.journal.mark("frames_delayed");
        }
        Delivery::Arrives { late_ms }
    }
}
