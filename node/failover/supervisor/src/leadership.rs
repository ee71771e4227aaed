//! Decides when the PostgreSQL primary asks for the Raft leadership, and when it gives it away. It
//! checks once a second. Applications talk to the primary, so a leader on the same server saves
//! each request to the key-value store a network hop.
//!
//! A primary asks only at the beginning of its *epoch* (its time as the primary). So a later
//! transfer stays, whether an operator or a slow disk has caused it.
//!
//! A *closed* primary, which takes no commits, gives the leadership away. Standbys that cannot
//! reach it need another leader for a failover, and get none by an election while other nodes still
//! give the primary a majority.

use pgraft_failover::Epoch;

/// The primary takes commits for this number of checks before it asks.
const CHECKS_MIN: u32 = 2;
/// It asks until this check, because a transfer is refused while its node is behind or a learner.
const CHECKS_MAX: u32 = 60;
/// How long each node leads in the first minute in which the primary stays closed.
const SHORT_TURN_S: usize = 4;
/// How long each node leads after that.
const LONG_TURN_S: usize = 60;

/// What a primary has seen of the leader in its epoch.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeadershipTransfer {
    epoch: Epoch,
    /// The Raft term in which the primary began to ask.
    term: u64,
    /// The number of checks in this epoch, or [`CHECKS_MAX`] if no more are needed.
    checks: u32,
    /// For how many seconds the primary has been closed.
    closed_s: usize,
}

impl LeadershipTransfer {
    /// Whether the primary may also be the leader. The nodes must replace a failed leader before
    /// the standbys need one, also if the first election has no winner.
    pub fn may_primary_lead(election_timeout_ms: u64, failover_after_ms: u32) -> bool {
        2 * election_timeout_ms <= u64::from(failover_after_ms)
    }

    /// Whether the primary of this epoch still checks who leads.
    pub fn is_checking(&self, epoch: Epoch) -> bool {
        self.epoch != epoch || self.checks < CHECKS_MAX
    }

    /// Notes once per second whether this server is a primary that takes no commits. Returns
    /// whether another node should lead.
    pub fn gives_way(&mut self, is_closed: bool) -> bool {
        self.closed_s = if is_closed { self.closed_s + 1 } else { 0 };
        // A single check is not enough: the primary must stay closed.
        self.closed_s > 1
    }

    /// The next of the other voting nodes to try as the leader, because the standbys may not reach
    /// the present one either. With only two others, the first transfer has already gone to the
    /// node that the primary reaches.
    pub fn next_leader(&self, others: &[u64]) -> Option<u64> {
        let closed_s = self.closed_s;
        let turn_s = if closed_s < LONG_TURN_S { SHORT_TURN_S } else { LONG_TURN_S };
        let is_due = others.len() > 2 && closed_s > 0 && closed_s.is_multiple_of(turn_s);
        is_due.then(|| others[closed_s / turn_s % others.len()])
    }

    /// Records a check in a term that has a leader. Returns whether to ask for a transfer.
    pub fn on_leader_check(&mut self, epoch: Epoch, term: u64, is_leader: bool) -> bool {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.checks = 0;
        }
        if self.checks < CHECKS_MIN {
            // A former primary that stops hands its leadership over in these first moments, so a
            // new term does not end the asking yet.
            self.term = term;
        }
        // A transfer that has begun ends the term even if it fails, and is not repeated.
        self.checks = if is_leader || term != self.term { CHECKS_MAX } else { self.checks + 1 };
        (CHECKS_MIN..CHECKS_MAX).contains(&self.checks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_asks_until_the_leader_has_moved_once() {
        let mut transfer = LeadershipTransfer::default();
        // The first check is too early. Term 5 comes before the asking begins, and term 6 ends it.
        let asks = [4, 5, 5, 6, 6].map(|term| transfer.on_leader_check(Epoch(1), term, false));
        assert_eq!(asks, [false, true, true, false, false]);
        assert!(!transfer.is_checking(Epoch(1)) && transfer.is_checking(Epoch(2)));
        assert!(
            !transfer.on_leader_check(Epoch(2), 6, true)
                && !transfer.on_leader_check(Epoch(2), 7, false)
                && !transfer.is_checking(Epoch(2))
        );
        assert!(
            LeadershipTransfer::may_primary_lead(1_000, 2_000)
                && !LeadershipTransfer::may_primary_lead(1_000, 1_999)
        );
    }

    #[test]
    fn only_a_primary_that_stays_closed_gives_way() {
        let mut transfer = LeadershipTransfer::default();
        let answers = [true, false, true, true, true, false].map(|it| transfer.gives_way(it));
        assert_eq!(answers, [false, false, false, true, true, false]);
    }

    #[test]
    fn each_node_gets_a_turn_while_the_primary_stays_closed() {
        let mut transfer = LeadershipTransfer::default();
        // The turns begin after 4, 8, 12 and 16 seconds, with the indexes 1, 2, 3 and 0.
        let look =
            |_| transfer.gives_way(true).then(|| transfer.next_leader(&[2, 3, 4, 5])).flatten();
        assert_eq!(Vec::from_iter((0..16).filter_map(look)), [3, 4, 5, 2]);
        assert_eq!(transfer.next_leader(&[2, 3]), None);
    }
}
