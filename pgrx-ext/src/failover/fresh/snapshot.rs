//! Marks and renews PostgreSQL's snapshots on a standby with fresh reads. A [`Mark`] says whether a
//! snapshot has all commits that were acknowledged before its statement began. It is stored in the
//! snapshot itself, so that both end together. After a wait for the replay, [`renew`] brings an
//! unused snapshot up to date.
//!
//! The mark is in `speculativeToken`, which PostgreSQL uses only in snapshots of another type. Each
//! copy of a snapshot inherits it. A new snapshot is a copy of a static one, which is never marked.

use std::ptr::null_mut;

use pgrx::pg_sys::{SnapshotData, TransactionId};
use pgrx::prelude::*;

use pgraft_fresh_session::Mark;

const FRESH: u32 = u32::from_be_bytes(*b"frsh");
const OLD: u32 = u32::from_be_bytes(*b"old ");

unsafe extern "C-unwind" {
    safe fn ActiveSnapshotSet() -> bool;
    fn GetActiveSnapshot() -> *mut SnapshotData;
    fn GetTransactionSnapshot() -> *mut SnapshotData;
}

/// A copied MVCC snapshot, or none. It must not be kept beyond the present hook.
#[derive(Clone, Copy)]
pub(super) struct Snapshot(*mut SnapshotData);

pub(super) fn is_repeatable() -> bool {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    unsafe { pg_sys::XactIsoLevel >= pg_sys::XACT_REPEATABLE_READ.cast_signed() }
}

impl Snapshot {
    pub(super) const NONE: Snapshot = Snapshot(null_mut());

    /// # Safety
    /// The pointer must be null or valid.
    pub(super) unsafe fn at(data: *mut SnapshotData) -> Snapshot {
        // SAFETY: see above.
        match unsafe { data.as_ref() } {
            Some(it) if it.copied && it.snapshot_type == pg_sys::SnapshotType::SNAPSHOT_MVCC => {
                Snapshot(data)
            }
            _ => Snapshot::NONE,
        }
    }

    pub(super) fn active() -> Snapshot {
        // SAFETY: there is an active snapshot.
        if ActiveSnapshotSet() {
            unsafe { Snapshot::at(GetActiveSnapshot()) }
        } else {
            Snapshot::NONE
        }
    }

    /// The one snapshot of a `REPEATABLE READ` transaction that has read.
    pub(super) fn of_transaction() -> Snapshot {
        // SAFETY: in this state, the function only returns a variable.
        unsafe {
            match pg_sys::FirstSnapshotSet && is_repeatable() {
                true => Snapshot::at(GetTransactionSnapshot()),
                false => Snapshot::NONE,
            }
        }
    }

    pub(super) fn exists(self) -> bool {
        !self.0.is_null()
    }

    pub(super) fn mark(self) -> Option<Mark> {
        // SAFETY: the pointer is null or valid.
        match unsafe { self.0.as_ref() }?.speculativeToken {
            FRESH => Some(Mark::Fresh),
            OLD => Some(Mark::Old),
            _ => None,
        }
    }

    pub(super) fn set_mark(self, mark: Mark) {
        // SAFETY: the pointer is null or valid.
        if let Some(data) = unsafe { self.0.as_mut() } {
            data.speculativeToken = if matches!(mark, Mark::Fresh) { FRESH } else { OLD };
        }
    }
}

/// Lets snapshots that no query has used see all that is replayed now. They change in place,
/// because callers have pointers to them. `xmin` stays: it is only a lower bound, and the key in
/// PostgreSQL's heap of registered snapshots.
pub(super) fn renew(snapshots: [Snapshot; 2]) {
    // SAFETY: called in a transaction, whose memory outlives its snapshots. `new` is static, so it
    // is none of the copies.
    unsafe {
        // In `REPEATABLE READ`, `GetTransactionSnapshot` would return the old snapshot again.
        let new = &*match is_repeatable() {
            true => pg_sys::GetLatestSnapshot(),
            false => pg_sys::GetTransactionSnapshot(),
        };
        for old in snapshots.into_iter().filter_map(|it| it.0.as_mut()) {
            copy_ids(&mut old.xip, old.xcnt, new.xip, new.xcnt);
            let (room, count) = (old.subxcnt.unsigned_abs(), new.subxcnt.unsigned_abs());
            copy_ids(&mut old.subxip, room, new.subxip, count);
            old.xmax = new.xmax;
            old.xcnt = new.xcnt;
            old.subxcnt = new.subxcnt;
            old.suboverflowed = new.suboverflowed;
            old.takenDuringRecovery = new.takenDuringRecovery;
        }
    }
}

/// Copies transaction ids into the array `to`, which is replaced if it is too small.
///
/// # Safety
/// `to` must be null or have `room` elements, and `from` must have `count`.
unsafe fn copy_ids(to: &mut *mut TransactionId, room: u32, from: *const TransactionId, count: u32) {
    if count == 0 {
        return;
    }
    // SAFETY: see above.
    unsafe {
        if to.is_null() || room < count {
            let bytes = count as usize * size_of::<TransactionId>();
            *to = pg_sys::MemoryContextAlloc(pg_sys::TopTransactionContext, bytes).cast();
        }
        from.copy_to_nonoverlapping(*to, count as usize);
    }
}
