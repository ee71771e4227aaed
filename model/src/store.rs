//! Compares the real SQLite store with a short specification, after every power loss, failed call
//! and full disk within the bounds.
//!
//! The model runs the shipped types `LogStore`, `StateStore`, `Checkpointer`, `SnapshotSink` and
//! `SnapshotSource` on `pgraft-sim-disk`, including SQLite's own recovery. A state of the model
//! consists of a disk image, the steps of the current process since its start, and the
//! specification. To continue from a state, the model starts a process on that image and repeats
//! these steps. No part of the store itself is modelled.
//!
//! Simplifications and bounds:
//! - A power loss is tried before each sync and at the end of an operation, with subsets of the
//!   un-synced writes. A power loss at any call in between leaves one of the same disks.
//! - If there are up to six un-synced writes, every subset of them is tried. If there are more, the
//!   subsets are taken from one file, and the writes to other files are all kept or all lost. Of
//!   more than five writes to one file, only these subsets are tried: every prefix, every single
//!   write, and all writes but one. A torn write keeps its first eight sectors, its next eight, or
//!   every other one.
//! - After a power loss and a successful start, all writes of the start count as synced, because
//!   the computer keeps running for a while. The model `store-starts` tries a power loss before
//!   that.
//! - If a process was killed or a call failed, the next start does not sync the earlier writes, so
//!   a later power loss can still lose them.
//! - The disk is full for one write. Then there is space again, and the operation is repeated.
//! - Entries are small and few, so the log never needs a checkpoint of its WAL; the tests of the
//!   store cover such checkpoints. No readers or snapshot sources are open.
//! - SQLite's random numbers are seeded before each run, so only one salt is tried for each WAL.
//!
//! The bound `size` is ignored. The log has at most five entries, and terms go up to three.
//! Tests also follow one long path beyond these bounds, with each fault at each of its calls.

mod actions;
mod model;
mod node;
mod power_loss;
mod properties;
mod run;
mod spec;
mod state;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;

use crate::bounds::Bounds;
use crate::report::{Expected, Report};
use crate::search::{self, ListedModel};
use node::PlantedBug;
use properties::AGREES;
use state::{Faults, StoreModel};

/// Number of actions at the end of a path of `store-errors`: failure, start, power loss, start. All
/// actions before them succeed.
const ERRORS_DEPTH: usize = 4;

fn stores(faults: Faults, bug: PlantedBug, bounds: &Bounds) -> StoreModel {
    let depth = bounds.depth.unwrap_or(ERRORS_DEPTH);
    let faults = match faults {
        Faults::Errors { .. } => {
            Faults::Errors { successful_steps: depth.saturating_sub(ERRORS_DEPTH) }
        }
        other => other,
    };
    StoreModel { faults, bug, entries_max: 5, term_max: 3, path: &[] }
}

macro_rules! model {
    ($name:literal, $about:literal, $bounds:expr, $faults:expr, $bug:expr) => {
        ListedModel {
            name: $name,
            about: $about,
            default_bounds: $bounds,
            expected: match $bug {
                PlantedBug::None => Expected::Holds,
                _ => Expected::Refuted(AGREES),
            },
            check: |bounds: &Bounds| -> Report {
                search::run($name, stores($faults, $bug, bounds), bounds)
            },
            explore: |bounds: &Bounds, address: SocketAddr| {
                search::explore(stores($faults, $bug, bounds), bounds, address);
            },
        }
    };
}

/// The models of the store.
pub fn models() -> Vec<ListedModel> {
    let depth = |depth| Bounds::to_depth(1, depth);
    let mut models = vec![
        model!(
            "store",
            "a power loss in any operation, with every subset of un-synced writes",
            depth(3),
            Faults::Power { prefixes_only: false },
            PlantedBug::None
        ),
        model!(
            "store-starts",
            "a power loss in any operation, and another one in the start after it",
            depth(3),
            Faults::Starts,
            PlantedBug::None
        ),
        model!(
            "store-errors",
            "failed writes and syncs, full disks and killed processes, then a power loss",
            depth(ERRORS_DEPTH),
            Faults::Errors { successful_steps: 0 },
            PlantedBug::None
        ),
        model!(
            "store-walks",
            "all that can happen to the store, again and again: random walks",
            Bounds::walks(1, 60, 1_500, 6),
            Faults::All,
            PlantedBug::None
        ),
    ];
    models.extend(canaries());
    models
}

/// One canary for each planted bug.
fn canaries() -> Vec<ListedModel> {
    let depth = || Bounds::to_depth(1, 3);
    vec![
        model!(
            "store-canary-normal",
            "the log commits without a sync, as with synchronous=NORMAL",
            depth(),
            Faults::Power { prefixes_only: true },
            PlantedBug::SynchronousNormal
        ),
        model!(
            "store-canary-early",
            "an operation is acknowledged before it is done",
            depth(),
            Faults::Power { prefixes_only: true },
            PlantedBug::EarlyAcknowledgement
        ),
        model!(
            "store-canary-outside",
            "the applied index is written in a transaction of its own",
            depth(),
            Faults::Power { prefixes_only: true },
            PlantedBug::AppliedOutside
        ),
        model!(
            "store-canary-truncation",
            "the log is truncated above what is durable of the state",
            depth(),
            Faults::Power { prefixes_only: true },
            PlantedBug::TruncatesAboveDurable
        ),
        model!(
            "store-canary-install",
            "the log points to a snapshot's state before that is complete",
            depth(),
            Faults::Power { prefixes_only: true },
            PlantedBug::InstalledTooEarly
        ),
        model!(
            "store-canary-spec",
            "the specification expects one entry too few",
            depth(),
            Faults::Power { prefixes_only: true },
            PlantedBug::SpecOffByOne
        ),
    ]
}
