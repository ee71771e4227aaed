//! Leases that the worker renews for sessions, in shared memory.
//!
//! A session stores each lease of its locks in a free slot. The worker renews these leases
//! (`worker::lease_keeper`), so the session keeps its locks while it is idle or runs a long
//! statement, and also after a restart of the worker. When the session ends, it marks its leases as
//! released, and the worker ends them.
//!
//! If a session cannot delete the key of a lock, but still needs its lease, the key is an *orphan*.
//! The worker deletes it.

use std::cell::Cell;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use pgrx::prelude::*;
use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use crate::sql_error::SqlError;

/// Maximum number of leases that one server renews for its sessions.
const LEASES_MAX: usize = 4096;
/// Maximum number of orphans. A session with another one loses all locks of that lease.
const ORPHANS_MAX: usize = 16_384;

/// The states of a slot. The worker changes `HELD` and `IDLE` to `LOST`, and `RELEASED` to `FREE`.
/// The session makes all other changes.
const FREE: u32 = 0;
/// A session is writing the other fields.
const CLAIMED: u32 = 1;
const HELD: u32 = 2;
/// The lease has no locks at the moment.
const IDLE: u32 = 3;
const RELEASED: u32 = 4;
/// The lease has ended: it was idle, or the server was suspended for too long.
const LOST: u32 = 5;

#[derive(Default)]
struct Slot {
    state: AtomicU32,
    /// Process id of the session.
    pid: AtomicI32,
    ttl_seconds: AtomicI32,
    /// The lease had a lock since the worker last renewed it.
    was_used: AtomicBool,
    lease: AtomicI64,
}

impl Slot {
    fn change(&self, from: u32, to: u32) -> bool {
        self.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    fn release(&self) {
        // In this order, because the worker can change each of the others to `LOST`.
        if [CLAIMED, HELD, IDLE].into_iter().any(|state| self.change(state, RELEASED)) {
            wake_worker();
        } else {
            self.change(LOST, FREE);
        }
    }
}

/// The id of a place, and its lease. It is free if the id is 0, and complete if the lease is not 0.
#[derive(Default)]
struct Orphan {
    id: AtomicU64,
    lease: AtomicI64,
}

pub(crate) struct HeldLeases {
    slots: [Slot; LEASES_MAX],
    orphans: [Orphan; ORPHANS_MAX],
    /// Raised when the worker has a new task. It waits for this word with a futex, because its
    /// threads cannot use a latch.
    signals: AtomicU32,
}

impl Default for HeldLeases {
    fn default() -> HeldLeases {
        // SAFETY: all fields are atomic numbers and flags.
        unsafe { std::mem::zeroed() }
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
    /// `None` when it is released.
    slot: Cell<Option<&'static Slot>>,
}

impl HeldLease {
    /// Lets the worker renew a lease until the session ends.
    ///
    /// # Errors
    /// If there are too many leases.
    pub(crate) fn new(lease: i64, ttl_seconds: i32) -> Result<HeldLease, SqlError> {
        release_at_exit();
        notice_lost_client(ttl_seconds);
        let Some(slot) = LEASES.get().slots.iter().find(|slot| slot.change(FREE, CLAIMED)) else {
            return Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
                format!("the locks of this server have {LEASES_MAX} leases, which is the maximum"),
            )
            .hint("A session has one for each ttl. Use the same ttl for all locks."));
        };
        slot.pid.store(own_pid(), Ordering::Relaxed);
        slot.ttl_seconds.store(ttl_seconds, Ordering::Relaxed);
        slot.lease.store(lease, Ordering::Relaxed);
        slot.state.store(HELD, Ordering::Release);
        Ok(HeldLease { slot: Cell::new(Some(slot)) })
    }

    /// After the end of the session, another one may use the slot.
    fn slot(&self) -> Option<&'static Slot> {
        self.slot.get().filter(|_| !has_session_ended())
    }

    /// Whether the lease has not ended, as far as the worker knows.
    pub(crate) fn is_held(&self) -> bool {
        self.slot().is_some_and(|slot| [HELD, IDLE].contains(&slot.state.load(Ordering::Acquire)))
    }

    /// Allows the worker to end the lease if it is not used again soon.
    pub(crate) fn rest(&self) {
        if let Some(slot) = self.slot() {
            slot.was_used.store(true, Ordering::Relaxed);
            slot.change(HELD, IDLE);
        }
    }

    /// Takes [`HeldLease::rest`] back. Returns whether the lease has not ended.
    pub(crate) fn resume(&self) -> bool {
        self.slot().is_some_and(|slot| slot.change(IDLE, HELD) || self.is_held())
    }

    /// Lets the worker end the lease.
    pub(crate) fn release(&self) {
        if let Some(slot) = self.slot() {
            self.slot.set(None);
            slot.pid.store(0, Ordering::Relaxed);
            slot.release();
        }
    }
}

impl Drop for HeldLease {
    fn drop(&mut self) {
        self.release();
    }
}

/// Passes orphans to the worker.
pub(crate) struct Orphans(std::slice::Iter<'static, Orphan>);

impl Orphans {
    pub(crate) fn new() -> Orphans {
        Orphans(LEASES.get().orphans.iter())
    }

    /// Returns false if there is no room. Lease and id must not be 0.
    pub(crate) fn add(&mut self, lease: i64, id: u64) -> bool {
        let claim = |orphan: &&Orphan| {
            orphan.id.compare_exchange(0, id, Ordering::AcqRel, Ordering::Relaxed).is_ok()
        };
        self.0.find(claim).map(|orphan| orphan.lease.store(lease, Ordering::Release)).is_some()
    }
}

impl Drop for Orphans {
    fn drop(&mut self) {
        wake_worker();
    }
}

pub(crate) fn own_pid() -> i32 {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    unsafe { pg_sys::MyProcPid }
}

static SESSION_ENDED: AtomicBool = AtomicBool::new(false);

/// Whether this process is ending, and has released all its leases.
pub(crate) fn has_session_ended() -> bool {
    SESSION_ENDED.load(Ordering::Relaxed)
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
    SESSION_ENDED.store(true, Ordering::Relaxed);
    let own = own_pid();
    for slot in LEASES.get().slots.iter().filter(|slot| slot.pid.load(Ordering::Relaxed) == own) {
        slot.pid.store(0, Ordering::Relaxed);
        slot.release();
    }
}

fn wake_worker() {
    let signals = &LEASES.get().signals;
    signals.fetch_add(1, Ordering::Release);
    // SAFETY: the word is in shared memory, which is never unmapped.
    unsafe { libc::syscall(libc::SYS_futex, signals.as_ptr(), libc::FUTEX_WAKE, 1) };
}

/// The number of times that sessions have woken the worker.
pub(crate) fn signals() -> u32 {
    LEASES.get().signals.load(Ordering::Acquire)
}

/// Waits until [`signals`] differs from `seen`, or less than a second has passed.
pub(crate) fn wait_for_signal(seen: u32, at_most: Duration) {
    let time = libc::timespec { tv_sec: 0, tv_nsec: at_most.subsec_nanos().into() };
    let word = LEASES.get().signals.as_ptr();
    // SAFETY: as above, and `time` lives during the call.
    unsafe { libc::syscall(libc::SYS_futex, word, libc::FUTEX_WAIT, seen, &raw const time) };
}

/// A lease that the worker must renew or end.
#[derive(Clone, Copy)]
pub(crate) struct Task {
    slot: &'static Slot,
    pub(crate) lease: i64,
    pub(crate) ttl_seconds: i32,
    pub(crate) is_released: bool,
}

/// All leases that have not ended. Called by the worker.
pub(crate) fn tasks() -> impl Iterator<Item = Task> {
    LEASES.get().slots.iter().filter_map(|slot| {
        let state = slot.state.load(Ordering::Acquire);
        [HELD, IDLE, RELEASED].contains(&state).then(|| Task {
            slot,
            lease: slot.lease.load(Ordering::Relaxed),
            ttl_seconds: slot.ttl_seconds.load(Ordering::Relaxed),
            is_released: state == RELEASED,
        })
    })
}

impl Task {
    /// Takes the lease away from its session if it had no lock since the last call.
    pub(crate) fn take_if_unused(&self) -> bool {
        !self.slot.was_used.swap(false, Ordering::Relaxed) && self.slot.change(IDLE, LOST)
    }

    /// Call this when the lease has ended.
    pub(crate) fn has_ended(&self) {
        // The session can change between these two meanwhile.
        while [HELD, IDLE].contains(&self.slot.state.load(Ordering::Acquire)) {
            if self.slot.change(HELD, LOST) || self.slot.change(IDLE, LOST) {
                return;
            }
        }
        self.slot.change(RELEASED, FREE);
    }
}

/// An orphan that the worker must delete.
pub(crate) struct OrphanTask {
    orphan: &'static Orphan,
    pub(crate) lease: i64,
    pub(crate) id: u64,
}

/// All orphans. Called by the worker.
pub(crate) fn orphans() -> impl Iterator<Item = OrphanTask> {
    LEASES.get().orphans.iter().filter_map(|orphan| {
        let lease = orphan.lease.load(Ordering::Acquire);
        (lease != 0).then(|| OrphanTask { orphan, lease, id: orphan.id.load(Ordering::Relaxed) })
    })
}

impl OrphanTask {
    pub(crate) fn is_done(&self) {
        self.orphan.lease.store(0, Ordering::Relaxed);
        self.orphan.id.store(0, Ordering::Release);
    }
}
