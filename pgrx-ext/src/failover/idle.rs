//! Ends the idle sessions of a primary that may have been replaced. Their clients rely on advisory
//! locks or wait for notifications. They send no statement, and so would never learn that the
//! supervisor `pgraft run` has *closed* the server to clients. `pgraft run` decides when they must
//! end, and writes this into shared memory, the *fence*. If it hangs, [`Watchdog`] decides instead.
//!
//! A background worker only sends a signal. Each session then checks whether it is idle, so one
//! that has meanwhile begun a commit is never ended: that would make the commit visible without its
//! quorum.

use std::ffi::c_int;
use std::sync::atomic::Ordering;

use pgrx::prelude::*;

use pgraft_run_types::fence::{Fence, now_ns};

/// PostgreSQL does not use this signal, and a process without a handler ignores it.
const SIGNAL: c_int = libc::SIGWINCH;
const CLIENT_READ: u32 = pg_sys::WaitEventClient::WAIT_EVENT_CLIENT_READ;
/// The time between two polls of the fence on a closed primary.
const CLOSED_POLL_MS: u32 = 100;
/// The time between two polls on a standby or an open primary.
const USUAL_POLL_MS: u32 = 1_000;
/// How long the sessions of a closed primary wait for a decision, if `pgraft run` hangs.
const UNDECIDED_MS_MAX: u64 = 15_000;

unsafe extern "C" {
    // Declared again, because the function in `pg_sys` cannot run in a signal handler.
    fn die(signal: c_int);
}

/// Called by each session that the fence applies to.
pub(crate) fn install() {
    // SAFETY: the handler only reads memory and the clock, and calls PostgreSQL's own handler.
    unsafe { libc::signal(SIGNAL, on_signal as *const () as libc::sighandler_t) };
}

fn must_end(fence: &Fence) -> bool {
    fence.ends_idle_sessions.load(Ordering::Acquire) && !fence.is_open()
}

extern "C" fn on_signal(_signal: c_int) {
    // SAFETY: the pointers are always valid. On PostgreSQL's thread, the wait cannot end meanwhile.
    unsafe {
        let is_main_thread = libc::syscall(libc::SYS_gettid) == libc::c_long::from(libc::getpid());
        let is_idle = is_main_thread && pg_sys::my_wait_event_info.read_volatile() == CLIENT_READ;
        if is_idle && super::shared_fence().is_some_and(must_end) {
            let errno = libc::__errno_location().read();
            die(libc::SIGTERM);
            libc::__errno_location().write(errno);
        }
    }
}

/// Notices when `pgraft run` stops renewing its decision about the idle sessions.
#[derive(Default)]
pub(super) struct Watchdog {
    polled_at_ns: u64,
    /// The time of the latest decision, as the previous poll has read it.
    decided_at_ns: u64,
    /// How long that time has not changed.
    undecided_ms: u64,
}

impl Watchdog {
    /// Signals the idle sessions if they must end. Returns the milliseconds until the next poll.
    pub(super) fn poll(&mut self, fence: &Fence) -> u32 {
        // SAFETY: only reads shared memory.
        if fence.is_open() || unsafe { pg_sys::RecoveryInProgress() } {
            *self = Watchdog::default();
            return USUAL_POLL_MS;
        }
        let polled_at_ns = now_ns();
        let decided_at_ns = fence.decided_at_ns.load(Ordering::Acquire);
        // The limit keeps a pause of the whole computer from counting as a hang.
        let elapsed_ms =
            ((polled_at_ns - self.polled_at_ns) / 1_000_000).min((2 * CLOSED_POLL_MS).into());
        // The time stays 0 under `pgraft run` up to release 1.2.0, which never decides.
        let hangs = decided_at_ns != 0 && decided_at_ns == self.decided_at_ns;
        let undecided_ms = if hangs { self.undecided_ms + elapsed_ms } else { 0 };
        *self = Watchdog { polled_at_ns, decided_at_ns, undecided_ms };
        if undecided_ms > UNDECIDED_MS_MAX {
            let was_set = fence.ends_idle_sessions.swap(true, Ordering::AcqRel);
            if !was_set {
                log!("pgraft: idle sessions end, because pgraft run hangs");
            }
        }
        if must_end(fence) {
            signal_idle_sessions();
        }
        CLOSED_POLL_MS
    }
}

fn signal_idle_sessions() {
    // SAFETY: the array is in shared memory, and has this length. An outdated value is harmless.
    unsafe {
        for index in 0..(*pg_sys::ProcGlobal).allProcCount as usize {
            let process = (*pg_sys::ProcGlobal).allProcs.add(index);
            let pid = (&raw const (*process).pid).read_volatile();
            if pid > 0 && (&raw const (*process).wait_event_info).read_volatile() == CLIENT_READ {
                libc::kill(pid, SIGNAL);
            }
        }
    }
}
