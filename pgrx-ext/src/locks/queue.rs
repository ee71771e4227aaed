//! The keys of the queues of locks.
//!
//! | key after [`LOCKS`] | value |
//! |---|---|
//! | name, zero byte, id of the place | [`Session`], as JSON |
//! | zero byte, id of a lease | empty; hides the lease from clients of etcd |
//! | zero byte, id of a place | empty; the place is given up, so a late write must fail |

use serde::{Deserialize, Serialize};

use pgraft_client::pages::Span;
use pgraft_kv::{
    CompareTarget, DeleteRange, KeyValue, LOCKS, Op, RangeRequest, SortOrder, SortTarget,
};

use crate::kv_client::{self, equal};
use crate::pages::{Pages, Shows, View};
use crate::sql_error::SqlError;

/// An id has this many hexadecimal digits.
pub(super) const ID_DIGITS: usize = 16;

/// A waiter knows its own key and those before it, together at most this many.
const LAST_KEYS: i64 = 16;

/// Describes a session in a queue.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Session {
    pub(crate) server: String,
    pub(crate) pid: i32,
    pub(crate) role: String,
    /// The text that the session has passed to `pgraft_elect`.
    pub(crate) value: String,
    /// Unique in the cluster. Earlier releases do not write it.
    pub(super) id: i64,
}

impl Session {
    pub(super) fn encode(&self) -> String {
        serde_json::to_string(self).expect("texts and numbers")
    }
}

/// A session in the queue of a lock.
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) token: i64,
    pub(crate) session: Session,
    pub(super) key: Vec<u8>,
}

impl Entry {
    pub(super) fn of(pair: KeyValue) -> Option<Entry> {
        let name = String::from_utf8_lossy(split(&pair.key)?.0).into_owned();
        let session = serde_json::from_slice(&pair.value).ok()?;
        Some(Entry { name, token: pair.create_revision, session, key: pair.key })
    }

    /// Removes the session from the queue. Returns whether it was still there.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) fn remove(self) -> Result<bool, SqlError> {
        let is_there = equal(&self.key, CompareTarget::Create(self.token));
        let delete = Op::DeleteRange(DeleteRange::key(self.key));
        Ok(kv_client::run(vec![is_there], vec![delete], Vec::new())?.succeeded)
    }
}

/// The name of the lock and the id of the place; `None` if the key is not in a queue.
pub(crate) fn split(key: &[u8]) -> Option<(&[u8], u64)> {
    let (name, id) = key.strip_prefix(LOCKS)?.split_last_chunk::<ID_DIGITS>()?;
    let id = u64::from_str_radix(std::str::from_utf8(id).ok()?, 16).ok()?;
    Some((name.strip_suffix(b"\0").filter(|name| !name.is_empty())?, id))
}

/// The key of a place in the queue of a lock.
pub(super) fn key(name: &str, id: u64) -> Vec<u8> {
    [prefix(name), format!("{id:016x}").into_bytes()].concat()
}

/// The key that marks a lease or a place.
pub(crate) fn mark(id: u64) -> Vec<u8> {
    key("", id)
}

fn prefix(name: &str) -> Vec<u8> {
    [LOCKS, name.as_bytes(), b"\0"].concat()
}

/// Asks for the last keys of a queue, the last one first. Leaves out the keys after the
/// token `up_to`, unless that is 0.
pub(super) fn last(name: &str, up_to: i64) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend,
        sort_target: SortTarget::Create,
        limit: LAST_KEYS,
        keys_only: true,
        max_create_revision: up_to,
        ..RangeRequest::prefix(&prefix(name))
    }
}

/// The session that holds a lock.
///
/// # Errors
/// If the cluster does not answer.
pub(crate) fn holder(name: &str) -> Result<Option<Entry>, SqlError> {
    let queue = RangeRequest::prefix(&prefix(name));
    let first = RangeRequest { sort_target: SortTarget::Create, limit: 1, ..queue };
    Ok(kv_client::range_at(first, false)?.1.kvs.pop().and_then(Entry::of))
}

/// The queue of one lock, or all queues, ordered by name. Each begins with its holder.
///
/// # Errors
/// If the cluster does not answer.
pub(crate) fn read(name: Option<&str>, stale: bool) -> Result<Vec<Entry>, SqlError> {
    let span = Span::prefix(&name.map_or(LOCKS.to_vec(), prefix));
    // These keys have no history, so each page must show the current state.
    let pairs = Pages::new(View::new(Shows::Current, stale), vec![span], false).all()?;
    let mut entries: Vec<Entry> = pairs.into_iter().filter_map(Entry::of).collect();
    entries.sort_by(|one, other| (&one.name, one.token).cmp(&(&other.name, other.token)));
    Ok(entries)
}
