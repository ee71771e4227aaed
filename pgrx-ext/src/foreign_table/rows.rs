//! Turns the rows of INSERT, UPDATE and DELETE into changes of keys.

use std::ffi::CStr;
use std::rc::Rc;

use pgrx::PgTupleDesc;
use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_kv::{KeyValue, Put};

use super::batch::{Change, changed};
use super::statement::Statement;
use super::{CREATE_REVISION, KEY, LEASE, MOD_REVISION, VALUE, VERSION, column};
use crate::pages::{Pages, View};
use crate::sql::access::{Access, Privilege};
use crate::sql::kv::{check_key, check_value};
use crate::sql::types::Text;
use crate::sql_error::SqlError;

/// Names of the hidden columns with the row that the statement has read: its `ctid`, and then its
/// columns.
const HIDDEN: [&CStr; 7] = [
    c"pgraft_row",
    c"pgraft_key",
    c"pgraft_value",
    c"pgraft_version",
    c"pgraft_create_revision",
    c"pgraft_revision",
    c"pgraft_lease",
];

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn add_hidden_columns(
    root: *mut pg_sys::PlannerInfo,
    table: pg_sys::Index,
    _entry: *mut pg_sys::RangeTblEntry,
    relation: pg_sys::Relation,
) {
    // SAFETY: the planner passes the table of the statement. PostgreSQL copies the names.
    unsafe {
        super::check_columns(relation);
        let query = &*(*root).parse;
        let needs_value =
            query.commandType != pg_sys::CmdType::CMD_DELETE || !query.returningList.is_null();
        let identity = pg_sys::SelfItemPointerAttributeNumber as i16;
        let identity = (identity, pg_sys::TIDOID, -1, pg_sys::InvalidOid);
        let columns = PgTupleDesc::from_pg_unchecked((*relation).rd_att);
        let columns =
            columns.iter().map(|it| (it.attnum, it.atttypid, it.atttypmod, it.attcollation));
        for ((number, kind, size, collation), name) in
            [identity].into_iter().chain(columns).zip(HIDDEN)
        {
            if needs_value || number != VALUE as i16 {
                // The type of the first argument depends on the version of PostgreSQL.
                let column = pg_sys::makeVar(table as _, number, kind, size, collation, 0);
                pg_sys::add_row_identity_var(root, column, table, name.as_ptr());
            }
        }
    }
}

/// A slot, and the positions of the table's columns in it. 0 stands for a column that is not there.
#[derive(Clone, Copy)]
pub(super) struct Row<'a>(pub(super) *mut pg_sys::TupleTableSlot, pub(super) &'a Positions);

/// The position of `ctid`, and then those of the columns.
pub(super) type Positions = [usize; HIDDEN.len()];

/// The positions in a row of the table.
pub(super) const IN_ORDER: Positions =
    [0, KEY, VALUE, VERSION, CREATE_REVISION, MOD_REVISION, LEASE];

/// The positions of the hidden columns in the rows of a plan.
///
/// # Safety
/// `plan` must be valid.
pub(super) unsafe fn hidden_positions(plan: *mut pg_sys::Plan) -> Positions {
    // SAFETY: see above.
    HIDDEN.map(|name| unsafe {
        pg_sys::ExecFindJunkAttributeInTlist((*plan).targetlist, name.as_ptr())
            .unsigned_abs()
            .into()
    })
}

impl Row<'_> {
    fn has(self, number: usize) -> bool {
        self.1[number] != 0
    }

    unsafe fn get<T: FromDatum>(self, number: usize) -> Option<T> {
        // SAFETY: the caller names the type of the column.
        self.has(number).then(|| unsafe { column(self.0, self.1[number]) })?
    }
}

/// Makes the changes of one statement, and checks them.
pub(super) struct Changes {
    statement: Rc<Statement>,
    view: Rc<View>,
    access: Access,
}

impl Changes {
    pub(super) fn new(statement: Rc<Statement>) -> Changes {
        Changes { view: statement.view(), statement, access: Access::new(Privilege::Write) }
    }

    /// The change from the row that was read to the new one. The columns that the new row lacks
    /// stay as they are.
    ///
    /// # Safety
    /// The slots must have the columns at these positions.
    pub(super) unsafe fn of(
        &self,
        old: Option<Row<'_>>,
        new: Option<Row<'_>>,
    ) -> Result<Change, SqlError> {
        // SAFETY: see above.
        unsafe {
            let stored = old.map(|old| self.stored(old)).transpose()?;
            let Some(new) = new else { return Ok(Change { old: stored, new: None }) };
            let source = |number| old.filter(|_| !new.has(number)).unwrap_or(new);
            let Text(key) = source(KEY).get(KEY).ok_or_else(|| missing("key"))?;
            let is_same = old.and_then(|old| old.get(KEY)).is_some_and(|Text(old)| old == key);
            let key = match stored.as_ref().filter(|_| is_same) {
                Some(stored) => stored.key.clone(),
                None => check_key(&key).map(|()| key.into_bytes())?,
            };
            self.access.check_early(&Span::key(&key))?;
            let value = match (source(VALUE).get(VALUE), &stored) {
                (Some(Text(value)), _) => value.into_bytes(),
                (None, Some(stored)) if !new.has(VALUE) => self.bytes_of(stored)?,
                (None, _) => return Err(missing("value")),
            };
            check_value(&value)?;
            let put = Put { lease: source(LEASE).get(LEASE).unwrap_or(0), ..Put::new(key, value) };
            Ok(Change {
                old: stored.map(|old| KeyValue { value: Vec::new(), ..old }),
                new: Some(put),
            })
        }
    }

    unsafe fn stored(&self, old: Row<'_>) -> Result<KeyValue, SqlError> {
        // SAFETY: the hidden columns have these types.
        unsafe {
            let number = |number| old.get::<i64>(number).unwrap_or(0);
            let key = old.get(0).and_then(|row| self.statement.key_of(row));
            let key = key.or_else(|| old.get(KEY).map(|Text(key)| key.into_bytes()));
            let key = key.expect("a key is never null");
            self.access.check_early(&Span::key(&key))?;
            Ok(KeyValue {
                key,
                // A zero byte is no text, so RETURNING shows NULL again.
                value: old.get(VALUE).map_or(vec![0], |Text(value)| value.into_bytes()),
                version: number(VERSION),
                create_revision: number(CREATE_REVISION),
                mod_revision: number(MOD_REVISION),
                lease: number(LEASE),
            })
        }
    }

    /// Reads a value that is no text.
    fn bytes_of(&self, old: &KeyValue) -> Result<Vec<u8>, SqlError> {
        let view = Rc::clone(&self.view);
        let found = Pages::new(view, vec![Span::key(&old.key)], false).all()?.pop();
        found.map(|pair| pair.value).ok_or_else(|| changed(&old.key))
    }
}

fn missing(name: &str) -> SqlError {
    SqlError::new(
        PgSqlErrorCode::ERRCODE_NOT_NULL_VIOLATION,
        format!("column \"{name}\" of pgraft.kv must not be null"),
    )
}
