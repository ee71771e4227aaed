//! Checks that replicas do not diverge. For one index, all replicas must report the same entry,
//! with the same outcomes and events, and the same digest of each machine's tables.

use std::collections::BTreeMap;

use crate::history::{Committed, Digest, EventKind};
use crate::prepared::PreparedHistory;
use crate::verdict::Verdict;

/// Looks for two different reports about one index. `None`: no digest was reported by two replicas.
pub fn check(history: &PreparedHistory<'_>) -> Option<Verdict> {
    let mut entries: BTreeMap<u64, &Committed> = BTreeMap::new();
    let mut digests: BTreeMap<(u64, &str), &Digest> = BTreeMap::new();
    let mut compared = 0u64;
    for event in history.events {
        match &event.kind {
            EventKind::Committed(entry) => {
                let first = *entries.entry(entry.index).or_insert(entry);
                if first != entry {
                    let message = format!("two entries were committed at index {}", entry.index);
                    let window = vec![format!("{first:?}"), format!("{entry:?}")];
                    return Some(Verdict::fail(message, Vec::new()).with_window(window));
                }
            }
            EventKind::Digest(digest) => {
                let place = (digest.index, digest.machine.as_str());
                let first = *digests.entry(place).or_insert(digest);
                compared += u64::from(first.node != digest.node);
                if first.digest != digest.digest {
                    return Some(diverged(first, digest));
                }
            }
            _ => {}
        }
    }
    let entries = entries.len();
    let message = format!("{entries} entries, {compared} digests compared, all equal");
    (compared > 0).then(|| Verdict::pass(message))
}

fn diverged(one: &Digest, other: &Digest) -> Verdict {
    let Digest { node, index, machine, digest } = one;
    let message = format!("{machine} diverged at index {index}: nodes {node} and {}", other.node);
    let window =
        vec![format!("node {node}: {digest}"), format!("node {}: {}", other.node, other.digest)];
    Verdict::fail(message, Vec::new()).with_window(window)
}
