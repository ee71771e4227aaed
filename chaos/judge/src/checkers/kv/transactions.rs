//! Checks two workloads whose transactions change several keys: lists that only grow, and bank
//! accounts whose total balance never changes.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::Fact;
use crate::prepared::{Operation, PreparedHistory, StateChanged};
use crate::verdict::Verdict;

struct Append {
    /// Log index and position in the entry.
    place: (u64, u32),
    element: u64,
    changed: StateChanged,
    op: u64,
}

/// Compares each read of a list with the appends before it in the log. Each element is appended
/// only once. So the elements show every append that was lost, repeated, reordered, or carried out
/// although its condition did not hold. The checker Elle uses such lists, too (Kingsbury and
/// Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations"). `None`: no client
/// read a list.
pub fn check_lists(history: &PreparedHistory<'_>) -> Option<Verdict> {
    let lists = appends(history);
    for (list, appends) in &lists {
        let mut elements = BTreeSet::new();
        if let Some(append) = appends.iter().find(|append| !elements.insert(append.element)) {
            let Append { op, element, .. } = append;
            let message =
                format!("the workload has a bug: #{op} appended {element} to {list} again");
            return Some(Verdict::fail(message, vec![*op]));
        }
    }
    let mut reads = 0u64;
    for operation in history.operations.iter() {
        for fact in operation.done().map_or(&[][..], |done| &done.facts) {
            let Fact::List { list, elements } = fact else { continue };
            if !history.log.whole {
                return Some(Verdict::unknown("the history does not contain the whole log"));
            }
            reads += 1;
            let Some(place) = history.place(operation) else { continue };
            let appends = lists.get(list.as_str()).map_or(&[][..], Vec::as_slice);
            let before = &appends[..appends.partition_point(|append| append.place < place)];
            if !is_result(before, elements) {
                return Some(wrong_list(history, operation, list, elements, before));
            }
        }
    }
    (reads > 0).then(|| Verdict::pass(format!("{} lists, {reads} reads", lists.len())))
}

/// The appends to each list, in log order. If an operation got no reply, but a read returned one of
/// its elements, all its appends were carried out.
fn appends<'a>(history: &PreparedHistory<'a>) -> BTreeMap<&'a str, Vec<Append>> {
    let read = elements_read(history);
    let was_read = |fact: &Fact| match fact {
        Fact::Append { list, element } => {
            read.get(list.as_str()).is_some_and(|elements| elements.contains(element))
        }
        _ => false,
    };
    let mut lists: BTreeMap<&str, Vec<Append>> = BTreeMap::new();
    for operation in history.operations.iter() {
        let Some(place) = history.place(operation) else { continue };
        let (op, facts) = (operation.op(), &operation.invoke.facts);
        let changed = match history.state_changed(operation) {
            StateChanged::Unknown if facts.iter().any(was_read) => StateChanged::Yes,
            changed => changed,
        };
        for fact in facts {
            let Fact::Append { list, element } = fact else { continue };
            let append = Append { place, element: *element, changed, op };
            lists.entry(list).or_default().push(append);
        }
    }
    lists.values_mut().for_each(|appends| appends.sort_by_key(|append| append.place));
    lists
}

/// For each list, the elements that reads returned.
fn elements_read<'a>(history: &PreparedHistory<'a>) -> BTreeMap<&'a str, BTreeSet<u64>> {
    let mut read: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for operation in history.operations.iter() {
        for fact in operation.done().map_or(&[][..], |done| &done.facts) {
            let Fact::List { list, elements } = fact else { continue };
            read.entry(list).or_default().extend(elements);
        }
    }
    read
}

/// Whether a list has these elements after these appends. An element may be missing if it is not
/// known whether its append was carried out.
fn is_result(appends: &[Append], elements: &[u64]) -> bool {
    let mut rest = elements.iter().copied().peekable();
    for append in appends.iter().filter(|append| append.changed != StateChanged::No) {
        let is_there = rest.next_if_eq(&append.element).is_some();
        if !is_there && append.changed == StateChanged::Yes {
            return false;
        }
    }
    rest.next().is_none()
}

fn wrong_list(
    history: &PreparedHistory<'_>,
    read: &Operation<'_>,
    list: &str,
    elements: &[u64],
    before: &[Append],
) -> Verdict {
    let mut done = before.iter().filter(|append| append.changed != StateChanged::No);
    let expected: Vec<u64> = done.clone().map(|append| append.element).collect();
    let missing = done.find(|append| !elements.contains(&append.element));
    let op = read.op();
    let message = format!("#{op} read {elements:?} in {list}; expected {expected:?}");
    let ops: Vec<u64> = missing.map(|append| append.op).into_iter().chain([op]).collect();
    let window = history.operations.describe(&ops);
    Verdict::fail(message, ops).with_window(window)
}

/// Checks that the balances in each reply have the right sum. This check also works without the
/// log. `None`: no client read balances.
pub fn check_accounts(history: &PreparedHistory<'_>) -> Option<Verdict> {
    let mut reads = 0u64;
    for operation in history.operations.iter() {
        for fact in operation.done().map_or(&[][..], |done| &done.facts) {
            let Fact::Balances { balances, total } = fact else { continue };
            reads += 1;
            let sum: i128 = balances.iter().map(|balance| i128::from(*balance)).sum();
            if sum != i128::from(*total) {
                let op = operation.op();
                let message = format!("#{op} read {balances:?}: {sum} instead of {total}");
                let window = vec![operation.describe()];
                return Some(Verdict::fail(message, vec![op]).with_window(window));
            }
        }
    }
    (reads > 0).then(|| Verdict::pass(format!("{reads} reads, the total never changed")))
}
