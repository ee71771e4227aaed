//! Checks that the cluster recovers after the faults are healed (phase `liveness`). Within a time
//! limit, every running node must carry out a command and a linearizable query. From the phase
//! `steady` on, every request must be answered. Log time must advance.
//!
//! Clients are not distinguished, because a client whose call has an unknown result continues under
//! a new number.

use std::collections::BTreeSet;

use crate::history::{Call, EventKind, HistoryEvent};
use crate::inputs::START_MS;
use crate::prepared::{CallResult, Operation, PreparedHistory};
use crate::verdict::Verdict;

/// Maximum number of operations that a verdict lists.
const LISTED_MAX: usize = 8;
/// How far log time may lag behind at the end of a history, in milliseconds.
const LAG_MS_MAX: u64 = 1_000;

/// When the phase `liveness` began, and when the phase `end` began or the history ended.
fn phase(events: &[HistoryEvent]) -> Option<(u64, u64)> {
    let mut began = None;
    for event in events {
        match (&event.kind, began) {
            (EventKind::Phase(phase), None) if phase.name == "liveness" => {
                began = Some(event.at_us);
            }
            (EventKind::Phase(phase), Some(began)) if phase.name == "end" => {
                return Some((began, event.at_us));
            }
            _ => {}
        }
    }
    let last = events.last()?;
    began.map(|began| (began, last.at_us))
}

/// Fails if a node did not recover within `bound_us`, if a later request was not answered, or if a
/// request waited longer than `bound_us`. `None`: the history has no phase `liveness`.
pub fn check(history: &PreparedHistory<'_>, bound_us: u64) -> Option<Verdict> {
    let (began, ended) = phase(history.events)?;
    let recovered_by = began + bound_us;
    let in_phase = |operation: &&Operation<'_>| operation.called_us >= began;
    let calls = history.operations.iter().filter(in_phase).count();
    let first = recovery_time_us(history, began);
    if calls == 0 {
        return Some(Verdict::unknown("no client made a call after the faults were healed"));
    }
    if ended < recovered_by && first.is_none() {
        let lasted = ended - began;
        return Some(Verdict::unknown(format!(
            "the phase liveness lasted {lasted} us; at least {bound_us} us are needed"
        )));
    }
    let Some(first) = first.filter(|first| *first <= recovered_by) else {
        return Some(fail(
            history,
            format!(
                "within {bound_us} us of the healing not every node carried out a command and a \
                 linearizable query"
            ),
            in_phase,
        ));
    };
    let steady = history.events.iter().find_map(|event| match &event.kind {
        EventKind::Phase(phase) if phase.name == "steady" => Some(event.at_us),
        _ => None,
    });
    let steady = steady.map_or(recovered_by, |steady| steady.min(recovered_by));
    // A node may still stop, because its disk was damaged earlier. Requests after that are not
    // judged.
    let down = history.events.iter().find_map(|event| match &event.kind {
        EventKind::Role(role) if event.at_us >= steady && role.role == "down" => Some(event.at_us),
        _ => None,
    });
    let down = down.unwrap_or(u64::MAX);
    let unanswered = |operation: &&Operation<'_>| match operation.ended_us {
        Some(at) => operation.called_us >= steady && at < down && operation.done().is_none(),
        None => operation.called_us.max(began) + bound_us < ended,
    };
    let message = "not answered, though everything was healed".to_owned();
    if history.operations.iter().any(|operation| unanswered(&operation)) {
        return Some(fail(history, message, unanswered));
    }
    let first = first - began;
    Some(Verdict::pass(format!(
        "{calls} operations after the healing, all nodes served after {first} us"
    )))
}

/// The time by which every running node had carried out a command and a linearizable query. A kind
/// of call that the workload never makes is not required.
fn recovery_time_us(history: &PreparedHistory<'_>, began: u64) -> Option<u64> {
    let answered = |node: Option<u64>, calls: &[Call]| {
        let times = history.operations.iter().filter_map(|operation| match operation.result {
            CallResult::Ok { at_us, .. } if operation.called_us >= began => {
                let invoke = operation.invoke;
                let matches = calls.contains(&invoke.call) && node.is_none_or(|n| n == invoke.node);
                matches.then_some(at_us)
            }
            _ => None,
        });
        times.min()
    };
    let both = [Call::Command, Call::Query];
    let is_used = |call: &Call| history.operations.iter().any(|one| one.invoke.call == *call);
    let mut last = answered(None, &both)?;
    for node in running(history.events) {
        for call in both.into_iter().filter(is_used) {
            last = last.max(answered(Some(node), &[call])?);
        }
    }
    Some(last)
}

/// The nodes that are running at the end of the history.
fn running(events: &[HistoryEvent]) -> BTreeSet<u64> {
    let mut running = BTreeSet::new();
    for event in events {
        if let EventKind::Role(role) = &event.kind {
            match role.role.as_str() {
                "down" => running.remove(&role.node),
                _ => running.insert(role.node),
            };
        }
    }
    running
}

fn fail(
    history: &PreparedHistory<'_>,
    message: String,
    which: impl Fn(&&Operation<'_>) -> bool,
) -> Verdict {
    let ops: Vec<u64> = history.operations.iter().filter(which).map(Operation::op).collect();
    let count = ops.len();
    let listed = &ops[..count.min(LISTED_MAX)];
    let window = history.operations.describe(listed);
    Verdict::fail(format!("{count} operations: {message}"), listed.to_vec()).with_window(window)
}

/// Checks that log time advances after the faults are healed, even if the nodes' clocks were wrong
/// before. Leases expire by log time. `None`: the history does not show when entries were committed
/// after the healing. Histories of real nodes contain only the order of the entries.
pub fn check_log_time(history: &PreparedHistory<'_>) -> Option<Verdict> {
    let (mut healed, mut entries) = (false, Vec::new());
    for event in history.events {
        match &event.kind {
            EventKind::Phase(phase) => healed |= phase.name == "liveness",
            // The empty entry with which a leader begins its term has no time.
            EventKind::Committed(entry) if healed && ![0, START_MS].contains(&entry.time_ms) => {
                entries.push((event.at_us / 1000, entry.time_ms));
            }
            _ => {}
        }
    }
    let (first, last) = (entries.first()?, entries.last()?);
    let (real_ms, log_ms) = (last.0 - first.0, last.1.saturating_sub(first.1));
    if real_ms < LAG_MS_MAX {
        return None;
    }
    let message = format!("log time advanced by {log_ms} ms in {real_ms} ms");
    let advances = log_ms + LAG_MS_MAX >= real_ms / 2;
    Some(if advances { Verdict::pass(message) } else { Verdict::fail(message, Vec::new()) })
}
