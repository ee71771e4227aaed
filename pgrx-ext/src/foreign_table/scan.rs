//! Reads rows of the foreign table.

use std::ffi::{CStr, CString};
use std::rc::Rc;
use std::vec::IntoIter;

use pgrx::PgMemoryContexts;
use pgrx::prelude::*;

use pgraft_kv::KeyValue;

use super::conditions::{Condition, Key};
use super::statement::Statement;
use super::{check_columns, clear, store};
use crate::encoding;
use crate::pages::{Pages, View, with_prefix};
use crate::sql::access::{Access, Privilege};
use crate::sql_error::SqlError;

const NO_CONDITION: &str = "No condition limits the keys. Use key = 'a', key ^@ 'prefix', or \
    key COLLATE \"C\" BETWEEN 'a' AND 'b'.";

struct Scan {
    statement: Rc<Statement>,
    view: Rc<View>,
    access: Access,
    key: Key,
    /// `None` if the scan reads all keys.
    condition: Option<Condition>,
    /// Whether the statement uses the column `value`.
    with_value: bool,
    /// Whether it uses a system column, such as `ctid`.
    with_identity: bool,
    /// `None` until the first row is read.
    pages: Option<Pages>,
    rows: IntoIter<KeyValue>,
    keys_read: usize,
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn begin(node: *mut pg_sys::ForeignScanState, flags: i32) {
    // SAFETY: the executor passes the state of the plan that `make_plan` has made. The memory
    // context of the query drops the scan.
    unsafe {
        check_columns((*node).ss.ss_currentRelation);
        let (plan, executor) =
            (&*(*node).ss.ps.plan.cast::<pg_sys::ForeignScan>(), (*node).ss.ps.state);
        let key = Key::of_kv(plan.scan.scanrelid);
        let mut condition = Condition::of_all(plan.scan.plan.qual, &key);
        if let Some(condition) = &mut condition
            && flags as u32 & pg_sys::EXEC_FLAG_EXPLAIN_ONLY == 0
        {
            condition.prepare(&raw mut (*node).ss.ps);
        }
        let statement = Statement::of(executor);
        let scan = Scan {
            view: statement.view(),
            statement,
            access: Access::new(Privilege::Read),
            key,
            condition,
            with_value: !plan.fdw_private.is_null(),
            with_identity: plan.fsSystemCol,
            pages: None,
            rows: Vec::new().into_iter(),
            keys_read: 0,
        };
        let mut context = PgMemoryContexts::For((*executor).es_query_cxt);
        (*node).fdw_state = context.leak_and_drop_on_delete(scan).cast();
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn next(
    node: *mut pg_sys::ForeignScanState,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: `begin` has stored the scan.
    unsafe {
        let scan = &mut *(*node).fdw_state.cast::<Scan>();
        let slot = (*node).ss.ss_ScanTupleSlot;
        clear(slot);
        let next = scan.next((*node).ss.ps.ps_ExprContext);
        if let Some(pair) = next.unwrap_or_else(|error| error.raise()) {
            store(slot, &pair, scan.with_value);
            if scan.with_identity && !is_text(&pair.key) {
                (*slot).tts_tid = scan.statement.remember(pair.key);
            }
        }
        slot
    }
}

/// Whether the column `key` shows exactly this key.
fn is_text(key: &[u8]) -> bool {
    std::str::from_utf8(key).is_ok_and(|key| !key.contains('\0') && encoding::exact(key).is_some())
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn restart(node: *mut pg_sys::ForeignScanState) {
    // SAFETY: `begin` has stored the scan. The conditions are evaluated again, because their values
    // may have changed.
    unsafe {
        let scan = &mut *(*node).fdw_state.cast::<Scan>();
        (scan.pages, scan.rows) = (None, Vec::new().into_iter());
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn end(_node: *mut pg_sys::ForeignScanState) {}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn explain(
    node: *mut pg_sys::ForeignScanState,
    output: *mut pg_sys::ExplainState,
) {
    // SAFETY: `begin` has stored the scan. PostgreSQL copies the texts.
    unsafe {
        let scan = &*(*node).fdw_state.cast::<Scan>();
        let show = |name: &CStr, text: &str| {
            let text = CString::new(text).expect("it has no zero byte");
            pg_sys::ExplainPropertyText(name.as_ptr(), text.as_ptr(), output);
        };
        show(c"Keys", &scan.condition.as_ref().map_or("all".to_owned(), |it| it.shown(&scan.key)));
        show(c"Values", if scan.with_value { "read" } else { "not read" });
        if !(*node).ss.ps.instrument.is_null() {
            let (name, no_unit) = (c"Keys Read".as_ptr(), std::ptr::null());
            pg_sys::ExplainPropertyInteger(name, no_unit, scan.keys_read as i64, output);
        }
    }
}

impl Scan {
    unsafe fn next(
        &mut self,
        context: *mut pg_sys::ExprContext,
    ) -> Result<Option<KeyValue>, SqlError> {
        if let Some(pair) = self.rows.next() {
            return Ok(Some(pair));
        }
        let pages = match &mut self.pages {
            Some(pages) => pages,
            None => {
                let spans = match &self.condition {
                    // SAFETY: the condition belongs to this plan, and so does the context.
                    Some(condition) => unsafe { condition.spans(&self.key, context) },
                    None => vec![with_prefix("")],
                };
                let pages = self.access.pages(Rc::clone(&self.view), spans, !self.with_value);
                self.pages.insert(pages.map_err(|error| match self.condition {
                    None => error.detail(NO_CONDITION),
                    Some(_) => error,
                })?)
            }
        };
        self.rows = pages.next()?.unwrap_or_default().into_iter();
        self.keys_read += self.rows.len();
        Ok(self.rows.next())
    }
}
