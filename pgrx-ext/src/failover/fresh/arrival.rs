//! On a standby with fresh reads, gets the proof for a request before PostgreSQL reads it. The
//! session then waits without the request's locks and snapshot, which could block the replay. A
//! *proof* is the knowledge that this standby has replayed all commits that were acknowledged
//! before a request began. While the standby has a *read lease*, commits wait for its replay, so
//! its sessions need not wait. The *fence*, memory shared with `pgraft run`, shows the lease.
//! [`Session`] decides which messages need a proof.
//!
//! PostgreSQL has no hook before it reads a message. So this module waits for the input itself, at
//! the last moments before PostgreSQL would:
//!
//! * after it has flushed ReadyForQuery;
//! * between two messages of the extended protocol, when it frees the memory of the first one.
//!
//! The later statements of a simple query get their proofs after each CommandComplete.
//!
//! For example, a client sends Parse, Bind, Execute and Sync together. `flush` has sent the last
//! ReadyForQuery, and calls `before_message`, which waits for the Parse and then for a proof.
//! `on_message_end` calls it again before each further message. Bind and Execute had arrived before
//! the wait, so they share that proof. `on_sent` ends it at CommandComplete.
//!
//! A failed wait raises no error here. The session stores it as a *refusal*, which the module
//! `check` raises when the statement uses a snapshot. `check` also waits for any proof that this
//! module has missed.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgrx::pg_sys::{MemoryContext, MemoryContextCallback};
use pgrx::prelude::*;

use pgraft_fresh_session::preview::{self, Objects};
use pgraft_fresh_session::protocol::backend::{
    COMMAND_COMPLETE, EMPTY_QUERY_RESPONSE, ERROR_RESPONSE, PORTAL_SUSPENDED, READY_FOR_QUERY,
};
use pgraft_fresh_session::protocol::frontend::{BIND, PARSE, QUERY};
use pgraft_fresh_session::{ReadRefusal, Session};
use pgraft_run_types::fence::Fence;

use super::snapshot::{self, Snapshot};
use super::{check, interrupts, plpgsql, settings, state, wait};
use crate::failover::port;

/// The size of PostgreSQL's buffer for input.
const PREVIEW_BYTES: usize = 8192;

/// Whether the next flush sends ReadyForQuery.
static IS_READY_QUEUED: AtomicBool = AtomicBool::new(false);
/// Whether PostgreSQL will call [`on_message_end`].
static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
/// Where the present statement ends in the text of a simple query, or 0 if nothing follows.
static STATEMENT_END: AtomicUsize = AtomicUsize::new(0);
static HELD_ERROR: Mutex<Option<HeldError>> = Mutex::new(None);

/// An ErrorResponse that the client has yet to get, because an old catalog may have caused it.
struct HeldError {
    body: Vec<u8>,
    /// How many invalidations of the catalog the session had processed before the error.
    invalidations: u64,
}

/// What happens to the finished unnamed portal before a wait. Its snapshot can block the replay,
/// but it may only be dropped when a message begins a new statement.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum FinishedPortal {
    Keep,
    Drop,
}

unsafe extern "C-unwind" {
    safe fn IsAbortedTransactionBlockState() -> bool;
    fn MemoryContextRegisterResetCallback(of: MemoryContext, callback: *mut MemoryContextCallback);
}

/// Called when a statement starts. Remembers where the next one begins in a simple query.
///
/// # Safety
/// `statement` must be valid, and come from `text`.
pub(crate) unsafe fn note_statement(statement: *const pg_sys::PlannedStmt, text: *const c_char) {
    plpgsql::install_if_needed();
    // SAFETY: see above.
    unsafe {
        if (*statement).stmt_len > 0 && text == pg_sys::debug_query_string {
            let end = (*statement).stmt_location + (*statement).stmt_len;
            STATEMENT_END.fetch_max(end.unsigned_abs() as usize, Relaxed);
        }
    }
}

/// Called when a message to the client is in the buffer. If it ends a statement, the proof ends.
/// Here and below, `state::fence` is `None` if the session needs no proofs.
pub(crate) fn on_sent(kind: u8) {
    if matches!(kind, COMMAND_COMPLETE | PORTAL_SUSPENDED | EMPTY_QUERY_RESPONSE | READY_FOR_QUERY)
        && let Some(fence) = state::fence()
    {
        // A `REPEATABLE READ` snapshot outlives the proof, so it records now whether it is fresh.
        check::mark_transaction_snapshot(fence);
        state::update_session(Session::on_end);
        IS_READY_QUEUED.store(kind == READY_FOR_QUERY, Relaxed);
        let end = STATEMENT_END.swap(0, Relaxed);
        if kind == COMMAND_COMPLETE && end > 0 && state::session().is_simple_query() {
            before_statement(fence, end);
        }
    }
    register_callback();
}

/// After an error, PostgreSQL skips messages, so the session forgets what it knew about them.
pub(crate) fn on_error() {
    if let Some(fence) = state::fence() {
        check::mark_transaction_snapshot(fence);
    }
    state::update_session(|session| *session = Session::UNKNOWN);
}

/// Holds an error back if an old catalog may have caused it, and returns whether it has done so. An
/// example is "relation does not exist" in a function, for a table that was created after the
/// request's proof. `on_message_end` sends it when the rollback has released the session's locks.
pub(crate) fn hold_error(body: &[u8]) -> bool {
    let lacks_lease = state::fence().is_some_and(|fence| !state::is_leased(fence));
    let waits =
        lacks_lease && state::session().suspects_old_catalog(body) && check::needs_newest_catalog();
    if waits {
        // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
        let invalidations = unsafe { pg_sys::SharedInvalidMessageCounter };
        let held = HeldError { body: body.to_vec(), invalidations };
        *HELD_ERROR.lock().unwrap_or_else(PoisonError::into_inner) = Some(held);
        on_error();
        register_callback();
    }
    waits
}

/// Waits for a proof, and sends the error. If the wait has failed or the catalog has changed, the
/// filter in `messages` replaces it with an error that tells the client to try again.
fn send_held_error(error: &HeldError) {
    if let Some(fence) = state::fence() {
        wait_for_proof(fence, FinishedPortal::Keep);
    }
    state::AcceptInvalidationMessages();
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let invalidations = || unsafe { pg_sys::SharedInvalidMessageCounter };
    // There is no refusal if the wait has succeeded. New invalidations then show that the error
    // came from a catalog that has changed since.
    if check::catalog_refusal().is_none() && error.invalidations != invalidations() {
        state::update_session(|session| session.on_waited(Err(ReadRefusal::Outdated)));
    }
    port::send(ERROR_RESPONSE, &error.body);
}

/// Wraps PostgreSQL's function that sends the buffer. After ReadyForQuery, waits for a request.
pub(crate) fn flush(send: impl FnOnce() -> c_int) -> c_int {
    // `reads_next_message` holds in the extended protocol before Sync, where PostgreSQL reads the
    // next message without sending ReadyForQuery.
    if !IS_READY_QUEUED.load(Relaxed) && !state::session().reads_next_message() {
        return send();
    }
    let is_ready = IS_READY_QUEUED.swap(false, Relaxed);
    // `before_message` takes an untouched socket as the sign that PostgreSQL has read no new input.
    // Sending clears that flag, too, although it reads nothing. So the flag is restored below.
    let was_untouched = port::is_untouched();
    let result = send();
    if is_ready {
        let is_connected = result == 0;
        before_message(is_connected);
    } else if state::session().reads_next_message() {
        register_callback();
        if was_untouched {
            port::set_untouched();
        }
    }
    result
}

/// Makes PostgreSQL call [`on_message_end`] once, when it resets `MessageContext`. A callback
/// cannot register itself again, so each answer and each flush calls this function.
fn register_callback() {
    static mut CALLBACK: MemoryContextCallback = MemoryContextCallback {
        func: Some(on_message_end),
        arg: std::ptr::null_mut(),
        next: std::ptr::null_mut(),
    };
    // SAFETY: the callback is static, and in the list at most once. A login has no such context
    // yet.
    unsafe {
        let context = pg_sys::MessageContext;
        if !state::session().is_simple_query()
            && !context.is_null()
            && !IS_REGISTERED.swap(true, Relaxed)
        {
            MemoryContextRegisterResetCallback(context, &raw mut CALLBACK);
        }
    }
}

/// Runs when PostgreSQL is done with a message, and has rolled back after an error. It sends a held
/// error, or awaits the next message of the extended protocol, or else ends the proof.
unsafe extern "C-unwind" fn on_message_end(_argument: *mut c_void) {
    let held = HELD_ERROR.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(error) = held {
        interrupts::with_cancels_held(|| send_held_error(&error));
    } else if state::session().reads_next_message() {
        let is_connected = true;
        before_message(is_connected);
    } else if let Some(fence) = state::fence() {
        check::mark_transaction_snapshot(fence);
        state::update_session(Session::on_end);
    }
    IS_REGISTERED.store(false, Relaxed);
}

/// Waits for the next message of the client, and then for its proof if it needs one.
fn before_message(is_connected: bool) {
    let forget = || state::update_session(|session| *session = Session::UNKNOWN);
    let Some(fence) = state::fence() else { return forget() };
    check::mark_transaction_snapshot(fence);
    interrupts::with_cancels_held(|| {
        // A buffered message has arrived together with the previous one, and can share its proof,
        // if PostgreSQL has not touched the socket since then.
        let is_new = !(port::has_buffered() && port::is_untouched());
        let next = if is_connected && watches_input(fence) { next_message(fence) } else { None };
        let Some(kind) = next else {
            // PostgreSQL reads the message unseen. If it needs a proof, `check` gets one later.
            state::refresh_catalog(fence);
            return forget();
        };
        port::set_untouched();
        let needs_proof = state::update_session(|session| session.on_message(kind, is_new));
        if needs_proof {
            let portal = match kind {
                QUERY | PARSE | BIND => FinishedPortal::Drop,
                _ => FinishedPortal::Keep,
            };
            interrupts::without_earlier_cancel(|| prove(fence, portal));
        }
    });
}

/// Whether this module waits for the input. A primary needs no proofs, and its idle sessions must
/// get notifications.
fn watches_input(fence: &Fence) -> bool {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    (state::RecoveryInProgress() || !state::is_fresh_now(fence))
        && !unsafe { pg_sys::am_walsender }
        && port::is_visible()
}

/// Waits for a message, and returns its type. Returns `None` if PostgreSQL must take over.
fn next_message(fence: &Fence) -> Option<u8> {
    unsafe extern "C" {
        safe fn InvalidateCatalogSnapshotConditionally();
    }
    if !port::has_buffered() {
        InvalidateCatalogSnapshotConditionally();
        loop {
            // Only PostgreSQL can resolve a pending recovery conflict.
            if !interrupts::process_while_idle() {
                return None;
            }
            let has_input = port::wait()?;
            if has_input {
                break;
            }
        }
        if !state::is_fresh_now(fence) {
            preview_input();
        }
    }
    port::next_kind()
}

/// Shows the unread input to the session, which finds the requests that need no proof, such as
/// `COMMIT`.
#[pg_guard]
extern "C-unwind" fn preview_input() {
    let mut bytes = [0; PREVIEW_BYTES];
    let length = port::peek(&mut bytes).unwrap_or(0);
    state::update_session(|session| session.on_preview(&bytes[..length], &Backend));
}

/// Gets the proof for the statement that begins at the offset `start` of a simple query.
fn before_statement(fence: &Fence, start: usize) {
    // SAFETY: the text of a simple query exists until its end.
    let rest = || unsafe { bytes_of(pg_sys::debug_query_string) }?.get(start..);
    let reads = |text| preview::reads(text, Backend.is_repeatable());
    // With a lease (`is_fresh_now`), the proof needs no wait, so the text is not scanned. Otherwise
    // the wait is skipped only if the text is known, and the statement reads no data.
    if state::is_fresh_now(fence) || rest().is_none_or(reads) {
        interrupts::with_cancels_held(|| prove(fence, FinishedPortal::Keep));
    } else {
        state::update_session(Session::on_needless);
    }
}

/// Waits for a proof, unless there is a lease, the transaction will take no new snapshot, or the
/// session accepts old data.
fn prove(fence: &Fence, portal: FinishedPortal) {
    if state::is_fresh_now(fence) {
        state::update_session(|session| session.on_waited(Ok(())));
    } else if IsAbortedTransactionBlockState() || Snapshot::of_transaction().exists() {
        state::update_session(Session::on_needless);
    } else if !settings::allows_old_reads() {
        wait_for_proof(fence, portal);
    }
    state::refresh_catalog(fence);
}

#[pg_guard]
extern "C-unwind" fn wait_for_proof(fence: &Fence, portal: FinishedPortal) {
    if portal == FinishedPortal::Drop {
        drop_finished_portal();
    }
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let timeout_ms = unsafe { pg_sys::StatementTimeout };
    let statement_timeout = Duration::from_millis(timeout_ms.unsigned_abs().into());
    let is_shorter = !statement_timeout.is_zero() && statement_timeout < settings::timeout();
    let limit = if is_shorter { statement_timeout } else { settings::timeout() };
    let result = match wait::for_proof(fence, limit, interrupts::process_while_waiting) {
        // The wait has run out of time. If `statement_timeout` was the limit, only the statement
        // fails (`Timeout`). But if the standby lags by seconds (it does not keep up), the result
        // stays `Behind`, which ends the session, so that the client goes to another server.
        Err(ReadRefusal::Behind) if is_shorter && fence.keeps_up() => Err(ReadRefusal::Timeout),
        result => result,
    };
    state::update_session(|session| session.on_waited(result));
}

/// The unnamed portal keeps the snapshot of the previous query until the next one replaces it.
/// That snapshot could block the replay, so this drops the portal if it has run to its end.
fn drop_finished_portal() {
    // SAFETY: no portal is active between two messages.
    unsafe {
        let portal = pg_sys::GetPortalByName(c"".as_ptr());
        if portal.as_ref().is_some_and(|it| it.atEnd && !it.queryDesc.is_null()) {
            pg_sys::PortalDrop(portal, false);
        }
    }
}

/// # Safety
/// The text must be null, or null-terminated and alive for `'a`.
unsafe fn bytes_of<'a>(text: *const c_char) -> Option<&'a [u8]> {
    // SAFETY: see above.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_bytes())
}

/// Looks up the prepared statements and the portals of this process.
struct Backend;

impl Objects for Backend {
    fn statement(&self, name: &[u8]) -> Option<&[u8]> {
        let name = CString::new(name).ok()?;
        // SAFETY: looks into a table of this process, which does not change between two messages.
        unsafe {
            let statement = pg_sys::FetchPreparedStatement(name.as_ptr(), false).as_ref()?;
            // After PREPARE in SQL, the text is the whole query string, not the prepared statement.
            if statement.from_sql { None } else { bytes_of((*statement.plansource).query_string) }
        }
    }

    fn portal(&self, name: &[u8]) -> Option<&[u8]> {
        let name = CString::new(name).ok()?;
        // SAFETY: as above.
        unsafe {
            let portal = pg_sys::GetPortalByName(name.as_ptr()).as_ref()?;
            let has_started = !portal.queryDesc.is_null() || !portal.holdStore.is_null();
            // A started portal has its snapshot. The empty text says that it needs no proof.
            if has_started { Some(b"") } else { bytes_of(portal.sourceText) }
        }
    }

    fn is_repeatable(&self) -> bool {
        // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
        snapshot::is_repeatable()
            || unsafe { pg_sys::DefaultXactIsoLevel } >= pg_sys::XACT_REPEATABLE_READ.cast_signed()
    }
}
