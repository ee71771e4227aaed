//! Reduces a failing plan: first to the fewest faults, then to the fewest clients and operations,
//! then to shorter times. The search is deterministic and has a maximum number of runs.

use std::collections::BTreeSet;

use crate::plan::budget::Budget;
use crate::plan::{Plan, Step};

/// Limits of the search.
pub(super) struct Limits {
    /// Maximum number of plans that are run.
    pub(super) runs_max: u64,
    /// The limits of the damage that a plan may cause. Plans outside this budget are not run,
    /// because they could fail for another reason. Example: a plan that still removes a node but no
    /// longer adds one.
    pub(super) budget: Option<Budget>,
}

/// Looks for the smallest plan for which `fails` returns true. Returns `None` if `plan` itself does
/// not fail.
pub(super) fn shrink(
    plan: &Plan,
    limits: &Limits,
    fails: &mut dyn FnMut(&Plan) -> bool,
) -> Option<Plan> {
    let tried = BTreeSet::new();
    let mut search = Search { best: plan.clone(), limits, tried, runs: 0, fails };
    if !search.run(plan) {
        return None;
    }
    loop {
        let before = search.best.clone();
        search.fewer_steps();
        search.minimize(1, |plan| plan.clients, |plan, clients| plan.clients = clients);
        search.minimize(1, |plan| plan.operations, |plan, count| plan.operations = count);
        search.shorter_steps();
        search.earlier_steps();
        search.shorter_phase();
        if search.is_over() || search.best == before {
            return Some(search.best);
        }
    }
}

struct Search<'a> {
    /// The smallest failing plan so far.
    best: Plan,
    limits: &'a Limits,
    /// Plans that were tried already.
    tried: BTreeSet<String>,
    runs: u64,
    fails: &'a mut dyn FnMut(&Plan) -> bool,
}

impl Search<'_> {
    fn is_over(&self) -> bool {
        self.runs >= self.limits.runs_max
    }

    fn run(&mut self, plan: &Plan) -> bool {
        self.runs += 1;
        (self.fails)(plan)
    }

    /// Replaces the best plan by `plan` if `plan` is valid and fails. Returns whether it did.
    fn try_plan(&mut self, plan: Plan) -> bool {
        if plan == self.best {
            return true;
        }
        let forbidden = |budget: &Budget| budget.check(&plan).is_err();
        let is_wrong = plan.check().is_err() || self.limits.budget.as_ref().is_some_and(forbidden);
        if self.is_over() || is_wrong || !self.tried.insert(plan.to_json()) || !self.run(&plan) {
            return false;
        }
        self.best = plan;
        true
    }

    /// Removes groups of faults, from large groups to single faults (delta debugging: Zeller,
    /// Hildebrandt 2002).
    fn fewer_steps(&mut self) {
        if !self.best.steps.is_empty() {
            self.try_plan(Plan { steps: Vec::new(), ..self.best.clone() });
        }
        let mut parts = 2;
        while !self.best.steps.is_empty() && !self.is_over() {
            let count = self.best.steps.len();
            let size = count.div_ceil(parts);
            let smaller = (0..count).step_by(size).any(|from| {
                let without = |(place, step): (usize, &Step)| {
                    (place < from || place >= from + size).then(|| step.clone())
                };
                let steps = self.best.steps.iter().enumerate().filter_map(without).collect();
                self.try_plan(Plan { steps, ..self.best.clone() })
            });
            match smaller {
                true => parts = (parts - 1).max(2),
                false if size == 1 => return,
                false => parts = (2 * parts).min(count),
            }
        }
    }

    fn shorter_steps(&mut self) {
        for place in 0..self.best.steps.len() {
            self.minimize(
                0,
                |plan| plan.steps[place].for_ms,
                |plan, for_ms| plan.steps[place].for_ms = for_ms,
            );
        }
    }

    /// Moves each fault, and all faults after it, closer to the fault before it.
    fn earlier_steps(&mut self) {
        for place in 0..self.best.steps.len() {
            let floor = place.checked_sub(1).map_or(0, |before| self.best.steps[before].at_ms);
            self.minimize(
                floor,
                |plan| plan.steps[place].at_ms,
                |plan, at_ms| {
                    let by_ms = plan.steps[place].at_ms - at_ms;
                    plan.steps[place..].iter_mut().for_each(|step| step.at_ms -= by_ms);
                },
            );
        }
    }

    /// Shortens the safety phase, at most to the end of the last fault.
    fn shorter_phase(&mut self) {
        let floor = self.best.steps.iter().map(Step::ends_ms).max().unwrap_or(0).max(1);
        self.minimize(floor, |plan| plan.safety_ms, |plan, safety_ms| plan.safety_ms = safety_ms);
    }

    /// Looks for the smallest value that still fails, by binary search.
    fn minimize(&mut self, floor: u64, get: impl Fn(&Plan) -> u64, set: impl Fn(&mut Plan, u64)) {
        let mut low = floor;
        let mut candidate = floor;
        while low < get(&self.best) && !self.is_over() {
            let mut plan = self.best.clone();
            set(&mut plan, candidate);
            if !self.try_plan(plan) {
                low = candidate + 1;
            }
            candidate = low + get(&self.best).saturating_sub(low) / 2;
        }
    }
}

#[cfg(test)]
mod tests;
