//! Knossos's `mutex`: in some order of real time, acquiring and releasing must alternate.
//!
//! The search for registers would try each subset of the unknown outcomes. Here, requests of one
//! kind differ only in their times, so one order decides: each request takes effect as late as
//! possible, and if it needs an opposite request before it, it takes the one that ends first.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_judge::Verdict;

use crate::check::{Findings, failure};
use crate::history::History;

#[derive(Default)]
struct Lock {
    is_held: bool,
    /// The request that took effect last.
    last: Option<u32>,
    /// The ends and places of the releases and of the acquisitions that have no effect yet.
    open: [BTreeSet<(u64, u32)>; 2],
}

/// Judges a history.
pub fn check(history: &History) -> Findings {
    let (mut locks, mut answers) = (BTreeMap::<_, Lock>::new(), 0);
    for (place, it, is_end) in super::events(history) {
        let Some((key, kind)) = it.appends().next() else { continue };
        let (lock, acquires) = (locks.entry(key).or_default(), kind == 1);
        let request = (if it.is_committed() { it.ended.position } else { u64::MAX }, place);
        answers += usize::from(is_end);
        if !is_end {
            lock.open[usize::from(acquires)].insert(request);
        } else if lock.open[usize::from(acquires)].remove(&request) {
            if lock.is_held == acquires && lock.open[usize::from(!acquires)].pop_first().is_none() {
                let what = if acquires { "acquired while held" } else { "released while free" };
                let places = Vec::from_iter(lock.last.into_iter().chain([place]));
                let says = format!("not linearizable: the lock was {what}");
                return Findings::of(vec![("linearizability", failure(history, says, &places))]);
            }
            (lock.is_held, lock.last) = (acquires, Some(place));
        }
    }
    let says = format!("an order explains all {answers} answers; locks: {}", locks.len());
    let mut findings = Findings::of(vec![("linearizability", Verdict::pass(says))]);
    findings.require(answers > 0, "no request has succeeded");
    findings
}
