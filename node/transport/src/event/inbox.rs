//! Passes events to the driver. The queue is limited in number and in bytes.
//!
//! The channel limits only the number of events, but one event can be as large as a frame. This
//! module therefore stores the sizes of all queued events. The channel is first in, first out and
//! knows its length, which tells how many sizes to remove.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use tokio::sync::mpsc;

use crate::event::NetworkEvent;
use crate::limits::EVENTS_BYTES_MAX;

#[derive(Debug, Default)]
struct Sizes {
    queue: VecDeque<usize>,
    bytes: usize,
}

/// The event queue of the driver, as seen by the transport.
#[derive(Debug)]
pub(crate) struct Inbox {
    events: mpsc::Sender<NetworkEvent>,
    sizes: Mutex<Sizes>,
}

/// The driver no longer takes events.
#[derive(Debug)]
pub(crate) struct InboxClosed;

impl Inbox {
    pub(crate) fn new(events: mpsc::Sender<NetworkEvent>) -> Inbox {
        Inbox { events, sizes: Mutex::default() }
    }

    /// For events without content. `reports.rs` limits their number.
    pub(crate) fn small(&self) -> &mpsc::Sender<NetworkEvent> {
        &self.events
    }

    /// Waits until there is room, then sends an event that holds `bytes` bytes.
    pub(crate) async fn put(&self, event: NetworkEvent, bytes: usize) -> Result<(), InboxClosed> {
        while self.is_full_for(bytes) {
            // All slots are free once the driver has taken all events.
            let slots = self.events.max_capacity();
            drop(self.events.reserve_many(slots).await.map_err(|_| InboxClosed)?);
        }
        let slot = self.events.reserve().await.map_err(|_| InboxClosed)?;
        let mut sizes = self.sizes.lock().unwrap_or_else(PoisonError::into_inner);
        sizes.queue.push_back(bytes);
        sizes.bytes += bytes;
        slot.send(event);
        Ok(())
    }

    fn is_full_for(&self, bytes: usize) -> bool {
        let mut sizes = self.sizes.lock().unwrap_or_else(PoisonError::into_inner);
        // Slots reserved by other senders also count as events. The limit may therefore apply too
        // early, but never too late.
        let waiting = self.events.max_capacity() - self.events.capacity();
        while sizes.queue.len() > waiting {
            let taken = sizes.queue.pop_front().expect("the queue is not empty");
            sizes.bytes -= taken;
        }
        // An event is always accepted if the queue is empty. The frame size limits it.
        sizes.bytes > 0 && sizes.bytes + bytes > EVENTS_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use tokio::sync::oneshot;

    use super::*;

    fn event() -> NetworkEvent {
        NetworkEvent::Join { request: Bytes::new(), certificate: None, reply: oneshot::channel().0 }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_events_are_bounded_in_bytes() {
        let (sender, mut events) = mpsc::channel(1000);
        let inbox = Arc::new(Inbox::new(sender));
        let each = EVENTS_BYTES_MAX / 4;
        let feeder = Arc::clone(&inbox);
        let feeding = tokio::spawn(async move {
            for _ in 0..10 {
                feeder.put(event(), each).await.unwrap();
            }
        });
        let mut rounds = Vec::new();
        while !feeding.is_finished() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            rounds.push(std::iter::from_fn(|| events.try_recv().ok()).count());
        }
        rounds.retain(|taken| *taken > 0);
        assert_eq!(rounds, [4, 4, 2]);
        // An event larger than the limit is accepted if the queue is empty.
        inbox.put(event(), 2 * EVENTS_BYTES_MAX).await.unwrap();
        drop(events);
        assert!(inbox.put(event(), 1).await.is_err());
    }
}
