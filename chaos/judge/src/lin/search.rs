//! Searches for an order that explains the replies, within a budget.

use std::fmt;

use super::entry::{Entry, Stuck};
use super::spec::Specification;
use super::table::{EntryOf, Table};
use super::wgl::Wgl;

/// Number of search steps between two checks of the budget.
const STEPS_PER_BUDGET_CHECK: u64 = 1_024;
/// Each partition may use at least `1 / BUDGET_SHARES` of the budget, however much the other
/// partitions have used.
const BUDGET_SHARES: usize = 64;

/// The limits of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Number of search steps, per partition.
    pub steps: u64,
    /// Number of steps that the specification computes, for all partitions together. A WASM module
    /// takes tens of microseconds for one.
    pub computed: usize,
}

impl Default for Budget {
    /// Enough for some seconds.
    fn default() -> Budget {
        Budget { steps: 5_000_000, computed: 1_000_000 }
    }
}

impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} steps, {} of them computed", self.steps, self.computed)
    }
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// An order exists.
    Linearizable,
    /// No order exists.
    Not(Stuck),
    /// The search reached its limit.
    Undecided,
}

/// Searches for an order of these calls.
pub fn judge_partition<S: Specification>(
    spec: &S,
    entries: &[EntryOf<S>],
    budget: Budget,
) -> Outcome {
    search(spec, entries, budget).0
}

/// The outcome, and the number of steps that the specification computed.
fn search<S: Specification>(spec: &S, entries: &[EntryOf<S>], budget: Budget) -> (Outcome, usize) {
    let mut table = Table::new(spec, entries);
    let mut wgl = Wgl::new(&table);
    let mut steps = 0;
    while steps < budget.steps && table.computed() <= budget.computed {
        match wgl.run(&mut table, STEPS_PER_BUDGET_CHECK) {
            Some(Ok(())) => return (Outcome::Linearizable, table.computed()),
            Some(Err(stuck)) => return (Outcome::Not(stuck), table.computed()),
            None => steps += STEPS_PER_BUDGET_CHECK,
        }
    }
    (Outcome::Undecided, table.computed())
}

/// Searches each partition separately. Partitions must be independent of each other. Returns the
/// worst outcome and the number of its partition.
pub fn judge_partitions<S: Specification>(
    spec: &S,
    partitions: &[Vec<Entry<S::Operation, S::Reply>>],
    budget: Budget,
) -> (Outcome, usize) {
    let mut worst = (Outcome::Linearizable, 0);
    let mut left = budget.computed;
    for (number, entries) in partitions.iter().enumerate() {
        let computed = left.max(budget.computed / BUDGET_SHARES);
        let (outcome, used) = search(spec, entries, Budget { computed, ..budget });
        left = left.saturating_sub(used);
        match outcome {
            Outcome::Not(_) => return (outcome, number),
            Outcome::Undecided => worst = (outcome, number),
            Outcome::Linearizable => {}
        }
    }
    worst
}
