//! The check before each use of a snapshot. It returns only if the answer will be fresh.

use std::ffi::{CStr, c_int};
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{NodeTag, QueryDesc};
use pgrx::prelude::*;

use pgraft_fresh_session::{Mark, Refusal, Session, Verdict};
use pgraft_run_types::fence::Fence;

use super::snapshot::{self, Snapshot};
use super::{interrupts, plan, refusal, settings, state, wait};
use crate::failover::{closed, shared};

/// What a statement has taken from the catalog before its check. A wait can make that obsolete.
enum Basis {
    Nothing,
    Catalog,
}

/// # Safety
/// `query` must be about to start.
pub(crate) unsafe fn query(query: *mut QueryDesc, flags: c_int) {
    // SAFETY: such a query has a plan, and has registered its snapshot.
    unsafe {
        if pg_sys::ParallelWorkerNumber >= 0 && !crate::failover::is_fenced() {
            follow_leader();
        }
        let Some(fence) = state::fence() else { return };
        let snapshots = [Snapshot::of_transaction(), Snapshot::at((*query).snapshot)];
        let verdict =
            state::session().judge(snapshots[1].mark(), || fence.is_fresh_since(u64::MAX));
        let check = || check(fence, snapshots, &Basis::Catalog);
        plan::keep_current(query, flags, verdict == Verdict::Renew, check);
    }
}

/// A parallel worker gets checked snapshots without their marks. Its functions can take new ones.
fn follow_leader() {
    let is_needed = |it: &&Fence| it.demands_fresh_reads() && state::RecoveryInProgress();
    if let Some(fence) = shared().filter(is_needed).filter(|_| settings::FENCES_WORKERS.get()) {
        crate::failover::IS_FENCED.store(true, Relaxed);
        Snapshot::of_transaction().set_mark(Mark::Fresh);
        Snapshot::active().set_mark(Mark::Fresh);
        state::refresh(fence);
        use_proof();
    }
}

/// Checks a utility statement, unless it reads nothing new.
///
/// # Safety
/// `statement` must be a valid node.
pub(crate) unsafe fn utility(statement: *mut pg_sys::Node) {
    let Some(fence) = state::fence() else { return };
    // SAFETY: the tag of a node says which type it has. A name is null or null-terminated.
    unsafe {
        match (*statement).type_ {
            NodeTag::T_VariableSetStmt => {
                let set = &*statement.cast::<pg_sys::VariableSetStmt>();
                let is =
                    |name: &[u8]| CStr::from_ptr(set.name).to_bytes().eq_ignore_ascii_case(name);
                // The role outlasts the transaction, so the mark of a snapshot is not enough.
                if !set.args.is_null() && (is(b"role") || is(b"session_authorization")) {
                    check(fence, [Snapshot::NONE; 2], &Basis::Nothing);
                }
            }
            NodeTag::T_VariableShowStmt | NodeTag::T_DiscardStmt | NodeTag::T_DeallocateStmt => {}
            NodeTag::T_FetchStmt | NodeTag::T_ClosePortalStmt | NodeTag::T_TransactionStmt => {}
            NodeTag::T_DoStmt | NodeTag::T_CallStmt => call(),
            // The arguments of EXECUTE can call functions before the executor runs.
            NodeTag::T_ExecuteStmt | NodeTag::T_ExplainStmt => call(),
            _ => check(fence, [Snapshot::of_transaction(), Snapshot::active()], &Basis::Catalog),
        }
    }
}

/// A procedure or a function is called without a query.
pub(crate) fn call() {
    let Some(fence) = state::fence() else { return };
    check(fence, [Snapshot::of_transaction(), Snapshot::active()], &Basis::Catalog);
    use_proof();
}

/// A running function is about to take a snapshot that no query will use. A `STABLE` one uses the
/// snapshot that its caller has `taken`.
pub(super) fn expression(taken: Snapshot) {
    let Some(fence) = state::fence() else { return };
    let snapshot = Snapshot::of_transaction();
    if state::session().judge(snapshot.mark(), || state::is_leased(fence)) == Verdict::Renew {
        let unused = if taken.mark().is_none() { taken } else { Snapshot::NONE };
        check(fence, [snapshot, unused], &Basis::Nothing);
        closed::check();
    }
}

/// The executor runs a query. Without an active portal, the client's statement is still being
/// planned.
pub(crate) fn run() {
    // SAFETY: the pointer is null or valid.
    if let Some(portal) = unsafe { pg_sys::ActivePortal.as_ref() }
        && portal.status == pg_sys::PortalStatus::PORTAL_ACTIVE
    {
        use_proof();
    }
}

fn use_proof() {
    if let Err(why) = state::change(Session::on_run) {
        refusal::raise(&why);
    }
}

/// A statement has been prepared, or is about to be described.
pub(crate) fn description() {
    // SAFETY: a plain variable of PostgreSQL. It is false if nothing has been read.
    let has_read = state::IsTransactionState() && unsafe { pg_sys::FirstSnapshotSet };
    if let (Some(_), Some(fence)) = (doubt(), state::fence())
        && (has_read || state::session().reads_on())
    {
        check(fence, [Snapshot::of_transaction(), Snapshot::NONE], &Basis::Catalog);
    }
}

/// Why an answer from the catalog must not be sent.
pub(crate) fn doubt() -> Option<Refusal> {
    let fence = state::fence()?;
    state::session().doubt(|| state::is_leased(fence)).filter(|_| needs_catalog())
}

/// Whether the session must answer from the newest catalog.
pub(super) fn needs_catalog() -> bool {
    let is_proven = Snapshot::of_transaction().mark() == Some(Mark::Fresh);
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    !is_proven && !settings::allows_old_reads() && !unsafe { pg_sys::am_walsender }
}

/// Before a proof ends: marks the snapshot that a transaction has taken without running a query.
pub(super) fn mark_transaction(fence: &Fence) {
    let snapshot = Snapshot::of_transaction();
    if snapshot.exists() && snapshot.mark().is_none() {
        let verdict = state::session().judge(None, || state::is_leased(fence));
        // The snapshot of a new replication slot must match its stream.
        // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
        let is_fresh = verdict == Verdict::Fresh || unsafe { pg_sys::am_walsender };
        snapshot.set_mark(if is_fresh { Mark::Fresh } else { Mark::Old });
    }
}

fn check(fence: &Fence, snapshots @ [of_transaction, own]: [Snapshot; 2], basis: &Basis) {
    let known = of_transaction.mark().or(own.mark());
    let mark = match state::session().judge(known, || state::is_leased(fence)) {
        Verdict::Fresh => Mark::Fresh,
        _ if settings::allows_old_reads() || !fence.demands_fresh_reads() => Mark::Old,
        Verdict::Refuse(why) => return refusal::raise(&why),
        verdict => {
            renew(fence, &snapshots, basis, verdict == Verdict::RenewAndCheckCatalog);
            Mark::Fresh
        }
    };
    of_transaction.set_mark(mark);
    own.set_mark(mark);
}

#[pg_guard]
extern "C-unwind" fn renew(
    fence: &Fence,
    snapshots: &[Snapshot; 2],
    basis: &Basis,
    checks_catalog: bool,
) {
    if let Err(why) = wait::for_proof(fence, settings::timeout(), interrupts::as_usual) {
        refusal::raise(&why);
    }
    if snapshots.iter().any(|it| it.exists()) {
        snapshot::renew(*snapshots);
    }
    // In this order, so that the catalog is at least as new as the snapshot.
    state::AcceptInvalidationMessages();
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let has_read = !matches!(basis, Basis::Nothing) && unsafe { pg_sys::FirstSnapshotSet };
    if checks_catalog && has_read && state::has_catalog_changed() {
        refusal::raise(&Refusal::Outdated);
    }
    if state::has_catalog_changed() {
        state::outdate_plans();
    }
    if checks_catalog {
        state::change(|session| session.on_waited(Ok(())));
    }
}
