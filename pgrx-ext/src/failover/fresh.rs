//! Keeps old data from the clients of a standby with `fresh_reads`.
//!
//! PostgreSQL has no hook before it takes a snapshot or reads the catalog. So the check comes
//! afterwards, and demands a read lease without a gap since the transaction began. After a gap, the
//! transaction goes on only if it has used nothing that can be old, or if that can be replaced.

use std::ffi::{CStr, c_int};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::pg_sys::{NodeTag, QueryDesc, SysCacheIdentifier, TransactionStmtKind};
use pgrx::prelude::*;

use pgraft_run_types::fence::{Fence, now_ns};

use super::closed::{PAUSE, WAIT_MAX, is_fenced};
use crate::client::pause;
use crate::sql_error::SqlError;

pub(super) const MESSAGE: &str = "this standby may lack acknowledged commits";
pub(super) const HINT: &str =
    "Try again, or use another server. To accept old data, set pgraft.old_reads to allow.";

#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
enum OldReads {
    #[name = c"deny"]
    Deny,
    #[name = c"allow"]
    Allow,
}

static OLD_READS: GucSetting<OldReads> = GucSetting::<OldReads>::new(OldReads::Deny);
/// Nothing that this session will use is older than this time.
static RENEWED_NS: AtomicU64 = AtomicU64::new(0);
/// Whether the one snapshot of this transaction is known to be fresh.
static IS_PROVEN: AtomicBool = AtomicBool::new(false);
/// Whether this transaction has learned of a change of the catalog since it began.
static HAS_SEEN_DDL: AtomicBool = AtomicBool::new(false);

pub(crate) fn define() {
    GucRegistry::define_enum_guc(
        c"pgraft.old_reads",
        c"Whether a standby with fresh_reads may answer this session with old data.",
        c"With deny, a statement fails while the standby may lack acknowledged commits.",
        &OLD_READS,
        GucContext::Userset,
        GucFlags::default(),
    );
}

/// Called by each session after its authentication.
pub(crate) fn install() {
    use SysCacheIdentifier::{
        AUTHMEMROLEMEM, AUTHOID, ENUMOID, NAMESPACEOID, OPEROID, PROCOID, TYPEOID,
    };
    unsafe extern "C-unwind" fn on_table(_: pg_sys::Datum, _: pg_sys::Oid) {
        // SAFETY: only reads a variable. It is false while a new transaction reads the changes.
        HAS_SEEN_DDL.fetch_or(unsafe { pg_sys::IsTransactionState() }, Relaxed);
    }
    unsafe extern "C-unwind" fn on_object(argument: pg_sys::Datum, _: c_int, _: u32) {
        // SAFETY: it uses no argument.
        unsafe { on_table(argument, pg_sys::InvalidOid) };
    }
    // SAFETY: the library is never unloaded.
    unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(on_table), pg_sys::Datum::null());
        for cache in [PROCOID, TYPEOID, ENUMOID, OPEROID, NAMESPACEOID, AUTHOID, AUTHMEMROLEMEM] {
            pg_sys::CacheRegisterSyscacheCallback(
                cache.cast_signed(),
                Some(on_object),
                pg_sys::Datum::null(),
            );
        }
    }
}

pub(crate) fn end_transaction() {
    IS_PROVEN.store(false, Relaxed);
    HAS_SEEN_DDL.store(false, Relaxed);
}

/// The fence, if the reads of this session must be fresh.
pub(super) fn demand() -> Option<&'static Fence> {
    super::shared()
        .filter(|it| it.demands_fresh_reads() && is_fenced() && OLD_READS.get() == OldReads::Deny)
}

unsafe extern "C" {
    // Declared again, because the functions in `pg_sys` catch errors, which costs time.
    safe fn GetCurrentTimestamp() -> i64;
    safe fn GetCurrentTransactionStartTimestamp() -> i64;
    safe fn GetCurrentStatementStartTimestamp() -> i64;
}

/// PostgreSQL notes only the time of day, so the age of the timestamp is used.
fn is_fresh_since(fence: &Fence, timestamp: i64) -> bool {
    let now = now_ns();
    let age_us = u64::try_from(GetCurrentTimestamp() - timestamp + 1).unwrap_or(u64::MAX);
    fence.is_fresh_since(
        now.saturating_sub(age_us.saturating_mul(1000)).max(RENEWED_NS.load(Relaxed)),
    )
}

/// Whether all that this transaction has read so far was fresh.
pub(super) fn is_current(fence: &Fence) -> bool {
    IS_PROVEN.load(Relaxed) || is_fresh_since(fence, GetCurrentTransactionStartTimestamp())
}

fn has_one_snapshot() -> bool {
    // SAFETY: plain variables of PostgreSQL, read on PostgreSQL's thread.
    unsafe {
        pg_sys::FirstSnapshotSet
            && pg_sys::XactIsoLevel >= pg_sys::XACT_REPEATABLE_READ.cast_signed()
    }
}

/// Returns if the answer will be fresh, and otherwise ends the session. `query` is about to start,
/// or is null.
pub(crate) fn check(query: *mut QueryDesc) {
    let Some(fence) = demand() else { return };
    while !is_current(fence) {
        renew(fence, query);
    }
    IS_PROVEN.store(has_one_snapshot(), Relaxed);
}

/// Like [`check`], unless the statement reads nothing new.
///
/// # Safety
/// `statement` must be a valid node.
pub(crate) unsafe fn check_utility(statement: *mut pg_sys::Node) {
    use NodeTag::{
        T_ClosePortalStmt, T_DeallocateStmt, T_DiscardStmt, T_FetchStmt, T_VariableSetStmt,
        T_VariableShowStmt,
    };
    // SAFETY: the tag of a node says which type it has.
    unsafe {
        match (*statement).type_ {
            T_VariableSetStmt | T_VariableShowStmt | T_DiscardStmt | T_DeallocateStmt => {}
            T_FetchStmt | T_ClosePortalStmt => {}
            // BEGIN is the last moment at which every transaction can wait.
            NodeTag::T_TransactionStmt
                if (*statement.cast::<pg_sys::TransactionStmt>()).kind
                    > TransactionStmtKind::TRANS_STMT_START => {}
            _ => check(std::ptr::null_mut()),
        }
    }
}

/// Whether this is the client's own query, whose snapshot nothing has used yet.
unsafe fn is_untouched(query: *mut QueryDesc) -> bool {
    // SAFETY: the pointers are null or valid, and the texts are null-terminated.
    unsafe {
        let (Some(query), Some(portal)) = (query.as_ref(), pg_sys::ActivePortal.as_ref()) else {
            return false;
        };
        portal.status == pg_sys::PortalStatus::PORTAL_DEFINED
            && portal.sourceText == query.sourceText
            && !pg_sys::debug_query_string.is_null()
            && CStr::from_ptr(query.sourceText) == CStr::from_ptr(pg_sys::debug_query_string)
    }
}

#[pg_guard]
extern "C-unwind" fn renew(fence: &Fence, query: *mut QueryDesc) {
    // SAFETY: called inside a transaction. `PortalStart` has pushed the snapshot of such a query,
    // and pops one after its start.
    unsafe {
        let is_usable = !pg_sys::ActiveSnapshotSet()
            || is_untouched(query)
            || is_fresh_since(fence, GetCurrentStatementStartTimestamp());
        let (began, changes) = (Instant::now(), pg_sys::SharedInvalidMessageCounter);
        if has_one_snapshot() || !is_usable {
            refuse();
        }
        while !fence.is_fresh_since(u64::MAX) {
            if began.elapsed() >= WAIT_MAX {
                refuse();
            }
            pause(PAUSE, pg_sys::PG_WAIT_EXTENSION);
        }
        let now = now_ns();
        pg_sys::AcceptInvalidationMessages();
        let has_changed =
            HAS_SEEN_DDL.swap(false, Relaxed) || changes != pg_sys::SharedInvalidMessageCounter;
        if has_changed && pg_sys::FirstSnapshotSet {
            refuse();
        }
        if is_untouched(query) {
            pg_sys::PopActiveSnapshot();
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            let new = pg_sys::RegisterSnapshot(pg_sys::GetActiveSnapshot());
            pg_sys::UnregisterSnapshot(std::mem::replace(&mut (*query).snapshot, new));
        }
        RENEWED_NS.store(now, Relaxed);
    }
}

/// With SQLSTATE 57P03, libpq tries the next host of its list.
#[pg_guard]
pub(super) extern "C-unwind" fn refuse() {
    SqlError::new(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, MESSAGE)
        .hint(HINT)
        .log(PgLogLevel::FATAL);
}
