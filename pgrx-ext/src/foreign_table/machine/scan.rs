//! Reads the rows of a table of a machine.

use std::collections::VecDeque;
use std::ffi::CString;
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;

use pgrx::prelude::*;
use pgrx::{PgList, PgMemoryContexts};

use pgraft_client::pages::Span;
use pgraft_host::{Table, hex};

use super::catalog::{Attribute, Declared};
use super::snapshot::Row;
use super::{cells, keys};
use crate::encoding;
use crate::foreign_table::clear;
use crate::foreign_table::conditions::{Condition, Key};
use crate::foreign_table::statement::{Statement, is_nested};
use crate::pages::ReadPoint;
use crate::sql_error::SqlError;

struct Scan {
    statement: Rc<Statement>,
    machine: String,
    table: Table,
    /// The used columns of the key and of the value, each with its position there.
    used: [Vec<(Attribute, usize)>; 2],
    conditions: Vec<(Key, Condition)>,
    /// The keys that are left; `None` until the first row is read.
    spans: Option<VecDeque<Span>>,
    rows: std::vec::IntoIter<Row>,
    rows_read: usize,
    /// A view can hide rows, so a warning must not show them.
    is_in_view: bool,
    has_warned: bool,
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn begin(node: *mut pg_sys::ForeignScanState, flags: i32) {
    // SAFETY: the executor passes the state of the plan that `make_plan` has made. The memory
    // context of the query drops the scan.
    unsafe {
        let mut scan = Scan::open(node).unwrap_or_else(|error| error.raise());
        if flags as u32 & pg_sys::EXEC_FLAG_EXPLAIN_ONLY == 0 {
            scan.conditions.iter_mut().for_each(|(_, it)| it.prepare(&raw mut (*node).ss.ps));
        }
        let mut context = PgMemoryContexts::For((*(*node).ss.ps.state).es_query_cxt);
        (*node).fdw_state = context.leak_and_drop_on_delete(scan).cast();
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn next(
    node: *mut pg_sys::ForeignScanState,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: `begin` has stored the scan.
    unsafe {
        let (scan, slot) = (&mut *(*node).fdw_state.cast::<Scan>(), (*node).ss.ss_ScanTupleSlot);
        clear(slot);
        if let Some(row) = scan.next((*node).ss.ps.ps_ExprContext).unwrap_or_else(|it| it.raise()) {
            scan.store(&row, slot);
        }
        slot
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn restart(node: *mut pg_sys::ForeignScanState) {
    // SAFETY: `begin` has stored the scan.
    let scan = unsafe { &mut *(*node).fdw_state.cast::<Scan>() };
    (scan.spans, scan.rows) = Default::default();
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn explain(
    node: *mut pg_sys::ForeignScanState,
    output: *mut pg_sys::ExplainState,
) {
    // SAFETY: `begin` has stored the scan. PostgreSQL copies the texts.
    unsafe {
        let scan = &*(*node).fdw_state.cast::<Scan>();
        let shown: Vec<String> = scan.conditions.iter().map(|(key, it)| it.shown(key)).collect();
        let shown = if shown.is_empty() { "all".to_owned() } else { shown.join(" AND ") };
        let shown = CString::new(encoding::to_server(&shown)).unwrap_or_default();
        pg_sys::ExplainPropertyText(c"Keys".as_ptr(), shown.as_ptr(), output);
        if !(*node).ss.ps.instrument.is_null() {
            let (name, no_unit) = (c"Keys Read".as_ptr(), std::ptr::null());
            pg_sys::ExplainPropertyInteger(name, no_unit, scan.rows_read as i64, output);
        }
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn analyze(
    _table: pg_sys::Relation,
    function: *mut pg_sys::AcquireSampleRowsFunc,
    pages: *mut pg_sys::BlockNumber,
) -> bool {
    // SAFETY: `ANALYZE` passes places for both results.
    unsafe {
        *function = Some(sample);
        *pages = 1;
    }
    true
}

/// Reads all rows, and keeps each with the same probability.
#[pg_guard]
unsafe extern "C-unwind" fn sample(
    table: pg_sys::Relation,
    _level: i32,
    tuples: *mut pg_sys::HeapTuple,
    wanted: i32,
    live: *mut f64,
    dead: *mut f64,
) -> i32 {
    // SAFETY: `ANALYZE` has opened the table, and has room for the wanted number of tuples. A scan
    // without conditions needs no context.
    unsafe {
        let declared = Declared::of((*table).rd_id, pg_sys::InvalidOid);
        let mut scan = Scan::new(Statement::at(ReadPoint::default()), &declared, |_| true)
            .unwrap_or_else(|it| it.raise());
        let (mut kept, mut count, random) = (Vec::new(), 0, RandomState::new());
        while let Some(row) = scan.next(std::ptr::null_mut()).unwrap_or_else(|it| it.raise()) {
            count += 1;
            if kept.len() < wanted as usize {
                kept.push(row);
            } else if let Some(place) = kept.get_mut(random.hash_one(count) as usize % count) {
                *place = row;
            }
        }
        let slot =
            pg_sys::MakeSingleTupleTableSlot((*table).rd_att, &raw const pg_sys::TTSOpsVirtual);
        for (place, row) in kept.iter().enumerate() {
            scan.store(row, slot);
            *tuples.add(place) =
                pg_sys::heap_form_tuple((*table).rd_att, (*slot).tts_values, (*slot).tts_isnull);
        }
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        (*live, *dead) = (count as f64, 0.0);
        kept.len() as i32
    }
}

impl Scan {
    unsafe fn open(node: *mut pg_sys::ForeignScanState) -> Result<Scan, SqlError> {
        // SAFETY: as in `begin`.
        unsafe {
            let plan = &*(*node).ss.ps.plan.cast::<pg_sys::ForeignScan>();
            let private: Vec<i32> = PgList::<()>::from_pg(plan.fdw_private).iter_int().collect();
            let role = private[0].cast_unsigned().into();
            let declared = Declared::of((*(*node).ss.ss_currentRelation).rd_id, role);
            let statement = Statement::of((*node).ss.ps.state);
            if is_nested() {
                // The statement can work for long before it calls the next function.
                statement.machines.keep();
            }
            let mut scan = Scan::new(statement, &declared, |it| private[1..].contains(&it.into()))?;
            let keys = declared.keys(&scan.table.columns(), plan.scan.scanrelid);
            scan.conditions = keys::conditions(&keys, plan.scan.plan.qual);
            scan.is_in_view = role != pg_sys::InvalidOid;
            Ok(scan)
        }
    }

    /// A scan of all rows.
    fn new(
        statement: Rc<Statement>,
        declared: &Declared,
        is_used: impl Fn(i16) -> bool,
    ) -> Result<Scan, SqlError> {
        let table = declared.table_in(&statement.machines.layout(&declared.machine)?)?.clone();
        let (columns, mut used) = (table.columns(), [Vec::new(), Vec::new()]);
        let in_key = columns.iter().filter(|it| it.is_key).count();
        for it in declared.attributes.iter().filter(|it| is_used(it.number)) {
            match declared.place(it, &columns)? {
                place if place < in_key => used[0].push((it.clone(), place)),
                place => used[1].push((it.clone(), place - in_key)),
            }
        }
        Ok(Scan {
            statement,
            machine: declared.machine.clone(),
            table,
            used,
            conditions: Vec::new(),
            spans: None,
            rows: Vec::new().into_iter(),
            rows_read: 0,
            is_in_view: false,
            has_warned: false,
        })
    }

    unsafe fn next(&mut self, context: *mut pg_sys::ExprContext) -> Result<Option<Row>, SqlError> {
        let spans = self.spans.get_or_insert_with(|| {
            let allowed = self.conditions.iter().filter_map(|(key, condition)| {
                // SAFETY: the condition belongs to this plan, and so does the context.
                Some((key.part.as_ref()?, unsafe { condition.spans(key, context) }))
            });
            keys::ranges(self.table.prefix(), allowed).into()
        });
        while self.rows.len() == 0 && !spans.is_empty() {
            self.rows = self.statement.machines.page(&self.machine, spans)?.into_iter();
            self.rows_read += self.rows.len();
        }
        Ok(self.rows.next())
    }

    /// Columns that are not used, or whose value cannot be read, are NULL.
    unsafe fn store(&mut self, (key, value): &Row, slot: *mut pg_sys::TupleTableSlot) {
        let (mut json, mut error) = (Vec::with_capacity(256), None);
        // SAFETY: the slot belongs to the table, so it has room for all columns.
        unsafe {
            pg_sys::ExecStoreAllNullTuple(slot);
            let sides = self.used.iter().zip([(true, key), (false, value)]);
            for (used, (is_key, bytes)) in sides.filter(|(used, _)| !used.is_empty()) {
                let cells = self.table.cells(is_key, bytes, &mut json);
                for (column, place) in used {
                    let cell =
                        cells.as_ref().map(|all| &json[all[*place].clone()]).map_err(String::clone);
                    match cell.and_then(|cell| cells::datum(cell, column.type_id)) {
                        Ok(None) => {}
                        Ok(Some(datum)) => {
                            *(*slot).tts_isnull.add(column.number as usize - 1) = false;
                            *(*slot).tts_values.add(column.number as usize - 1) = datum;
                        }
                        Err(why) => error = error.or(Some(why)),
                    }
                }
            }
        }
        if let Some(why) = error.filter(|_| !std::mem::replace(&mut self.has_warned, true)) {
            self.warn(key, &why);
        }
    }

    fn warn(&self, key: &[u8], why: &str) {
        let (table, mut json) = (&self.table.name, Vec::new());
        let key = match self.table.cells(true, key, &mut json) {
            Ok(_) => String::from_utf8_lossy(&json).into_owned(),
            Err(_) => format!("\\x{}", hex(key)),
        };
        SqlError::new(
            PgSqlErrorCode::ERRCODE_WARNING,
            format!("values of table \"{table}\" that do not fit their columns are shown as NULL"),
        )
        .detail(match self.is_in_view {
            true => "A statement that reads the table without a view names the row.".to_owned(),
            false => format!("The first has the key {key}: {why}."),
        })
        .hint("The function pgraft_machine_rows shows them.")
        .log(PgLogLevel::WARNING);
    }
}
