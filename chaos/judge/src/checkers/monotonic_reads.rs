//! Checks that reads are monotonic. Successive reads of one client on one node never return an
//! older log index, even if they may be stale. A linearizable read never returns an older index
//! than any client had received before the read was called.
//!
//! Only indexes are compared, not the values that were read. A node that crashed may have lost
//! applied entries that were not yet synced to its state file (they are still in the log), so the
//! comparison starts again after a crash.

use std::collections::BTreeMap;

use crate::history::{Call, EventKind, HistoryEvent};
use crate::prepared::{Operation, PreparedHistory};
use crate::verdict::Verdict;

/// Looks for indexes that go back. `None`: no client received a reply.
pub fn check(history: &PreparedHistory<'_>) -> Option<Verdict> {
    let mut answers: Vec<(usize, &Operation<'_>)> =
        history.operations.iter().filter_map(|o| Some((o.returned()?, o))).collect();
    answers.sort_by_key(|(line, _)| *line);
    if answers.is_empty() {
        return None;
    }
    let mut of_node: BTreeMap<(u64, u64, &str), &Operation<'_>> = BTreeMap::new();
    let mut crashes = crashes(history.events).into_iter().peekable();
    let mut crashed_at: BTreeMap<u64, usize> = BTreeMap::new();
    for (line, operation) in &answers {
        while let Some((at, crashed)) = crashes.next_if(|(at, _)| at < line) {
            of_node.retain(|(_, node, _), _| *node != crashed);
            crashed_at.insert(crashed, at);
        }
        let invoke = operation.invoke;
        // The read was called before the node crashed, so it says nothing about the restarted node.
        if crashed_at.get(&invoke.node).is_some_and(|at| operation.called < *at) {
            continue;
        }
        // A repeated command is answered with the index of its first occurrence, so only reads show
        // how far the node has applied the log.
        if invoke.call == Call::Command {
            continue;
        }
        let place = (invoke.client, invoke.node, invoke.machine.as_str());
        if let Some(before) = of_node.insert(place, operation)
            && index(before) > index(operation)
        {
            let message = format!(
                "client {} read index {} on node {} after index {}",
                invoke.client,
                index(operation),
                invoke.node,
                index(before)
            );
            return Some(fail(message, before, operation));
        }
    }
    let wrong = linearizable_reads(history, &answers);
    let right = || Verdict::pass(format!("{} answers never went back", answers.len()));
    Some(wrong.unwrap_or_else(right))
}

/// Lines on which a node goes down, with the number of the node.
fn crashes(events: &[HistoryEvent]) -> Vec<(usize, u64)> {
    let lines = events.iter().enumerate();
    let crashes = lines.filter_map(|(line, event)| match &event.kind {
        EventKind::Role(role) if role.role == "down" => Some((line, role.node)),
        _ => None,
    });
    crashes.collect()
}

/// Compares each linearizable read with the newest index in any reply received before its call.
fn linearizable_reads(
    history: &PreparedHistory<'_>,
    answers: &[(usize, &Operation<'_>)],
) -> Option<Verdict> {
    let mut answers = answers.iter().peekable();
    let mut latest: Option<&Operation<'_>> = None;
    for operation in history.operations.iter().filter(|o| o.invoke.call == Call::Query) {
        while let Some((_, before)) = answers.next_if(|(line, _)| *line < operation.called) {
            if latest.is_none_or(|latest| index(before) > index(latest)) {
                latest = Some(before);
            }
        }
        let Some(latest) = latest else { continue };
        if operation.done().is_some() && index(latest) > index(operation) {
            let (one, other) = (latest.op(), operation.op());
            let (newer, older) = (index(latest), index(operation));
            let message = format!(
                "#{other} read index {older}, though #{one} had been told index {newer} before"
            );
            return Some(fail(message, latest, operation));
        }
    }
    None
}

fn index(operation: &Operation<'_>) -> u64 {
    operation.done().map_or(0, |done| done.index)
}

fn fail(message: String, one: &Operation<'_>, other: &Operation<'_>) -> Verdict {
    let window = vec![one.describe(), other.describe()];
    Verdict::fail(message, vec![one.op(), other.op()]).with_window(window)
}
