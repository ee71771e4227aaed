//! The state that a statement reads. Whichever process of a parallel query reads first chooses it.

use std::cell::Cell;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::Instant;

use pgrx::prelude::*;

use crate::settings::ReadConsistency;

/// A flag in a revision: a parallel worker uses it, so no process knows all that was read.
const FIXED: i64 = i64::MIN;

/// Each number is 0 until it is chosen.
#[derive(Default)]
struct Choices {
    /// The revision of the keys for each [`ReadConsistency`].
    revisions: [AtomicI64; 3],
    /// The id of the node's snapshot of the machines.
    snapshot_id: AtomicU64,
    is_snapshot_open: AtomicBool,
}

/// Dynamic shared memory with the choices.
#[derive(Clone, Copy)]
struct Segment {
    handle: pg_sys::dsm_handle,
    choices: *mut Choices,
}

impl Segment {
    /// Keeps it mapped until the [`ReadPoint`] ends, which can be after the query.
    unsafe fn pin(segment: *mut pg_sys::dsm_segment) -> Segment {
        assert!(!segment.is_null(), "the leader of the parallel query has ended");
        // SAFETY: the caller has just mapped it.
        unsafe {
            pg_sys::dsm_pin_mapping(segment);
            let handle = pg_sys::dsm_segment_handle(segment);
            Segment { handle, choices: pg_sys::dsm_segment_address(segment).cast() }
        }
    }
}

#[derive(Default)]
pub(crate) struct ReadPoint {
    own: Choices,
    /// Replaces `own`.
    shared: Cell<Option<Segment>>,
}

impl ReadPoint {
    /// Returns the argument for [`ReadPoint::of_leader`]; `None` if PostgreSQL has no segment left.
    pub(crate) fn share(&self) -> Option<pg_sys::dsm_handle> {
        if self.shared.get().is_none() {
            let flags = pg_sys::DSM_CREATE_NULL_IF_MAXSEGMENTS.cast_signed();
            // SAFETY: the new segment has room for the choices, which are plain numbers.
            unsafe {
                let new = Some(pg_sys::dsm_create(size_of::<Choices>(), flags));
                let segment = Segment::pin(new.filter(|it| !it.is_null())?);
                segment.choices.copy_from(&raw const self.own, 1);
                self.shared.set(Some(segment));
            }
        }
        self.shared.get().map(|it| it.handle)
    }

    /// # Safety
    /// The handle must come from [`ReadPoint::share`].
    pub(crate) unsafe fn of_leader(handle: pg_sys::dsm_handle) -> ReadPoint {
        let point = ReadPoint::default();
        // SAFETY: see above.
        point.shared.set(Some(unsafe { Segment::pin(pg_sys::dsm_attach(handle)) }));
        point.choices().revisions.iter().for_each(|it| _ = it.fetch_or(FIXED, SeqCst));
        point
    }

    fn choices(&self) -> &Choices {
        // SAFETY: the segment is mapped as long as this exists.
        self.shared.get().map_or(&self.own, |it| unsafe { &*it.choices })
    }

    fn slot(&self, consistency: ReadConsistency) -> &AtomicI64 {
        &self.choices().revisions[consistency as usize]
    }

    /// 0 before the first read.
    pub(super) fn revision(&self, consistency: ReadConsistency) -> i64 {
        self.slot(consistency).load(SeqCst) & !FIXED
    }

    /// Sets the revision, unless another process has replaced `old`.
    pub(super) fn replace(&self, consistency: ReadConsistency, old: i64, new: i64) {
        let change = |it: i64| (it & !FIXED == old).then_some(new | (it & FIXED));
        _ = self.slot(consistency).fetch_update(SeqCst, SeqCst, change);
    }

    /// Like [`ReadPoint::replace`], but returns false if another process may have read at `old`.
    pub(super) fn replace_own(&self, consistency: ReadConsistency, old: i64, new: i64) -> bool {
        self.slot(consistency).compare_exchange(old, new, SeqCst, SeqCst).is_ok()
    }

    /// Chooses each revision that no read has chosen.
    pub(crate) fn begin_at(&self, revision: i64) {
        ReadConsistency::ALL.into_iter().for_each(|it| self.replace(it, 0, revision));
    }

    pub(crate) fn snapshot_id(&self) -> u64 {
        // All backends can have inherited the same keys for the hash.
        let new = RandomState::new().hash_one((std::process::id(), Instant::now())) | 1;
        self.choices().snapshot_id.compare_exchange(0, new, SeqCst, SeqCst).err().unwrap_or(new)
    }

    pub(crate) fn is_snapshot_open(&self) -> bool {
        self.choices().is_snapshot_open.load(SeqCst)
    }

    pub(crate) fn note_snapshot_is_open(&self) {
        self.choices().is_snapshot_open.store(true, SeqCst);
    }
}

impl Drop for ReadPoint {
    fn drop(&mut self) {
        let Some(Segment { handle, .. }) = self.shared.get() else { return };
        // SAFETY: nothing uses the segment now. A process that exits may have detached it.
        unsafe {
            let segment = pg_sys::dsm_find_mapping(handle);
            if !segment.is_null() {
                pg_sys::dsm_detach(segment);
            }
        }
    }
}
