//! Reduces a history that is not linearizable to the few requests that prove it.
//!
//! Leaving out arbitrary requests would prove nothing, because any read is wrong without its write.
//! So a part always has each request that can have written a value that a chosen request finds.
//! These count as plain writes. Every such part of a linearizable history is linearizable.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use pgraft_judge::lin::{Budget, Outcome, judge_partition};

use super::{Call, Register};

/// How many of the latest requests are tried as the first choice.
const WIDTHS: [usize; 5] = [1, 4, 16, 64, 256];
const BUDGET: Budget = Budget { steps: 200_000, computed: usize::MAX };

/// The history as it was at this time: requests that had not ended are open.
fn until(calls: &[Call], end: u64) -> Vec<Call> {
    let mut calls = calls[..calls.partition_point(|it| it.called <= end)].to_vec();
    for call in calls.iter_mut().filter(|it| it.returned > Some(end)) {
        (call.returned, call.reply) = (None, None);
    }
    calls
}

/// The first answer for which a short search finds no order. With many unknown outcomes, the search
/// cannot try all orders, but a proof for this answer often exists.
pub(super) fn suspect(register: &Register, calls: &[Call], budget: Budget) -> Option<usize> {
    let mut ends =
        Vec::from_iter((0..calls.len()).filter_map(|at| Some((calls[at].returned?, at))));
    ends.sort_unstable();
    let explained = ends.partition_point(|(end, _)| {
        judge_partition(register, &until(calls, *end), budget) == Outcome::Linearizable
    });
    ends.get(explained).map(|it| it.1)
}

/// The places of the requests. `stuck` is the first one whose answer no order explains.
pub(super) fn find(register: &Register, calls: &[Call], stuck: usize) -> Option<Vec<usize>> {
    let end = calls[stuck].returned?;
    let calls = until(calls, end);
    let (calls, mut latest) = (&calls[..], Vec::from_iter(0..calls.len()));
    latest.sort_by_key(|at| (*at != stuck, Reverse(calls[*at].returned.unwrap_or(end))));
    let part = |chosen: &[(usize, Vec<usize>)]| -> BTreeSet<usize> {
        chosen.iter().flat_map(|(at, sources)| sources.iter().chain([at])).copied().collect()
    };
    let fails = |chosen: &Vec<(usize, Vec<usize>)>| {
        let weakened = part(chosen).into_iter().map(|at| {
            let mut call = calls[at].clone();
            call.operation.finds.take_if(|_| chosen.iter().all(|it| it.0 != at));
            call
        });
        matches!(judge_partition(register, &Vec::from_iter(weakened), BUDGET), Outcome::Not(_))
    };
    let choose = |width| latest.iter().take(width).map(|at| (*at, sources(calls, *at))).collect();
    let mut chosen = WIDTHS.into_iter().map(choose).find(fails)?;
    for at in (0..chosen.len()).rev() {
        let removed = chosen.remove(at);
        if !fails(&chosen) {
            chosen.insert(at, removed);
        }
    }
    Some(part(&chosen).into_iter().collect())
}

/// The last write that ended before a request, and the writes of its value that this one has not
/// overwritten for certain.
fn sources(calls: &[Call], at: usize) -> Vec<usize> {
    let reader = &calls[at];
    let Some(value) = reader.operation.finds else { return Vec::new() };
    let precedes = |one: &Call, other: &Call| one.returned.is_some_and(|end| end < other.called);
    let last = calls.iter().rposition(|it| it.operation.writes.is_some() && precedes(it, reader));
    let is_source = |it: &Call| {
        it.operation.writes == Some(value)
            && !precedes(reader, it)
            && !last.is_some_and(|last| precedes(it, &calls[last]))
    };
    (0..calls.len()).filter(|at| is_source(&calls[*at])).chain(last).collect()
}
