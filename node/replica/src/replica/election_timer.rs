//! Computes the election timeout from the rank of a voter: in each term, the voters have different
//! timeouts, so that usually only one follower becomes a candidate.
//!
//! Random timeouts (Raft paper, section 5.2) can be nearly equal on two followers, and the votes
//! then split. raft-rs counts the ticks; this file only computes the timeout.

use std::collections::BTreeSet;

use pgraft_random::mix;

use crate::canonical::CanonicalWriter;
use crate::{NodeId, Term};

/// Ticks added to every timeout. A follower ignores vote requests until the shortest timeout has
/// passed since it last heard from the leader. The last heartbeat may reach it one tick later than
/// it reaches the first candidate. Without the margin it would ignore that candidate, and the next
/// election would start only after another timeout.
const MARGIN_TICKS: u32 = 2;

/// Computes the election timeouts of one replica.
#[derive(Debug)]
pub(crate) struct ElectionTimer {
    seed: u64,
    /// Shortest timeout. For this time after a heartbeat, a follower ignores vote requests.
    timeout_min: u32,
    /// Longest timeout.
    timeout_max: u32,
    /// Difference between the timeouts of two successive ranks.
    rank_ticks: u32,
    /// Elections that this node started since a leader was last known.
    failed_rounds: u64,
}

impl ElectionTimer {
    /// All timeouts lie between half of `election_ticks` and `election_ticks`.
    pub(crate) fn new(seed: u64, election_ticks: u32) -> ElectionTimer {
        let timeout_min = election_ticks / 2;
        ElectionTimer {
            seed,
            timeout_min,
            timeout_max: election_ticks,
            rank_ticks: (timeout_min / 10).max(1),
            failed_rounds: 0,
        }
    }

    /// The shortest timeout in ticks.
    pub(crate) fn timeout_min(&self) -> u32 {
        self.timeout_min
    }

    /// Records that this node starts an election.
    pub(crate) fn election_started(&mut self) {
        self.failed_rounds += 1;
    }

    /// Records that a leader is known.
    pub(crate) fn leader_known(&mut self) {
        self.failed_rounds = 0;
    }

    /// Ticks without contact to a leader after which `id` starts an election in `term`. The lost
    /// `leader` gets no rank, because its rank would only delay the others.
    pub(crate) fn timeout<'a>(
        &self,
        id: NodeId,
        term: Term,
        leader: Option<NodeId>,
        voters: impl Iterator<Item = &'a NodeId>,
    ) -> u32 {
        let own = (rank_hash(term, id), id);
        let ahead = voters
            .filter(|voter| Some(**voter) != leader)
            .filter(|voter| (rank_hash(term, **voter), **voter) < own);
        let rank = u32::try_from(ahead.count()).unwrap_or(self.timeout_max);
        let jitter = if self.failed_rounds == 0 {
            0
        } else {
            let random = mix(self.seed ^ mix(term.0) ^ self.failed_rounds);
            u32::try_from(random % u64::from(self.rank_ticks + 1)).expect("less than 32 bits")
        };
        let wait = rank.saturating_mul(self.rank_ticks).saturating_add(MARGIN_TICKS + jitter);
        self.timeout_min.saturating_add(wait).min(self.timeout_max)
    }

    pub(crate) fn canonical(&self, out: &mut CanonicalWriter<'_>) {
        // Omitted if every timeout equals `timeout_max`: failed rounds then change nothing.
        if self.timeout_min + MARGIN_TICKS < self.timeout_max {
            out.number("failed rounds", self.failed_rounds);
        }
    }
}

/// The voters are ranked by this hash. It depends on the term, so that the same node does not
/// always win.
fn rank_hash(term: Term, id: NodeId) -> u64 {
    mix(mix(term.0) ^ id.get())
}

/// All voters of a configuration; in a joint one, both incoming and outgoing voters.
pub(crate) fn voters(conf: &crate::ConfState) -> BTreeSet<NodeId> {
    conf.voters.union(&conf.voters_outgoing).copied().collect()
}

#[cfg(test)]
mod tests;
