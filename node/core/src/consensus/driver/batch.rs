//! Collects requests while the previous batch is in progress, so that they share the next one.
//!
//! A batch of commands becomes a log entry, which costs every node an fsync, messages and a new
//! module instance. A batch of reads becomes a ReadIndex round, which costs every node messages.

use tokio::time::{Duration, Instant};

/// Requests wait for the previous batch for at most this time.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(5);

/// The requests of the next batch.
#[derive(Debug)]
pub(super) struct Batch<T> {
    requests: Vec<T>,
    /// Set while the previous batch is in progress.
    wait_until: Option<Instant>,
}

impl<T> Batch<T> {
    pub(super) fn new() -> Batch<T> {
        Batch { requests: Vec::new(), wait_until: None }
    }

    pub(super) fn push(&mut self, request: T) {
        self.requests.push(request);
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Returns the requests, unless there are none or they must still wait.
    pub(super) fn take(&mut self, now: Instant) -> Option<Vec<T>> {
        if self.requests.is_empty() || self.wait_until.is_some_and(|until| now < until) {
            return None;
        }
        self.wait_until = Some(now + WAIT_MAX);
        Some(std::mem::take(&mut self.requests))
    }

    /// Call this when the previous batch is done.
    pub(super) fn stop_waiting(&mut self) {
        self.wait_until = None;
    }

    /// When [`Batch::take`] must be called, even if the previous batch is not done.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.wait_until.filter(|_| !self.requests.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_until_the_previous_batch_is_done_or_late() {
        let (mut batch, now) = (Batch::new(), Instant::now());
        batch.push(1);
        assert_eq!(batch.take(now), Some(vec![1]));
        assert_eq!(batch.due_at(), None);
        batch.push(2);
        batch.push(3);
        assert_eq!(batch.take(now), None);
        batch.stop_waiting();
        assert_eq!(batch.take(now), Some(vec![2, 3]));
        batch.push(4);
        assert_eq!(batch.due_at(), Some(now + WAIT_MAX));
        assert_eq!(batch.take(now + WAIT_MAX), Some(vec![4]));
    }
}
