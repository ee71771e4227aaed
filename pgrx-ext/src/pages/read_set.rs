//! What a statement has read. With this, it can go on after a compaction has deleted its revision.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use pgraft_kv::{KeyValue, Query, Reply};

/// Replies are kept until the set has this size, and only if they are small.
const REPLIES_BYTES_MAX: usize = 4 << 20;
const REPLY_BYTES_MAX: usize = 16 << 10;
/// From this size on, further reads are not noted.
const BYTES_MAX: usize = 32 << 20;
/// Memory for each read and each pair in addition to its bytes, roughly.
const OVERHEAD_BYTES: usize = 100;

struct Read {
    digest: u64,
    reply: Option<Box<Reply>>,
}

#[derive(Default)]
pub(super) struct ReadSet {
    /// By the encoded query, without a revision.
    reads: BTreeMap<Vec<u8>, Read>,
    bytes: usize,
}

impl ReadSet {
    pub(super) fn reply(&self, query: &Query) -> Option<Reply> {
        self.reads.get(&query.encode())?.reply.as_deref().cloned()
    }

    pub(super) fn add(&mut self, query: &Query, reply: &Reply) {
        if self.bytes >= BYTES_MAX {
            return;
        }
        self.reads.entry(query.encode()).or_insert_with_key(|query| {
            let size = |it: &KeyValue| OVERHEAD_BYTES + it.key.len() + it.value.len();
            let size = size_of::<Reply>() + pairs(reply).iter().map(size).sum::<usize>();
            let is_kept = size <= REPLY_BYTES_MAX && self.bytes < REPLIES_BYTES_MAX;
            self.bytes += OVERHEAD_BYTES + query.len() + if is_kept { size } else { 0 };
            Read { digest: digest(reply), reply: is_kept.then(|| Box::new(reply.clone())) }
        });
    }

    /// Whether a later `reply` is certainly also that at `revision`. A key that it lacks can have
    /// been deleted since.
    pub(super) fn proves(&self, query: &Query, reply: &Reply, revision: i64) -> bool {
        let is_complete = match query {
            Query::Range(it) => it.range_end.is_empty() && pairs(reply).len() == 1,
            Query::Page(it) => {
                it.ranges.iter().all(|it| it.1.is_empty()) && pairs(reply).len() == it.ranges.len()
            }
            _ => false,
        };
        (is_complete && pairs(reply).iter().all(|it| it.mod_revision <= revision))
            || self.reads.get(&query.encode()).is_some_and(|it| it.digest == digest(reply))
    }

    /// Whether `ask` gives the same reply to each earlier query.
    pub(super) fn is_unchanged<E>(
        &self,
        ask: impl Fn(&Query) -> Result<Option<Reply>, E>,
    ) -> Result<bool, E> {
        if self.bytes >= BYTES_MAX {
            return Ok(false);
        }
        for (query, read) in &self.reads {
            let query = Query::decode(query).expect("the store has answered it");
            if ask(&query)?.is_none_or(|it| digest(&it) != read.digest) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn pairs(reply: &Reply) -> &[KeyValue] {
    match reply {
        Reply::Range(it) => &it.kvs,
        Reply::Page(it) => &it.kvs,
        _ => &[],
    }
}

fn digest(reply: &Reply) -> u64 {
    let mut hasher = DefaultHasher::new();
    pairs(reply).iter().for_each(|it| (&it.key, it.mod_revision).hash(&mut hasher));
    match reply {
        Reply::Range(it) => it.more.hash(&mut hasher),
        Reply::Page(it) => it.next.hash(&mut hasher),
        _ => {}
    }
    hasher.finish()
}
