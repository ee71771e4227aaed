//! Explains a violation: lists the operations on the affected keys and the wake-ups of the state
//! machine that came before it.

use std::collections::BTreeMap;

use pgraft_host::Command;
use pgraft_judge::prepared::{Operation, PreparedHistory};
use pgraft_judge::{MachineChecker, Verdict};

/// Maximum number of lines; earlier lines are omitted.
const LINES_MAX: usize = 200;

/// Returns the numbers of the operations and one line for each operation and wake-up, in log order.
///
/// `until` is the position of the violation in the log: index and position in the entry.
/// `offending` contains the operations that the checker names. `key` returns the key that an
/// operation touches, or `None` if it may touch all keys.
pub(super) fn operations_leading_to(
    history: &PreparedHistory<'_>,
    machine: &str,
    until: (u64, u32),
    offending: &[u64],
    key: &dyn Fn(&Operation<'_>) -> Option<String>,
) -> (Vec<u64>, Vec<String>) {
    let offending = offending.iter().filter_map(|op| history.operations.get(*op));
    let keys: Vec<Option<String>> = offending.map(key).collect();
    let all = keys.is_empty() || keys.contains(&None);
    let mut lines = Vec::new();
    for operation in history.operations.iter().filter(|one| one.invoke.machine == machine) {
        let place = history.place(operation).filter(|place| *place <= until);
        let Some(place) = place else { continue };
        let own = key(operation);
        if all || own.is_none() || keys.contains(&own) {
            lines.push((place, Some(operation.op()), operation.describe()));
        }
    }
    for command in &history.log.commands {
        let place = (command.index, command.position);
        let is_wake =
            matches!(&command.command, Command::Wake { machine: woken } if woken == machine);
        if is_wake && place <= until {
            let says = format!("wake-up at index {}, at {} ms", command.index, command.time_ms);
            lines.push((place, None, says));
        }
    }
    lines.sort();
    let operations = lines.iter().filter_map(|(_, op, _)| *op).collect();
    let omitted = lines.len().saturating_sub(LINES_MAX);
    let mut lines: Vec<String> = lines.into_iter().skip(omitted).map(|(.., says)| says).collect();
    if omitted > 0 {
        lines.insert(0, format!("({omitted} earlier lines omitted)"));
    }
    (operations, lines)
}

/// Adds the explanation to the verdict of a history that is not linearizable.
pub(super) fn explain(
    history: &PreparedHistory<'_>,
    checkers: &BTreeMap<String, Box<dyn MachineChecker>>,
    verdict: &mut Verdict,
) {
    // Without a log, the search has already named the few requests that matter.
    if history.log.entries.is_empty() {
        return;
    }
    let offending: Vec<&Operation<'_>> =
        verdict.operations.iter().filter_map(|op| history.operations.get(*op)).collect();
    let Some(until) = offending.iter().filter_map(|one| history.place(one)).max() else { return };
    let machine = &offending[0].invoke.machine;
    let checker = checkers.get(machine).filter(|checker| checker.is_by_key());
    let key = |one: &Operation<'_>| checker.and_then(|checker| checker.key(one));
    let (_, mut lines) = operations_leading_to(history, machine, until, &verdict.operations, &key);
    lines.extend(verdict.window.drain(..).filter(|line| !line.starts_with('#')));
    verdict.window = lines;
}
