//! Changes rows of the foreign table.
//!
//! UPDATE and DELETE change a key only if it was not changed since the statement has read it.
//! Otherwise a change by another session could be lost.

use std::ffi::CStr;

use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use pgraft_kv::{CompareTarget, DeleteRange, KeyValue, Op, Put, RangeRequest, Reply, TxnReply};

use super::{KEY, LEASE, MOD_REVISION, VALUE, clear, column, store};
use crate::sql::access::{self, Privilege};
use crate::sql::kv::check_pair;
use crate::sql::transactions::{equal, run};
use crate::sql::types::Text;
use crate::sql_error::SqlError;

/// Names of the hidden columns with the key and the revision that the statement has read.
const OLD_KEY: &CStr = c"pgraft_key";
const OLD_REVISION: &CStr = c"pgraft_revision";

/// Positions of the hidden columns in the rows that UPDATE and DELETE have read.
struct HiddenColumns {
    key: usize,
    revision: usize,
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn add_hidden_columns(
    root: *mut pg_sys::PlannerInfo,
    table: pg_sys::Index,
    _entry: *mut pg_sys::RangeTblEntry,
    _relation: pg_sys::Relation,
) {
    let columns = [
        (KEY, pg_sys::TEXTOID, pg_sys::DEFAULT_COLLATION_OID, OLD_KEY),
        (MOD_REVISION, pg_sys::INT8OID, pg_sys::InvalidOid, OLD_REVISION),
    ];
    for (number, kind, collation, name) in columns {
        // The type of the first argument depends on the version of PostgreSQL.
        // SAFETY: the planner passes the table of the statement. PostgreSQL copies the name.
        unsafe {
            let column = pg_sys::makeVar(table as _, number as i16, kind, -1, collation, 0);
            pg_sys::add_row_identity_var(root, column, table, name.as_ptr());
        }
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn begin(
    state: *mut pg_sys::ModifyTableState,
    result: *mut pg_sys::ResultRelInfo,
    _private: *mut pg_sys::List,
    _subplan: i32,
    flags: i32,
) {
    // SAFETY: the executor passes the state of a plan with one subplan, which reads the rows.
    unsafe {
        if (*state).operation == pg_sys::CmdType::CMD_INSERT {
            (*result).ri_FdwState = (*state).ps.plan.cast();
            return;
        }
        if flags as u32 & pg_sys::EXEC_FLAG_EXPLAIN_ONLY != 0 {
            return;
        }
        let targets = (*(*(*state).ps.lefttree).plan).targetlist;
        let position = |name: &CStr| {
            pg_sys::ExecFindJunkAttributeInTlist(targets, name.as_ptr()).unsigned_abs().into()
        };
        let hidden = HiddenColumns { key: position(OLD_KEY), revision: position(OLD_REVISION) };
        assert!(hidden.key > 0 && hidden.revision > 0, "the planner has added both columns");
        let mut context = PgMemoryContexts::For((*(*state).ps.state).es_query_cxt);
        (*result).ri_FdwState = context.leak_and_drop_on_delete(hidden).cast();
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn insert(
    _state: *mut pg_sys::EState,
    result: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    _read: *mut pg_sys::TupleTableSlot,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: the slot contains the new row. `begin` has stored the plan; COPY does not call it.
    let (row, plan) =
        unsafe { (Row::of(slot), (*result).ri_FdwState.cast::<pg_sys::ModifyTable>().as_ref()) };
    let skips_existing = plan
        .is_some_and(|plan| plan.onConflictAction == pg_sys::OnConflictAction::ONCONFLICT_NOTHING);
    let row = row.unwrap_or_else(|error| error.raise());
    match row.insert(skips_existing).unwrap_or_else(|error| error.raise()) {
        // SAFETY: as above.
        Some(pair) => unsafe { store(slot, &pair, true) },
        None => return std::ptr::null_mut(),
    }
    slot
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn update(
    _state: *mut pg_sys::EState,
    result: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    read: *mut pg_sys::TupleTableSlot,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: `slot` contains the new row, and `read` the old one with the hidden columns.
    let (row, old) = unsafe { (Row::of(slot), OldRow::of(result, read)) };
    let row = row.unwrap_or_else(|error| error.raise());
    match row.replace(&old).unwrap_or_else(|error| error.raise()) {
        // SAFETY: as above.
        Some(pair) => unsafe { store(slot, &pair, true) },
        None => return std::ptr::null_mut(),
    }
    slot
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn delete(
    _state: *mut pg_sys::EState,
    result: *mut pg_sys::ResultRelInfo,
    slot: *mut pg_sys::TupleTableSlot,
    read: *mut pg_sys::TupleTableSlot,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: `read` contains the old row with the hidden columns.
    let (old, is_returned) =
        unsafe { (OldRow::of(result, read), !(*result).ri_projectReturning.is_null()) };
    let Some(deleted) = old.delete(is_returned).unwrap_or_else(|error| error.raise()) else {
        return std::ptr::null_mut();
    };
    // SAFETY: the executor passes a slot for the deleted row.
    unsafe {
        clear(slot);
        store(slot, &deleted, is_returned);
    }
    slot
}

/// The columns that a statement can write.
struct Row {
    key: String,
    value: String,
    lease: i64,
}

impl Row {
    unsafe fn of(slot: *mut pg_sys::TupleTableSlot) -> Result<Row, SqlError> {
        let missing = |name: &str| {
            SqlError::new(
                PgSqlErrorCode::ERRCODE_NOT_NULL_VIOLATION,
                format!("column \"{name}\" of pgraft.kv must not be null"),
            )
        };
        // SAFETY: the slot contains a row of the table.
        let (key, value, lease): (Option<Text>, Option<Text>, Option<i64>) =
            unsafe { (column(slot, KEY), column(slot, VALUE), column(slot, LEASE)) };
        let Text(key) = key.ok_or_else(|| missing("key"))?;
        let Text(value) = value.ok_or_else(|| missing("value"))?;
        check_pair(&key, value.as_bytes())?;
        access::check_key(Privilege::Write, &key)?;
        Ok(Row { key, value, lease: lease.unwrap_or(0) })
    }

    fn put(&self) -> Op {
        let put = Put::new(&*self.key, &*self.value);
        Op::Put(Put { lease: self.lease, prev_kv: true, ..put })
    }

    /// Adds a row. If the key exists, this is an error, or `None` if `skips_existing` is set.
    fn insert(self, skips_existing: bool) -> Result<Option<KeyValue>, SqlError> {
        let is_new = equal(&self.key, CompareTarget::Version(0));
        let reply = run(vec![is_new], vec![self.put()], Vec::new())?;
        match reply.succeeded {
            true => Ok(Some(self.written(reply.revision, None))),
            false if skips_existing => Ok(None),
            false => Err(self.exists()),
        }
    }

    /// Replaces a row. `None` if it was deleted.
    fn replace(self, old: &OldRow) -> Result<Option<KeyValue>, SqlError> {
        let mut conditions = vec![old.is_unchanged()];
        let mut changes = vec![self.put()];
        if self.key != old.key {
            access::check_key(Privilege::Write, &old.key)?;
            conditions.push(equal(&self.key, CompareTarget::Version(0)));
            changes.push(Op::DeleteRange(DeleteRange::key(&*old.key)));
        }
        let reads = vec![old.read(), Op::Range(RangeRequest::key(&*self.key))];
        let reply = run(conditions, changes, reads)?;
        if reply.succeeded {
            let previous = match reply.responses.into_iter().next() {
                Some(Reply::Put { prev_kv, .. }) => prev_kv,
                _ => None,
            };
            return Ok(Some(self.written(reply.revision, previous)));
        }
        match old.after_refusal(&reply)? {
            RowAfterRefusal::Deleted => Ok(None),
            RowAfterRefusal::Unchanged => Err(self.exists()),
        }
    }

    fn exists(&self) -> SqlError {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_UNIQUE_VIOLATION,
            format!("key \"{}\" already exists", self.key),
        )
        .hint("Use UPDATE, or pgraft_kv_put(), which also replaces a value.")
    }

    fn written(self, revision: i64, previous: Option<KeyValue>) -> KeyValue {
        let (version, create_revision) = match previous {
            Some(previous) => (previous.version + 1, previous.create_revision),
            None => (1, revision),
        };
        KeyValue {
            key: self.key.into_bytes(),
            value: self.value.into_bytes(),
            version,
            create_revision,
            mod_revision: revision,
            lease: self.lease,
        }
    }
}

/// A row as the statement has read it.
struct OldRow {
    key: String,
    revision: i64,
}

/// The state of a row whose change was refused.
enum RowAfterRefusal {
    Deleted,
    Unchanged,
}

impl OldRow {
    unsafe fn of(result: *mut pg_sys::ResultRelInfo, read: *mut pg_sys::TupleTableSlot) -> OldRow {
        // SAFETY: `begin` has stored the positions of the hidden columns.
        unsafe {
            let hidden = &*(*result).ri_FdwState.cast::<HiddenColumns>();
            let key: Option<Text> = column(read, hidden.key);
            let revision = column(read, hidden.revision);
            let Text(key) = key.expect("a key is never null");
            OldRow { key, revision: revision.expect("a revision is never null") }
        }
    }

    fn is_unchanged(&self) -> pgraft_kv::Compare {
        equal(&self.key, CompareTarget::Mod(self.revision))
    }

    fn read(&self) -> Op {
        Op::Range(RangeRequest { keys_only: true, ..RangeRequest::key(&*self.key) })
    }

    /// Deletes the row. Returns it if `is_returned` is set, otherwise an empty one. `None` if it
    /// was already deleted.
    fn delete(&self, is_returned: bool) -> Result<Option<KeyValue>, SqlError> {
        access::check_key(Privilege::Write, &self.key)?;
        let delete = DeleteRange { prev_kv: is_returned, ..DeleteRange::key(&*self.key) };
        let (conditions, reads) = (vec![self.is_unchanged()], vec![self.read()]);
        let reply = run(conditions, vec![Op::DeleteRange(delete)], reads)?;
        if !reply.succeeded {
            self.after_refusal(&reply)?;
            return Ok(None);
        }
        let previous = match reply.responses.into_iter().next() {
            Some(Reply::DeleteRange { mut prev_kvs, .. }) => prev_kvs.pop(),
            _ => None,
        };
        Ok(Some(previous.unwrap_or_default()))
    }

    /// Finds out why a change was refused. The first reply contains the row, if it exists.
    fn after_refusal(&self, reply: &TxnReply) -> Result<RowAfterRefusal, SqlError> {
        let Some(Reply::Range(found)) = reply.responses.first() else {
            return Err(SqlError::protocol("the transaction has no reply"));
        };
        match found.kvs.first() {
            None => Ok(RowAfterRefusal::Deleted),
            Some(pair) if pair.mod_revision == self.revision => Ok(RowAfterRefusal::Unchanged),
            Some(_) => Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!("key \"{}\" was changed since this statement has read it", self.key),
            )
            .hint("Run the statement again.")),
        }
    }
}
