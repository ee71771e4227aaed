//! The statements that run now, as the executor's hooks report them.
//!
//! The hooks must be fast, so they have no `#[pg_guard]`. An error exits them with `longjmp`, which
//! is sound because they have no destructors. The abort that follows removes their statements.

use std::ffi::{c_char, c_int, c_void};
use std::ptr;
use std::sync::OnceLock;

use pgrx::pg_sys::{self, QueryDesc, ScanDirection, SubTransactionId, SubXactEvent, XactEvent};

use super::statement::{self, STACK};

/// The hooks that were installed earlier.
static NEXT: OnceLock<(pg_sys::ExecutorRun_hook_type, pg_sys::ExecutorFinish_hook_type)> =
    OnceLock::new();
static NEXT_PLANNER: OnceLock<pg_sys::planner_hook_type> = OnceLock::new();
static NEXT_START: OnceLock<pg_sys::ExecutorStart_hook_type> = OnceLock::new();

unsafe extern "C-unwind" {
    // Declared again, because the functions in `pg_sys` catch errors, which costs time.
    fn GetCurrentSubTransactionId() -> SubTransactionId;
    safe fn ActiveSnapshotSet() -> bool;
    fn GetActiveSnapshot() -> pg_sys::Snapshot;
    fn PushCopiedSnapshot(snapshot: pg_sys::Snapshot);
    fn PopActiveSnapshot();
    fn standard_ExecutorFinish(query: *mut QueryDesc);
    fn standard_planner(
        query: *mut pg_sys::Query,
        text: *const c_char,
        options: c_int,
        values: pg_sys::ParamListInfo,
    ) -> *mut pg_sys::PlannedStmt;
    pub(crate) fn standard_ExecutorStart(query: *mut QueryDesc, flags: c_int);
    pub(crate) fn standard_ExecutorRun(
        query: *mut QueryDesc,
        direction: ScanDirection::Type,
        count: u64,
        #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17"))]
        once: bool,
    );
}

/// Registers the hooks in the postmaster.
pub(crate) fn install() {
    // SAFETY: called by the postmaster while it loads libraries. The library is never unloaded.
    unsafe {
        NEXT.get_or_init(|| (pg_sys::ExecutorRun_hook, pg_sys::ExecutorFinish_hook));
        NEXT_START.get_or_init(|| pg_sys::ExecutorStart_hook);
        NEXT_PLANNER.get_or_init(|| pg_sys::planner_hook);
        pg_sys::planner_hook = Some(on_plan);
        pg_sys::ExecutorStart_hook = Some(on_start);
        pg_sys::ExecutorRun_hook = Some(on_run);
        pg_sys::ExecutorFinish_hook = Some(on_finish);
        pg_sys::RegisterXactCallback(Some(on_transaction), ptr::null_mut());
        pg_sys::RegisterSubXactCallback(Some(on_subtransaction), ptr::null_mut());
    }
}

/// Returns the argument for [`leave`].
pub(crate) fn enter(query: *mut QueryDesc) -> usize {
    STACK.with_borrow_mut(|stack| {
        // SAFETY: only reads a variable of this process.
        stack.push((query, unsafe { GetCurrentSubTransactionId() }));
        stack.len() - 1
    })
}

pub(crate) fn leave(depth: usize) {
    STACK.with_borrow_mut(|stack| stack.truncate(depth));
    statement::release_snapshots(depth == 0);
}

/// The planner calls STABLE functions for its estimates with the snapshot of an outer statement,
/// whose state must not begin with such a read. A copy of the snapshot counts as another statement.
unsafe extern "C-unwind" fn on_plan(
    query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    values: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    let next = NEXT_PLANNER.get().and_then(|it| *it).unwrap_or(standard_planner);
    // SAFETY: the arguments are passed on unchanged. After an error, the abort pops the copy.
    unsafe {
        if !ActiveSnapshotSet() {
            return next(query, text, options, values);
        }
        PushCopiedSnapshot(GetActiveSnapshot());
        let depth = enter(ptr::null_mut());
        let plan = next(query, text, options, values);
        PopActiveSnapshot();
        leave(depth);
        plan
    }
}

unsafe extern "C-unwind" fn on_start(query: *mut QueryDesc, flags: c_int) {
    let depth = enter(query);
    // SAFETY: the arguments are passed on unchanged.
    unsafe { NEXT_START.get().and_then(|it| *it).unwrap_or(standard_ExecutorStart)(query, flags) };
    leave(depth);
}

unsafe extern "C-unwind" fn on_run(
    query: *mut QueryDesc,
    direction: ScanDirection::Type,
    count: u64,
    #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17"))] once: bool,
) {
    let (depth, next) =
        (enter(query), NEXT.get().and_then(|it| it.0).unwrap_or(standard_ExecutorRun));
    // SAFETY: the arguments are passed on unchanged.
    unsafe {
        let level =
            (*(*query).plannedstmt).parallelModeNeeded.then(|| statement::begin_parallel(query));
        #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17"))]
        next(query, direction, count, once);
        #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17")))]
        next(query, direction, count);
        if let Some(level) = level {
            statement::end_parallel(query, level);
        }
    }
    leave(depth);
}

unsafe extern "C-unwind" fn on_finish(query: *mut QueryDesc) {
    let depth = enter(query);
    // SAFETY: the argument is passed on unchanged.
    unsafe { NEXT.get().and_then(|it| it.1).unwrap_or(standard_ExecutorFinish)(query) };
    leave(depth);
}

unsafe extern "C-unwind" fn on_transaction(event: XactEvent::Type, _: *mut c_void) {
    statement::release_snapshots(true);
    if let XactEvent::XACT_EVENT_ABORT | XactEvent::XACT_EVENT_PARALLEL_ABORT = event {
        // SAFETY: a plain variable of PostgreSQL. It is still set if a procedure runs ROLLBACK.
        let goes_on = !unsafe { pg_sys::ActivePortal }.is_null();
        STACK.with_borrow_mut(|stack| stack.retain(|it| goes_on && it.0.is_null()));
    }
}

unsafe extern "C-unwind" fn on_subtransaction(
    event: SubXactEvent::Type,
    id: SubTransactionId,
    _: SubTransactionId,
    _: *mut c_void,
) {
    if event == SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        STACK.with_borrow_mut(|stack| stack.retain(|it| it.1 < id));
    }
}
