//! Ends the idle sessions of a primary that may have been replaced. Their clients rely on advisory
//! locks or wait for notifications, and send no statement that would meet the fence.
//!
//! The reporter only sends a signal. Each session then looks at itself, so one that has meanwhile
//! begun a commit is never ended: that would make the commit visible without its quorum.

use std::ffi::c_int;
use std::sync::atomic::Ordering;

use pgrx::prelude::*;

use pgraft_run_types::fence::{Fence, now_ns};

/// PostgreSQL does not use this signal, and a process without a handler ignores it.
const SIGNAL: c_int = libc::SIGWINCH;
const CLIENT_READ: u32 = pg_sys::WaitEventClient::WAIT_EVENT_CLIENT_READ;
/// The time between two looks: on a closed primary, and otherwise.
const CLOSED_LOOK_MS: u32 = 100;
const USUAL_LOOK_MS: u32 = 1_000;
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
        let is_idle = libc::syscall(libc::SYS_gettid) == libc::c_long::from(libc::getpid())
            && pg_sys::my_wait_event_info.read_volatile() == CLIENT_READ;
        if is_idle && super::shared().is_some_and(must_end) {
            let errno = libc::__errno_location().read();
            die(libc::SIGTERM);
            libc::__errno_location().write(errno);
        }
    }
}

/// What the reporter has seen of `pgraft run`.
#[derive(Default)]
pub(super) struct Watch {
    looked_at_ns: u64,
    decided_at_ns: u64,
    undecided_ms: u64,
}

impl Watch {
    /// Returns the milliseconds until the next look.
    pub(super) fn look(&mut self, fence: &Fence) -> u32 {
        // SAFETY: only reads shared memory.
        if fence.is_open() || unsafe { pg_sys::RecoveryInProgress() } {
            *self = Watch::default();
            return USUAL_LOOK_MS;
        }
        let (looked_at_ns, decided_at_ns) = (now_ns(), fence.decided_at_ns.load(Ordering::Acquire));
        // A pause of the whole computer does not count. Releases up to 1.2.0 never decide.
        let ms = ((looked_at_ns - self.looked_at_ns) / 1_000_000).min((2 * CLOSED_LOOK_MS).into());
        let hangs = decided_at_ns != 0 && decided_at_ns == self.decided_at_ns;
        let undecided_ms = if hangs { self.undecided_ms + ms } else { 0 };
        *self = Watch { looked_at_ns, decided_at_ns, undecided_ms };
        if undecided_ms > UNDECIDED_MS_MAX && !fence.ends_idle_sessions.swap(true, Ordering::AcqRel)
        {
            log!("pgraft: idle sessions end, because pgraft run hangs");
        }
        if must_end(fence) {
            signal_idle_sessions();
        }
        CLOSED_LOOK_MS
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
