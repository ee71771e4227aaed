//! Checks that revisions are unique and grow with the log, and that a read returns the last put
//! before it.

use std::collections::BTreeMap;

use super::keys::{Change, Keys, Read};
use crate::history::Fact;
use crate::prepared::{Operation, PreparedHistory, StateChanged};
use crate::verdict::Verdict;

/// A revision in a reply.
struct Reported<'a, 'b> {
    operation: &'b Operation<'a>,
    /// Log index and position in the entry.
    place: (u64, u32),
    revision: u64,
}

/// Checks revisions, and reads of keys. `None`: the history contains neither.
pub fn check(history: &PreparedHistory<'_>) -> Option<Verdict> {
    let keys = Keys::of(history);
    let reads: usize = keys.reads.values().map(Vec::len).sum();
    let revisions = reported(history);
    if reads == 0 && revisions.is_empty() {
        return None;
    }
    let puts = puts(&keys, &revisions);
    let wrong = check_revisions_grow(history, &revisions).or_else(|| {
        let mut reads = keys.reads.iter().flat_map(|(key, all)| all.iter().map(move |r| (*key, r)));
        reads.find_map(|(key, read)| check_read(history, &keys, &puts, key, read))
    });
    let count = revisions.len();
    let right = || Verdict::pass(format!("{count} revisions, {reads} reads of keys"));
    Some(wrong.unwrap_or_else(right))
}

/// The revisions that clients received, in log order.
fn reported<'a, 'b>(history: &'b PreparedHistory<'a>) -> Vec<Reported<'a, 'b>> {
    let mut reported = Vec::new();
    for operation in history.operations.iter() {
        let facts = operation.done().map_or(&[][..], |done| &done.facts);
        let revision = facts.iter().find_map(|fact| match fact {
            Fact::Revision { revision } => Some(*revision),
            _ => None,
        });
        if let (Some(revision), Some(place)) = (revision, history.place(operation)) {
            reported.push(Reported { operation, place, revision });
        }
    }
    reported.sort_by_key(|one| (one.place, one.operation.called));
    reported
}

/// Looks for a revision that is less than an earlier one, and for a put that did not get a new
/// revision.
fn check_revisions_grow(
    history: &PreparedHistory<'_>,
    reported: &[Reported<'_, '_>],
) -> Option<Verdict> {
    for pair in reported.windows(2) {
        let [one, other] = pair else { continue };
        let (before, after) = (one.revision, other.revision);
        let puts = other.operation.invoke.facts.iter().any(|fact| matches!(fact, Fact::Put { .. }));
        let changes = puts && history.state_changed(other.operation) == StateChanged::Yes;
        let is_wrong = after < before || changes && after == before;
        // Without the log, the order of commands in one entry is not known.
        if is_wrong && (history.log.whole || one.place.0 < other.place.0) {
            let (a, b) = (one.operation.op(), other.operation.op());
            let message = format!("#{b} has revision {after} behind #{a} with revision {before}");
            let window = history.operations.describe(&[a, b]);
            return Some(Verdict::fail(message, vec![a, b]).with_window(window));
        }
    }
    None
}

/// Checks that a read returned the value of the last put before it, or of a later put that may have
/// happened.
fn check_read(
    history: &PreparedHistory<'_>,
    keys: &Keys<'_>,
    puts: &Puts<'_>,
    key: &str,
    read: &Read<'_>,
) -> Option<Verdict> {
    let (last, possible) = keys.visible(key, read);
    let is_last = last.and_then(|last| last.value) == read.value;
    if is_last || possible.iter().any(|change| change.value == read.value) {
        return wrong_revision(history, puts, key, read);
    }
    let is_leased = |change: &&Change<'_>| change.lease.is_some();
    if read.value.is_none() && last.iter().chain(&possible).any(is_leased) {
        return None; // The lease may have ended. This is checked in `leases`.
    }
    let mut ops = vec![read.op];
    ops.extend(last.map(|last| last.op));
    let source = read.value.and_then(|value| {
        let changes = keys.changes.get(key)?;
        changes.iter().find(|change| change.value == Some(value))
    });
    ops.extend(source.map(|source| source.op));
    let why = match (read.value, source.map(|source| source.changed)) {
        (None, _) => "the key was absent".to_owned(),
        (Some(value), None) => format!("{value}, which no client put"),
        (Some(value), Some(StateChanged::No)) => format!("{value}, whose put failed"),
        (Some(value), Some(_)) => format!("{value}, which was not there"),
    };
    let expected = last.map_or("absent", |last| last.value.unwrap_or("absent"));
    let (op, index) = (read.op, read.place.0);
    let message = format!("#{op} read {key} at index {index}: {why}; expected: {expected}");
    let window = history.operations.describe(&ops);
    Some(Verdict::fail(message, ops).with_window(window))
}

/// The puts of each key and value: number of the operation, and its revision (`None`: not known).
type Puts<'a> = BTreeMap<(&'a str, &'a str), Vec<(u64, Option<u64>)>>;

fn puts<'a>(keys: &Keys<'a>, reported: &[Reported<'_, '_>]) -> Puts<'a> {
    let revisions: BTreeMap<u64, u64> =
        reported.iter().map(|one| (one.operation.op(), one.revision)).collect();
    let mut puts = Puts::new();
    for (key, changes) in &keys.changes {
        for change in changes.iter().filter(|change| change.changed != StateChanged::No) {
            let Some(value) = change.value else { continue };
            let is_certain = change.changed == StateChanged::Yes;
            let revision = revisions.get(&change.op).copied().filter(|_| is_certain);
            puts.entry((*key, value)).or_default().push((change.op, revision));
        }
    }
    puts
}

/// Checks that a read returned the revision of the put that set the value.
fn wrong_revision(
    history: &PreparedHistory<'_>,
    puts: &Puts<'_>,
    key: &str,
    read: &Read<'_>,
) -> Option<Verdict> {
    let puts = puts.get(&(key, read.value?))?;
    let fits = |revision: &Option<u64>| revision.is_none_or(|revision| revision == read.revision);
    if read.revision == 0 || puts.iter().any(|(_, revision)| fits(revision)) {
        return None;
    }
    let (put, revision) = puts.last().copied()?;
    let message = format!(
        "#{} read {key} with revision {}, put by #{put} with revision {}",
        read.op,
        read.revision,
        revision.unwrap_or(0)
    );
    let window = history.operations.describe(&[put, read.op]);
    Some(Verdict::fail(message, vec![put, read.op]).with_window(window))
}
