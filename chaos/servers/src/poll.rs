//! Waits for conditions instead of fixed times.

use std::time::{Duration, Instant};

use crate::stalls;

/// The time for a step that must succeed, even on a busy computer.
pub const PATIENCE: Duration = Duration::from_secs(90);
/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(20);

/// Calls `probe` until it returns a value. Returns `None` if that takes longer than `at_most`.
pub fn poll<T>(at_most: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + at_most;
    loop {
        if let Some(found) = probe() {
            return Some(found);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(PAUSE);
    }
}

/// Like [`poll`], for a condition that must become true. Waits up to 60 s, because the computer may
/// be busy.
///
/// # Panics
/// If the condition does not become true in time.
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    const LIMIT: Duration = Duration::from_secs(60);
    stalls::measure();
    match poll(LIMIT, probe) {
        Some(found) => found,
        None => panic!("waited 60 s in vain until {what}{}", stalls::note(LIMIT)),
    }
}

/// Like [`until`], for a condition without a value.
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    until(what, || holds().then_some(()));
}
