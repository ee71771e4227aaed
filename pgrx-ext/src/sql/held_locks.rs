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

use pgrx::pg_sys::{SubTransactionId, SubXactEvent, XactEvent};
use pgrx::prelude::*;

use crate::held_leases::HeldLease;
use crate::sql_error::SqlError;

/// PostgreSQL's id for the transaction itself. Each savepoint begins a subtransaction with a higher
/// id.
const TRANSACTION: SubTransactionId = 1;

/// The event that releases a lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    Unlock,
    EndOfTransaction,
}

struct Lock {
    token: i64,
    lease: HeldLease,
    /// Whether the session keeps the lock until `pgraft_unlock`.
    until_unlock: bool,
    /// The subtransaction that keeps the lock.
    kept_by: Option<SubTransactionId>,
}

thread_local! {
    /// The locks of this session by name.
    static HELD: RefCell<BTreeMap<String, Lock>> = const { RefCell::new(BTreeMap::new()) };
}

/// Adds a lock that the session has just taken.
pub(super) fn add(name: &str, token: i64, lease: HeldLease, until: Until) {
    let lock = Lock { token, lease, until_unlock: false, kept_by: None };
    HELD.with_borrow_mut(|held| held.insert(name.to_owned(), lock));
    keep(name, until);
}

/// Keeps a lock that the session has already.
pub(super) fn keep(name: &str, until: Until) {
    if until == Until::EndOfTransaction {
        observe_transactions();
    }
    // SAFETY: called inside a transaction.
    let current = unsafe { pg_sys::GetCurrentSubTransactionId() };
    HELD.with_borrow_mut(|held| match (held.get_mut(name), until) {
        (Some(lock), Until::Unlock) => lock.until_unlock = true,
        // A subtransaction that already keeps the lock lasts at least as long as the current one.
        (Some(lock), Until::EndOfTransaction) => _ = lock.kept_by.get_or_insert(current),
        (None, _) => {}
    });
}

/// The token and the lease of a lock. `None` if the worker knows that the session has lost it.
pub(super) fn find(name: &str) -> Option<(i64, i64)> {
    HELD.with_borrow(|held| {
        let lock = held.get(name).filter(|lock| lock.lease.is_held())?;
        Some((lock.token, lock.lease.lease()))
    })
}

/// Removes a lock. The worker ends its lease.
pub(super) fn remove(name: &str) {
    HELD.with_borrow_mut(|held| held.remove(name));
}

/// The result of [`unlock`].
pub(super) enum Unlocked {
    /// The session did not keep the lock, or has lost it.
    Nothing,
    /// The transaction still keeps the lock.
    Kept,
    /// The caller must end this lease.
    Lease(HeldLease),
}

/// Releases a lock for `pgraft_unlock`. The lock remains if the transaction also keeps it.
pub(super) fn unlock(name: &str) -> Unlocked {
    HELD.with_borrow_mut(|held| match held.get_mut(name) {
        Some(lock) if lock.until_unlock && lock.lease.is_held() => {
            lock.until_unlock = false;
            if lock.kept_by.is_some() {
                return Unlocked::Kept;
            }
            held.remove(name).map_or(Unlocked::Nothing, |lock| Unlocked::Lease(lock.lease))
        }
        _ => Unlocked::Nothing,
    })
}

/// Releases all locks of this session. The worker ends their leases a moment later.
pub(crate) fn release_all() {
    HELD.take();
}

/// Registers the callbacks for the ends of transactions, once per session.
fn observe_transactions() {
    static REGISTERED: AtomicBool = AtomicBool::new(false);
    if !REGISTERED.swap(true, Ordering::Relaxed) {
        // SAFETY: the callbacks are part of the library, which is never unloaded.
        unsafe {
            pg_sys::RegisterXactCallback(Some(on_transaction_event), ptr::null_mut());
            pg_sys::RegisterSubXactCallback(Some(on_subtransaction_event), ptr::null_mut());
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_transaction_event(event: XactEvent::Type, _argument: *mut c_void) {
    match event {
        XactEvent::XACT_EVENT_PRE_PREPARE
            if HELD.with_borrow(|held| held.values().any(|lock| lock.kept_by.is_some())) =>
        {
            // Another session can commit a prepared transaction, so this one cannot keep the lock.
            SqlError::new(
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
                "cannot PREPARE a transaction that has called pgraft_xact_lock",
            )
            .hint("Use pgraft_lock() and pgraft_unlock().")
            .raise();
        }
        // Other sessions see the changes of the transaction now.
        XactEvent::XACT_EVENT_COMMIT | XactEvent::XACT_EVENT_ABORT => on_end(TRANSACTION, None),
        _ => {}
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_subtransaction_event(
    event: SubXactEvent::Type,
    ended: SubTransactionId,
    parent: SubTransactionId,
    _argument: *mut c_void,
) {
    match event {
        SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => on_end(ended, Some(parent)),
        SubXactEvent::SUBXACT_EVENT_ABORT_SUB => on_end(ended, None),
        _ => {}
    }
}

/// Passes the locks of an ended subtransaction to its parent `next`, or releases them. The worker
/// ends their leases a moment later, because the end of a transaction must not wait for the
/// cluster.
fn on_end(ended: SubTransactionId, next: Option<SubTransactionId>) {
    HELD.with_borrow_mut(|held| {
        for lock in held.values_mut().filter(|lock| lock.kept_by == Some(ended)) {
            lock.kept_by = next;
        }
        held.retain(|_, lock| lock.until_unlock || lock.kept_by.is_some());
    });
}
