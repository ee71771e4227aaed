//! Compares the faults of a scenario with the effects that a run has observed.

use pgraft_judge::Verdict;
use pgraft_judge::history::EventKind;
use pgraft_judge::prepared::PreparedHistory;

use crate::scenario::{Kind, Scenario};

/// Name of the checker.
pub const FAULTS: &str = "faults";
const REMEDY: &str = "try another seed";

/// Each required kind of fault must have struck, and at least one kind. A command must have been
/// answered before the faults ended, or they had no data to damage.
pub(super) fn check(history: &PreparedHistory<'_>, scenario: &Scenario) -> Verdict {
    if scenario.faults.is_empty() {
        return Verdict::pass("none are required");
    }
    let events = || history.events.iter();
    let begun = events().filter(|it| matches!(&it.kind, EventKind::Fault(it) if it.begins)).count();
    let healed =
        events().find(|it| matches!(&it.kind, EventKind::Phase(it) if it.name == "liveness"));
    let healed_us = healed.map_or(u64::MAX, |event| event.at_us);
    let mut answered =
        history.operations.iter().filter(|it| it.is_command() && it.done().is_some());
    if !answered.any(|command| command.ended_us < Some(healed_us)) {
        return Verdict::unknown("no command was answered before the faults ended");
    }
    if begun > 0 && !history.has_mark("fault_began") {
        return Verdict::pass(format!("{begun} began; this older history lacks their effects"));
    }
    let effect = |kind: &Kind| kind.effect().filter(|mark| history.has_mark(mark));
    let mut effects: Vec<&str> = scenario.faults.keys().filter_map(effect).collect();
    effects.sort_unstable();
    effects.dedup();
    // These are faults outside of the plan.
    let others = ["stranger_refused", "hostile_module_called", "slip_survived"];
    effects.extend(others.into_iter().filter(|mark| history.has_mark(mark)));
    match scenario.required_faults().find(|kind| effect(kind).is_none()) {
        Some(kind) => Verdict::unknown(format!("no fault of the kind {kind} has struck; {REMEDY}")),
        None if effects.is_empty() => Verdict::unknown(format!("no fault has struck; {REMEDY}")),
        None => Verdict::pass(format!("{begun} began; observed: {}", effects.join(", "))),
    }
}
