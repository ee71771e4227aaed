//! Transfers leadership. The new leader is selected with the same checks as in TiKV.

use crate::limits::TRANSFER_LAG_ENTRIES_MAX;
use crate::replica::Replica;
use crate::{ConfState, Effects, Index, NodeId, PeerState, PeerView, Refusal, Ticket};

impl Replica {
    /// Handles a request to transfer leadership.
    pub(crate) fn transfer(&mut self, ticket: Ticket, to: Option<NodeId>, effects: &mut Effects) {
        let started = if !self.raft.is_leader() {
            Err(Refusal::NotLeader(self.raft.leader()))
        } else if self.raft.transfer_target().is_some() {
            Err(Refusal::Busy)
        } else {
            self.start_transfer(to).map_err(Refusal::Transfer)
        };
        match started {
            Ok(_) => self.transfer = Some(ticket),
            Err(refusal) => effects.refused.push((ticket, refusal)),
        }
    }

    /// Starts a leadership transfer and returns the new leader.
    pub(crate) fn start_transfer(&mut self, to: Option<NodeId>) -> Result<NodeId, String> {
        if let Some(target) = self.raft.transfer_target() {
            return Ok(target);
        }
        let state = TransferState {
            id: self.config.id,
            conf: &self.conf,
            peers: &self.peers(),
            last: self.raft.last(),
            has_pending_conf: self.raft.has_pending_conf(),
        };
        let target = target(&state, to)?;
        // This heartbeat restarts the election timers of the followers, so that none of them starts
        // an election during the transfer.
        self.raft.broadcast_heartbeat();
        self.raft.transfer_leader(target);
        Ok(target)
    }

    /// Begins a new term after a transfer that has failed. raft-rs gives up after an election
    /// timeout, and the leader would serve clients again. But a delayed `TimeoutNow` message could
    /// still make the follower the leader, and there would be two leaders. In a new term, the
    /// follower ignores this message.
    pub(crate) fn end_failed_transfer(&mut self, effects: &mut Effects) {
        if let Some(ticket) = self.transfer.take() {
            let why = "the follower did not take over in time".to_owned();
            effects.refused.push((ticket, Refusal::Transfer(why)));
        }
        self.step_down();
        if self.may_campaign() {
            self.elections_started += 1;
            self.raft.campaign_at_once();
        }
    }
}

/// The state that the selection of the new leader depends on.
struct TransferState<'a> {
    id: NodeId,
    conf: &'a ConfState,
    peers: &'a [PeerView],
    last: Index,
    has_pending_conf: bool,
}

/// Returns the node that becomes leader: `to` if it is given, otherwise the most up-to-date
/// follower.
///
/// # Errors
/// The reason why no transfer can start, as a message for the operator.
fn target(state: &TransferState<'_>, to: Option<NodeId>) -> Result<NodeId, String> {
    if state.has_pending_conf {
        return Err(
            "a configuration change is in progress; try again when it is complete".to_owned()
        );
    }
    let Some(to) = to else {
        let fit = state.peers.iter().filter(|peer| why_ineligible(state, peer).is_none());
        let best = fit.max_by_key(|peer| (peer.match_index, std::cmp::Reverse(peer.id)));
        return best.map(|peer| peer.id).ok_or_else(|| {
            format!("no voter is active and at most {TRANSFER_LAG_ENTRIES_MAX} entries behind")
        });
    };
    if to == state.id {
        return Err(format!("node {to} is already the leader"));
    }
    let Some(peer) = state.peers.iter().find(|peer| peer.id == to) else {
        return Err(format!("node {to} is not in the cluster"));
    };
    match why_ineligible(state, peer) {
        Some(reason) => Err(format!("node {to} {reason}")),
        None => Ok(to),
    }
}

/// The reason why `peer` cannot become leader now.
fn why_ineligible(state: &TransferState<'_>, peer: &PeerView) -> Option<String> {
    let lag = peer.match_index.distance_to(state.last);
    if !state.conf.voters.contains(&peer.id) {
        Some("is not a voter".to_owned())
    } else if !peer.active {
        Some("has not responded recently".to_owned())
    } else if peer.state != PeerState::Replicate {
        Some("is still receiving older log entries".to_owned())
    } else if lag > TRANSFER_LAG_ENTRIES_MAX {
        Some(format!("is {lag} entries behind, at most {TRANSFER_LAG_ENTRIES_MAX} are allowed"))
    } else {
        None
    }
}
