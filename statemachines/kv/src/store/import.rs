//! Imports: the pairs of another store keep their revisions, so that its clients can go on.
//!
//! An import first moves the store above the other one's revision and compacts it there. It then
//! writes the pairs below this revision, where no read and no watch expects a history.

use pgraft_sdk::codec::{Reader, Writer};
use pgraft_sdk::{scan, storage};

use super::range::{Found, Span, existing};
use super::txn::check_key;
use super::{Store, current, emit_gap, lease, move_to_lease};
use crate::api::{KeyValue, Reply};
use crate::bulk::Import;
use crate::limits::VALUE_BYTES_MAX;
use crate::rejection::Rejection;
use crate::rows::{CHANGE, Change, ChangeId, Current, IMPORT, OURS, current_row};

/// Imported changes have higher numbers than this within their revision, and no number twice: a
/// running compaction may still delete the changes that other rows point to.
const FIRST_SUB: u32 = 1 << 30;
/// Leaves room for the revisions of later changes.
const REVISION_MAX: i64 = 1 << 62;

/// The revision at which the last import began, and the last number of an imported change.
fn last_import() -> ChangeId {
    let Some(row) = storage::get(IMPORT) else { return ChangeId { main: 0, sub: FIRST_SUB } };
    let mut reader = Reader::new(&row);
    let (main, sub) = (reader.u64("revision").expect(OURS), reader.u64("sub").expect(OURS));
    ChangeId { main, sub: u32::try_from(sub).expect(OURS) }
}

fn note(import: ChangeId) {
    let mut writer = Writer::default();
    writer.u64(import.main).u64(import.sub.into());
    storage::put(IMPORT, &writer.finish());
}

impl Store<'_> {
    pub(crate) fn import(&mut self, import: &Import) -> Result<Reply, Rejection> {
        match import {
            Import::Begin { revision } => self.begin_import(*revision),
            Import::Replace { key, range_end, pairs } => {
                check_key(key, range_end)?;
                replace(&Span::new(key, range_end), pairs)?;
                Ok(Reply::Compact { revision: self.header() })
            }
        }
    }

    fn begin_import(&mut self, revision: i64) -> Result<Reply, Rejection> {
        if !(0..REVISION_MAX).contains(&revision) {
            return Err(Rejection::InvalidImport);
        }
        let last = last_import();
        for (row, change) in scan(&ChangeId::first_of(last.main).row(), &[CHANGE + 1]) {
            let change = Change::decode(&change);
            let is_current = |now: Current| now.change == ChangeId::of_row(&row);
            if change.exists() && change.key[0] != 0 && current(change.key).is_some_and(is_current)
            {
                return Err(Rejection::HasKeys);
            }
        }
        let main = self.revision().max(revision as u64) + 1;
        // The last change row has the revision of the store. This one deletes the empty key.
        let nothing = Change {
            prev: None,
            prev_exists: false,
            create: 0,
            version: 0,
            lease: 0,
            key: &[],
            value: &[],
        };
        storage::put(&ChangeId::first_of(main).row(), &nothing.encode());
        note(ChangeId { main, ..last });
        self.undo();
        emit_gap();
        self.compact(main as i64)
    }
}

fn replace(span: &Span, pairs: &[KeyValue]) -> Result<(), Rejection> {
    let mut import = last_import();
    if import.main == 0 || !pairs.is_sorted_by(|one, next| one.key < next.key) {
        return Err(Rejection::InvalidImport);
    }
    for Found { key, state } in existing(span)? {
        if state.change.sub > FIRST_SUB {
            storage::delete(&state.change.row());
            storage::delete(&current_row(&key));
            move_to_lease(&key, state.lease, 0);
        }
    }
    for pair in pairs {
        check(pair, span, import.main)?;
        // This includes a deletion since the beginning, for example at the end of a lease.
        let is_newer = |now: Current| now.exists() || now.change.main > import.main;
        let old = current(&pair.key);
        if old.is_some_and(is_newer) || (pair.lease != 0 && !lease::is_alive(pair.lease)) {
            continue;
        }
        import.sub = import.sub.checked_add(1).ok_or(Rejection::TooManyChanges)?;
        let change = ChangeId { main: pair.mod_revision as u64, sub: import.sub };
        let (create, version) = (pair.create_revision as u64, pair.version as u64);
        let KeyValue { key, value, lease, .. } = pair;
        let lease = *lease;
        let row = Change { prev: None, prev_exists: false, create, version, lease, key, value };
        storage::put(&change.row(), &row.encode());
        storage::put(&current_row(key), &Current { change, create, version, lease }.encode());
        move_to_lease(key, 0, lease);
    }
    note(import);
    Ok(())
}

fn check(pair: &KeyValue, span: &Span, began: u64) -> Result<(), Rejection> {
    check_key(&pair.key, &[])?;
    if pair.value.len() > VALUE_BYTES_MAX {
        return Err(Rejection::ValueTooLarge(pair.value.len()));
    }
    let is_valid = span.contains(&pair.key)
        && pair.version > 0
        && (1..=pair.mod_revision).contains(&pair.create_revision)
        && pair.mod_revision < began as i64;
    if is_valid { Ok(()) } else { Err(Rejection::InvalidImport) }
}
