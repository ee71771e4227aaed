//! The setting `pgraft.guard_commits`: PostgreSQL confirms a commit only after the synchronous
//! standbys have it.
//!
//! Without this setting, there are two ways to get a confirmation although no standby has the
//! commit:
//!
//! * The wait for the standby ends early: the client cancels it, another session calls
//!   `pg_cancel_backend`, or a timeout ends it. All of them send SIGINT to the session. The guard
//!   blocks this signal during the commit.
//! * The session does not wait for the disk of a standby, because its `synchronous_commit` is
//!   `off`, `local` or `remote_write`. The guard changes this to `on` for the rest of the
//!   transaction, except in sessions of superusers.
//!
//! The guard does not need a node. It also applies to background workers, because they confirm
//! commits, too: for example, the worker of a subscription confirms them to its publisher. It does
//! not apply to autovacuum, which must not wait for a standby.
//!
//! Under `pgraft run` the guard is always on, also for superusers. Only `pgraft.async_commits` then
//! allows a lower `synchronous_commit`.
//!
//! Some messages report WAL as durable although no commit of their session has waited for it. The
//! modules `answer`, `feedback` and `decoding` hold them back, with the wait in `confirmed`.

pub(crate) mod answer;
mod cancel;
pub(crate) mod confirmed;
mod counter;
pub(crate) mod decoding;
mod feedback;
mod shutdown;

use std::ffi::{CStr, c_void};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::pg_sys::{BackendType, SyncCommitLevel, TransactionStmtKind, XactEvent};
use pgrx::prelude::*;

use crate::failover;
use crate::settings::mistakes;
use crate::sql_error::SqlError;

#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
enum AsyncCommits {
    #[name = c"deny"]
    Deny,
    #[name = c"allow"]
    Allow,
}

static GUARD_COMMITS: GucSetting<bool> = GucSetting::<bool>::new(false);
static ASYNC_COMMITS: GucSetting<AsyncCommits> =
    GucSetting::<AsyncCommits>::new(AsyncCommits::Deny);
/// Whether this process has blocked SIGINT for a commit.
static HOLDS_CANCEL: AtomicBool = AtomicBool::new(false);

/// Defines the settings. If the name or value of `guard_commits` is misspelled, the guard is on.
pub(crate) fn define() {
    let mistake = mistakes::find().into_iter().find(|it| it.setting == "guard_commits");
    GucRegistry::define_bool_guc(
        c"pgraft.guard_commits",
        c"Confirms a commit only after a synchronous standby has it.",
        c"A request to cancel does not end the wait, and sessions of ordinary roles and background \
          workers also wait with synchronous_commit = off, local or remote_write.",
        &GUARD_COMMITS,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_enum_guc(
        c"pgraft.async_commits",
        c"Whether synchronous_commit = off, local and remote_write take effect under pgraft run.",
        c"A failover can lose such commits. Only superusers can change this setting.",
        &ASYNC_COMMITS,
        GucContext::Suset,
        GucFlags::default(),
    );
    let Some(mistake) = mistake else { return };
    // SAFETY: called by the postmaster, with static strings. As a default, the value gives way to
    // every valid one, also after a reload.
    unsafe {
        pg_sys::SetConfigOption(
            c"pgraft.guard_commits".as_ptr(),
            c"on".as_ptr(),
            pg_sys::GucContext::PGC_POSTMASTER,
            pg_sys::GucSource::PGC_S_DYNAMIC_DEFAULT,
        );
    }
    let text = format!("pgraft: {}", mistake.message);
    SqlError::new(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, text)
        .detail("pgraft.guard_commits is on, unless a valid line turns it off.")
        .log(PgLogLevel::WARNING);
}

/// Registers the guard in the postmaster. All sessions inherit it.
pub(crate) fn install() {
    // SAFETY: called by the postmaster while it loads libraries. The library is never unloaded.
    unsafe { pg_sys::RegisterXactCallback(Some(on_transaction_event), std::ptr::null_mut()) };
}

/// PostgreSQL calls this before and after each commit, and after each rollback.
///
/// This function must be fast if the setting is off, so it has no `#[pg_guard]`. A PostgreSQL error
/// therefore exits the function with `longjmp`. This is sound, because the function has no
/// destructors and cannot panic.
unsafe extern "C-unwind" fn on_transaction_event(event: XactEvent::Type, _argument: *mut c_void) {
    if event == XactEvent::XACT_EVENT_PRE_COMMIT && is_worker() {
        feedback::refuse_after_discard();
    }
    match event {
        XactEvent::XACT_EVENT_PRE_COMMIT | XactEvent::XACT_EVENT_PRE_PREPARE if is_guarded() => {
            failover::closed::check_commit();
            begin_commit(event == XactEvent::XACT_EVENT_PRE_PREPARE);
        }
        XactEvent::XACT_EVENT_COMMIT
        | XactEvent::XACT_EVENT_PREPARE
        | XactEvent::XACT_EVENT_ABORT => {
            // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
            let statement_ends = unsafe { pg_sys::ActivePortal }.is_null() && !is_worker();
            end_commit(statement_ends);
        }
        _ => {}
    }
}

/// Whether a utility statement needs the guard: `COMMIT PREPARED` and `ROLLBACK PREPARED` wait for
/// the standby inside of the statement.
///
/// # Safety
/// `statement` must be a valid node.
pub(crate) unsafe fn guards(statement: *mut pg_sys::Node) -> bool {
    // SAFETY: the tag of a node says which type it has.
    unsafe {
        if !is_guarded() || (*statement).type_ != pg_sys::NodeTag::T_TransactionStmt {
            return false;
        }
        let kind = (*statement.cast::<pg_sys::TransactionStmt>()).kind;
        let is_two_phase = kind == TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED
            || kind == TransactionStmtKind::TRANS_STMT_ROLLBACK_PREPARED;
        // After a savepoint both fail, and the rollback to it would not end the guard.
        is_two_phase && !pg_sys::IsSubTransaction()
    }
}

/// Whether the guard is on, and this process serves a client or is a background worker.
fn is_guarded() -> bool {
    // SAFETY: plain variables of PostgreSQL, read on PostgreSQL's thread.
    let (is_on, process) = unsafe { (*GUARD_COMMITS.as_ptr(), pg_sys::MyBackendType) };
    // A replication connection can also run SQL.
    (is_on || failover::is_active())
        && (process == BackendType::B_BACKEND
            || process == BackendType::B_WAL_SENDER
            || is_worker())
}

/// Whether this process is a background worker that commits by itself. The workers of a parallel
/// query do not.
fn is_worker() -> bool {
    // SAFETY: plain variables of PostgreSQL, read on PostgreSQL's thread.
    unsafe { pg_sys::MyBackendType == BackendType::B_BG_WORKER && pg_sys::ParallelWorkerNumber < 0 }
}

fn is_committing() -> bool {
    HOLDS_CANCEL.load(Ordering::Relaxed)
}

/// Whether the configuration switches the setting on.
pub(crate) fn is_on() -> bool {
    GUARD_COMMITS.get()
}

/// Called before anything of the commit is written. An error here rolls the transaction back.
#[pg_guard]
pub(crate) extern "C-unwind" fn begin_commit(is_two_phase: bool) {
    static FIRST_COMMIT: Once = Once::new();
    FIRST_COMMIT.call_once(|| {
        cancel::keep_in_this_thread();
        answer::register();
    });
    if is_worker() {
        feedback::install();
    }
    HOLDS_CANCEL.store(true, Ordering::Relaxed);
    cancel::block();
    // A request to cancel that arrived earlier would still end the wait.
    pgrx::check_for_interrupts!();
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    if unsafe { pg_sys::proc_exit_inprogress } && failover::is_active() {
        // The session drops its temporary tables, which is confirmed to nobody. No signal could end
        // this wait, so a primary without standbys would never finish a fast shutdown.
        set_for_transaction(c"off");
    } else if !asks_to_wait() && must_wait() {
        raise_level();
    }
    if failover::is_active() && asks_to_wait() {
        answer::prepare(is_two_phase);
        ask_for_replay(failover::has_readers());
    }
}

/// Standbys report the replay of a commit at once only if it was made with `remote_apply`. Only the
/// variable is changed, and not the setting, so the commit still waits just for the gate.
fn ask_for_replay(asks: bool) {
    static IS_RAISED: AtomicBool = AtomicBool::new(false);
    let usual = SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_FLUSH as i32;
    // SAFETY: a plain variable of PostgreSQL. It is put back before the settings of a transaction
    // end.
    unsafe {
        if asks && pg_sys::synchronous_commit == usual {
            pg_sys::synchronous_commit = SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_APPLY as i32;
            IS_RAISED.store(true, Ordering::Relaxed);
        } else if !asks && IS_RAISED.swap(false, Ordering::Relaxed) {
            pg_sys::synchronous_commit = usual;
        }
    }
}

/// Whether `synchronous_commit` asks for the disk of a standby.
fn asks_to_wait() -> bool {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    unsafe { pg_sys::synchronous_commit > SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_WRITE as i32 }
}

/// Whether a commit of this process would wait for the disk of a standby.
fn is_synchronous() -> bool {
    asks_to_wait() || must_wait()
}

fn raise_level() {
    // SAFETY: called inside a transaction, with static strings.
    unsafe {
        if !is_worker() || !pg_sys::IsLogicalWorker() || ASYNC_COMMITS.get() == AsyncCommits::Allow
        {
            return set_for_transaction(c"on");
        }
        // No hook runs before such a worker commits a prepared transaction, so the value must stay.
        // It has the source with which the worker sets the value of its subscription.
        pg_sys::SetConfigOption(
            c"synchronous_commit".as_ptr(),
            c"on".as_ptr(),
            pg_sys::GucContext::PGC_BACKEND,
            pg_sys::GucSource::PGC_S_OVERRIDE,
        );
    }
    // A trigger can have set a value that outranks this source.
    if !asks_to_wait() {
        set_for_transaction(c"on");
    }
}

/// Whether a commit must wait for the disk of a standby, whatever `synchronous_commit` says.
fn must_wait() -> bool {
    if failover::is_active() {
        // The fence does not end a worker, so it could confirm commits for ever.
        return ASYNC_COMMITS.get() == AsyncCommits::Deny || (is_worker() && failover::is_closed());
    }
    // Programs for failover commit as a superuser before a standby can connect. The worker of a
    // subscription usually runs as a superuser, too, but is no such program.
    // SAFETY: called inside a transaction.
    is_worker() || !unsafe { pg_sys::superuser() }
}

fn set_for_transaction(synchronous_commit: &CStr) {
    // SAFETY: called inside a transaction, with null-terminated strings.
    unsafe {
        pg_sys::set_config_option(
            c"synchronous_commit".as_ptr(),
            synchronous_commit.as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_LOCAL,
            true,
            0,
            false,
        );
    }
}

/// Called after `COMMIT PREPARED` and `ROLLBACK PREPARED`.
pub(crate) fn end_two_phase() {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    answer::check(unsafe { pg_sys::XactLastRecEnd });
    end_commit(true);
}

/// Allows the session to be canceled again. Must not fail, because the commit is already written.
///
/// `statement_ends` is false for a commit inside a procedure or in a background worker. A request
/// to cancel that arrived during the commit then cancels the remaining work. Otherwise the request
/// is dropped: it could only turn the success of the commit into an error.
fn end_commit(statement_ends: bool) {
    if !is_committing() {
        return;
    }
    HOLDS_CANCEL.store(false, Ordering::Relaxed);
    ask_for_replay(false);
    cancel::unblock();
    if statement_ends {
        // SAFETY: a plain variable of PostgreSQL, which only this thread changes.
        unsafe { (&raw mut pg_sys::QueryCancelPending).write_volatile(0) };
    }
}
