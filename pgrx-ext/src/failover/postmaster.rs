//! Tells without a system call whether the postmaster runs.
//!
//! Waiting commits give up when the postmaster's pipe closes, and PostgreSQL's signal for that
//! comes later. But Linux marks the robust mutexes of an ending process before it closes any file.
//! So the postmaster holds such a mutex in shared memory.

use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The word of the mutex that has the id of its owner, and that id.
static OWNER: OnceLock<(&AtomicU32, u32)> = OnceLock::new();

/// Called by the postmaster. If a step fails, each check reads the pipe.
pub(super) fn hold_mutex() {
    let (size, access) = (size_of::<libc::pthread_mutex_t>(), libc::PROT_READ | libc::PROT_WRITE);
    // SAFETY: the mapping is new, aligned and never removed. The other pointers are to this stack.
    unsafe {
        let kind = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
        let mutex = libc::mmap(ptr::null_mut(), size, access, kind, -1, 0);
        let (mut options, mut list, mut length) = (std::mem::zeroed(), 0_usize, 0_usize);
        let options = &raw mut options;
        let is_held = mutex != libc::MAP_FAILED
            && libc::pthread_mutexattr_init(options) == 0
            && libc::pthread_mutexattr_setpshared(options, libc::PTHREAD_PROCESS_SHARED) == 0
            && libc::pthread_mutexattr_setrobust(options, libc::PTHREAD_MUTEX_ROBUST) == 0
            && libc::pthread_mutex_init(mutex.cast(), options) == 0
            && libc::pthread_mutex_lock(mutex.cast()) == 0
            && libc::syscall(libc::SYS_get_robust_list, 0, &raw mut list, &raw mut length) == 0;
        // The kernel's list begins with the newest entry, and the distance from it to the word.
        if is_held
            && let Some(&[entry, distance]) = (list as *const [usize; 2]).as_ref()
            && entry.wrapping_add(distance) == mutex as usize
        {
            OWNER.get_or_init(|| (AtomicU32::from_ptr(mutex.cast()), std::process::id()));
        }
    }
}

pub(crate) fn has_postmaster() -> bool {
    unsafe extern "C-unwind" {
        safe fn PostmasterIsAliveInternal() -> bool;
    }
    OWNER.get().is_some_and(|(word, id)| word.load(Ordering::SeqCst) == *id)
        || PostmasterIsAliveInternal()
}
