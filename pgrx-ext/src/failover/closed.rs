//! The checks that a session makes before a statement and before a commit.
//!
//! The supervisor `pgraft run` *closes* a server whose data may be out of date, for example a
//! primary without a quorum. A session then waits a moment for the server to open again, and
//! otherwise ends. Before a switchover, `pgraft run` also *holds* new transactions, so that the
//! running ones can finish. Both apply only to *fenced* sessions: those of all clients except a
//! superuser on the Unix socket.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use pgraft_run_types::fence::Fence;

use super::{has_postmaster, is_closed, is_fenced, shared_fence};
use crate::client::pause;
use crate::sql_error::SqlError;

/// How long a statement waits for the server to open again.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The time from 1970 to 2000, when PostgreSQL's timestamps begin.
const POSTGRES_EPOCH_US: u64 = 946_684_800_000_000;
/// How long a waiting session sleeps between two checks.
pub(super) const PAUSE: Duration = Duration::from_millis(10);

/// Returns if the server is open for this session, or opens soon. Otherwise ends the session.
pub(crate) fn check() {
    if is_fenced() && held_since_us() > 0 {
        wait_for_switchover();
    }
    check_open();
}

/// Like [`check`], but does not wait for a switchover. The end of a prepared transaction uses this,
/// because running transactions may wait for its locks.
pub(crate) fn check_open() {
    if must_wait() {
        wait_or_end();
    }
    // At the end of the postmaster, all waiting commits become visible without a confirmation.
    if is_fenced() && !has_postmaster() {
        end_session();
    }
}

/// Before a commit on a closed server: waits or ends, if the transaction has written something.
pub(crate) fn check_commit() {
    if must_wait() {
        wait_or_end_if_written();
    }
}

/// Transactions that begin after this Unix time must wait. It is 0 unless a switchover is near.
fn held_since_us() -> u64 {
    shared_fence().map_or(0, Fence::held_since_us)
}

/// Before a switchover, a new transaction waits. If the hold is lifted, it goes on. If the server
/// closes instead, [`check_open`] can end the session before the transaction has done anything.
#[pg_guard]
extern "C-unwind" fn wait_for_switchover() {
    // SAFETY: only reads a variable of this process.
    let began_us = unsafe { pg_sys::GetCurrentTransactionStartTimestamp() }.unsigned_abs();
    let began_after_hold = || {
        let hold_us = held_since_us();
        hold_us != 0 && hold_us < began_us + POSTGRES_EPOCH_US
    };
    while began_after_hold() && !is_closed() {
        pause(PAUSE, pg_sys::PG_WAIT_EXTENSION);
    }
}

pub(crate) fn must_wait() -> bool {
    is_fenced() && is_closed()
}

#[pg_guard]
extern "C-unwind" fn wait_or_end_if_written() {
    // SAFETY: called inside a transaction.
    if unsafe { pg_sys::GetTopTransactionIdIfAny() } != pg_sys::InvalidTransactionId {
        wait_or_end();
    }
}

#[pg_guard]
pub(crate) extern "C-unwind" fn wait_or_end() {
    let started = Instant::now();
    while is_closed() {
        if started.elapsed() >= WAIT_MAX {
            end_session();
        }
        pause(PAUSE, pg_sys::PG_WAIT_EXTENSION);
    }
}

#[pg_guard]
pub(crate) extern "C-unwind" fn end_session() {
    end(SqlError::new(
        PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        "terminating connection because pgraft has closed this server",
    ));
}

/// Ends the session with this error. If its SQLSTATE is 57P03, libpq tries its next host.
pub(crate) fn end(error: SqlError) {
    error
        .detail("The server is not in contact with enough other servers of its failover cluster.")
        .hint("Connect to another server. \"pgraft failover status\" shows all servers.")
        .log(PgLogLevel::FATAL);
}
