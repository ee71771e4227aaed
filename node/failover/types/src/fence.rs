//! The interface between `pgraft run` and the extension in the PostgreSQL server that it starts.
//!
//! The server inherits two file descriptors. One is shared memory with the [`Fence`], a lease
//! without which the extension refuses clients, so that a replaced primary serves no old data. The
//! fence also says whether a standby can serve *fresh reads*, which see every acknowledged commit.
//! The other is a datagram socket, on which a background worker answers each [`WalQuestion`] with a
//! [`WalReport`]. This file also names pgraft's files in the data directory.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use pgraft_failover::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

/// The environment variable that contains [`InheritedFds`], as JSON.
pub const VARIABLE: &str = "PGRAFT_INHERITED";
/// The version of everything in this file. The extension refuses to start with another one.
pub const VERSION: u32 = 1;
/// A data directory with this file belongs to a failover cluster.
pub const MARKER: &str = "pgraft.failover";
/// While the data directory has this file, no subscription connects to its publisher.
pub const DISCARDED: &str = "pgraft.discarded";
/// The file of a server that has left its cluster for good.
pub const ABANDONED: &str = "pgraft.abandoned";
/// `pgraft failover release` writes this file. It allows one bootstrap of a new cluster.
pub const RELEASED: &str = "pgraft.released";
/// Exists while the cluster has never had a second member. It begins with the identity in the
/// marker, and so does not count in a copy on another server.
pub const ALONE: &str = "pgraft.alone";
/// These files describe one server, and must not reach another one through a backup.
pub const STATE_FILES: [&str; 5] = [ABANDONED, RELEASED, ALONE, DISCARDED, MARKER];
/// No datagram is longer.
pub const DATAGRAM_BYTES_MAX: usize = 1024;
/// A standby that lacks commits of this age is not just late. New clients should go elsewhere.
const LATE_NS_MAX: u64 = 5_000_000_000;

/// The file descriptors that the server inherits.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct InheritedFds {
    /// See [`VERSION`].
    pub version: u32,
    /// A file for [`Fence::map`].
    pub memory: RawFd,
    /// The socket for questions. It is in non-blocking mode.
    pub socket: RawFd,
}

/// Says whether the server may serve clients. `pgraft run` changes it. The two programs can be of
/// different releases, so new fields are only appended.
#[repr(C)]
#[derive(Debug)]
pub struct Fence {
    /// The end of the lease, as a value of [`now_ns`].
    open_until_ns: AtomicU64,
    // Release 486c60c has only the first field. The rest of its page is zero.
    /// See [`Fence::hold_since`].
    held_since_us: AtomicU64,
    /// From this time until `fresh_until_ns`, the server has all acknowledged commits without a
    /// gap. It is 0 if reads need not be fresh.
    fresh_since_ns: AtomicU64,
    fresh_until_ns: AtomicU64,
    /// On the primary: whether commits wait for the replay of standbys.
    pub has_readers: AtomicBool,
    /// Set by an extension that obeys [`Fence::is_fresh_since`].
    pub knows_fresh_reads: AtomicBool,
    // Release 3509273 ends here.
    /// Set by the extension if `pgraft.read_lease` is off.
    pub declines_lease: AtomicBool,
    /// Set by an extension that uses the next two fields.
    pub knows_read_index: AtomicBool,
    /// The server has replayed every commit that was acknowledged before this time.
    pub covered: SharedTime,
    /// The latest value of `covered` for which a session has waited.
    pub wanted: SharedTime,
    /// On the primary: whether the WAL sender on which pgraft confirms commits need not announce
    /// each flush. `pgraft run` then learns the LSN from the WAL that it passes to the standbys.
    pub counts_quietly: AtomicBool,
    // Release 1.1.0 ends here.
    /// Whether the server is a delayed standby, whose roles and privileges are old.
    pub is_delayed: AtomicBool,
    // Release 1.2.0 ends here.
    /// Set before PostgreSQL is told to stop. No commit is released afterwards.
    pub is_stopping: AtomicBool,
    /// Whether this primary may have been replaced, so that its idle sessions must end.
    pub ends_idle_sessions: AtomicBool,
    /// When `pgraft run` has last decided the value of `ends_idle_sessions`.
    pub decided_at_ns: AtomicU64,
    /// Set by the extension: the lowest `max_worker_processes` with which it gets its workers.
    pub workers_needed: AtomicU64,
}

/// A value of [`now_ns`] for which other processes can wait.
#[repr(C)]
#[derive(Debug)]
pub struct SharedTime {
    ns: AtomicU64,
    /// Counts the changes of `ns`. The processes wait on this word, because a futex has 32 bits.
    changes: AtomicU32,
}

impl SharedTime {
    /// The time, or 0 at first.
    pub fn get(&self) -> u64 {
        self.ns.load(Ordering::SeqCst)
    }

    /// Sets the time if it is later, and wakes the waiting processes.
    pub fn advance(&self, ns: u64) {
        if self.ns.fetch_max(ns, Ordering::SeqCst) < ns {
            self.changes.fetch_add(1, Ordering::SeqCst);
            self.futex(libc::FUTEX_WAKE, i32::MAX.unsigned_abs(), Duration::ZERO);
        }
    }

    /// Unless the time is later than `ns`, waits for a change, a signal, or a limit below 1 s.
    pub fn wait_beyond(&self, ns: u64, limit: Duration) {
        let changes = self.changes.load(Ordering::SeqCst);
        if self.get() <= ns {
            self.futex(libc::FUTEX_WAIT, changes, limit);
        }
    }

    #[expect(unsafe_code, reason = "std cannot wait for another process")]
    fn futex(&self, operation: i32, value: u32, limit: Duration) {
        let limit = libc::timespec { tv_sec: 0, tv_nsec: limit.subsec_nanos().into() };
        let word = self.changes.as_ptr();
        // SAFETY: both pointers are valid during the call, which writes through neither.
        unsafe { libc::syscall(libc::SYS_futex, word, operation, value, &raw const limit) };
    }
}

impl Fence {
    /// Maps a file that has the size of a fence, until this process ends. Zeros mean closed.
    ///
    /// # Errors
    /// If the file cannot be mapped.
    #[expect(unsafe_code, reason = "std has no shared memory")]
    pub fn map(file: BorrowedFd<'_>) -> io::Result<&'static Fence> {
        let size = size_of::<Fence>();
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the mapping is new, aligned to a page and never removed. Zeros are valid.
        unsafe {
            match libc::mmap(
                std::ptr::null_mut(),
                size,
                access,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            ) {
                libc::MAP_FAILED => Err(io::Error::last_os_error()),
                memory => Ok(&*memory.cast()),
            }
        }
    }

    /// Whether the server may serve clients now.
    pub fn is_open(&self) -> bool {
        // The clock is read second, so that a pause between the two cannot extend a lease.
        self.open_until_ns.load(Ordering::Acquire) > now_ns()
    }

    /// Opens the server until this value of [`now_ns`]. 0 closes it.
    pub fn open_until(&self, ns: u64) {
        self.open_until_ns.store(ns, Ordering::Release);
    }

    /// Whether reads must be fresh.
    pub fn demands_fresh_reads(&self) -> bool {
        self.fresh_since_ns.load(Ordering::Acquire) > 0
    }

    /// Whether a snapshot from this time or later may be used.
    pub fn is_fresh_since(&self, ns: u64) -> bool {
        // The beginning is written first and read last, so it is never that of an earlier lease.
        let is_fresh = self.fresh_until_ns.load(Ordering::Acquire) > now_ns();
        let since_ns = self.fresh_since_ns.load(Ordering::Acquire);
        since_ns == 0 || (is_fresh && since_ns <= ns)
    }

    /// Whether the server has every commit that was acknowledged before this time, or need not.
    pub fn covers(&self, ns: u64) -> bool {
        // No lease begins after `u64::MAX`, so this asks only for a running lease, if required.
        let is_fresh_now = self.is_fresh_since(u64::MAX);
        is_fresh_now || self.covered.get() > ns
    }

    /// Whether a fresh read gets its answer at once, or probably after a short wait.
    pub fn keeps_up(&self) -> bool {
        // An older extension cannot wait for `covered`. With `u64::MAX`, only a lease counts.
        let can_wait = self.knows_read_index.load(Ordering::Acquire);
        self.covers(if can_wait { now_ns().saturating_sub(LATE_NS_MAX) } else { u64::MAX })
    }

    /// The server has all acknowledged commits from now until this time. `None` demands nothing.
    pub fn fresh_until(&self, ns: Option<u64>) {
        let now = now_ns();
        // A lease that is renewed in time keeps its beginning. After a gap, it begins now.
        if ns.is_none() || self.fresh_until_ns.load(Ordering::Acquire) <= now {
            self.fresh_since_ns.store(ns.map_or(0, |_| now), Ordering::Release);
        }
        self.fresh_until_ns.store(ns.unwrap_or(0), Ordering::Release);
        if ns.is_none() {
            self.covered.ns.store(0, Ordering::SeqCst);
        }
    }

    /// Makes the transactions wait that begin after this time, in microseconds since 1970. 0 lets
    /// them go on.
    pub fn hold_since(&self, us: u64) {
        self.held_since_us.store(us, Ordering::Release);
    }

    /// The last value of [`Fence::hold_since`].
    pub fn held_since_us(&self) -> u64 {
        self.held_since_us.load(Ordering::Acquire)
    }
}

/// CLOCK_BOOTTIME, which also counts while the computer is suspended.
#[expect(unsafe_code, reason = "std has no such clock")]
pub fn now_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a local variable. Every Linux has this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut now) };
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

/// One datagram of JSON from `pgraft run`. SQL could not answer it before recovery is consistent.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct WalQuestion {
    /// The report repeats it.
    pub number: u64,
    /// End a pause of the replay first.
    pub resume: bool,
}

/// One datagram of JSON from the worker. Its values are read after the question has arrived.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct WalReport {
    /// The number of the question.
    pub number: u64,
    /// `RecoveryInProgress()`.
    pub in_recovery: bool,
    /// Whether a pause of the replay has been requested.
    pub paused: bool,
    /// The timeline of `replayed`.
    pub timeline: Timeline,
    /// `GetXLogReplayRecPtr()`: the end of the last replayed record.
    pub replayed: Lsn,
    /// `GetXLogInsertRecPtr()`, or 0 in recovery.
    pub inserted: Lsn,
    /// `GetFlushRecPtr()`, or 0 in recovery.
    pub flushed: Lsn,
}
