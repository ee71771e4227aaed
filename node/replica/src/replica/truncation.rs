//! Truncates the log. The limits are in [`crate::LogRetention`].
//!
//! The log keeps all entries that state.db has not durably applied, and those that the slowest
//! active follower still needs. It also keeps a configured number of older entries or of bytes,
//! whichever keeps more. If the log exceeds its largest size, it is truncated even if a follower
//! still needs the entries; that follower gets a snapshot. The entries after the snapshot are kept
//! longer, so that the follower can catch up while clients write.

use crate::limits::SNAPSHOT_LOG_FACTOR;
use crate::raft_adapter::log_view::LogView;
use crate::replica::Replica;
use crate::{Effects, Index, LogRetention, PeerState, PeerView};

/// Ten seconds: a follower that was silent for longer does not prevent truncation of the log.
const FORGET_TICKS: u64 = 10_000 / crate::limits::TICK_MS;

impl Replica {
    /// Truncates the log if [`target`] finds enough entries that are no longer needed.
    pub(crate) fn truncate(&mut self, effects: &mut Effects) {
        let mut peers = self.raft.peers();
        for peer in &mut peers {
            peer.active = self.last_contact.within(peer.id, self.now, FORGET_TICKS);
        }
        let durable = self.durable.min(self.applied);
        let log = self.raft.log();
        let (retention, sending) = (&self.config.retention, self.snapshots.oldest(&peers));
        if let Some(index) = target(retention, log, durable, &peers, sending) {
            self.raft.log_mut().truncate(index);
            effects.truncate = Some(index);
        }
    }
}

/// The index after which the peer needs the log: its match index, or the last index of the snapshot
/// that it is receiving.
fn position(peer: &PeerView) -> Index {
    match (peer.state, peer.pending_snapshot) {
        (PeerState::Snapshot, Some(snapshot)) => snapshot,
        _ => peer.match_index,
    }
}

/// Returns the index up to which the log should be truncated; `None` if there is too little to
/// truncate. `durable` is the index that state.db has after a power loss. `sending` is the lowest
/// index after which a follower needs the log because of a snapshot.
fn target(
    retention: &LogRetention,
    log: &LogView,
    durable: Index,
    peers: &[PeerView],
    sending: Option<Index>,
) -> Option<Index> {
    let slowest = peers
        .iter()
        .filter(|peer| peer.active)
        .map(position)
        .chain(sending)
        .fold(durable, Index::min);
    let by_entries = Index(slowest.0.saturating_sub(retention.entries));
    // The log knows its size only at samples, so `index_with_bytes_up_to` would keep up to one
    // sample for a limit of 0 bytes.
    let by_bytes = match retention.bytes {
        0 => slowest,
        bytes => log.index_with_bytes_up_to(slowest, bytes),
    };
    let cap = |bytes| log.index_with_bytes_up_to(log.last(), bytes).min(durable);
    let by_cap = cap(retention.bytes_max).min(sending.unwrap_or(durable));
    let by_cap = by_cap.max(cap(retention.bytes_max.saturating_mul(SNAPSHOT_LOG_FACTOR)));
    let target = by_entries.min(by_bytes).max(by_cap);
    let truncated = log.truncated().0;
    let entries = truncated.distance_to(target);
    let bytes = log.bytes_after(truncated).saturating_sub(log.bytes_after(target));
    let is_worth_it = entries >= retention.truncate_entries_min || bytes >= retention.bytes / 16;
    (entries > 0 && is_worth_it).then_some(target)
}

#[cfg(test)]
mod tests;
