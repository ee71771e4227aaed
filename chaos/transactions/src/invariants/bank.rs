//! Jepsen's `bank`: transfers move money between accounts, so each read must show the same total.

use std::collections::{BTreeMap, HashSet};

use pgraft_judge::Verdict;

use crate::check::{DURABILITY, Findings, Violations, failure};
use crate::history::{History, Outcome};
use crate::notes::Note;

/// Judges a history. Without `total`, the first read gives the total.
pub fn check(history: &History, total: Option<i64>, allows_negative: bool) -> Findings {
    let reads = || history.places().filter(|(_, it)| it.is_committed() && !it.writes());
    let first = reads().min_by_key(|it| it.1.ended);
    let first = || first.iter().flat_map(|it| it.1.reads());
    let balance = |list| history.lists.last(list).map(i128::from);
    let source = if total.is_some() { "" } else { " of the first read" };
    let total = total.map_or_else(|| first().filter_map(|it| balance(it.1)).sum(), i128::from);
    let named = history.transactions.iter().flat_map(|it| it.appends()).map(|it| it.0);
    let accounts: HashSet<_> = named.chain(first().map(|it| it.0)).collect();
    let (mut wrong, mut sees_change) = (Violations::default(), false);
    let first_balances = BTreeMap::from_iter(first());
    for (place, it) in reads() {
        let sum: i128 = it.reads().filter_map(|it| balance(it.1)).sum();
        if sum != total {
            wrong.add("wrong total", &[place], || format!("the total is {sum}, not {total}"));
        }
        for (account, list) in it.reads() {
            sees_change |= first_balances.get(&account) != Some(&list);
            let name = match balance(list) {
                _ if !accounts.contains(&account) => "unknown account",
                None => "missing balance",
                Some(..0) if !allows_negative => "negative balance",
                Some(_) => continue,
            };
            wrong.add(name, &[place], || format!("see account {}", history.atoms.show(account)));
        }
    }
    let says = format!("{} reads have the total {total}{source}", reads().count());
    let mut findings = durability(history, total);
    findings.verdicts.push(("balances", wrong.verdict(history, says)));
    let transfers = history.transactions.iter().filter(|it| it.writes());
    match transfers.map(|it| it.outcome == Outcome::Aborted).min() {
        Some(true) => findings.require(false, "all transfers have failed"),
        _ => findings.require(sees_change, "no two reads differ, so none shows a transfer"),
    }
    findings
}

/// A lost transfer keeps the total. So `pgraft-chaos sql` also records which ones are stored.
fn durability(history: &History, total: i128) -> Findings {
    let mut ranges = BTreeMap::new();
    for (_, note) in &history.notes {
        if let Note::Transfers { first, last, stored } = note {
            // A late crash or failover repeats the final reads, and the last ones count.
            ranges.insert(*first, (*last, stored));
        }
    }
    let all_stored: HashSet<_> = ranges.values().flat_map(|it| it.1).collect();
    let is_read = |number| ranges.range(..=number).next_back().is_some_and(|it| number <= it.1.0);
    let acknowledged = || {
        history.places().filter(|(_, it)| it.is_committed() && it.writes() && is_read(it.number))
    };
    let lost = acknowledged().filter(|it| !all_stored.contains(&it.1.number));
    let (lost, all) = (Vec::from_iter(lost.map(|it| it.0)), acknowledged().count());
    let says = format!("{} of {all} acknowledged commits are lost", lost.len());
    let verdict =
        if lost.is_empty() { Verdict::pass(says) } else { failure(history, says, &lost[..1]) };
    let mut verdicts = Vec::from_iter((all > 0).then_some((DURABILITY, verdict)));
    let mut aborted = history.places().filter(|it| it.1.outcome == Outcome::Aborted);
    if let Some((place, _)) = aborted.find(|it| all_stored.contains(&it.1.number)) {
        let says = "a transfer has failed, but is stored at the end".to_owned();
        verdicts.push(("aborts", failure(history, says, &[place])));
    }
    let last = ranges.values().map(|it| it.0).max();
    if let Some((place, read)) =
        history.places().find(|(_, it)| it.is_final && !it.writes() && Some(it.number) == last)
    {
        let stored = history.transactions.iter().filter(|it| all_stored.contains(&it.number));
        let wrong = read.reads().find_map(|(account, list)| {
            let changes = stored.clone().flat_map(|it| it.appends()).filter(|it| it.0 == account);
            // All accounts begin with the same balance.
            let due = total / read.reads().count() as i128
                + changes.map(|it| i128::from(it.1)).sum::<i128>();
            let found = history.lists.last(list).filter(|it| i128::from(*it) != due)?;
            Some(format!(
                "account {} ends with {found}, but the stored transfers give {due}",
                history.atoms.show(account)
            ))
        });
        verdicts.extend(wrong.map(|says| ("transfers", failure(history, says, &[place]))));
    }
    Findings { verdicts, lost, ..Findings::default() }
}
