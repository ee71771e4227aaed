//! Turns each signal that would end the program into an early end of the test.

use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use libc::{SIGCHLD, SIGCONT, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH};

const HARMLESS: [c_int; 7] = [SIGCHLD, SIGCONT, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH];
/// After a real crash, these come again at once, and must then end the program.
const CRASHES: [c_int; 5] =
    [libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV, libc::SIGTRAP];

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);
static INTERRUPTS: AtomicU32 = AtomicU32::new(0);

extern "C" fn on_signal(signal: c_int) {
    INTERRUPTS.fetch_add(matches!(signal, libc::SIGINT | libc::SIGTERM).into(), Ordering::Relaxed);
    request();
}

pub(super) fn catch_signals() {
    for signal in (1..=libc::SIGRTMAX()).filter(|it| !HARMLESS.contains(it)) {
        #[expect(unsafe_code, reason = "no wrapper in std")]
        // SAFETY: zeros are a valid `sigaction`, and the handler only changes atomic values. The
        // calls have no effect for a signal that cannot be caught.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            // Rust ignores SIGPIPE, and `nohup` SIGHUP.
            if action.sa_sigaction == libc::SIG_IGN && signal != libc::SIGINT {
                continue;
            }
            let once = if CRASHES.contains(&signal) { libc::SA_RESETHAND } else { 0 };
            action.sa_sigaction = on_signal as extern "C" fn(c_int) as usize;
            action.sa_flags = once | libc::SA_RESTART;
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
}

pub(super) fn request() {
    IS_REQUESTED.store(true, Ordering::Relaxed);
}

pub(super) fn is_requested() -> bool {
    IS_REQUESTED.load(Ordering::Relaxed)
}

/// After a second Ctrl-C or SIGTERM, the test still cleans up, but waits only briefly for servers.
pub(super) fn is_urgent() -> bool {
    INTERRUPTS.load(Ordering::Relaxed) > 1
}
