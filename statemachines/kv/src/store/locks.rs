//! Writes the keys of locks without a history, so that taking locks does not fill the disk.
//!
//! Each change replaces the previous change of its key. A deletion must stay for a while, because
//! the last change row contains the revision of the store. The next deletion removes it.

use pgraft_sdk::storage;

use crate::rows::{Change, Current, LAST_UNLOCK, current_row};

/// Stores a change of a key that begins with [`crate::LOCKS`].
pub(super) fn write(change: &Change<'_>, current: Current) {
    // Version 1.0.0 has kept older changes. A compaction finds them only through a later change.
    let older = change.prev.filter(|_| change.prev_exists).and_then(|replaced| {
        let row = storage::get(&replaced.row())?;
        storage::delete(&replaced.row());
        Change::decode(&row).prev
    });
    let id = current.change.row();
    storage::put(&id, &Change { prev: older, prev_exists: false, ..*change }.encode());
    if change.exists() {
        return storage::put(&current_row(change.key), &current.encode());
    }
    storage::delete(&current_row(change.key));
    if older.is_none() {
        if let Some(last) = storage::get(LAST_UNLOCK) {
            storage::delete(&last);
        }
        storage::put(LAST_UNLOCK, &id);
    }
}
