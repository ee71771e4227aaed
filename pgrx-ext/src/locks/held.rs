//! The locks that this session has, and when they end.
//!
//! As with PostgreSQL's advisory locks, a session keeps a lock either until `pgraft_unlock` or
//! until its transaction ends. If it takes a lock in both ways, the lock ends when both have
//! happened. A lock that was taken after a savepoint also ends when the transaction is rolled back
//! to this savepoint.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::c_void;
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgrx::pg_sys::{ResourceReleasePhase, SubTransactionId, SubXactEvent, XactEvent};
use pgrx::prelude::*;

use pgraft_client::rpc::{Answer, Op};
use pgraft_client::system::KV;
use pgraft_kv::{Command, DeleteRange, TXN_OPS_MAX, Txn};

use super::place::{self, Place};
use crate::client::{Waiting, call_node_as};
use crate::held_leases;
use crate::kv_client;
use crate::sql_error::SqlError;

/// How long the end of a transaction waits for the cluster. Then the worker releases its locks.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The event that releases a lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Until {
    Unlock,
    EndOfTransaction,
}

struct Lock {
    token: i64,
    place: Place,
    until_unlock: bool,
    until_end: bool,
}

thread_local! {
    /// The locks of this session by name.
    static HELD: RefCell<BTreeMap<String, Lock>> = const { RefCell::new(BTreeMap::new()) };
    /// The locks of the transaction, oldest first, each with the subtransaction that has taken it.
    static TAKEN: RefCell<Vec<(SubTransactionId, String)>> = const { RefCell::new(Vec::new()) };
    /// The places whose keys must be deleted.
    static ENDED: RefCell<Vec<Place>> = const { RefCell::new(Vec::new()) };
}

/// A place whose key is being written or deleted, or that waits. If an error ends the statement,
/// its key is deleted.
pub(super) struct Pending {
    place: Option<Place>,
    /// `None` while this is not known.
    is_stored: Option<bool>,
}

impl Pending {
    pub(super) fn new(place: Place) -> Pending {
        Pending { place: Some(place), is_stored: Some(false) }
    }

    pub(super) fn place(&self) -> &Place {
        self.place.as_ref().expect("only taken at the end")
    }

    /// Call this before a request that writes or deletes the key.
    pub(super) fn is_sent(&mut self) {
        self.is_stored = None;
    }

    /// Call this when the outcome of that request is known.
    pub(super) fn is_answered(&mut self, is_stored: bool) {
        self.is_stored = Some(is_stored);
        if is_stored {
            self.place().is_written();
        }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        match (self.place.take(), self.is_stored) {
            (Some(place), Some(true)) => ENDED.with_borrow_mut(|ended| ended.push(place)),
            (Some(place), None) => place::leave_to_worker(vec![place]),
            _ => {}
        }
    }
}

/// Adds a lock that the session has just taken.
pub(super) fn add(name: &str, token: i64, mut pending: Pending, until: Until) {
    let place = pending.place.take().expect("only taken at the end");
    let lock = Lock { token, place, until_unlock: false, until_end: false };
    HELD.with_borrow_mut(|held| held.insert(name.to_owned(), lock));
    keep(name, until);
}

/// Keeps a lock that the session has already.
pub(super) fn keep(name: &str, until: Until) {
    // SAFETY: called inside a transaction.
    let current = unsafe { pg_sys::GetCurrentSubTransactionId() };
    HELD.with_borrow_mut(|held| match (held.get_mut(name), until) {
        (Some(lock), Until::Unlock) => lock.until_unlock = true,
        // A subtransaction that already keeps the lock lasts at least as long as the current one.
        (Some(lock), Until::EndOfTransaction) if !lock.until_end => {
            lock.until_end = true;
            TAKEN.with_borrow_mut(|taken| taken.push((current, name.to_owned())));
        }
        _ => {}
    });
}

/// The token and the key of a lock. `None` if the worker knows that the session has lost it.
pub(super) fn find(name: &str) -> Option<(i64, Vec<u8>)> {
    HELD.with_borrow(|held| {
        let lock = held.get(name).filter(|lock| lock.place.is_held())?;
        Some((lock.token, lock.place.key.clone()))
    })
}

/// Whether the session has any lock.
pub(super) fn has_any() -> bool {
    HELD.with_borrow(|held| !held.is_empty())
}

/// Forgets a lock that the session has lost.
pub(super) fn remove(name: &str) {
    if HELD.with_borrow_mut(|held| held.remove(name)).is_some() {
        TAKEN.with_borrow_mut(|taken| taken.retain(|(_, other)| other != name));
    }
}

/// Releases a lock for `pgraft_unlock`, and returns whether the session had it. The lock remains if
/// the transaction also keeps it.
///
/// # Errors
/// If the cluster does not answer. The worker then releases the lock.
pub(crate) fn unlock(name: &str) -> Result<bool, SqlError> {
    let until_end = HELD.with_borrow_mut(|held| {
        let lock = held.get_mut(name).filter(|lock| lock.until_unlock)?;
        lock.until_unlock = false;
        Some(lock.until_end)
    });
    match until_end {
        None => return Ok(false),
        Some(true) => return Ok(find(name).is_some()),
        Some(false) => {}
    }
    let lock = HELD.with_borrow_mut(|held| held.remove(name));
    let Some(lock) = lock.filter(|lock| lock.place.is_held()) else { return Ok(false) };
    let mut pending = Pending::new(lock.place);
    pending.is_sent();
    let deleted =
        kv_client::deleted(&Command::DeleteRange(DeleteRange::key(&*pending.place().key)))?;
    pending.is_answered(false);
    Ok(deleted > 0)
}

/// Releases all locks of this session.
pub(crate) fn release_all() {
    TAKEN.take();
    ENDED.with_borrow_mut(|ended| ended.extend(HELD.take().into_values().map(|lock| lock.place)));
    delete_ended();
}

/// Deletes the keys of ended locks. Raises no error, because the transaction may have committed.
fn delete_ended() {
    let mut ended = ENDED.take();
    ended.retain(Place::is_held);
    while !ended.is_empty() {
        let rest = ended.len().saturating_sub(TXN_OPS_MAX);
        let delete = |place: &Place| pgraft_kv::Op::DeleteRange(DeleteRange::key(&*place.key));
        let txn = Txn { success: ended[rest..].iter().map(delete).collect(), ..Txn::default() };
        let op = Op::Command { machine: KV.to_owned(), payload: Command::Txn(txn).encode() };
        match call_node_as(op, RELEASE_TIMEOUT, Waiting::Uninterrupted) {
            Ok(Answer::Outcome { outcome: Ok(_), .. }) => ended.truncate(rest),
            _ => return place::leave_to_worker(ended),
        }
    }
}

/// Registers the callbacks for the ends of transactions, once per session.
pub(super) fn observe_transactions() {
    static REGISTERED: AtomicBool = AtomicBool::new(false);
    if !REGISTERED.swap(true, Ordering::Relaxed) {
        // SAFETY: the callbacks are part of the library, which is never unloaded.
        unsafe {
            pg_sys::RegisterXactCallback(Some(on_transaction_event), ptr::null_mut());
            pg_sys::RegisterSubXactCallback(Some(on_subtransaction_event), ptr::null_mut());
            pg_sys::RegisterResourceReleaseCallback(Some(on_release), ptr::null_mut());
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_transaction_event(event: XactEvent::Type, _argument: *mut c_void) {
    match event {
        XactEvent::XACT_EVENT_PRE_PREPARE if TAKEN.with_borrow(|taken| !taken.is_empty()) => {
            // Another session can commit a prepared transaction, so this one cannot keep the lock.
            SqlError::new(
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                "cannot PREPARE a transaction that has called pgraft_xact_lock",
            )
            .hint("Use pgraft_lock() and pgraft_unlock().")
            .raise();
        }
        XactEvent::XACT_EVENT_COMMIT | XactEvent::XACT_EVENT_ABORT => on_end(0),
        _ => {}
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_subtransaction_event(
    event: SubXactEvent::Type,
    ended: SubTransactionId,
    _parent: SubTransactionId,
    _argument: *mut c_void,
) {
    if event == SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        on_end(ended);
    }
}

/// Ends the locks of a subtransaction and of those inside it, which have higher ids.
fn on_end(ended: SubTransactionId) {
    if held_leases::has_session_ended() {
        return;
    }
    while let Some((_, name)) = TAKEN.with_borrow_mut(|taken| taken.pop_if(|(id, _)| *id >= ended))
    {
        let released = HELD.with_borrow_mut(|held| {
            let lock = held.get_mut(&name)?;
            lock.until_end = false;
            if lock.until_unlock { None } else { held.remove(&name) }
        });
        ENDED.with_borrow_mut(|ended| ended.extend(released.map(|lock| lock.place)));
    }
}

/// Runs after PostgreSQL has released its own locks. The next holder then sees all changes of the
/// transaction, also those of the catalog.
#[pg_guard]
unsafe extern "C-unwind" fn on_release(
    phase: ResourceReleasePhase::Type,
    _is_commit: bool,
    _is_top_level: bool,
    _argument: *mut c_void,
) {
    if phase == ResourceReleasePhase::RESOURCE_RELEASE_AFTER_LOCKS
        && !held_leases::has_session_ended()
    {
        delete_ended();
    }
}
