//! Tells which writes can change the result of a query to `kv`.
//!
//! Each write marks the slots of its key and of some prefixes. Keys that share a slot only cause
//! needless queries.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use pgraft_host::QueryResult;
use pgraft_kv::{Query, Reply};
use pgraft_replica::Index;

use crate::machines::KV;

pub(crate) const SLOTS: usize = 1 << 16;
/// A range depends on the longest of these prefixes that all of its keys share.
const PREFIX_BYTES: [usize; 4] = [32, 16, 8, 4];

/// The slots that a write of this key marks.
pub(crate) fn slots_of_key(key: &[u8]) -> impl Iterator<Item = usize> {
    PREFIX_BYTES.iter().filter_map(|bytes| key.get(..*bytes)).chain([key]).map(slot)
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

/// Whether the query reads the current state of one key.
pub(crate) fn is_get(machine: &str, request: &[u8]) -> bool {
    let query = (machine == KV).then(|| Query::decode(request));
    matches!(query, Some(Ok(Query::Range(it))) if it.range_end.is_empty() && it.revision <= 0)
}

fn slot(bytes: &[u8]) -> usize {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(bytes) as usize % SLOTS
}

/// Turns an earlier result into that at `index`. No entry in between may have marked its slot.
pub(crate) fn with_revision(mut result: QueryResult, index: Index, revision: u64) -> QueryResult {
    if result.index < index {
        result.index = index;
        if let Ok(bytes) = &mut result.outcome
            && let Ok(Reply::Range(mut reply)) = Reply::decode(bytes)
        {
            reply.revision = revision.cast_signed();
            *bytes = Reply::Range(reply).encode();
        }
    }
    result
}
