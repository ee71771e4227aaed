//! Tells without a system call whether the postmaster runs. Each statement asks this: when the
//! postmaster dies, commits stop waiting for the standbys, and become visible without a quorum.
//!
//! Those commits give up as soon as the postmaster's pipe closes, and PostgreSQL's signal about its
//! death comes later. But Linux marks the robust mutexes of an ending process before it closes any
//! file. So the postmaster holds such a mutex in shared memory, and sessions read its owner.

use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

struct HeldMutex {
    /// The futex word of the mutex. It equals the id of the owner until the owner dies.
    word: &'static AtomicU32,
    postmaster_pid: u32,
}

static MUTEX: OnceLock<HeldMutex> = OnceLock::new();

/// Called by the postmaster. If a step fails, each check reads the pipe.
pub(super) fn hold_mutex() {
    let size = size_of::<libc::pthread_mutex_t>();
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: the mapping is new, aligned and never removed. The other pointers are to this stack.
    unsafe {
        let kind = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
        let mutex = libc::mmap(ptr::null_mut(), size, access, kind, -1, 0);
        let (mut list, mut length) = (0_usize, 0_usize);
        let mut options = std::mem::zeroed();
        let options = &raw mut options;
        let is_held = mutex != libc::MAP_FAILED
            && libc::pthread_mutexattr_init(options) == 0
            && libc::pthread_mutexattr_setpshared(options, libc::PTHREAD_PROCESS_SHARED) == 0
            && libc::pthread_mutexattr_setrobust(options, libc::PTHREAD_MUTEX_ROBUST) == 0
            && libc::pthread_mutex_init(mutex.cast(), options) == 0
            && libc::pthread_mutex_lock(mutex.cast()) == 0
            && libc::syscall(libc::SYS_get_robust_list, 0, &raw mut list, &raw mut length) == 0;
        // This checks that the kernel watches the first word of the mutex. Its `robust_list_head`
        // begins with the newest entry, and the distance from an entry to its futex word.
        if is_held
            && let Some(&[entry, distance]) = (list as *const [usize; 2]).as_ref()
            && entry.wrapping_add(distance) == mutex as usize
        {
            MUTEX.get_or_init(|| HeldMutex {
                word: AtomicU32::from_ptr(mutex.cast()),
                postmaster_pid: std::process::id(),
            });
        }
    }
}

pub(crate) fn has_postmaster() -> bool {
    unsafe extern "C-unwind" {
        safe fn PostmasterIsAliveInternal() -> bool;
    }
    MUTEX.get().is_some_and(|mutex| mutex.word.load(Ordering::SeqCst) == mutex.postmaster_pid)
        || PostmasterIsAliveInternal()
}
