//! The checks that PostgreSQL's hooks make before each use of a snapshot on a standby with fresh
//! reads. Unless the session accepts old data, a check returns only if the answer will be fresh.
//!
//! A *proof* is the knowledge that this standby has replayed all commits that were acknowledged
//! before a request began. Usually the session has got one when the request arrived, or the standby
//! has a *read lease*, during which commits wait for its replay. Otherwise the check waits now, and
//! brings the snapshot up to date, or raises an error. The result is stored in the snapshot as its
//! [`Mark`]. The *fence* is the memory that the server shares with `pgraft run`. `state::fence`
//! returns none if this session needs no checks.
//!
//! A request's proof covers the snapshots that are taken until its statement begins to run.
//! `Session::judge` gives one of four verdicts on a snapshot:
//!
//! * `Fresh`: it is marked as fresh, or a proof or a lease covers it.
//! * `Renew`: a running statement has taken it, for example in a `VOLATILE` function. The session
//!   waits for a new proof, and updates the snapshot in place.
//! * `RenewAndCheckCatalog`: the same, but the request had no proof at all. It was perhaps parsed
//!   with an old catalog, and so fails if the catalog turns out to have changed.
//! * `Refuse`: an earlier wait has failed, or the snapshot was already used as an old one.
//!
//! `Snapshot::of_transaction` is the one snapshot of a `REPEATABLE READ` transaction, and is absent
//! in `READ COMMITTED`.

use std::ffi::{CStr, c_int};
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{NodeTag, QueryDesc};
use pgrx::prelude::*;

use pgraft_fresh_session::{Mark, ReadRefusal, Session, Verdict};
use pgraft_run_types::fence::Fence;

use super::snapshot::{self, Snapshot};
use super::{interrupts, plan, refusal, settings, state, wait};
use crate::failover::{closed, shared_fence};

/// Whether a statement has used the catalog before its check. A wait can make that use obsolete.
enum CatalogUse {
    Unused,
    Used,
}

/// Checks the snapshot of a query, and plans the query again if a wait has changed the catalog.
///
/// # Safety
/// `query` must be about to start.
pub(crate) unsafe fn before_query(query: *mut QueryDesc, flags: c_int) {
    // SAFETY: such a query has a plan, and has registered its snapshot.
    unsafe {
        if pg_sys::ParallelWorkerNumber >= 0 && !crate::failover::is_fenced() {
            enable_in_parallel_worker();
        }
        let Some(fence) = state::fence() else { return };
        let of_transaction = Snapshot::of_transaction();
        let of_query = Snapshot::at((*query).snapshot);
        let snapshots = [of_transaction, of_query];
        // This verdict only predicts whether `check` will wait. It asks whether there is a lease
        // now. `check` asks `is_leased`: whether the lease began before the snapshot was taken.
        let verdict = state::session().judge(of_query.mark(), || state::is_fresh_now(fence));
        let check = || check_snapshots(fence, snapshots, &CatalogUse::Used);
        plan::keep_current(query, flags, verdict == Verdict::Renew, check);
    }
}

/// Turns the checks on in a parallel worker, whose functions can take new snapshots. The leader has
/// checked the snapshots that the worker inherits, but their marks are not passed on.
fn enable_in_parallel_worker() {
    // A process is *fenced* if the checks apply to it. The worker inherits `FENCES_WORKERS` from
    // its leader, where it is on for all clients except a superuser on the Unix socket.
    if let Some(fence) = shared_fence()
        && fence.demands_fresh_reads()
        && state::RecoveryInProgress()
        && settings::FENCES_WORKERS.get()
    {
        crate::failover::IS_FENCED.store(true, Relaxed);
        Snapshot::of_transaction().set_mark(Mark::Fresh);
        Snapshot::active().set_mark(Mark::Fresh);
        state::refresh_catalog(fence);
        use_up_proof();
    }
}

/// Checks a utility statement, unless it reads nothing new.
///
/// # Safety
/// `statement` must be a valid node.
pub(crate) unsafe fn before_utility(statement: *mut pg_sys::Node) {
    let Some(fence) = state::fence() else { return };
    // SAFETY: the tag of a node says which type it has. A name is null or null-terminated.
    unsafe {
        match (*statement).type_ {
            NodeTag::T_VariableSetStmt => {
                let set = &*statement.cast::<pg_sys::VariableSetStmt>();
                let is =
                    |name: &[u8]| CStr::from_ptr(set.name).to_bytes().eq_ignore_ascii_case(name);
                // A change of the role outlasts the transaction, so it needs the newest catalog
                // even if the transaction's snapshot is marked as fresh. Hence no snapshot is
                // passed.
                if !set.args.is_null() && (is(b"role") || is(b"session_authorization")) {
                    check_snapshots(fence, [Snapshot::NONE; 2], &CatalogUse::Unused);
                }
            }
            // These take no new snapshot. That of a cursor was checked when it was opened.
            NodeTag::T_VariableShowStmt | NodeTag::T_DiscardStmt | NodeTag::T_DeallocateStmt => {}
            NodeTag::T_FetchStmt | NodeTag::T_ClosePortalStmt | NodeTag::T_TransactionStmt => {}
            NodeTag::T_DoStmt | NodeTag::T_CallStmt => before_call(),
            // The arguments of EXECUTE can call functions before the executor runs.
            NodeTag::T_ExecuteStmt | NodeTag::T_ExplainStmt => before_call(),
            _ => check_snapshots(
                fence,
                [Snapshot::of_transaction(), Snapshot::active()],
                &CatalogUse::Used,
            ),
        }
    }
}

/// Checks a call of a procedure or a function without a query.
pub(crate) fn before_call() {
    let Some(fence) = state::fence() else { return };
    check_snapshots(fence, [Snapshot::of_transaction(), Snapshot::active()], &CatalogUse::Used);
    use_up_proof();
}

/// Gets a proof for a statement or an expression in a running function, which the executor's hooks
/// do not see. `taken` is the snapshot that it has already, if any. In a `STABLE` function, that is
/// the snapshot of the caller.
pub(super) fn before_expression(taken: Snapshot) {
    let Some(fence) = state::fence() else { return };
    let snapshot = Snapshot::of_transaction();
    if state::session().judge(snapshot.mark(), || state::is_leased(fence)) == Verdict::Renew {
        // A snapshot with a mark has been used, and must not change any more.
        let unused = if taken.mark().is_none() { taken } else { Snapshot::NONE };
        check_snapshots(fence, [snapshot, unused], &CatalogUse::Unused);
        // `pgraft run` may have closed the server to clients during the wait.
        closed::check();
    }
}

/// Called when the executor runs a query. This uses up the proof, unless no portal is active: then
/// the planner is evaluating a function, and the client's statement still needs the proof.
pub(crate) fn on_executor_run() {
    // SAFETY: the pointer is null or valid.
    if let Some(portal) = unsafe { pg_sys::ActivePortal.as_ref() }
        && portal.status == pg_sys::PortalStatus::PORTAL_ACTIVE
    {
        use_up_proof();
    }
}

/// Notes that the statement runs, so that its proof covers no later snapshot.
fn use_up_proof() {
    if let Err(why) = state::update_session(Session::on_run) {
        refusal::raise(&why);
    }
}

/// Checks that a statement that has been prepared, or is about to be described, has seen no old
/// catalog.
pub(crate) fn before_description() {
    // SAFETY: a plain variable of PostgreSQL. It is false if nothing has been read.
    let has_read = state::IsTransactionState() && unsafe { pg_sys::FirstSnapshotSet };
    // `reads_next_message` holds for the extended protocol's messages, such as Parse and Describe.
    if catalog_refusal().is_some()
        && let Some(fence) = state::fence()
        && (has_read || state::session().reads_next_message())
    {
        check_snapshots(fence, [Snapshot::of_transaction(), Snapshot::NONE], &CatalogUse::Used);
    }
}

/// The error that must replace an answer from the catalog, because the catalog can be old.
pub(crate) fn catalog_refusal() -> Option<ReadRefusal> {
    let fence = state::fence()?;
    let refusal = state::session().catalog_refusal(|| state::is_leased(fence))?;
    if needs_newest_catalog() { Some(refusal) } else { None }
}

/// Whether the session must answer from the newest catalog.
/// A transaction whose one snapshot is fresh need not, and neither does a WAL sender.
pub(super) fn needs_newest_catalog() -> bool {
    let is_proven = Snapshot::of_transaction().mark() == Some(Mark::Fresh);
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    !is_proven && !settings::allows_old_reads() && !unsafe { pg_sys::am_walsender }
}

/// Called before a proof ends. A `REPEATABLE READ` transaction can have taken its snapshot without
/// running a query, so that no check has marked it. This marks it while it is still known whether a
/// proof covers it.
pub(super) fn mark_transaction_snapshot(fence: &Fence) {
    let snapshot = Snapshot::of_transaction();
    if snapshot.exists() && snapshot.mark().is_none() {
        let verdict = state::session().judge(None, || state::is_leased(fence));
        // A WAL sender's snapshot always counts as fresh. That of a new replication slot must match
        // the start of the slot's stream, and so must not be renewed.
        // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
        let is_fresh = verdict == Verdict::Fresh || unsafe { pg_sys::am_walsender };
        snapshot.set_mark(if is_fresh { Mark::Fresh } else { Mark::Old });
    }
}

/// Judges the snapshots of the transaction and of the statement, renews them if necessary, and
/// marks them. Either can be absent.
fn check_snapshots(
    fence: &Fence,
    snapshots @ [of_transaction, of_statement]: [Snapshot; 2],
    catalog: &CatalogUse,
) {
    let known = of_transaction.mark().or(of_statement.mark());
    let mark = match state::session().judge(known, || state::is_leased(fence)) {
        Verdict::Fresh => Mark::Fresh,
        _ if settings::allows_old_reads() || !fence.demands_fresh_reads() => Mark::Old,
        // An earlier wait has failed, or the snapshot was already used as an old one.
        Verdict::Refuse(why) => return refusal::raise(&why),
        // The snapshots are unused and have no proof, so a wait can still make them fresh.
        verdict => {
            wait_and_renew(fence, &snapshots, catalog, verdict == Verdict::RenewAndCheckCatalog);
            Mark::Fresh
        }
    };
    of_transaction.set_mark(mark);
    of_statement.set_mark(mark);
}

/// Waits for a proof, and brings the snapshots and the catalog up to date. `checks_catalog` means
/// that the statement was parsed without a proof, so it fails if a catalog that it used was old.
#[pg_guard]
extern "C-unwind" fn wait_and_renew(
    fence: &Fence,
    snapshots: &[Snapshot; 2],
    catalog: &CatalogUse,
    checks_catalog: bool,
) {
    if let Err(why) = wait::for_proof(fence, settings::timeout(), interrupts::process_normally) {
        refusal::raise(&why);
    }
    if snapshots.iter().any(|it| it.exists()) {
        snapshot::renew(*snapshots);
    }
    // The catalog comes second, so that it is at least as new as the snapshot.
    state::AcceptInvalidationMessages();
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let has_read = matches!(catalog, CatalogUse::Used) && unsafe { pg_sys::FirstSnapshotSet };
    if checks_catalog && has_read && state::has_catalog_changed() {
        refusal::raise(&ReadRefusal::Outdated);
    }
    if state::has_catalog_changed() {
        state::outdate_plans();
    }
    // The request had no proof yet, so this wait becomes its proof.
    if checks_catalog {
        state::update_session(|session| session.on_waited(Ok(())));
    }
}
