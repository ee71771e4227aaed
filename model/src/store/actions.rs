//! The actions of the store's models: steps that succeed, failures, power losses and starts.

use std::fmt;
use std::sync::Arc;

use pgraft_sim_disk::{Call, Image, LossOutcome};

use super::run::{FailingCall, RunResult, Step};
use super::spec::Op;

/// The reason why a process ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum CrashCause {
    /// A power loss. `torn`: a write survived in part. `reordered`: a write survived although an
    /// earlier one was lost.
    Power { torn: bool, reordered: bool },
    /// The process was killed. The computer keeps running.
    Killed,
    /// A write or a sync failed, which ends the process. `evicted`: the kernel has also dropped its
    /// clean pages, so that the data of a failed sync is gone.
    Failed { sync: bool, evicted: bool },
}

/// A transition. If the model has to run an operation to list the actions, it keeps the result, so
/// that nothing is run twice.
#[derive(Clone)]
pub(super) enum Action {
    /// The step succeeds, or its result differs from the specification.
    Do { step: Step, ended: Option<Arc<RunResult>> },
    /// The power fails before a call of an operation, or between two operations.
    PowerLoss { during: Option<Op>, before: Option<(usize, Call)>, cut: Arc<PowerCut> },
    /// The process is killed before a call of an operation.
    Kill { during: Op, before: (usize, Call), image: Arc<Image> },
    /// A write or sync of an operation fails, and the process ends.
    Failure { during: Op, failing: FailingCall, evicted: bool },
    /// The node starts on the remaining data.
    Start { ended: Arc<RunResult> },
    /// The power fails during or right after a start.
    PowerLossInStart { before: Option<(usize, Call)>, cut: Arc<PowerCut> },
}

/// A disk image and the effect of a power loss on its un-synced writes.
pub(super) struct PowerCut {
    pub(super) image: Image,
    pub(super) outcomes: Vec<LossOutcome>,
}

impl fmt::Debug for CrashCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CrashCause::Power { torn: true, .. } => write!(f, "without power, torn"),
            CrashCause::Power { .. } => write!(f, "without power"),
            CrashCause::Killed => write!(f, "killed"),
            CrashCause::Failed { sync: true, .. } => write!(f, "ended by a failed sync"),
            CrashCause::Failed { .. } => write!(f, "ended by a failed write"),
        }
    }
}

impl fmt::Debug for PowerCut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.outcomes.is_empty() {
            return write!(f, "all was synced");
        }
        for (fate, unsynced) in self.outcomes.iter().zip(self.image.unsynced()) {
            let file = unsynced.name.rsplit('/').next().unwrap_or_default();
            write!(f, "\n          {file} {:?}: {fate:?}", unsynced.what)?;
        }
        Ok(())
    }
}

fn place(before: &Option<(usize, Call)>) -> String {
    match before {
        None => "after its last call".to_owned(),
        Some((at, call)) => format!("before its call {at}, a {call:?}"),
    }
}

impl fmt::Debug for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Do { step, .. } => write!(f, "{step:?}"),
            Action::PowerLoss { during: None, cut, .. } => {
                write!(f, "power loss while nothing is under way: {cut:?}")
            }
            Action::PowerLoss { during: Some(op), before, cut } => {
                write!(f, "power loss in {op:?}, {}: {cut:?}", place(before))
            }
            Action::Kill { during, before, .. } => {
                write!(f, "the process is killed in {during:?}, {}", place(&Some(*before)))
            }
            Action::Failure { during, failing, evicted } => {
                let evicted = if *evicted { ", and the kernel drops its clean pages" } else { "" };
                write!(f, "{failing:?} of {during:?} fails{evicted}")
            }
            Action::Start { .. } => write!(f, "start"),
            Action::PowerLossInStart { before, cut } => {
                write!(f, "power loss in the start, {}: {cut:?}", place(before))
            }
        }
    }
}

impl PartialEq for Action {
    fn eq(&self, other: &Self) -> bool {
        format!("{self:?}") == format!("{other:?}")
    }
}
