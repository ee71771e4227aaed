//! Registers background workers at the start of the server. PostgreSQL only logs a worker for which
//! it has no room, so this module looks at the postmaster's list.

use pgrx::bgworkers::BackgroundWorkerBuilder;
use pgrx::prelude::*;

use crate::sql_error::SqlError;

/// The head of that list, or an entry. From PostgreSQL 18 on, the list is a ring.
#[repr(C)]
struct Link {
    #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17")))]
    previous: *const Link,
    next: *const Link,
}

unsafe extern "C" {
    static mut BackgroundWorkerList: Link;
}

/// The number of workers that PostgreSQL and all libraries have registered so far.
pub(crate) fn count() -> usize {
    let head = &raw const BackgroundWorkerList;
    // SAFETY: the postmaster has only one thread, and each link leads to an entry or to the end.
    let next = |link: &*const Link| Some(unsafe { (**link).next });
    std::iter::successors(Some(head), |it| next(it).filter(|it| !it.is_null() && *it != head))
        .skip(1)
        .count()
}

/// If the workers `are_needed`, the start fails unless PostgreSQL accepts all.
pub(crate) fn register(workers: Vec<BackgroundWorkerBuilder>, are_needed: bool) {
    let (others, ours) = (count(), workers.len());
    workers.into_iter().for_each(BackgroundWorkerBuilder::load);
    // SAFETY: plain variables of PostgreSQL. A server in single-user mode has no workers.
    let (has_workers, limit) =
        unsafe { (pg_sys::IsPostmasterEnvironment, pg_sys::max_worker_processes) };
    if are_needed && has_workers && count() < others + ours {
        let message = format!(
            "pgraft: max_worker_processes = {limit} leaves no room for the background workers of \
             pgraft; raise it to at least {}",
            others + ours
        );
        SqlError::new(PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, message)
            .detail(format!("PostgreSQL and other libraries use {others}. pgraft needs {ours}."))
            .log(PgLogLevel::FATAL);
    }
}
