//! The functions of PostgreSQL that can raise an error of the application. Call them through this
//! module, and not through `pg_sys`.
//!
//! To unwind Rust's frames, pgrx 0.18 catches an error, and later builds it anew from a few fields.
//! That loses an unknown SQLSTATE, the context, and the names of a table or constraint. These
//! functions keep the whole error, and raise it in place of the one that `#[pg_guard]` reports.

use std::ffi::{c_char, c_int, c_void};

use pgrx::pg_sys::{self, Datum, ErrorContextCallback, ErrorData, ExprState, PlannerInfo};

unsafe extern "C-unwind" {
    // From the C part of pgrx, because Rust cannot call `sigsetjmp`.
    fn call_closure_with_sigsetjmp(
        saves_mask: c_int,
        argument: *mut c_void,
        function: unsafe extern "C-unwind" fn(*mut pg_sys::sigjmp_buf, *mut c_void) -> c_int,
    ) -> c_int;
    // Declared again, because the functions in `pg_sys` catch errors.
    fn ProcessInterrupts();
    fn FlushErrorState();
    fn ReThrowError(error: *mut ErrorData) -> !;
}

macro_rules! with_whole_errors {
    ($(fn $name:ident($($argument:ident: $kind:ty),* $(,)?) -> $result:ty;)*) => {$(
        /// # Safety
        /// As for the function of PostgreSQL. The caller needs `#[pg_guard]`.
        #[allow(non_snake_case, reason = "the name is PostgreSQL's")]
        pub(crate) unsafe fn $name($($argument: $kind),*) -> $result {
            unsafe extern "C-unwind" {
                fn $name($($argument: $kind),*) -> $result;
            }
            // SAFETY: see above.
            unsafe { run(|| $name($($argument),*)) }
        }
    )*};
}

// These call IMMUTABLE functions to simplify expressions, and STABLE ones for estimates.
with_whole_errors! {
    fn ExecInitExpr(value: *mut pg_sys::Expr, node: *mut pg_sys::PlanState) -> *mut ExprState;
    fn planner(
        query: *mut pg_sys::Query,
        text: *const c_char,
        options: c_int,
        values: pg_sys::ParamListInfo,
    ) -> *mut pg_sys::PlannedStmt;
    fn get_baserel_parampathinfo(
        root: *mut PlannerInfo,
        table: *mut pg_sys::RelOptInfo,
        outer: pg_sys::Relids,
    ) -> *mut pg_sys::ParamPathInfo;
    fn clauselist_selectivity(
        root: *mut PlannerInfo,
        clauses: *mut pg_sys::List,
        table: c_int,
        kind: pg_sys::JoinType::Type,
        join: *mut pg_sys::SpecialJoinInfo,
    ) -> f64;
}

/// The value of an expression; `None` for NULL.
///
/// # Safety
/// The expression must be prepared for the node of this context.
pub(crate) unsafe fn evaluate(
    expression: *mut ExprState,
    context: *mut pg_sys::ExprContext,
) -> Option<Datum> {
    let mut is_null = false;
    // SAFETY: see above.
    let value = unsafe {
        let function = (*expression).evalfunc.expect("a prepared expression");
        run(|| function(expression, context, &raw mut is_null))
    };
    (!is_null).then_some(value)
}

/// The leader of a parallel query raises the errors of its workers here.
pub(crate) fn check_for_interrupts() {
    // SAFETY: called on PostgreSQL's thread.
    unsafe {
        if (&raw const pg_sys::InterruptPending).read_volatile() != 0 {
            run(|| ProcessInterrupts());
        }
    }
}

/// # Safety
/// `call` must only call a function in C. No `PgTryBuilder` may lie between this and the guard.
unsafe fn run<T: Copy>(mut call: impl FnMut() -> T) -> T {
    unsafe extern "C-unwind" fn enter(jump: *mut pg_sys::sigjmp_buf, call: *mut c_void) -> c_int {
        // SAFETY: `run` passes this closure. The frames that an error skips have no destructors.
        unsafe {
            pg_sys::PG_exception_stack = jump;
            (*call.cast::<&mut dyn FnMut()>())();
        }
        0
    }
    let mut result = None;
    let mut call: &mut dyn FnMut() = &mut || result = Some(call());
    // SAFETY: this is what `PG_TRY` and `PG_CATCH` do. The copy lasts until the abort, and whoever
    // catches the error takes the callback from the stack.
    unsafe {
        let memory = pg_sys::CurrentMemoryContext;
        let (handler, previous) = (pg_sys::PG_exception_stack, pg_sys::error_context_stack);
        call_closure_with_sigsetjmp(0, (&raw mut call).cast(), enter);
        (pg_sys::PG_exception_stack, pg_sys::error_context_stack) = (handler, previous);
        if let Some(result) = result {
            return result;
        }
        pg_sys::CurrentMemoryContext = match pg_sys::CurTransactionContext {
            none if none.is_null() => pg_sys::TopMemoryContext,
            of_transaction => of_transaction,
        };
        let arg = pg_sys::CopyErrorData().cast();
        FlushErrorState();
        let entry =
            pg_sys::palloc(size_of::<ErrorContextCallback>()).cast::<ErrorContextCallback>();
        entry.write(ErrorContextCallback { previous, callback: Some(replace_error), arg });
        (pg_sys::CurrentMemoryContext, pg_sys::error_context_stack) = (memory, entry);
    }
    std::panic::resume_unwind(Box::new("an error of the application"))
}

/// PostgreSQL calls this for each message. The first one after the unwinding is that of the guard.
unsafe extern "C-unwind" fn replace_error(error: *mut c_void) {
    if !std::thread::panicking() {
        // SAFETY: `run` has stored the error. The guard's error would leave with `longjmp`, too.
        unsafe {
            FlushErrorState();
            ReThrowError(error.cast());
        }
    }
}
