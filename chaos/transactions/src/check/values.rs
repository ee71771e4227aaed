//! The anomalies that need no graph: values that a list lacks, or must not have.

use std::collections::BTreeMap;

use pgraft_judge::Verdict;

use super::versions::Versions;
use super::{Demands, Violations, failure};
use crate::atoms::Atom;
use crate::history::{Outcome, Step, Transaction};
use crate::lists::List;

/// The name of an anomaly, and what is wrong with the last value of the list that shows it.
type Anomaly = (&'static str, &'static str);

const ABORTED: Anomaly = ("aborted read (G1a)", "is from a transaction that was aborted");
const INTERMEDIATE: Anomaly = ("intermediate read (G1b)", "is not the last one of its writer");
const INVENTED: Anomaly = ("invented value", "was never appended");
const DUPLICATE: Anomaly = ("duplicate value", "is there twice");
const VANISHED: Anomaly = ("vanished value", "is missing at the end of the test");
const DISORDER: Anomaly = ("incompatible order", "is not at this place in another read");
const SKIPPED: Anomaly = ("reordered appends", "does not follow the earlier one of its writer");
const FUTURE: Anomaly = ("future read", "is appended only later by the same transaction");
const INTERNAL: Anomaly = ("own append missed", "must be followed by the reader's own appends");

/// The final reads have all acknowledged values. `None` if there are no final reads.
pub(super) fn durability(versions: &Versions<'_>) -> Option<Verdict> {
    versions.keys.values().find(|key| key.is_final)?;
    let all = versions.transactions().filter(|(_, it)| it.is_committed() && it.writes()).count();
    let lost = versions.lost_commits();
    let says = format!("{} of {all} acknowledged commits are lost", lost.len());
    let Some(&first) = versions.lost.first() else {
        return Some(if all == 0 { Verdict::unknown(says) } else { Verdict::pass(says) });
    };
    let mut verdict = failure(versions.history, says, &[versions.append(first).writer]);
    let list = versions.history.show_list(versions.keys[&versions.append(first).key].source?.1);
    verdict.window.push(format!("at the end, {} is not in the list {list}", versions.show(first)));
    Some(verdict)
}

/// The anomalies so far.
struct Found<'a>(&'a Versions<'a>, Violations);

impl Found<'_> {
    fn add(&mut self, anomaly: Option<Anomaly>, reader: u32, list: List) {
        let Some(anomaly @ (name, reason)) = anomaly else { return };
        let (versions, history) = (self.0, self.0.history);
        let (key, mut places) = (history.lists.node(list).key, vec![reader]);
        places.extend(versions.last_append[list as usize].map(|it| versions.append(it).writer));
        places.extend(versions.keys[&key].source.filter(|_| anomaly == DISORDER).map(|it| it.0));
        self.1.add(name, &places, || {
            let (key, list) = (history.atoms.show(key), history.show_list(list));
            let reader = versions.transaction(reader).number;
            format!("T{reader} read key {key} up to {list}, and the last value {reason}")
        });
    }
}

pub(super) fn check(versions: &Versions<'_>, demands: &Demands<'_>) -> Verdict {
    let (lists, mut reads) = (&versions.history.lists, 0);
    let mut found = Found(versions, Violations::default());
    // Each list is examined at most twice: with and without the right to vanish.
    let mut examined = vec![[false; 2]; lists.nodes.len()];
    for (reader, transaction) in versions.transactions().filter(|(_, it)| it.is_committed()) {
        let may_vanish = (demands.may_see_vanishing)(transaction);
        for (_, list) in transaction.reads() {
            reads += 1;
            for list in lists.beginnings(list) {
                if std::mem::replace(&mut examined[list as usize][usize::from(may_vanish)], true) {
                    break;
                }
                found.add(of_last_value(versions, list, may_vanish), reader, list);
            }
        }
        check_ends(versions, reader, transaction, &mut found);
    }
    if reads == 0 {
        return Verdict::unknown("no committed transaction has read a list");
    }
    found.1.verdict(versions.history, format!("{reads} lists have only committed values, in order"))
}

fn of_last_value(versions: &Versions<'_>, list: List, may_vanish: bool) -> Option<Anomaly> {
    let Some(number) = versions.last_append[list as usize] else { return Some(INVENTED) };
    let (append, outcome) = (versions.append(number), versions.writer(number).outcome);
    let place = versions.history.lists.node(list).length - 1;
    let is_early = |previous| versions.append(previous).place.is_none_or(|it| it > place);
    if outcome == Outcome::Aborted {
        Some(ABORTED)
    } else if append.place.is_none() && versions.keys[&append.key].is_final {
        (!may_vanish || versions.took_effect[append.writer as usize]).then_some(VANISHED)
    } else if !versions.agrees(list) {
        Some(DISORDER)
    } else if append.place != Some(place) {
        Some(DUPLICATE)
    } else {
        append.previous.is_some_and(is_early).then_some(SKIPPED)
    }
}

/// A list ends with the reader's own last append, or else with the last one of another writer.
fn check_ends(
    versions: &Versions<'_>,
    reader: u32,
    transaction: &Transaction,
    found: &mut Found<'_>,
) {
    let mut own: BTreeMap<Atom, Atom> = BTreeMap::new();
    for step in &transaction.steps {
        match *step {
            Step::Append(key, value) => drop(own.insert(key, value)),
            Step::Read(_, None) => {}
            Step::Read(key, Some(list)) => {
                let last = versions.last_append[list as usize].map(|it| versions.append(it));
                let anomaly = match (own.get(&key), last) {
                    (Some(own), _) => last.is_none_or(|it| it.value != *own).then_some(INTERNAL),
                    (None, Some(last)) if last.writer == reader => Some(FUTURE),
                    (None, _) => last.is_some_and(|it| it.is_intermediate).then_some(INTERMEDIATE),
                };
                found.add(anomaly, reader, list);
            }
        }
    }
}
