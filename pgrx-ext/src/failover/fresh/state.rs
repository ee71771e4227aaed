//! The variables of one session for fresh reads, with which a standby answers only after it has
//! replayed all acknowledged commits: the [`Session`], which decides when to wait for the replay,
//! and how old the session's catalog caches and plans can be.
//!
//! While the standby has a *read lease*, commits wait for its replay, so its sessions need not
//! wait. The supervisor `pgraft run` shows the lease in shared memory, the *fence*.

use pgrx::prelude::*;

use pgraft_fresh_session::Session;
use pgraft_run_types::fence::{Fence, now_ns};

use crate::failover::is_fenced;
use crate::failover::shared_fence;

// Only PostgreSQL's thread uses these.
static mut SESSION: Session = Session::UNKNOWN;
/// The time of the last [`refresh_catalog`].
static mut REFRESHED_AT_NS: u64 = 0;
/// PostgreSQL's count of catalog invalidations at the last refresh or [`outdate_plans`].
static mut SEEN_INVALIDATIONS: u64 = 0;
static mut PLAN_GENERATION: u64 = 0;

unsafe extern "C-unwind" {
    pub(super) safe fn RecoveryInProgress() -> bool;
    pub(super) safe fn IsTransactionState() -> bool;
    pub(super) safe fn AcceptInvalidationMessages();
    pub(super) safe fn IsSubTransaction() -> bool;
    safe fn ResetPlanCache();
    safe fn GetCurrentTimestamp() -> i64;
    pub(super) safe fn GetCurrentTransactionStartTimestamp() -> i64;
}

/// The fence, if this session must track which of its snapshots are fresh. On a standby it must
/// even without `fresh_reads`, which can be turned on while the session is idle, or has a cursor.
/// Background workers and superusers on the Unix socket are not fenced, and never must.
pub(crate) fn fence() -> Option<&'static Fence> {
    let fence = shared_fence()?;
    if (is_standby() || fence.demands_fresh_reads()) && is_fenced() { Some(fence) } else { None }
}

/// This runs for each message to a client. A primary stays one, so that answer is cached.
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

pub(super) fn update_session<T>(change: impl FnOnce(&mut Session) -> T) -> T {
    let mut session = session();
    let result = change(&mut session);
    // SAFETY: called on PostgreSQL's thread.
    unsafe { SESSION = session };
    result
}

/// Reads the replayed changes of the catalog; a new transaction does that by itself. All snapshots
/// of the session must already be marked as fresh or old, because [`is_leased`] counts from now on.
pub(super) fn refresh_catalog(fence: &Fence) {
    if fence.demands_fresh_reads() {
        // Plans from before the first fresh read lack the copy of the query with which they could
        // be made again after a wait, so they are dropped once.
        if plan_generation() == 0 {
            outdate_plans();
        }
        let now = now_ns();
        if IsTransactionState() {
            AcceptInvalidationMessages();
        }
        // SAFETY: called on PostgreSQL's thread.
        unsafe {
            REFRESHED_AT_NS = now;
            SEEN_INVALIDATIONS = pg_sys::SharedInvalidMessageCounter;
        }
    }
}

/// A number that grows with each [`outdate_plans`]. A plan from an earlier generation must not
/// start. The number is 0 until the session needs fresh reads.
pub(super) fn plan_generation() -> u64 {
    // SAFETY: called on PostgreSQL's thread.
    unsafe { PLAN_GENERATION }
}

pub(super) fn outdate_plans() {
    ResetPlanCache();
    // SAFETY: called on PostgreSQL's thread.
    unsafe {
        PLAN_GENERATION += 1;
        SEEN_INVALIDATIONS = pg_sys::SharedInvalidMessageCounter;
    }
}

pub(super) fn has_catalog_changed() -> bool {
    // SAFETY: called on PostgreSQL's thread.
    unsafe { SEEN_INVALIDATIONS != pg_sys::SharedInvalidMessageCounter }
}

/// Whether the server has a read lease at this moment, or its reads need not be fresh.
pub(super) fn is_fresh_now(fence: &Fence) -> bool {
    // The argument is the latest time at which the lease may have begun. Here, any time will do.
    fence.is_fresh_since(u64::MAX)
}

/// Whether a read lease has lasted since the last [`refresh_catalog`], or since the start of the
/// transaction.
pub(super) fn is_leased(fence: &Fence) -> bool {
    // SAFETY: called on PostgreSQL's thread.
    if fence.is_fresh_since(unsafe { REFRESHED_AT_NS }) {
        return true;
    }
    // PostgreSQL notes the start as a time of day, but the lease uses the time since the boot. So
    // the start is converted by its age, rounded up. If the clock was set back and the age is
    // negative, the transaction counts as older than any lease.
    let now = now_ns();
    let age_us = GetCurrentTimestamp() - GetCurrentTransactionStartTimestamp() + 1;
    let age_ns = u64::try_from(age_us).unwrap_or(u64::MAX).saturating_mul(1000);
    fence.is_fresh_since(now.saturating_sub(age_ns))
}
