//! The node's status in shared memory. One thread of the worker writes it, and every backend can
//! read it.
//!
//! The status is protected by a sequence lock: the writer never waits, and a reader repeats its
//! read if a write happened at the same time. The status has a timestamp, because the worker may
//! hang or be suspended. A status older than the election timeout does not tell who is the leader
//! now.
//!
//! Data of variable size is not stored here; backends request it over the socket (`client`).

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence};
use std::time::Duration;

use pgrx::prelude::*;
use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use pgraft_core::clock::boottime_ns;
use pgraft_core::status::{State, Status, StatusSink};

use crate::settings;
use crate::sql_error::SqlError;

/// Number of 64-bit values in a status.
const WORDS: usize = 20;
/// Maximum number of attempts to read the status. A write consists of about 25 stores, so a reader
/// reaches this limit only if the writer was suspended or killed during a write.
const READ_ATTEMPTS_MAX: u32 = 100_000;

const STATES: [State; 6] = [
    State::Stopped,
    State::Starting,
    State::Follower,
    State::Candidate,
    State::Leader,
    State::Excluded,
];

/// State of the worker process, as opposed to the state of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum Phase {
    /// Not started since the server started, or ended.
    Stopped = 0,
    /// Starting the node.
    Starting = 1,
    /// The node is running.
    Running = 2,
    /// Stopping the node.
    Stopping = 3,
    /// The settings are invalid, or configure only `pgraft.guard_commits` and no node. The worker
    /// does not start again until the server restarts.
    Refused = 4,
    /// This node was removed from its cluster. The worker does not start again until the server
    /// restarts.
    Removed = 5,
}

const PHASES: [Phase; 6] = [
    Phase::Stopped,
    Phase::Starting,
    Phase::Running,
    Phase::Stopping,
    Phase::Refused,
    Phase::Removed,
];

/// The structure in shared memory. All zeros means that the worker never started.
#[derive(Default)]
pub(crate) struct SharedStatus {
    /// Odd while a write is in progress.
    sequence: AtomicU64,
    words: [AtomicU64; WORDS],
    /// Time of the last write, in nanoseconds of a clock that also runs while the computer is
    /// suspended.
    published_ns: AtomicU64,
    phase: AtomicU32,
    starts: AtomicU32,
    /// Number of calls of SQL functions, in the order of [`Call`].
    calls: [AtomicU64; 3],
    /// Whether the worker uses the log level `debug` instead of the setting.
    debug: AtomicBool,
}

/// SQL functions whose calls are counted.
#[derive(Clone, Copy)]
pub(crate) enum Call {
    Put = 0,
    Delete = 1,
    Get = 2,
}

// SAFETY: contains only atomics, which are valid in every process that maps the memory.
unsafe impl PGRXSharedMemory for SharedStatus {}

// SAFETY: no other shared memory has this name.
static STATUS: PgAtomic<SharedStatus> = unsafe { PgAtomic::new(c"pgraft_status") };
/// Set in the postmaster and inherited by its child processes. Stays false if the library was
/// loaded later.
static REQUESTED: AtomicBool = AtomicBool::new(false);

/// Requests the shared memory.
#[expect(unexpected_cfgs, reason = "the macro also knows PostgreSQL 13")]
pub(crate) fn request() {
    pg_shmem_init!(STATUS);
    REQUESTED.store(true, Ordering::Relaxed);
}

/// The shared status, in any process of a server that preloads the library.
///
/// # Errors
/// If the library is not in `shared_preload_libraries`.
pub(crate) fn shared_status() -> Result<&'static SharedStatus, SqlError> {
    match REQUESTED.load(Ordering::Relaxed) {
        true => Ok(STATUS.get()),
        false => Err(SqlError::not_preloaded()),
    }
}

impl SharedStatus {
    /// Called when a worker starts. Replaces the status of an earlier worker, even if that worker
    /// ended during a write.
    pub(crate) fn worker_starts(&self) {
        let sequence = self.sequence.load(Ordering::Relaxed);
        self.sequence.store(sequence + sequence % 2, Ordering::Release);
        self.starts.fetch_add(1, Ordering::Relaxed);
        self.publish(&Status { state: State::Starting, ..Status::default() });
        self.set_phase(Phase::Starting);
    }

    /// Sets the state of the worker.
    pub(crate) fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u32, Ordering::Release);
    }

    /// The state of the worker.
    pub(crate) fn phase(&self) -> Phase {
        PHASES[self.phase.load(Ordering::Acquire) as usize]
    }

    /// Chooses between the log level `debug` and the setting.
    pub(crate) fn set_debug(&self, enabled: bool) {
        self.debug.store(enabled, Ordering::Relaxed);
    }

    /// The log level that the worker must use.
    pub(crate) fn log_level(&self) -> &'static str {
        if self.debug.load(Ordering::Relaxed) { "debug" } else { settings::log_level() }
    }

    /// Counts a call.
    pub(crate) fn count(&self, call: Call) {
        self.calls[call as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Number of calls since the shared memory was created, in the order of [`Call`].
    pub(crate) fn calls(&self) -> [u64; 3] {
        self.calls.each_ref().map(|calls| calls.load(Ordering::Relaxed))
    }

    /// Number of worker starts since the shared memory was created.
    pub(crate) fn starts(&self) -> u32 {
        self.starts.load(Ordering::Relaxed)
    }

    /// The status, if the worker is running and has published it recently.
    pub(crate) fn fresh(&self) -> Option<Status> {
        if self.phase() != Phase::Running {
            return None;
        }
        let (mut status, published_ns) = self.read()?;
        let now_ns = boottime_ns();
        let age = Duration::from_nanos(now_ns.saturating_sub(published_ns));
        status.is_leader = status.is_leader
            && now_ns < status.leader_until_ns
            && age <= settings::leadership_age_max();
        (age <= settings::status_age_max()).then_some(status)
    }

    /// The last status, regardless of its age. All zeros if none was published or it cannot be
    /// read.
    pub(crate) fn last(&self) -> Status {
        self.read().map(|(status, _)| status).unwrap_or_default()
    }

    fn read(&self) -> Option<(Status, u64)> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let before = self.sequence.load(Ordering::Acquire);
            if before.is_multiple_of(2) {
                let words = self.words.each_ref().map(|word| word.load(Ordering::Relaxed));
                let published_ns = self.published_ns.load(Ordering::Relaxed);
                fence(Ordering::Acquire);
                if self.sequence.load(Ordering::Relaxed) == before {
                    return Some((from_words(words), published_ns));
                }
            }
            std::hint::spin_loop();
        }
        None
    }
}

impl StatusSink for SharedStatus {
    fn publish(&self, status: &Status) {
        let sequence = self.sequence.load(Ordering::Relaxed);
        self.sequence.store(sequence + 1, Ordering::Relaxed);
        fence(Ordering::Release);
        for (word, value) in self.words.iter().zip(to_words(status)) {
            word.store(value, Ordering::Relaxed);
        }
        self.published_ns.store(boottime_ns(), Ordering::Relaxed);
        self.sequence.store(sequence + 2, Ordering::Release);
    }
}

/// Defines both directions from one list of the fields that follow `is_leader`. There is no `..`,
/// so a new field of `Status` is a compile error until it is stored.
macro_rules! words {
    ($($number:ident),*) => {
        fn to_words(status: &Status) -> [u64; WORDS] {
            let Status { node_id, state, term, leader_id, is_leader, $($number),* } = *status;
            [node_id, state as u64, term, leader_id, u64::from(is_leader), $($number),*]
        }

        fn from_words(words: [u64; WORDS]) -> Status {
            let [node_id, state, term, leader_id, is_leader, $($number),*] = words;
            let state = STATES.iter().copied().find(|it| *it as u64 == state).unwrap_or_default();
            Status { node_id, state, term, leader_id, is_leader: is_leader == 1, $($number),* }
        }
    };
}

words!(
    leader_until_ns,
    commit,
    applied,
    last_index,
    first_index,
    snapshot_index,
    members,
    voters,
    messages_sent,
    heartbeats_sent,
    elections_started,
    replicated,
    errors,
    log_writes,
    pid
);
