//! Reports what the run itself recorded: violations of invariants, and marks.

use crate::history::EventKind;
use crate::prepared::PreparedHistory;
use crate::verdict::Verdict;

/// Maximum number of violations that a verdict lists.
const LISTED_MAX: usize = 10;

/// Fails if the history contains a violation. For example, the simulation checks Raft's safety
/// properties after every step.
pub fn check_violations(history: &PreparedHistory<'_>) -> Verdict {
    let found = history.events.iter().filter_map(|event| match &event.kind {
        EventKind::Violation(violation) => {
            Some(format!("{} us: {}: {}", event.at_us, violation.of, violation.says))
        }
        _ => None,
    });
    let found: Vec<String> = found.collect();
    match found.first() {
        None => Verdict::pass("none"),
        Some(first) => {
            let message = format!("{} found, first at {first}", found.len());
            let window = found.into_iter().take(LISTED_MAX).collect();
            Verdict::fail(message, Vec::new()).with_window(window)
        }
    }
}

/// Fails if a mark in `required` is missing from the history. A mark shows that a certain condition
/// occurred. Without it, the run did not test what the scenario should test.
pub fn check_marks(history: &PreparedHistory<'_>, required: &[String]) -> Verdict {
    let missing = required.iter().map(String::as_str).filter(|name| !history.has_mark(name));
    let missing: Vec<&str> = missing.collect();
    if missing.is_empty() {
        return Verdict::pass(required.join("   "));
    }
    Verdict::fail(format!("never happened: {}", missing.join(", ")), Vec::new())
}
