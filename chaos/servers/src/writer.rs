//! Writes continuously while a test causes faults, and judges which writes are lost.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// A thread that writes, and keeps a `T` for each acknowledged write. Dropping it waits for its
/// last attempt.
pub struct Writer<T> {
    acknowledged: Arc<Mutex<Vec<T>>>,
    /// The thread ends when the sender is dropped.
    running: Option<(Sender<()>, JoinHandle<()>)>,
}

impl<T> Writer<T> {
    /// Calls `attempt` with 0, 1, 2 and so on. It returns `None` if there was no acknowledgement.
    /// Such a write can still take effect, so no number is used twice.
    pub fn start(
        pause: Duration,
        mut attempt: impl FnMut(u64) -> Option<T> + Send + 'static,
    ) -> Self
    where
        T: Send + 'static,
    {
        let (acknowledged, (stop, stopped)) = (Arc::new(Mutex::new(Vec::new())), mpsc::channel());
        let shared = Arc::clone(&acknowledged);
        let thread = thread::spawn(move || {
            let goes_on = |_: &u64| stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
            for write in (0..).take_while(goes_on).filter_map(&mut attempt) {
                shared.lock().unwrap_or_else(PoisonError::into_inner).push(write);
            }
        });
        Writer { acknowledged, running: Some((stop, thread)) }
    }

    /// The acknowledged writes so far. The writer waits while the caller holds them.
    pub fn acknowledged(&self) -> MutexGuard<'_, Vec<T>> {
        self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of acknowledged writes so far.
    pub fn count(&self) -> usize {
        self.acknowledged().len()
    }

    /// Stops, and returns the acknowledged writes.
    ///
    /// # Panics
    /// If an attempt has panicked.
    pub fn finish(mut self) -> Vec<T> {
        self.stop().expect("the writer does not panic");
        std::mem::take(&mut self.acknowledged())
    }

    fn stop(&mut self) -> thread::Result<()> {
        self.running.take().map(|(_stop, thread)| thread).map_or(Ok(()), JoinHandle::join)
    }
}

impl<T> Drop for Writer<T> {
    fn drop(&mut self) {
        let _already_printed = self.stop();
    }
}

/// The lost writes: they were acknowledged, but a read that began later does not find them. A write
/// without an acknowledgement may be stored or not.
pub fn lost<T>(
    acknowledged: impl IntoIterator<Item = T>,
    is_stored: impl Fn(&T) -> bool,
) -> Vec<T> {
    acknowledged.into_iter().filter(|write| !is_stored(write)).collect()
}

#[test]
fn canary_a_planted_loss_is_found() {
    let writer = Writer::start(Duration::from_millis(1), |it| (it % 2 == 0).then_some(it));
    crate::until("there are writes", || (writer.count() > 3).then_some(()));
    let acknowledged = writer.finish();
    assert!(lost(&acknowledged, |it| **it != 3).is_empty(), "3 was not acknowledged");
    assert_eq!(lost(acknowledged, |it| *it != 4), [4]);
}
