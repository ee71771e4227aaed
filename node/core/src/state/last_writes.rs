//! Remembers when the keys of `kv` were last written. A read of keys that have not changed can use
//! an old result, or an old snapshot of state.db. Only the revision in its reply must be replaced.

use std::sync::Arc;

use pgraft_host::{KeyWrites, QueryResult};
use pgraft_replica::Index;

use crate::state::key_slots::{SLOTS, slots_of_key, with_revision};
use crate::state::shared_cache::SharedCache;

pub(crate) struct LastWrites {
    /// The last applied entry.
    pub(crate) index: Index,
    /// Any key may have changed in this entry.
    all_written: Index,
    /// The revision at `index`, if that is above `all_written`.
    revision: u64,
    /// The last entry that wrote a key of each slot.
    slots: Vec<u64>,
    /// Gets a copy of each change.
    shared: Option<Arc<SharedCache>>,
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
        LastWrites { index, all_written: index, revision: 0, slots: vec![0; SLOTS], shared: None }
    }

    pub(crate) fn share(&mut self, cache: Arc<SharedCache>) {
        cache.set_written(None, self.index);
        cache.set_applied(self.index, self.revision);
        self.shared = Some(cache);
    }

    /// Makes all shared answers invalid for ever, because the node ends.
    pub(crate) fn stop_sharing(&mut self) {
        if let Some(cache) = self.shared.take() {
            cache.set_written(None, Index(u64::MAX));
        }
    }

    /// Records the writes of the entries up to `index`. `None` if they are not known.
    pub(crate) fn record(&mut self, index: Index, writes: Option<KeyWrites>) {
        self.index = index;
        match writes {
            None => self.mark(None),
            Some(KeyWrites { keys, revision }) => {
                self.revision = revision;
                keys.iter().flat_map(|key| slots_of_key(key)).for_each(|it| self.mark(Some(it)));
            }
        }
        if let Some(cache) = &self.shared {
            cache.set_applied(index, self.revision);
        }
    }

    /// `None` stands for all slots.
    fn mark(&mut self, slot: Option<usize>) {
        match slot {
            Some(slot) => self.slots[slot] = self.index.0,
            None => self.all_written = self.index,
        }
        if let Some(cache) = &self.shared {
            cache.set_written(slot, self.index);
        }
    }

    /// The states that can answer a query. It must see all recorded entries, because another query
    /// may have shown them already.
    pub(crate) fn unchanged(&self, slot: Option<usize>) -> Unchanged {
        let (until, written) = (self.index, slot.map(|slot| Index(self.slots[slot])));
        let since = written.map_or(until, |written| written.max(self.all_written));
        Unchanged { since, until, revision: self.revision }
    }
}

impl Unchanged {
    /// Turns a result from one of these states into the result from the last of them.
    pub(crate) fn update(self, result: QueryResult) -> QueryResult {
        with_revision(result, self.until, self.revision)
    }
}

#[cfg(test)]
mod tests {
    use pgraft_kv::{Query, RangeRequest};

    use super::*;
    use crate::machines::KV;
    use crate::state::key_slots::slot_of;

    #[test]
    fn a_query_needs_the_last_entry_that_can_change_its_result() {
        let mut writes = LastWrites::new(Index(1));
        writes.record(Index(2), None);
        for (index, key) in [(3, "jobs/1"), (4, "jobs/2"), (5, "other")] {
            writes.record(Index(index), Some(KeyWrites { keys: vec![key.into()], revision: 9 }));
        }
        let since = |machine, key: &str, end: &str, revision| {
            let range = RangeRequest { range_end: end.into(), revision, ..RangeRequest::key(key) };
            let slot = slot_of(machine, &Query::Range(range).encode());
            writes.unchanged(slot).since.0
        };
        assert_eq!(since(KV, "jobs/0", "", 0), 2);
        assert_eq!(since(KV, "jobs/1", "", 0), 3);
        assert_eq!(since(KV, "jobs/", "jobs0", 0), 4);
        assert_eq!(since(KV, "jobs/", "\0", 0), 5);
        assert_eq!(since(KV, "jobs/1", "", 7), 5);
        assert_eq!(since("mine", "jobs/1", "", 0), 5);
    }
}
