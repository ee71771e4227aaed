//! Reports to the driver from code that must not wait, and rate-limited warnings.
//!
//! Both need a bounded amount of memory per peer. Reports about the same peer are merged until the
//! driver takes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use pgraft_replica::NodeId;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use crate::event::NetworkEvent;
use crate::limits::WARNING_EVERY;
use crate::wire::handshake::ConnectionRefusal;

#[derive(Debug, Default)]
struct Pending {
    unreachable: BTreeSet<NodeId>,
    refused: BTreeMap<NodeId, ConnectionRefusal>,
    /// The last refusal of each peer. A refusal is reported only when its reason changes.
    last_refusals: BTreeMap<NodeId, ConnectionRefusal>,
}

/// Reports that wait for the driver.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    pending: Mutex<Pending>,
    wake: Notify,
}

impl Reports {
    pub(crate) fn unreachable(&self, node: NodeId) {
        self.with(|pending| pending.unreachable.insert(node));
        self.wake.notify_one();
    }

    pub(crate) fn refused(&self, node: NodeId, why: ConnectionRefusal) {
        self.with(|pending| {
            if pending.last_refusals.insert(node, why) != Some(why) {
                pending.refused.insert(node, why);
            }
        });
        self.wake.notify_one();
    }

    /// A handshake succeeded, so the next refusal must be reported again.
    pub(crate) fn connected(&self, node: NodeId) {
        self.with(|pending| pending.last_refusals.remove(&node));
    }

    /// Sends reports to the driver until it stops.
    pub(crate) async fn run(&self, events: &mpsc::Sender<NetworkEvent>) {
        while let Some(event) = self.next().await {
            if events.send(event).await.is_err() {
                return;
            }
        }
    }

    async fn next(&self) -> Option<NetworkEvent> {
        loop {
            let event = self.with(|pending| {
                let refused = pending.refused.pop_first();
                let refused = refused.map(|(peer, why)| NetworkEvent::RefusedBy { peer, why });
                refused.or_else(|| pending.unreachable.pop_first().map(NetworkEvent::Unreachable))
            });
            if event.is_some() {
                return event;
            }
            self.wake.notified().await;
        }
    }

    fn with<T>(&self, change: impl FnOnce(&mut Pending) -> T) -> T {
        change(&mut self.pending.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Per peer: time of the last warning, and number of warnings suppressed since. `None` stands for
/// all unknown senders.
#[derive(Debug, Default)]
pub(crate) struct WarningLimiter(Mutex<BTreeMap<Option<NodeId>, (Instant, u64)>>);

impl WarningLimiter {
    /// Logs a warning, unless there was one about the same peer shortly before.
    pub(crate) fn warn(&self, peer: Option<NodeId>, from: &str, why: &dyn std::fmt::Display) {
        let Some(suppressed) = self.suppressed_since_last(peer) else { return };
        let node = peer.map_or(0, NodeId::get);
        tracing::warn!(peer = node, from, suppressed, "connection failed: {why}");
    }

    /// Returns the number of warnings suppressed since the last one. `None` if this one must be
    /// suppressed too.
    pub(crate) fn suppressed_since_last(&self, peer: Option<NodeId>) -> Option<u64> {
        let now = Instant::now();
        let mut last_warnings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match last_warnings.get_mut(&peer) {
            Some((last, suppressed)) if now.duration_since(*last) < WARNING_EVERY => {
                *suppressed += 1;
                None
            }
            Some((last, suppressed)) => {
                *last = now;
                Some(std::mem::take(suppressed))
            }
            None => {
                last_warnings.insert(peer, (now, 0));
                Some(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warnings_are_limited_per_peer_and_suppressed_ones_are_counted() {
        let warnings = WarningLimiter::default();
        let (two, three) = (NodeId::new(2), NodeId::new(3));
        assert_eq!(warnings.suppressed_since_last(two), Some(0));
        for _ in 0..1000 {
            assert_eq!(warnings.suppressed_since_last(two), None);
        }
        assert_eq!(warnings.suppressed_since_last(three), Some(0));
        assert_eq!(warnings.suppressed_since_last(None), Some(0));
        tokio::time::advance(WARNING_EVERY).await;
        assert_eq!(warnings.suppressed_since_last(two), Some(1000));
        assert_eq!(warnings.suppressed_since_last(two), None);
    }

    #[tokio::test(start_paused = true)]
    async fn reports_are_merged_until_the_driver_takes_them() {
        let reports = Reports::default();
        let peer = NodeId::new(2).unwrap();
        for _ in 0..1000 {
            reports.unreachable(peer);
            reports.refused(peer, ConnectionRefusal::Removed);
        }
        let refused = reports.next().await;
        let Some(NetworkEvent::RefusedBy { why, .. }) = refused else { panic!("{refused:?}") };
        assert_eq!(why, ConnectionRefusal::Removed);
        let next = reports.next().await;
        assert!(matches!(next, Some(NetworkEvent::Unreachable(found)) if found == peer));
        assert!(reports.with(|pending| pending.unreachable.is_empty()));
        // The same reason is not reported again, unless the peer accepted a connection in between.
        reports.refused(peer, ConnectionRefusal::Removed);
        assert!(reports.with(|pending| pending.refused.is_empty()));
        reports.connected(peer);
        reports.refused(peer, ConnectionRefusal::Removed);
        assert!(!reports.with(|pending| pending.refused.is_empty()));
    }
}
