//! Defines and reads PostgreSQL's configuration parameters for fresh reads, with which a standby
//! answers only after it has replayed all acknowledged commits. `fresh_reads` itself is a setting
//! of the failover cluster, and is not defined here.

use std::time::Duration;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::prelude::*;

#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
enum OldReads {
    #[name = c"deny"]
    Deny,
    #[name = c"allow"]
    Allow,
}

static OLD_READS: GucSetting<OldReads> = GucSetting::<OldReads>::new(OldReads::Deny);
static TIMEOUT_MS: GucSetting<i32> = GucSetting::<i32>::new(10_000);
static READ_LEASE: GucSetting<bool> = GucSetting::<bool>::new(true);
/// Whether parallel workers must check their reads, too. It is a hidden setting because they
/// inherit the settings of their session.
pub(super) static FENCES_WORKERS: GucSetting<bool> = GucSetting::<bool>::new(false);

/// Called at each login, except for a superuser on the Unix socket, who is exempt from fresh reads.
/// The caller needs `#[pg_guard]`.
pub(crate) fn fence_workers() {
    use pg_sys::{GucContext::PGC_SU_BACKEND, GucSource::PGC_S_OVERRIDE};
    let (name, value) = (c"pgraft.fences_workers".as_ptr(), c"on".as_ptr());
    // SAFETY: the texts are null-terminated.
    unsafe { pg_sys::SetConfigOption(name, value, PGC_SU_BACKEND, PGC_S_OVERRIDE) };
}

pub(crate) fn define() {
    GucRegistry::define_bool_guc(
        c"pgraft.fences_workers",
        c"Whether fresh_reads applies to the parallel workers of this session.",
        c"pgraft sets this at the login.",
        &FENCES_WORKERS,
        GucContext::SuBackend,
        GucFlags::NO_SHOW_ALL,
    );
    GucRegistry::define_enum_guc(
        c"pgraft.old_reads",
        c"Whether a standby with fresh_reads may answer this session with old data.",
        c"With deny, a statement waits while the standby may lack acknowledged commits.",
        &OLD_READS,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"pgraft.fresh_timeout",
        c"How long a statement waits for a standby with fresh_reads that is behind.",
        c"Then the session ends, so that the client goes to another server.",
        &TIMEOUT_MS,
        1,
        3_600_000,
        GucContext::Userset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_bool_guc(
        c"pgraft.read_lease",
        c"Whether commits wait for this standby, if it has fresh_reads.",
        c"With off, each read asks the primary instead, and waits for the replay.",
        &READ_LEASE,
        GucContext::Sighup,
        GucFlags::default(),
    );
}

pub(super) fn allows_old_reads() -> bool {
    OLD_READS.get() == OldReads::Allow
}

pub(super) fn timeout() -> Duration {
    Duration::from_millis(TIMEOUT_MS.get().unsigned_abs().into())
}

pub(crate) fn declines_lease() -> bool {
    !READ_LEASE.get()
}
