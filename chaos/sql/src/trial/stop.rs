//! Turns the first Ctrl-C or SIGTERM into an early end of the test. The second ends the program.

use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

extern "C" fn on_signal(_: c_int) {
    request();
}

pub(super) fn catch_signals() {
    for signal in [libc::SIGINT, libc::SIGTERM] {
        #[expect(unsafe_code, reason = "no wrapper in std")]
        // SAFETY: zeros are a valid `sigaction`, and the handler only stores an atomic value.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_signal as extern "C" fn(c_int) as usize;
            action.sa_flags = libc::SA_RESETHAND | libc::SA_RESTART;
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
