//! The state of this session, and how old its knowledge of the catalog can be.

use pgrx::prelude::*;

use pgraft_fresh_session::Session;
use pgraft_run_types::fence::{Fence, now_ns};

use crate::failover::is_fenced;
use crate::failover::shared;

// Only PostgreSQL's thread uses these.
static mut SESSION: Session = Session::UNKNOWN;
/// The time of the last [`refresh`], and the number of changes of the catalog at the last proof.
static mut REFRESHED: (u64, u64) = (0, 0);
static mut EPOCH: u64 = 0;

unsafe extern "C-unwind" {
    pub(super) safe fn RecoveryInProgress() -> bool;
    pub(super) safe fn IsTransactionState() -> bool;
    pub(super) safe fn AcceptInvalidationMessages();
    pub(super) safe fn IsSubTransaction() -> bool;
    safe fn ResetPlanCache();
    safe fn GetCurrentTimestamp() -> i64;
    pub(super) safe fn GetCurrentTransactionStartTimestamp() -> i64;
}

/// The fence, if this session keeps proofs. On a standby it always does, because the setting can be
/// turned on while the session is idle, or has a cursor.
pub(crate) fn fence() -> Option<&'static Fence> {
    let fence = shared()?;
    if (is_standby() || fence.demands_fresh_reads()) && is_fenced() { Some(fence) } else { None }
}

/// Each message to a client asks this. A primary stays one, so it need not call PostgreSQL.
fn is_standby() -> bool {
    static mut IS_STANDBY: bool = true;
    // SAFETY: called on PostgreSQL's thread.
    unsafe {
        IS_STANDBY = IS_STANDBY && RecoveryInProgress();
        IS_STANDBY
    }
}

pub(super) fn session() -> Session {
    // SAFETY: called on PostgreSQL's thread.
    unsafe { SESSION }
}

pub(super) fn change<T>(change: impl FnOnce(&mut Session) -> T) -> T {
    let mut session = session();
    let result = change(&mut session);
    // SAFETY: called on PostgreSQL's thread.
    unsafe { SESSION = session };
    result
}

/// Reads the replayed changes of the catalog; a new transaction does that by itself. All snapshots
/// of the session must have their marks.
pub(super) fn refresh(fence: &Fence) {
    if fence.demands_fresh_reads() {
        if epoch() == 0 {
            outdate_plans();
        }
        let now = now_ns();
        if IsTransactionState() {
            AcceptInvalidationMessages();
        }
        // SAFETY: called on PostgreSQL's thread.
        unsafe { REFRESHED = (now, pg_sys::SharedInvalidMessageCounter) };
    }
}

/// A plan from an earlier epoch must not start. It is 0 until the session needs fresh reads.
pub(super) fn epoch() -> u64 {
    // SAFETY: called on PostgreSQL's thread.
    unsafe { EPOCH }
}

pub(super) fn outdate_plans() {
    ResetPlanCache();
    // SAFETY: called on PostgreSQL's thread.
    unsafe { (EPOCH, REFRESHED.1) = (EPOCH + 1, pg_sys::SharedInvalidMessageCounter) };
}

pub(super) fn has_catalog_changed() -> bool {
    // SAFETY: called on PostgreSQL's thread.
    unsafe { REFRESHED.1 != pg_sys::SharedInvalidMessageCounter }
}

/// Whether a read lease has lasted since the last [`refresh`], or the start of the transaction.
pub(super) fn is_leased(fence: &Fence) -> bool {
    // SAFETY: called on PostgreSQL's thread.
    fence.is_fresh_since(unsafe { REFRESHED.0 }) || {
        // PostgreSQL notes only the time of day, so the age of the timestamp is used.
        let now = now_ns();
        let age_us = GetCurrentTimestamp() - GetCurrentTransactionStartTimestamp() + 1;
        let age_ns = u64::try_from(age_us).unwrap_or(u64::MAX).saturating_mul(1000);
        fence.is_fresh_since(now.saturating_sub(age_ns))
    }
}
