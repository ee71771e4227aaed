//! The checkers for those workloads of Jepsen that need neither a graph nor a search.

pub mod bank;
pub mod counter;
pub mod long_fork;
pub mod mutex;
pub mod set;

use crate::history::{History, Outcome, Transaction};

/// In the order of time: the begin of each operation that has not failed, and with `true` the end
/// of each acknowledged one.
fn events(history: &History) -> impl Iterator<Item = (u32, &Transaction, bool)> {
    let mut events = Vec::new();
    for (place, it) in history.places().filter(|it| it.1.outcome != Outcome::Aborted) {
        events.push((it.began.position, false, place));
        events.extend(it.is_committed().then_some((it.ended.position, true, place)));
    }
    events.sort_unstable();
    events.into_iter().map(|(_, is_end, at)| (at, &history.transactions[at as usize], is_end))
}
