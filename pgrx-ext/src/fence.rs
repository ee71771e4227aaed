//! Keeps clients away while `pgraft run` has closed the server, because its data may be out of date
//! or may contain commits that nobody has confirmed. New connections are refused. A statement waits
//! for a short time, and then its session ends.
//!
//! A superuser on a Unix socket is exempt: `pgraft run`, the standbys and `pg_rewind` connect in
//! this way. Background workers are not ended, because some would never start again and others at
//! once. They answer no client, and their commits wait for the standbys (`commit_guard`).
//!
//! The hooks must be fast, so they have no `#[pg_guard]`. A PostgreSQL error therefore exits them
//! with `longjmp`. This is sound, because they have no destructors and cannot panic.

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use pgrx::pg_sys::{ObjectAccessType, Oid, QueryDesc, ScanDirection, libpq};
use pgrx::prelude::*;

use crate::commit_guard::{answer, confirmed, decoding};
use crate::failover::closed::{check, end, must_wait, wait_or_end};
use crate::failover::port::Port;
use crate::failover::{IS_FENCED, fresh, idle};
use crate::foreign_table::running::{standard_ExecutorRun, standard_ExecutorStart};
use crate::sql_error::SqlError;

static NEXT: OnceLock<Hooks> = OnceLock::new();

/// The hooks of libraries that were loaded earlier.
struct Hooks {
    authentication: libpq::ClientAuthentication_hook_type,
    start: pg_sys::ExecutorStart_hook_type,
    run: pg_sys::ExecutorRun_hook_type,
    access: pg_sys::object_access_hook_type,
}

/// Registers the hooks in the postmaster. `utility_hook` and `commit_guard` call the other checks.
pub(crate) fn install() {
    // SAFETY: called by the postmaster while it loads libraries. The library is never unloaded.
    unsafe {
        NEXT.get_or_init(|| Hooks {
            authentication: libpq::ClientAuthentication_hook,
            start: pg_sys::ExecutorStart_hook,
            run: pg_sys::ExecutorRun_hook,
            access: pg_sys::object_access_hook,
        });
        libpq::ClientAuthentication_hook = Some(on_authentication);
        pg_sys::ExecutorStart_hook = Some(on_start);
        pg_sys::ExecutorRun_hook = Some(on_run);
        pg_sys::object_access_hook = Some(on_access);
    }
    fresh::login::install();
    fresh::plan::install();
}

unsafe extern "C-unwind" fn on_authentication(port: *mut libpq::be::Port, status: c_int) {
    // SAFETY: called by PostgreSQL, on its thread, with the arguments for the next hook.
    unsafe {
        if let Some(next) = NEXT.get().and_then(|next| next.authentication) {
            next(port, status);
        }
        match status {
            0 => admit(port.cast()),
            pg_sys::STATUS_ERROR => doubt_refusal(),
            _client_has_left => {}
        }
    }
}

/// PostgreSQL refuses a client that has failed to authenticate. But its password may be too new.
#[pg_guard]
extern "C-unwind" fn doubt_refusal() {
    IS_FENCED.store(true, Ordering::Relaxed);
    decoding::install();
    fresh::login::prove();
}

/// # Safety
/// `port` must be that of this session.
#[pg_guard]
unsafe extern "C-unwind" fn admit(port: *const Port) {
    // SAFETY: authentication runs in a transaction, and can read the catalog of roles.
    let is_exempt = unsafe {
        c_int::from((*port).laddr.addr.ss_family) == libc::AF_UNIX
            && pg_sys::superuser_arg(pg_sys::get_role_oid((*port).user_name, true))
    };
    IS_FENCED.store(!is_exempt, Ordering::Relaxed);
    if !is_exempt {
        fresh::settings::fence_workers();
        idle::install();
    }
    if must_wait() {
        end(SqlError::new(
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "pgraft has closed this server",
        ));
    }
    decoding::install();
    fresh::login::prove();
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    if !is_exempt && unsafe { pg_sys::am_walsender } {
        confirmed::hide_standby_names();
    }
}

unsafe extern "C-unwind" fn on_start(query: *mut QueryDesc, flags: c_int) {
    // SAFETY: PostgreSQL passes a planned query.
    unsafe {
        fresh::arrival::note_statement((*query).plannedstmt, (*query).sourceText);
        fresh::check::before_query(query, flags);
    }
    // In this order, because a new snapshot needs an open server, too.
    check();
    let next = NEXT.get().and_then(|next| next.start).unwrap_or(standard_ExecutorStart);
    // SAFETY: the arguments are passed on unchanged.
    unsafe { next(query, flags) };
}

/// A client can fetch more rows of a statement that has started earlier.
unsafe extern "C-unwind" fn on_run(
    query: *mut QueryDesc,
    direction: ScanDirection::Type,
    count: u64,
    #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17"))] once: bool,
) {
    fresh::check::on_executor_run();
    // The snapshot is from before the last `check`, so the end of the postmaster does not matter.
    if must_wait() {
        wait_or_end();
    }
    let next = NEXT.get().and_then(|next| next.run).unwrap_or(standard_ExecutorRun);
    // SAFETY: the arguments are passed on unchanged.
    unsafe {
        #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17"))]
        next(query, direction, count, once);
        #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17")))]
        next(query, direction, count);
    }
}

/// A client can call a function without a statement. It reads large objects in this way.
unsafe extern "C-unwind" fn on_access(
    access: ObjectAccessType::Type,
    class: Oid,
    object: Oid,
    column: c_int,
    argument: *mut c_void,
) {
    // SAFETY: reads a plain variable of PostgreSQL. The arguments are passed on unchanged.
    unsafe {
        if access == ObjectAccessType::OAT_FUNCTION_EXECUTE {
            answer::note_function(object);
            fresh::plpgsql::note_function(object);
            if pg_sys::debug_query_string.is_null() {
                fresh::check::before_call();
                check();
            }
        }
        if let Some(next) = NEXT.get().and_then(|next| next.access) {
            next(access, class, object, column, argument);
        }
    }
}
