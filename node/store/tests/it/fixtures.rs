//! Values used by the tests: entries, tasks and seeded random numbers.

use bytes::Bytes;
use pgraft_random::Rng;
use pgraft_replica::{ConfState, Entry, EntryKind, HardState, Index, NodeId, Persist, Term};
use pgraft_store::{Identity, Meta, StateStore};

pub(crate) fn node(id: u64) -> NodeId {
    NodeId::new(id).unwrap()
}

pub(crate) fn identity() -> Identity {
    Identity { cluster: u64::MAX - 3, genesis_hash: [7; 32], node: node(2), incarnation: 1 << 100 }
}

pub(crate) fn entry(index: u64, term: u64, data: &[u8]) -> Entry {
    let kind = if index.is_multiple_of(5) { EntryKind::ConfChange } else { EntryKind::Normal };
    Entry { index: Index(index), term: Term(term), kind, data: Bytes::copy_from_slice(data) }
}

pub(crate) fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    range.map(|index| entry(index, term, format!("entry {index} of {term}").as_bytes())).collect()
}

pub(crate) fn task(entries: Vec<Entry>, hard_state: Option<HardState>) -> Persist {
    Persist { number: 1, hard_state, entries, snapshot: None }
}

pub(crate) fn hard(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: NodeId::new(vote), commit: Index(commit) }
}

pub(crate) fn conf(voters: &[u64]) -> ConfState {
    ConfState { voters: voters.iter().map(|id| node(*id)).collect(), ..ConfState::default() }
}

/// Commits a transaction that changes one row of machine 1 and sets the applied index.
pub(crate) fn commit_row(store: &mut StateStore, key: &[u8], value: &[u8], applied: u64) {
    store.begin().unwrap();
    store.put(1, key, value).unwrap();
    store.set_meta(meta(applied, 1));
    store.commit().unwrap();
}

pub(crate) fn meta(applied: u64, term: u64) -> Meta {
    Meta {
        applied: Index(applied),
        term: Term(term),
        time_ms: applied * 10,
        conf: conf(&[1, 2, u64::MAX]),
    }
}

/// Seeded random numbers. Prints the seed.
pub(crate) fn seeded(seed: u64) -> Rng {
    println!("seed {seed}");
    Rng::new(seed)
}
