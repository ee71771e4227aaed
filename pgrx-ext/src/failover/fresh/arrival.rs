//! Gets the proof for a request before PostgreSQL reads it. PostgreSQL has no hook for that, so
//! this module waits for the input itself, at the last moments before PostgreSQL would:
//!
//! * after it has flushed ReadyForQuery;
//! * between two messages of the extended protocol, when it frees the memory of the first one.
//!
//! The later statements of a simple query get their proofs after each CommandComplete.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgrx::pg_sys::{MemoryContext, MemoryContextCallback};
use pgrx::prelude::*;

use pgraft_fresh_session::preview::{self, Objects};
use pgraft_fresh_session::{Refusal, Session};
use pgraft_run_types::fence::Fence;

use super::snapshot::{self, Snapshot};
use super::{check, interrupts, plpgsql, settings, state, wait};
use crate::failover::port;

/// The size of PostgreSQL's buffer for input.
const PREVIEW_BYTES: usize = 8192;

/// Whether the next flush sends ReadyForQuery.
static IS_READY: AtomicBool = AtomicBool::new(false);
/// Whether PostgreSQL will call [`on_message_end`].
static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
/// Where the present statement ends in the text of a simple query, or 0 if nothing follows.
static STATEMENT_END: AtomicUsize = AtomicUsize::new(0);
/// An error that the client has yet to get, and the number of changes of the catalog before it.
static HELD_ERROR: Mutex<Option<(Vec<u8>, u64)>> = Mutex::new(None);

unsafe extern "C-unwind" {
    safe fn IsAbortedTransactionBlockState() -> bool;
    fn MemoryContextRegisterResetCallback(of: MemoryContext, callback: *mut MemoryContextCallback);
}

/// # Safety
/// `statement` must be valid, and come from `text`.
pub(crate) unsafe fn note_statement(statement: *const pg_sys::PlannedStmt, text: *const c_char) {
    plpgsql::watch();
    // SAFETY: see above.
    unsafe {
        if (*statement).stmt_len > 0 && text == pg_sys::debug_query_string {
            let end = (*statement).stmt_location + (*statement).stmt_len;
            STATEMENT_END.fetch_max(end.unsigned_abs() as usize, Relaxed);
        }
    }
}

/// A message to the client is in the buffer.
pub(crate) fn on_sent(kind: u8) {
    if matches!(kind, b'C' | b's' | b'I' | b'Z')
        && let Some(fence) = state::fence()
    {
        check::mark_transaction(fence);
        state::change(Session::on_end);
        IS_READY.store(kind == b'Z', Relaxed);
        let end = STATEMENT_END.swap(0, Relaxed);
        if kind == b'C' && end > 0 && state::session().is_simple_query() {
            before_statement(fence, end);
        }
    }
    register();
}

pub(crate) fn on_error() {
    if let Some(fence) = state::fence() {
        check::mark_transaction(fence);
    }
    state::change(|session| *session = Session::UNKNOWN);
}

/// Returns whether this error waits for a proof. It does so after the rollback, without locks.
pub(crate) fn hold_error(body: &[u8]) -> bool {
    let is_late = state::fence().is_some_and(|fence| !state::is_leased(fence));
    let waits = is_late && state::session().doubts_error(body) && check::needs_catalog();
    if waits {
        // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
        let held = (body.to_vec(), unsafe { pg_sys::SharedInvalidMessageCounter });
        *HELD_ERROR.lock().unwrap_or_else(PoisonError::into_inner) = Some(held);
        on_error();
        register();
    }
    waits
}

/// The error passes `messages` again, which replaces it if the proof has failed.
fn send_error(body: &[u8], changes: u64) {
    if let Some(fence) = state::fence() {
        wait_for_proof(fence, false);
    }
    state::AcceptInvalidationMessages();
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    if check::doubt().is_none() && changes != unsafe { pg_sys::SharedInvalidMessageCounter } {
        state::change(|session| session.on_waited(Err(Refusal::Outdated)));
    }
    port::send(b'E', body);
}

/// Wraps PostgreSQL's function that sends the buffer.
pub(crate) fn flush(send: impl FnOnce() -> c_int) -> c_int {
    if !IS_READY.load(Relaxed) && !state::session().reads_on() {
        return send();
    }
    let (is_ready, was_untouched) = (IS_READY.swap(false, Relaxed), port::is_untouched());
    let result = send();
    if is_ready {
        before_message(result == 0);
    } else if state::session().reads_on() {
        register();
        if was_untouched {
            port::set_untouched();
        }
    }
    result
}

/// A callback cannot register itself again. But each message has an answer, or flushes.
fn register() {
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

unsafe extern "C-unwind" fn on_message_end(_argument: *mut c_void) {
    let held = HELD_ERROR.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some((body, changes)) = held {
        interrupts::deferred(|| send_error(&body, changes));
    } else if state::session().reads_on() {
        before_message(true);
    } else if let Some(fence) = state::fence() {
        check::mark_transaction(fence);
        state::change(Session::on_end);
    }
    IS_REGISTERED.store(false, Relaxed);
}

fn before_message(is_connected: bool) {
    let forget = || state::change(|session| *session = Session::UNKNOWN);
    let Some(fence) = state::fence() else { return forget() };
    check::mark_transaction(fence);
    interrupts::deferred(|| {
        let is_new = !(port::has_buffered() && port::is_untouched());
        let next = if is_connected && is_watched(fence) { next_message(fence) } else { None };
        let Some(kind) = next else {
            state::refresh(fence);
            return forget();
        };
        port::set_untouched();
        if state::change(|session| session.on_message(kind, is_new)) {
            interrupts::without_earlier_cancel(|| prove(fence, matches!(kind, b'Q' | b'P' | b'B')));
        }
    });
}

/// A primary needs no proofs, and its idle sessions must get notifications.
fn is_watched(fence: &Fence) -> bool {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    (state::RecoveryInProgress() || !fence.is_fresh_since(u64::MAX))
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
            if !interrupts::while_idle() {
                return None;
            }
            if port::wait()? {
                break;
            }
        }
        if !fence.is_fresh_since(u64::MAX) {
            preview_input();
        }
    }
    port::next_kind()
}

#[pg_guard]
extern "C-unwind" fn preview_input() {
    let mut bytes = [0; PREVIEW_BYTES];
    let length = port::peek(&mut bytes).unwrap_or(0);
    state::change(|session| session.on_preview(&bytes[..length], &Backend));
}

fn before_statement(fence: &Fence, start: usize) {
    // SAFETY: the text of a simple query exists until its end.
    let rest = || unsafe { bytes_of(pg_sys::debug_query_string) }?.get(start..);
    let reads = |text| preview::reads(text, Backend.is_repeatable());
    if fence.is_fresh_since(u64::MAX) || rest().is_none_or(reads) {
        interrupts::deferred(|| prove(fence, false));
    } else {
        state::change(Session::on_needless);
    }
}

fn prove(fence: &Fence, begins_statement: bool) {
    if fence.is_fresh_since(u64::MAX) {
        state::change(|session| session.on_waited(Ok(())));
    } else if IsAbortedTransactionBlockState() || Snapshot::of_transaction().exists() {
        state::change(Session::on_needless);
    } else if !settings::allows_old_reads() {
        wait_for_proof(fence, begins_statement);
    }
    state::refresh(fence);
}

#[pg_guard]
extern "C-unwind" fn wait_for_proof(fence: &Fence, begins_statement: bool) {
    if begins_statement {
        drop_finished_portal();
    }
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let own = Duration::from_millis(unsafe { pg_sys::StatementTimeout }.unsigned_abs().into());
    let is_shorter = !own.is_zero() && own < settings::timeout();
    let limit = if is_shorter { own } else { settings::timeout() };
    let result = match wait::for_proof(fence, limit, interrupts::while_waiting) {
        // A client with a short timeout must also leave a standby that stays behind.
        Err(Refusal::Behind) if is_shorter && fence.keeps_up() => Err(Refusal::Timeout),
        result => result,
    };
    state::change(|session| session.on_waited(result));
}

/// The unnamed portal keeps the snapshot of the previous query until the next one replaces it.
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

struct Backend;

impl Objects for Backend {
    fn statement(&self, name: &[u8]) -> Option<&[u8]> {
        let name = CString::new(name).ok()?;
        // SAFETY: looks into a table of this process, which does not change between two messages.
        unsafe {
            let statement = pg_sys::FetchPreparedStatement(name.as_ptr(), false).as_ref()?;
            bytes_of((*statement.plansource).query_string).filter(|_| !statement.from_sql)
        }
    }

    fn portal(&self, name: &[u8]) -> Option<&[u8]> {
        let name = CString::new(name).ok()?;
        // SAFETY: as above.
        unsafe {
            let portal = pg_sys::GetPortalByName(name.as_ptr()).as_ref()?;
            let has_started = !portal.queryDesc.is_null() || !portal.holdStore.is_null();
            if has_started { Some(b"") } else { bytes_of(portal.sourceText) }
        }
    }

    fn is_repeatable(&self) -> bool {
        // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
        snapshot::is_repeatable()
            || unsafe { pg_sys::DefaultXactIsoLevel } >= pg_sys::XACT_REPEATABLE_READ.cast_signed()
    }
}
