//! Runs INSERT, UPDATE, DELETE and COPY on the foreign table.
//!
//! PostgreSQL passes one row at a time, and needs its result at once: for RETURNING, triggers and
//! the count. To write many rows together, this module reads ahead. It takes a batch of rows from
//! the plan below the change, writes them, and then hands them to PostgreSQL one by one.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ptr;
use std::rc::Rc;

use pgrx::pg_sys::{CmdType, EState, ModifyTableState, PlanState, ResultRelInfo, TupleTableSlot};
use pgrx::prelude::*;
use pgrx::{PgList, PgMemoryContexts};

use pgraft_kv::KeyValue;

use super::batch::{Batch, Change};
use super::rows::{Changes, IN_ORDER, Positions, Row, hidden_positions};
use super::statement::Statement;
use super::{VALUE, check_columns, clear, store};
use crate::pages::Shows;
use crate::sql_error::SqlError;

#[expect(clippy::large_enum_variant, reason = "a statement has one")]
enum Mode {
    /// Writes each row by itself, because a trigger can change it, or it comes through a parent.
    Single,
    /// COPY needs no results, so it only collects its rows.
    Copy,
    Ahead(Ahead),
}

/// The rows that were read ahead.
struct Ahead {
    plan: *mut PlanState,
    /// The function of the plan that returns its next row.
    source: unsafe extern "C-unwind" fn(*mut PlanState) -> *mut TupleTableSlot,
    is_finished: bool,
    /// Positions of the new values in these rows; `None` for DELETE.
    new: Option<Positions>,
    rows: VecDeque<*mut TupleTableSlot>,
    /// The results of the first rows.
    results: VecDeque<Option<KeyValue>>,
    /// The row that PostgreSQL works on, and its result.
    current: Option<(*mut TupleTableSlot, Option<KeyValue>)>,
    unused: Vec<*mut TupleTableSlot>,
}

struct Modify {
    mode: Mode,
    changes: Changes,
    batch: Batch,
    /// Positions of the old row in the rows of the plan; `None` for INSERT.
    old: Option<Positions>,
    /// Positions of the assigned columns in a row of the table.
    assigned: Positions,
    /// For the current row.
    memory: pg_sys::MemoryContext,
}

thread_local! {
    /// The changes that read ahead, by the plan from which they read.
    static READING: RefCell<Vec<(*mut PlanState, *mut Modify)>> =
        const { RefCell::new(Vec::new()) };
}

impl Drop for Modify {
    fn drop(&mut self) {
        if let Mode::Ahead(Ahead { plan, .. }) = self.mode {
            READING.with_borrow_mut(|reading| reading.retain(|(other, _)| *other != plan));
        }
    }
}

/// Stores a new [`Modify`] that writes each row by itself.
unsafe fn start(state: *mut ModifyTableState, result: *mut ResultRelInfo) -> *mut Modify {
    // SAFETY: the executor passes valid nodes; COPY has no plan. The memory context of the query
    // drops the result.
    unsafe {
        check_columns((*result).ri_RelationDesc);
        let (executor, plan) = ((*state).ps.state, (*state).ps.plan.cast::<pg_sys::ModifyTable>());
        let nothing = pg_sys::OnConflictAction::ONCONFLICT_NOTHING;
        let skips_existing = plan.as_ref().is_some_and(|plan| plan.onConflictAction == nothing);
        let statement = Statement::of(executor);
        // Each changed row is checked, and a large change may take longer than history is kept.
        statement.views.iter().for_each(|it| it.shows.set(Shows::FirstOrNewer));
        let (parent, name) = ((*executor).es_query_cxt, c"pgraft row".as_ptr());
        let modify = Modify {
            mode: Mode::Single,
            batch: Batch::new(Rc::clone(&statement.point), skips_existing),
            changes: Changes::new(statement),
            old: None,
            assigned: IN_ORDER,
            memory: pg_sys::AllocSetContextCreateExtended(parent, name, 0, 8 << 10, 8 << 20),
        };
        let modify = PgMemoryContexts::For(parent).leak_and_drop_on_delete(modify);
        (*result).ri_FdwState = modify.cast();
        modify
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn begin(
    state: *mut ModifyTableState,
    result: *mut ResultRelInfo,
    _private: *mut pg_sys::List,
    _subplan: i32,
    flags: i32,
) {
    if flags as u32 & pg_sys::EXEC_FLAG_EXPLAIN_ONLY != 0 {
        return;
    }
    // SAFETY: the executor passes the state of a plan with one subplan, which returns the rows.
    unsafe {
        let modify = &mut *start(state, result);
        let (plan, source) =
            (&*(*state).ps.plan.cast::<pg_sys::ModifyTable>(), (*state).ps.lefttree);
        if (*state).operation != CmdType::CMD_INSERT {
            modify.old = Some(hidden_positions((*source).plan));
        }
        if (*plan.resultRelations).length != 1 || result != (*state).rootResultRelInfo {
            return;
        }
        let mut new = Some(IN_ORDER).filter(|_| (*state).operation == CmdType::CMD_INSERT);
        if (*state).operation == CmdType::CMD_UPDATE {
            // The rows of the plan begin with the assigned columns.
            let lists = PgList::<pg_sys::List>::from_pg(plan.updateColnosLists);
            let columns = PgList::<()>::from_pg(lists.head().unwrap_or_default());
            let positions = new.insert(Positions::default());
            for (position, number) in columns.iter_int().enumerate() {
                positions[number as usize] = position + 1;
            }
        }
        let has_generated = (*(*(*result).ri_RelationDesc).rd_att).constr.as_ref();
        let triggers = (*result).ri_TrigDesc.as_ref();
        if has_generated.is_some_and(|rules| rules.has_generated_stored)
            || triggers.is_some_and(|it| {
                it.trig_insert_before_row || it.trig_update_before_row || it.trig_delete_before_row
            })
        {
            modify.assigned[VALUE] =
                new.map_or(VALUE, |new| if new[VALUE] == 0 { 0 } else { VALUE });
            return;
        }
        modify.mode = Mode::Ahead(Ahead {
            plan: source,
            source: (*source).ExecProcNodeReal.expect("every node has this function"),
            is_finished: false,
            new,
            rows: VecDeque::new(),
            results: VecDeque::new(),
            current: None,
            unused: Vec::new(),
        });
        READING.with_borrow_mut(|reading| reading.push((source, modify)));
        pg_sys::ExecSetExecProcNode(source, Some(read_ahead));
    }
}

/// Replaces the function of the plan that returns its next row.
///
/// It has no `#[pg_guard]`, because pgrx would drop the context and other fields of the errors of
/// that plan. A PostgreSQL error exits the function with `longjmp`. This is sound, because the
/// function has no destructors and cannot panic.
unsafe extern "C-unwind" fn read_ahead(plan: *mut PlanState) -> *mut TupleTableSlot {
    // SAFETY: `begin` has stored the state, which lives as long as the plan.
    unsafe {
        let modify = modify_of(plan);
        while let Mode::Ahead(Ahead { source, is_finished: false, ref results, .. }) =
            (*modify).mode
            && results.is_empty()
        {
            add_row(modify, source(plan));
        }
        next_row(modify)
    }
}

#[pg_guard]
extern "C-unwind" fn modify_of(plan: *mut PlanState) -> *mut Modify {
    let found = READING.with_borrow(|all| all.iter().rfind(|(other, _)| *other == plan).copied());
    found.expect("begin has added it").1
}

/// Adds a row of the plan to the batch. After the last one, writes the batch.
#[pg_guard]
unsafe extern "C-unwind" fn add_row(modify: *mut Modify, row: *mut TupleTableSlot) {
    // SAFETY: a slot that is not empty has the columns of the plan. The executor frees the copies.
    unsafe {
        let Modify { mode: Mode::Ahead(ahead), changes, batch, old, memory, .. } = &mut *modify
        else {
            return;
        };
        if row.is_null() || u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY != 0 {
            ahead.is_finished = true;
            return ahead.results.extend(batch.write().unwrap_or_else(|error| error.raise()));
        }
        let copy = ahead.unused.pop().unwrap_or_else(|| {
            let (executor, columns) = ((*ahead.plan).state, (*row).tts_tupleDescriptor);
            pg_sys::ExecInitExtraTupleSlot(executor, columns, &raw const pg_sys::TTSOpsVirtual)
        });
        let copy_slot = (*(*copy).tts_ops).copyslot.expect("every slot can copy");
        pg_sys::ffi::pg_guard_ffi_boundary(|| copy_slot(copy, row));
        ahead.rows.push_back(copy);
        let old = old.as_ref().map(|old| Row(copy, old));
        let new = ahead.new.as_ref().map(|new| Row(copy, new));
        let results = within(*memory, || batch.add(changes.of(old, new)?));
        ahead.results.extend(results);
    }
}

/// Returns the next row that has its result; null after the last one.
#[pg_guard]
unsafe extern "C-unwind" fn next_row(modify: *mut Modify) -> *mut TupleTableSlot {
    // SAFETY: `begin` has stored the state.
    let Mode::Ahead(ahead) = (unsafe { &mut (*modify).mode }) else { return ptr::null_mut() };
    ahead.unused.extend(ahead.current.take().map(|(row, _)| row));
    ahead.current = ahead.rows.pop_front().zip(ahead.results.pop_front());
    ahead.current.as_ref().map_or(ptr::null_mut(), |(row, _)| *row)
}

/// Frees the memory of the previous row, and runs `work` in it.
unsafe fn within<T>(
    memory: pg_sys::MemoryContext,
    work: impl FnOnce() -> Result<T, SqlError>,
) -> T {
    // SAFETY: PostgreSQL has finished the previous row.
    unsafe {
        pg_sys::MemoryContextReset(memory);
        let before = pg_sys::MemoryContextSwitchTo(memory);
        let result = work();
        pg_sys::MemoryContextSwitchTo(before);
        result.unwrap_or_else(|error| error.raise())
    }
}

/// Called for COPY, and for a row that a partitioned table passes to this one.
#[pg_guard]
pub(super) unsafe extern "C-unwind" fn begin_copy(
    state: *mut ModifyTableState,
    result: *mut ResultRelInfo,
) {
    // SAFETY: the executor passes valid nodes. An UPDATE may have called `begin` already.
    unsafe {
        if (*result).ri_FdwState.is_null() {
            let modify = start(state, result);
            if (*state).ps.plan.is_null() && (*result).ri_TrigDesc.is_null() {
                (*modify).mode = Mode::Copy;
            }
        }
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn end_copy(_state: *mut EState, result: *mut ResultRelInfo) {
    // SAFETY: `begin_copy` has stored the state.
    let modify = unsafe { &mut *(*result).ri_FdwState.cast::<Modify>() };
    modify.batch.write().unwrap_or_else(|error| error.raise());
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn insert(
    _state: *mut EState,
    result: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    _read: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: the slot contains the new row.
    unsafe {
        finish_row(result, slot, |modify| modify.changes.of(None, Some(Row(slot, &IN_ORDER))))
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn update(
    _state: *mut EState,
    result: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    read: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: `slot` contains the new row, and `read` the old one in the hidden columns.
    unsafe {
        finish_row(result, slot, |modify| {
            // A trigger may have assigned the value.
            let has_value = super::column::<&[u8]>(slot, VALUE).is_some();
            let new = Row(slot, if has_value { &IN_ORDER } else { &modify.assigned });
            modify.changes.of(modify.old.as_ref().map(|old| Row(read, old)), Some(new))
        })
    }
}

#[pg_guard]
pub(super) unsafe extern "C-unwind" fn delete(
    _state: *mut EState,
    result: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    read: *mut TupleTableSlot,
) -> *mut TupleTableSlot {
    // SAFETY: `read` contains the old row in the hidden columns, and `slot` is for the deleted row.
    unsafe {
        finish_row(result, slot, |modify| {
            modify.changes.of(modify.old.as_ref().map(|old| Row(read, old)), None)
        })
    }
}

/// Makes the change of the current row, unless that was done ahead. Returns `slot` with the
/// resulting row, or null if the row was skipped.
unsafe fn finish_row(
    result: *mut ResultRelInfo,
    slot: *mut TupleTableSlot,
    change: impl FnOnce(&Modify) -> Result<Change, SqlError>,
) -> *mut TupleTableSlot {
    // SAFETY: `begin` or `begin_copy` has stored the state, and has checked the columns.
    unsafe {
        let modify = &mut *(*result).ri_FdwState.cast::<Modify>();
        within(modify.memory, || {
            let row = match &mut modify.mode {
                Mode::Ahead(ahead) => ahead.current.as_mut().and_then(|(_, row)| row.take()),
                Mode::Copy => return modify.batch.add(change(modify)?).map(|_| slot),
                Mode::Single => {
                    modify.batch.add(change(modify)?)?;
                    modify.batch.write()?.pop().flatten()
                }
            };
            let Some(row) = row else { return Ok(ptr::null_mut()) };
            clear(slot);
            store(slot, &row, true);
            Ok(slot)
        })
    }
}
