//! Holds back SIGINT, with which every request to cancel arrives, during a commit.

use std::ffi::c_int;
use std::sync::OnceLock;

/// The main thread of this process, and the handler that PostgreSQL has installed.
static MAIN: OnceLock<(libc::pthread_t, extern "C" fn(c_int))> = OnceLock::new();

pub(super) fn block() {
    change_mask(libc::SIG_BLOCK);
}

/// PostgreSQL's handler runs now if the signal has arrived.
pub(super) fn unblock() {
    change_mask(libc::SIG_UNBLOCK);
}

/// A mask applies to one thread, and a library in the session can start others. From now on, they
/// pass the signal on to this one.
pub(super) fn keep_in_this_thread() {
    // SAFETY: takes no arguments.
    let thread = unsafe { libc::pthread_self() };
    wrap(libc::SIGINT, on_signal, |handler| _ = MAIN.set((thread, handler)));
}

/// Gives the present handler of a signal to `keep`, and then replaces it.
pub(super) fn wrap(
    signal: c_int,
    wrapper: extern "C" fn(c_int),
    keep: impl FnOnce(extern "C" fn(c_int)),
) {
    // SAFETY: the action is on this stack. Without SA_SIGINFO, a handler has one argument.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action);
        let has_handler = ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction);
        if has_handler && action.sa_flags & libc::SA_SIGINFO == 0 {
            let handler = std::mem::transmute::<usize, extern "C" fn(c_int)>(action.sa_sigaction);
            keep(handler);
            action.sa_sigaction = wrapper as *const () as usize;
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
}

extern "C" fn on_signal(signal: c_int) {
    let Some(&(main, handler)) = MAIN.get() else { return };
    // SAFETY: both functions are allowed in a handler. The main thread ends with the process.
    unsafe {
        if libc::pthread_self() == main {
            handler(signal);
        } else {
            libc::pthread_kill(main, signal);
        }
    }
}

fn change_mask(how: c_int) {
    // SAFETY: the signal set is on this stack, and the signal mask belongs to this thread.
    unsafe {
        let mut cancel: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut cancel);
        libc::sigaddset(&raw mut cancel, libc::SIGINT);
        libc::pthread_sigmask(how, &raw const cancel, std::ptr::null_mut());
    }
}
