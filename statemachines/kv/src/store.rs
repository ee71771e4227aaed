//! The state of the store during one log entry or query: the current revision, and functions that
//! write and delete keys.
//!
//! The modules in the folder `store` implement the requests: put, delete and transactions (`txn`),
//! reads (`range`, `page`, `history`), leases, locks, compaction and imports.

mod compaction;
mod history;
mod import;
pub(crate) mod lease;
mod locks;
mod page;
mod range;
pub(crate) mod txn;

use pgraft_sdk::{Context, events, storage};

use crate::api::{EventKind, KeyValue, LOCKS};
use crate::codec::{FORMAT, encode_event};
use crate::limits::{
    EVENTS_BYTES_MAX, EVENTS_MAX, KEY_BYTES_MAX, REQUEST_CHANGES_BYTES_MAX, REQUEST_CHANGES_MAX,
    VALUE_BYTES_MAX,
};
use crate::rejection::Rejection;
use crate::rows::{
    CHANGE, COMPACTION, Change, ChangeId, Compaction, Current, current_row, lease_key_row,
};

/// Revision of an empty store, as in etcd.
const FIRST_REVISION: u64 = 1;

/// The store during one log entry or query.
pub(crate) struct Store<'c> {
    pub(crate) context: &'c Context,
    /// Revision before the current request. Read from storage only once per log entry.
    revision: Option<u64>,
    /// Number of changes made by the current request, and total size of their keys and values.
    changes: u32,
    changed_bytes: usize,
    /// The current request has more changes than events.
    lacks_events: bool,
}

impl<'c> Store<'c> {
    pub(crate) fn new(context: &'c Context) -> Store<'c> {
        Store { context, revision: None, changes: 0, changed_bytes: 0, lacks_events: false }
    }

    /// Resets the cached values after a request was undone.
    pub(crate) fn undo(&mut self) {
        *self = Store::new(self.context);
    }

    /// Ends a request, so that the next request gets a new revision.
    pub(crate) fn finish(&mut self) {
        if self.changes > 0 {
            *self = Store { revision: Some(self.revision()), ..Store::new(self.context) };
        }
    }

    /// Returns the current revision. If the current request has changed something, this is its
    /// revision.
    pub(crate) fn revision(&mut self) -> u64 {
        self.revision_before() + u64::from(self.changes > 0)
    }

    /// Returns the current revision in the type that etcd uses in replies.
    pub(crate) fn header(&mut self) -> i64 {
        self.revision() as i64
    }

    /// Returns the revision before the current request.
    pub(crate) fn revision_before(&mut self) -> u64 {
        *self.revision.get_or_insert_with(last_revision)
    }

    /// Checks whether the current request may change these keys too.
    pub(crate) fn check_change_limits<'k>(
        &self,
        keys: impl ExactSizeIterator<Item = &'k [u8]>,
    ) -> Result<(), Rejection> {
        let changes = self.changes as usize + keys.len();
        let bytes = self.changed_bytes + keys.map(<[u8]>::len).sum::<usize>();
        if changes > REQUEST_CHANGES_MAX as usize || bytes > REQUEST_CHANGES_BYTES_MAX {
            return Err(Rejection::TooManyChanges);
        }
        Ok(())
    }

    /// Writes a key. `old` is the result of [`current`] for this key.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], lease: i64, old: Option<Current>) {
        assert!((1..=KEY_BYTES_MAX).contains(&key.len()), "keys are checked before");
        assert!(value.len() <= VALUE_BYTES_MAX, "values are checked before");
        let change = self.next_change(key.len() + value.len());
        let existing = old.filter(Current::exists);
        let create = existing.map_or(change.main, |old| old.create);
        let version = existing.map_or(1, |old| old.version + 1);
        let old_lease = existing.map_or(0, |old| old.lease);
        if old_lease != lease {
            move_to_lease(key, old_lease, lease);
        }
        let row = Change {
            prev: old.map(|old| old.change),
            prev_exists: existing.is_some(),
            create,
            version,
            lease,
            key,
            value,
        };
        let current = Current { change, create, version, lease };
        self.write(EventKind::Put, &row, current);
    }

    /// Deletes an existing key.
    pub(crate) fn delete(&mut self, key: &[u8], old: Current) {
        assert!(old.exists(), "only keys that exist are deleted");
        let change = self.next_change(key.len());
        if old.lease != 0 {
            move_to_lease(key, old.lease, 0);
        }
        let row = Change {
            prev: Some(old.change),
            prev_exists: true,
            create: 0,
            version: 0,
            lease: 0,
            key,
            value: &[],
        };
        let current = Current { change, create: 0, version: 0, lease: 0 };
        self.write(EventKind::Delete, &row, current);
    }

    fn next_change(&mut self, bytes: usize) -> ChangeId {
        let change = ChangeId { main: self.revision_before() + 1, sub: self.changes };
        assert!(change.main <= i64::MAX as u64, "revisions end at the largest i64");
        self.changes += 1;
        self.changed_bytes += bytes;
        change
    }

    fn write(&mut self, kind: EventKind, row: &Change<'_>, current: Current) {
        let prev_main = row.prev.filter(|_| row.prev_exists).map_or(0, |prev| prev.main);
        assert!(prev_main < current.change.main, "a request changes a key once");
        if row.key.starts_with(LOCKS) {
            locks::write(row, current);
        } else {
            storage::put(&current.change.row(), &row.encode());
            storage::put(&current_row(row.key), &current.encode());
        }
        if self.changes <= EVENTS_MAX && self.changed_bytes <= EVENTS_BYTES_MAX {
            events::emit(row.key, &encode_event(kind, row, current.change.main, prev_main));
        } else if !std::mem::replace(&mut self.lacks_events, true) {
            emit_gap();
        }
    }
}

/// Tells the readers of events that they must read the history.
fn emit_gap() {
    events::emit(&[], &[FORMAT]);
}

fn move_to_lease(key: &[u8], old: i64, new: i64) {
    if old != 0 {
        let attached = storage::delete(&lease_key_row(old, key));
        assert!(attached, "a key with a lease is attached to it");
    }
    if new != 0 {
        storage::put(&lease_key_row(new, key), &[]);
    }
}

fn last_revision() -> u64 {
    let page = storage::scan(&[CHANGE], &[CHANGE + 1], 1, 1 << 10, true, true);
    let mut rows = pgraft_sdk::Rows::new(&page.rows);
    rows.next().map_or(FIRST_REVISION, |(row, _)| ChangeId::of_row(row).main)
}

/// Returns the current state of a key, or `None` if there is no row for it.
pub(crate) fn current(key: &[u8]) -> Option<Current> {
    storage::get(&current_row(key)).map(|row| Current::decode(&row))
}

/// Returns the progress of the compaction, or `None` if there never was one.
pub(crate) fn compaction_progress() -> Option<Compaction> {
    storage::get(COMPACTION).map(|row| Compaction::decode(&row))
}

/// Returns the revision below which reads are refused; 0 if the store was never compacted.
pub(crate) fn compacted() -> u64 {
    compaction_progress().map_or(0, |compaction| compaction.revision)
}

/// Returns the revision to read for a request, or an error if it is not available. `now` is the
/// current revision.
pub(crate) fn readable(revision: i64, now: u64) -> Result<u64, Rejection> {
    let Ok(revision @ 1..) = u64::try_from(revision) else { return Ok(now) };
    if revision > now {
        return Err(Rejection::FutureRevision);
    }
    if revision < compacted() {
        return Err(Rejection::Compacted);
    }
    Ok(revision)
}

/// Returns the key-value pair stored in a change row.
pub(crate) fn pair(main: u64, change: &Change<'_>) -> KeyValue {
    KeyValue {
        key: change.key.to_vec(),
        create_revision: change.create as i64,
        mod_revision: main as i64,
        version: change.version as i64,
        lease: change.lease,
        value: change.value.to_vec(),
    }
}

/// Returns the key-value pair of an existing key.
pub(crate) fn current_pair(current: Current) -> KeyValue {
    let row = storage::get(&current.change.row()).expect("what is current is never compacted");
    pair(current.change.main, &Change::decode(&row))
}
