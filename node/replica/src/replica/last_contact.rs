//! The time of the last message from each peer. The corresponding flag of raft-rs is not enough:
//! each check-quorum clears it, so that for a moment all peers seem to be inactive.

use std::collections::BTreeMap;

use crate::NodeId;
use crate::canonical::CanonicalWriter;

/// Per peer: the tick of its last message. Used on leaders.
#[derive(Debug, Default)]
pub(crate) struct LastContact {
    at: BTreeMap<NodeId, u64>,
}

impl LastContact {
    pub(crate) fn record(&mut self, peer: NodeId, now: u64) {
        self.at.insert(peer, now);
    }

    /// Whether a message of `peer` arrived within the last `ticks`.
    pub(crate) fn within(&self, peer: NodeId, now: u64, ticks: u64) -> bool {
        self.at.get(&peer).is_some_and(|at| now - at <= ticks)
    }

    /// Called when this node becomes leader: counts all peers as active now.
    pub(crate) fn restart(&mut self, peers: impl Iterator<Item = NodeId>, now: u64) {
        self.at = peers.map(|peer| (peer, now)).collect();
    }

    /// All times longer than `ticks_max` count as `ticks_max + 1`. The truncation of the log does
    /// distinguish longer times, up to ten seconds, so the model checker must not simulate that
    /// much time.
    pub(crate) fn canonical(&self, now: u64, ticks_max: u64, out: &mut CanonicalWriter<'_>) {
        for (peer, at) in &self.at {
            out.number("last contact", peer.get());
            out.number("last contact", (now - at).min(ticks_max + 1));
        }
    }
}
