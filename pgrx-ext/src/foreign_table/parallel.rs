//! Passes the [`ReadPoint`] of a statement to its parallel workers.
//!
//! A plan does not show whether its functions read pgraft's tables. So each parallel query shares
//! its read point, but only a read waits for the node.

use std::ffi::{CStr, CString, c_int};

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::prelude::*;

use crate::pages::ReadPoint;

const NAME: &CStr = c"pgraft.read_point";
/// It is a setting because parallel workers inherit those. No segment has the handle 0.
static HANDLE: GucSetting<i32> = GucSetting::<i32>::new(0);

pub(crate) fn define() {
    GucRegistry::define_int_guc(
        NAME,
        c"Where parallel workers find the state that their statement reads.",
        c"pgraft sets this during a parallel query.",
        &HANDLE,
        i32::MIN,
        i32::MAX,
        GucContext::SuBackend,
        GucFlags::NO_SHOW_ALL,
    );
}

/// Returns the nesting level of the settings, which the caller or an abort must end.
pub(super) fn pass_to_workers(point: &ReadPoint) -> c_int {
    let (name, value) = match point.share() {
        Some(handle) => (NAME, handle.cast_signed()),
        // PostgreSQL itself starts no workers without a segment.
        None => (c"max_parallel_workers", 0),
    };
    let value = CString::new(value.to_string()).expect("only digits");
    let (context, source) = (pg_sys::GucContext::PGC_SU_BACKEND, pg_sys::GucSource::PGC_S_SESSION);
    let (name, action) = (name.as_ptr(), pg_sys::GucAction::GUC_ACTION_SAVE);
    // SAFETY: the texts are null-terminated.
    unsafe {
        let level = pg_sys::NewGUCNestLevel();
        pg_sys::set_config_option(name, value.as_ptr(), context, source, action, true, 0, false);
        level
    }
}

/// `None` unless this is a worker of a parallel query.
pub(super) fn point_of_leader() -> Option<ReadPoint> {
    // SAFETY: the leader has set the handle, and waits for its workers.
    unsafe {
        let is_worker = pg_sys::ParallelWorkerNumber >= 0 && HANDLE.get() != 0;
        is_worker.then(|| ReadPoint::of_leader(HANDLE.get().cast_unsigned()))
    }
}
