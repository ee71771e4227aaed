//! The parameters and states of the store's model.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use pgraft_sim_disk::Image;
use xxhash_rust::xxh3::Xxh3;

use super::actions::{CrashCause, PowerCut};
use super::node::PlantedBug;
use super::run::{Process, Step};
use super::spec::{Op, Spec};

/// The failures that a model tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Faults {
    /// One power loss, during an operation.
    Power {
        /// Tries only prefixes of the un-synced writes, instead of all subsets.
        prefixes_only: bool,
    },
    /// A power loss during an operation, then another one during the start. Only prefixes of the
    /// un-synced writes survive.
    Starts,
    /// After some successful steps, a write or sync fails, the disk is full, or the process is
    /// killed. Then the power fails.
    Errors {
        /// Number of successful steps before the failure.
        successful_steps: usize,
    },
    /// All failures, any number of times. For random walks.
    All,
}

/// The model: the store and its specification.
#[derive(Clone, Debug)]
pub(super) struct StoreModel {
    pub(super) faults: Faults,
    pub(super) bug: PlantedBug,
    pub(super) entries_max: u64,
    pub(super) term_max: u64,
    /// If it is not empty, a new store carries out only these operations, until the first fault.
    pub(super) path: &'static [Op],
}

/// How the current process got its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Origin {
    Created,
    /// It started after a power loss. `kept`: the interrupted operation took effect.
    /// `applied_lost`: some applied entries were lost.
    Power {
        kept: bool,
        applied_lost: bool,
    },
    /// It started after another process had ended, and the page cache was still there. `kept`: the
    /// interrupted operation took effect. `failed_sync`: a sync had failed.
    Cache {
        kept: bool,
        failed_sync: bool,
    },
}

/// A running node.
#[derive(Clone)]
pub(super) struct Up {
    /// The disk image on which the process started.
    pub(super) base: Arc<Image>,
    pub(super) digest: u64,
    /// The specifications that the start was allowed to find.
    pub(super) allowed: Arc<[Spec]>,
    pub(super) steps: Vec<Step>,
    pub(super) spec: Spec,
    pub(super) origin: Origin,
    /// Number of steps taken since the process started.
    pub(super) successful_steps: usize,
    pub(super) losses: u8,
}

/// A node that is not running, and its data.
#[derive(Clone)]
pub(super) struct Down {
    pub(super) disk: CrashImage,
    pub(super) digest: u64,
    pub(super) allowed: Arc<[Spec]>,
    pub(super) cause: CrashCause,
    /// The node ended during its start.
    pub(super) starting: bool,
    pub(super) losses: u8,
}

/// A disk image. After a power loss it is computed when needed, to save memory in the search queue.
#[derive(Clone)]
pub(super) enum CrashImage {
    Image(Arc<Image>),
    PowerCut(Arc<PowerCut>),
}

#[derive(Clone)]
pub(super) enum State {
    Up(Up),
    Down(Down),
    /// The store differs from the specification.
    Wrong(String),
}

/// A hash that is the same in every run. It is fast even in an unoptimised build.
pub(super) fn digest(value: &impl Hash) -> u64 {
    let mut hasher = Xxh3::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl CrashImage {
    pub(super) fn image(&self) -> Arc<Image> {
        match self {
            CrashImage::Image(image) => Arc::clone(image),
            CrashImage::PowerCut(cut) => Arc::new(cut.image.after_power_loss(&cut.outcomes)),
        }
    }
}

impl Up {
    pub(super) fn had_failure(&self) -> bool {
        self.origin != Origin::Created || self.steps.iter().any(|step| step.full_at.is_some())
    }

    pub(super) fn after(&self, step: Step, spec: Spec) -> State {
        let mut next = self.clone();
        next.steps.push(step);
        next.spec = spec;
        next.successful_steps += 1;
        State::Up(next)
    }

    pub(super) fn process(&self, bug: PlantedBug) -> Process<'_> {
        Process { base: &self.base, allowed: &self.allowed, steps: &self.steps, bug }
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        match self {
            State::Up(up) => {
                let Up { base: _, digest, allowed, steps, spec, origin, successful_steps, losses } =
                    up;
                (0_u8, digest, allowed, steps, spec, origin, successful_steps, losses).hash(hasher);
            }
            State::Down(down) => {
                let Down { disk: _, digest, allowed, cause, starting, losses } = down;
                (1_u8, digest, allowed, cause, starting, losses).hash(hasher);
            }
            State::Wrong(text) => (2_u8, text).hash(hasher),
        }
    }
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        digest(self) == digest(other)
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            State::Up(up) => write!(f, "up: {:?}", up.spec),
            State::Down(down) => write!(f, "{:?}, was: {:?}", down.cause, down.allowed),
            State::Wrong(text) => write!(f, "WRONG: {text}"),
        }
    }
}
