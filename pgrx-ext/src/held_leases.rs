//! Leases that the worker renews for sessions, in shared memory.
//!
//! A session stores the lease of each lock in a free slot. The worker renews these leases
//! (`worker::lease_keeper`), so the session keeps the lock while it is idle or runs a long
//! statement, and also after a restart of the worker. When the session ends, it marks its leases as
//! released, and the worker ends them.

use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU32, Ordering};

use pgrx::prelude::*;
use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use crate::sql_error::SqlError;

/// Maximum number of leases that one server renews for its sessions.
const LEASES_MAX: usize = 1024;

/// The states of a slot. Only the session moves a slot out of `FREE`, `CLAIMED` or `HELD`, except
/// that the worker may change `HELD` to `LOST`. Only the worker moves a slot out of `RELEASED`.
const FREE: u32 = 0;
/// A session is writing the other fields.
const CLAIMED: u32 = 1;
const HELD: u32 = 2;
const RELEASED: u32 = 3;
/// The lease has ended although it was held, for example because the server was suspended.
const LOST: u32 = 4;

#[derive(Default)]
struct Slot {
    state: AtomicU32,
    /// Process id of the session.
    pid: AtomicI32,
    ttl_seconds: AtomicI32,
    lease: AtomicI64,
}

pub(crate) struct HeldLeases {
    slots: [Slot; LEASES_MAX],
}

impl Default for HeldLeases {
    fn default() -> HeldLeases {
        HeldLeases { slots: std::array::from_fn(|_| Slot::default()) }
    }
}

// SAFETY: contains only atomics, which are valid in every process that maps the memory.
unsafe impl PGRXSharedMemory for HeldLeases {}

// SAFETY: no other shared memory has this name.
static LEASES: PgAtomic<HeldLeases> = unsafe { PgAtomic::new(c"pgraft_held_leases") };

/// Requests the shared memory.
#[expect(unexpected_cfgs, reason = "the macro also knows PostgreSQL 13")]
pub(crate) fn request() {
    pg_shmem_init!(LEASES);
}

/// A lease that the worker renews. When this value is dropped, the worker ends the lease.
pub(crate) struct HeldLease {
    slot: &'static Slot,
}

impl HeldLease {
    /// Lets the worker renew a lease until the session ends.
    ///
    /// # Errors
    /// If there are too many leases.
    pub(crate) fn new(lease: i64, ttl_seconds: i32) -> Result<HeldLease, SqlError> {
        release_at_exit();
        notice_lost_client(ttl_seconds);
        let claim = |slot: &&Slot| {
            slot.state.compare_exchange(FREE, CLAIMED, Ordering::Acquire, Ordering::Relaxed).is_ok()
        };
        let Some(slot) = LEASES.get().slots.iter().find(claim) else {
            let message = format!("this server holds {LEASES_MAX} locks, which is the maximum");
            return Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
                message,
            )
            .hint("Release locks with pgraft_unlock, or end the sessions that hold them."));
        };
        slot.pid.store(own_pid(), Ordering::Relaxed);
        slot.ttl_seconds.store(ttl_seconds, Ordering::Relaxed);
        slot.lease.store(lease, Ordering::Relaxed);
        slot.state.store(HELD, Ordering::Release);
        Ok(HeldLease { slot })
    }

    pub(crate) fn lease(&self) -> i64 {
        self.slot.lease.load(Ordering::Relaxed)
    }

    /// Whether the lease has not ended, as far as the worker knows.
    pub(crate) fn is_held(&self) -> bool {
        self.slot.state.load(Ordering::Acquire) == HELD
    }

    /// Frees the slot of a lease that has already ended.
    pub(crate) fn forget(self) {
        self.slot.state.store(FREE, Ordering::Release);
        std::mem::forget(self);
    }
}

impl Drop for HeldLease {
    fn drop(&mut self) {
        // When the process exits, `release_all` has already released the slot, and another session
        // may use it.
        if self.slot.pid.load(Ordering::Relaxed) == own_pid() {
            for state in [HELD, LOST] {
                let (ok, other) = (Ordering::Release, Ordering::Relaxed);
                let _is_other = self.slot.state.compare_exchange(state, RELEASED, ok, other);
            }
        }
    }
}

fn own_pid() -> i32 {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    unsafe { pg_sys::MyProcPid }
}

/// Registers the callback for the end of this session, once.
fn release_at_exit() {
    static REGISTERED: AtomicBool = AtomicBool::new(false);
    if !REGISTERED.swap(true, Ordering::Relaxed) {
        // SAFETY: the callback is part of the library, which is never unloaded.
        unsafe { pg_sys::before_shmem_exit(Some(release_all), pg_sys::Datum::from(0usize)) };
    }
}

/// Number of unanswered TCP keepalives after which the system closes the connection.
const KEEPALIVES: c_int = 3;

unsafe extern "C-unwind" {
    // Not contained in `pg_sys`. For a connection without TCP, the first one returns 0.
    fn pq_getkeepalivesidle(port: *mut pg_sys::Port) -> c_int;
    fn pq_setkeepalivesidle(seconds: c_int, port: *mut pg_sys::Port) -> c_int;
    fn pq_setkeepalivesinterval(seconds: c_int, port: *mut pg_sys::Port) -> c_int;
    fn pq_setkeepalivescount(count: c_int, port: *mut pg_sys::Port) -> c_int;
}

/// Lets the system close the connection when the client's computer has not responded for twice
/// `ttl_seconds`. Linux waits for more than two hours by default, and the session would keep its
/// locks. The settings `tcp_keepalives_*` have priority.
fn notice_lost_client(ttl_seconds: c_int) {
    // SAFETY: called on the backend's thread. These functions raise no errors.
    unsafe {
        let port = pg_sys::MyProcPort;
        if ttl_seconds >= pq_getkeepalivesidle(port) {
            return;
        }
        if pg_sys::tcp_keepalives_idle == 0 {
            pq_setkeepalivesidle(ttl_seconds, port);
        }
        if pg_sys::tcp_keepalives_interval == 0 {
            pq_setkeepalivesinterval((ttl_seconds / KEEPALIVES).max(1), port);
        }
        if pg_sys::tcp_keepalives_count == 0 {
            pq_setkeepalivescount(KEEPALIVES, port);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn release_all(_code: i32, _argument: pg_sys::Datum) {
    let own = own_pid();
    let slots = LEASES.get().slots.iter();
    for slot in slots.filter(|slot| slot.pid.load(Ordering::Relaxed) == own) {
        if [CLAIMED, HELD, LOST].contains(&slot.state.load(Ordering::Acquire)) {
            slot.state.store(RELEASED, Ordering::Release);
        }
    }
}

/// The worker's task for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    Renew { lease: i64, ttl_seconds: i32 },
    End { lease: i64 },
}

/// The number of each used slot, and the task for its lease. Called by the worker.
pub(crate) fn tasks() -> impl Iterator<Item = (usize, Task)> {
    LEASES.get().slots.iter().enumerate().filter_map(|(number, slot)| {
        let state = slot.state.load(Ordering::Acquire);
        let lease = slot.lease.load(Ordering::Relaxed);
        let ttl_seconds = slot.ttl_seconds.load(Ordering::Relaxed);
        match state {
            HELD => Some((number, Task::Renew { lease, ttl_seconds })),
            RELEASED => Some((number, Task::End { lease })),
            _ => None,
        }
    })
}

/// Called by the worker when a released lease has ended.
pub(crate) fn free(number: usize) {
    LEASES.get().slots[number].state.store(FREE, Ordering::Release);
}

/// Called by the worker when a held lease has ended. Another session may use the slot by now.
pub(crate) fn mark_lost(number: usize, lease: i64) {
    let Slot { state, lease: current, .. } = &LEASES.get().slots[number];
    if current.load(Ordering::Acquire) != lease {
        return;
    }
    let _released_meanwhile =
        state.compare_exchange(HELD, LOST, Ordering::AcqRel, Ordering::Relaxed);
}
