//! Remembers when the keys of `kv` were last written. A read of keys that have not changed can use
//! an old result, or an old snapshot of state.db. Only the revision in its reply must be replaced.
//!
//! Each write marks the slots of its key and of some prefixes. Keys that share a slot only cause
//! needless queries.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use pgraft_host::{KeyWrites, QueryResult};
use pgraft_kv::{Query, Reply};
use pgraft_replica::Index;

use crate::machines::KV;

const SLOTS: usize = 1 << 16;
/// A range depends on the longest of these prefixes that all of its keys share.
const PREFIX_BYTES: [usize; 4] = [32, 16, 8, 4];

pub(crate) struct LastWrites {
    /// The last applied entry.
    pub(crate) index: Index,
    /// Any key may have changed in this entry.
    all_written: Index,
    /// The revision at `index`, if that is above `all_written`.
    revision: u64,
    /// The last entry that wrote a key of each slot.
    slots: Vec<u64>,
}

/// A query has the same result in all states from `since` to `until`, except for the revision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unchanged {
    pub(crate) since: Index,
    until: Index,
    revision: u64,
}

impl LastWrites {
    pub(crate) fn new(index: Index) -> LastWrites {
        LastWrites { index, all_written: index, revision: 0, slots: vec![0; SLOTS] }
    }

    /// Records the writes of the entries up to `index`. `None` if they are not known.
    pub(crate) fn record(&mut self, index: Index, writes: Option<KeyWrites>) {
        self.index = index;
        let Some(KeyWrites { keys, revision }) = writes else { return self.all_written = index };
        self.revision = revision;
        for key in &keys {
            let prefixes = PREFIX_BYTES.iter().filter_map(|bytes| key.get(..*bytes));
            prefixes.chain([&key[..]]).for_each(|part| self.slots[slot(part)] = index.0);
        }
    }

    /// The states that can answer a query which must see the entry `applied`. The query also sees
    /// all recorded entries, because another query may have shown them already.
    pub(crate) fn unchanged(&self, slot: Option<usize>, applied: Index) -> Unchanged {
        let until = self.index.max(applied);
        // After a received snapshot, `applied` is ahead.
        let written = slot.filter(|_| self.index == until).map(|slot| Index(self.slots[slot]));
        let since = written.map_or(until, |written| written.max(self.all_written));
        Unchanged { since, until, revision: self.revision }
    }
}

impl Unchanged {
    /// Turns a result from one of these states into the result from the last of them.
    pub(crate) fn update(self, mut result: QueryResult) -> QueryResult {
        if result.index < self.until {
            result.index = self.until;
            if let Ok(bytes) = &mut result.outcome
                && let Ok(Reply::Range(mut reply)) = Reply::decode(bytes)
            {
                reply.revision = self.revision.cast_signed();
                *bytes = Reply::Range(reply).encode();
            }
        }
        result
    }
}

/// The slot that every change of the query's result marks. `None` if there is no such slot.
pub(crate) fn slot_of(machine: &str, request: &[u8]) -> Option<usize> {
    let Ok(Query::Range(range)) = (machine == KV).then(|| Query::decode(request))? else {
        return None;
    };
    let shared = range.key.iter().zip(&range.range_end).take_while(|(a, b)| a == b).count();
    let bytes = match range.range_end.is_empty() {
        true => range.key.len(),
        false => PREFIX_BYTES.into_iter().find(|bytes| *bytes <= shared)?,
    };
    // A read of an older revision also depends on compactions.
    (range.revision <= 0).then(|| slot(&range.key[..bytes]))
}

fn slot(bytes: &[u8]) -> usize {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(bytes) as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use pgraft_kv::RangeRequest;

    use super::*;

    #[test]
    fn a_query_needs_the_last_entry_that_can_change_its_result() {
        let mut writes = LastWrites::new(Index(1));
        writes.record(Index(2), None);
        for (index, key) in [(3, "jobs/1"), (4, "jobs/2"), (5, "other")] {
            writes.record(Index(index), Some(KeyWrites { keys: vec![key.into()], revision: 9 }));
        }
        let since = |machine, key: &str, end: &str, revision, applied| {
            let range = RangeRequest { range_end: end.into(), revision, ..RangeRequest::key(key) };
            let slot = slot_of(machine, &Query::Range(range).encode());
            writes.unchanged(slot, Index(applied)).since.0
        };
        assert_eq!(since(KV, "jobs/0", "", 0, 5), 2);
        assert_eq!(since(KV, "jobs/1", "", 0, 5), 3);
        assert_eq!(since(KV, "jobs/", "jobs0", 0, 5), 4);
        assert_eq!(since(KV, "jobs/", "\0", 0, 5), 5);
        assert_eq!(since(KV, "jobs/1", "", 7, 5), 5);
        assert_eq!(since("mine", "jobs/1", "", 0, 4), 5);
        assert_eq!(since(KV, "jobs/1", "", 0, 8), 8);
    }
}
