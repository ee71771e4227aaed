//! Keeps the results of queries until the next entry is applied. The results about keys of `kv`
//! last until these keys are written (`last_writes.rs`).
//!
//! A result depends only on the query and on the state. Clients often repeat their queries, for
//! example to poll a key, while the state rarely changes. A linearizable read still asks a majority
//! whether the state is current, before it looks into the cache.

use std::collections::HashMap;

use pgraft_host::QueryResult;
use pgraft_replica::Index;

/// The cache is emptied when it reaches this size.
const BYTES_MAX: usize = 8 << 20;
/// A larger query and its result are not kept.
const RESULT_BYTES_MAX: usize = 64 << 10;
/// Memory for each result in addition to its bytes, roughly.
const OVERHEAD_BYTES: usize = 160;

/// The name of a machine, and a request to it. The machine does not learn who sent a query.
pub(crate) type Query = (String, Vec<u8>);

#[derive(Debug, Default)]
pub(crate) struct QueryCache {
    /// The results that can outlast an entry, and the others.
    lasting: Results,
    others: Results,
    /// The newest state among `others`.
    index: Index,
}

#[derive(Debug, Default)]
struct Results {
    of: HashMap<Query, (Index, Vec<u8>)>,
    bytes: usize,
}

impl QueryCache {
    /// The result of a query that must see the entry `since`, if it is known.
    pub(crate) fn get(&self, query: &Query, since: Index) -> Option<QueryResult> {
        let (index, reply) = self.lasting.of.get(query).or_else(|| self.others.of.get(query))?;
        (*index >= since).then(|| QueryResult { index: *index, outcome: Ok(reply.clone()) })
    }

    /// Keeps a result. Rejections are not kept: the query may have been stopped early.
    pub(crate) fn add(&mut self, query: Query, result: &QueryResult, can_last: bool) {
        let Ok(reply) = &result.outcome else { return };
        let query_bytes = OVERHEAD_BYTES + query.1.len();
        let bytes = query_bytes + reply.len();
        if bytes > RESULT_BYTES_MAX {
            return;
        }
        if result.index > self.index {
            (self.index, self.others) = (result.index, Results::default());
        }
        if self.lasting.bytes + self.others.bytes + bytes > BYTES_MAX {
            *self = QueryCache { index: self.index, ..QueryCache::default() };
        }
        let results = if can_last { &mut self.lasting } else { &mut self.others };
        results.bytes += bytes;
        if let Some((_, old)) = results.of.insert(query, (result.index, reply.clone())) {
            results.bytes -= query_bytes + old.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(number: usize) -> Query {
        ("kv".to_owned(), number.to_le_bytes().to_vec())
    }

    fn result(index: u64, bytes: usize) -> QueryResult {
        QueryResult { index: Index(index), outcome: Ok(vec![index as u8; bytes]) }
    }

    #[test]
    fn a_result_is_used_only_for_its_own_state_and_machine() {
        let mut cache = QueryCache::default();
        cache.add(query(1), &result(5, 1), false);
        assert_eq!(cache.get(&query(1), Index(5)), Some(result(5, 1)));
        assert_eq!(cache.get(&query(1), Index(6)), None);
        assert_eq!(cache.get(&("other".to_owned(), query(1).1), Index(5)), None);
        cache.add(query(2), &result(6, 1), false);
        assert_eq!(cache.get(&query(1), Index(6)), None);
        // A slow query on the older state ends only now.
        cache.add(query(1), &result(5, 1), false);
        assert_eq!(cache.get(&query(1), Index(6)), None);
        assert_eq!(cache.get(&query(2), Index(6)), Some(result(6, 1)));
    }

    #[test]
    fn the_size_is_limited() {
        let mut cache = QueryCache::default();
        cache.add(query(0), &result(1, RESULT_BYTES_MAX), false);
        assert_eq!(cache.get(&query(0), Index(1)), None);
        (0..1000).for_each(|number| cache.add(query(number), &result(1, 32 << 10), true));
        assert!(cache.lasting.of.len() * (32 << 10) <= BYTES_MAX);
        assert!(cache.get(&query(999), Index(1)).is_some());
    }
}
