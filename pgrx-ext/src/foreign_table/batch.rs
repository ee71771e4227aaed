//! Writes the changed rows of a statement, as many as fit into one transaction of the store.
//!
//! UPDATE and DELETE change a key only if it was not changed since the statement has read it, and
//! INSERT only if it does not exist. If a condition fails, the transaction writes nothing and reads
//! the keys instead. That tells which rows are skipped, or which error the statement gets.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_kv::{
    CompareTarget, DeleteRange, KeyValue, Op, Put, RangeRequest, Reply, TXN_OPS_MAX, Txn, TxnReply,
};

use crate::kv_client::{command_bytes_max, equal};
use crate::pages::ReadPoint;
use crate::sql::access::Privilege;
use crate::sql::access::commands::Privileges;
use crate::sql_error::SqlError;

/// Bytes of a request besides its keys and values, for each key.
const KEY_OVERHEAD_BYTES: usize = 48;

/// The change of one row.
pub(super) struct Change {
    /// The row as the statement has read it; `None` for INSERT.
    pub(super) old: Option<KeyValue>,
    /// `None` for DELETE.
    pub(super) new: Option<Put>,
}

impl Change {
    /// The key that must not exist before the change.
    fn added_key(&self) -> Option<&[u8]> {
        let key = &self.new.as_ref()?.key;
        self.old.as_ref().is_none_or(|old| old.key != *key).then_some(key)
    }

    /// The number of operations and of bytes that it needs.
    fn size(&self) -> (usize, usize) {
        let keys = self.old.iter().map(|old| &old.key[..]).chain(self.added_key());
        let value = self.new.as_ref().map_or(0, |new| new.value.len());
        // A key is in a condition, an operation, and a read.
        keys.fold((0, value), |(count, bytes), key| {
            (count + 1, bytes + 3 * key.len() + KEY_OVERHEAD_BYTES)
        })
    }
}

/// What a transaction does with a key.
#[derive(Default)]
struct Write<'a> {
    /// `None` if the key must not exist.
    old: Option<&'a KeyValue>,
    /// `None` if it is deleted.
    new: Option<&'a Put>,
}

/// For each change, whether it is made; and the resulting writes by key.
type Plan<'a> = (Vec<bool>, BTreeMap<&'a [u8], Write<'a>>);

pub(super) struct Batch {
    point: Rc<ReadPoint>,
    /// Whether a row whose key exists is skipped. Otherwise it is an error.
    skips_existing: bool,
    changes: Vec<Change>,
    size: (usize, usize),
    /// The revisions of the earlier transactions of the statement.
    own_revisions: BTreeSet<i64>,
    rows_written: usize,
}

impl Batch {
    pub(super) fn new(point: Rc<ReadPoint>, skips_existing: bool) -> Batch {
        let (changes, size, own_revisions, rows_written) = Default::default();
        Batch { point, skips_existing, changes, size, own_revisions, rows_written }
    }

    /// Adds a change. If it does not fit, writes the earlier ones first and returns their rows.
    ///
    /// # Errors
    /// As [`Batch::write`].
    pub(super) fn add(&mut self, change: Change) -> Result<Vec<Option<KeyValue>>, SqlError> {
        let (count, bytes) = change.size();
        let fits = self.size.0 + count <= TXN_OPS_MAX && self.size.1 + bytes <= command_bytes_max();
        let rows = if fits { Vec::new() } else { self.write()? };
        self.changes.push(change);
        self.size = (self.size.0 + count, self.size.1 + bytes);
        Ok(rows)
    }

    /// Writes all changes or none. Returns the new row of each, the old one if it was deleted, or
    /// `None` if it was skipped.
    ///
    /// # Errors
    /// If a key exists or was changed, or if the store refuses the transaction or does not answer.
    pub(super) fn write(&mut self) -> Result<Vec<Option<KeyValue>>, SqlError> {
        let changes = std::mem::take(&mut self.changes);
        self.size = (0, 0);
        self.transact(&changes).map_err(|error| match self.rows_written {
            rows @ 1.. if !error.is_unknown() => error.detail(format!(
                "The statement was too large for one transaction. Its first {rows} rows stay \
                 changed."
            )),
            _ => error,
        })
    }

    fn transact(&mut self, changes: &[Change]) -> Result<Vec<Option<KeyValue>>, SqlError> {
        // The mod revisions that a failed transaction has read; 0 if the key does not exist.
        let mut stored: BTreeMap<&[u8], i64> = BTreeMap::new();
        loop {
            let (made, writes) = self.plan(changes, &stored)?;
            if writes.is_empty() {
                return Ok(vec![None; changes.len()]);
            }
            let TxnReply { revision, succeeded, responses } = send(&writes)?;
            if succeeded {
                // The scans of the statement must not see its changes.
                self.point.begin_at(revision - 1);
                self.own_revisions.insert(revision);
                self.rows_written += made.iter().filter(|is_made| **is_made).count();
                let row = |change: &Change| match &change.new {
                    Some(new) => Some(written(new, writes[&new.key[..]].old, revision)),
                    None => change.old.clone(),
                };
                let rows = changes.iter().zip(made);
                return Ok(rows.map(|(change, is_made)| is_made.then(|| row(change))?).collect());
            }
            for (key, read) in writes.keys().zip(responses) {
                let Reply::Range(read) = read else { return Err(SqlError::protocol("no key")) };
                stored.insert(key, read.kvs.first().map_or(0, |pair| pair.mod_revision));
            }
            crate::user_code::check_for_interrupts();
        }
    }

    fn plan<'a>(
        &self,
        changes: &'a [Change],
        stored: &BTreeMap<&[u8], i64>,
    ) -> Result<Plan<'a>, SqlError> {
        let (mut made, mut writes): Plan<'a> = Default::default();
        for change in changes {
            let mut is_made = true;
            if let Some(old) = &change.old {
                let now = stored.get(&old.key[..]).copied().unwrap_or(old.mod_revision);
                // A join can find a row twice. As in other tables, only the first change counts.
                is_made = now != 0
                    && !self.own_revisions.contains(&now)
                    && !writes.contains_key(&old.key[..]);
                if is_made && now != old.mod_revision {
                    return Err(changed(&old.key));
                }
            }
            if let Some(key) = change.added_key().filter(|_| is_made) {
                let is_stored = || stored.get(key).is_some_and(|revision| *revision != 0);
                is_made = !writes.get(key).map_or_else(is_stored, |write| write.new.is_some());
                if !is_made && !self.skips_existing {
                    return Err(exists(key));
                }
            }
            made.push(is_made);
            if let Some(old) = change.old.as_ref().filter(|_| is_made) {
                writes.insert(&old.key, Write { old: Some(old), new: None });
            }
            if let Some(new) = change.new.as_ref().filter(|_| is_made) {
                writes.entry(&new.key).or_default().new = Some(new);
            }
        }
        Ok((made, writes))
    }
}

fn send(writes: &BTreeMap<&[u8], Write<'_>>) -> Result<TxnReply, SqlError> {
    let (mut compare, mut success, mut failure) = (Vec::new(), Vec::new(), Vec::new());
    let mut privileges = Privileges::new(None);
    for (key, Write { old, new }) in writes {
        privileges.require(Privilege::Write, Span::key(key))?;
        compare.push(equal(key, CompareTarget::Mod(old.map_or(0, |old| old.mod_revision))));
        success.push(new.cloned().map_or_else(|| Op::DeleteRange(DeleteRange::key(*key)), Op::Put));
        failure.push(Op::Range(RangeRequest { keys_only: true, ..RangeRequest::key(*key) }));
    }
    privileges.run(Txn { compare, success, failure })
}

fn written(new: &Put, old: Option<&KeyValue>, revision: i64) -> KeyValue {
    KeyValue {
        key: new.key.clone(),
        value: new.value.clone(),
        version: old.map_or(1, |old| old.version + 1),
        create_revision: old.map_or(revision, |old| old.create_revision),
        mod_revision: revision,
        lease: new.lease,
    }
}

fn exists(key: &[u8]) -> SqlError {
    let key = String::from_utf8_lossy(key);
    SqlError::new(PgSqlErrorCode::ERRCODE_UNIQUE_VIOLATION, format!("key \"{key}\" already exists"))
        .hint("Use UPDATE, or pgraft_kv_put(), which also replaces a value.")
}

/// The error for a key that another session has changed.
pub(super) fn changed(key: &[u8]) -> SqlError {
    let key = String::from_utf8_lossy(key);
    SqlError::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        format!("key \"{key}\" was changed since this statement has read it"),
    )
    .hint("Run the statement again.")
}
