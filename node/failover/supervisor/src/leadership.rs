//! When the primary takes the leadership of the nodes. Applications talk to the primary, so this
//! saves each request for a key the way to another server.
//!
//! A primary does so only at the beginning of its epoch. So a later transfer stays, whether an
//! operator or a slow disk has caused it.
//!
//! A closed primary gives the leadership away. Standbys that cannot reach it need another leader to
//! take over, and get none by an election while witnesses or copies give the primary a majority.

use pgraft_failover::Epoch;

/// The primary first takes commits for this number of looks, which are a second apart.
const LOOKS_MIN: u32 = 2;
/// A transfer is refused while the node is behind, or does not vote.
const LOOKS_MAX: u32 = 60;
/// How long each node leads while the primary stays closed: in the first minute, and later.
const TURN_LOOKS: [usize; 2] = [4, 60];

/// What a primary has seen of the leader in its epoch.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeadershipTransfer {
    epoch: Epoch,
    /// The Raft term at the first look, and the number of looks.
    term: u64,
    looks: u32,
    closed_looks: usize,
}

impl LeadershipTransfer {
    /// Whether the nodes replace a failed leader before the standbys need one, also if the first
    /// election has no winner.
    pub fn is_harmless(election_timeout_ms: u64, failover_after_ms: u32) -> bool {
        2 * election_timeout_ms <= u64::from(failover_after_ms)
    }

    /// Whether the primary of this epoch still looks at the leader.
    pub fn is_open(&self, epoch: Epoch) -> bool {
        self.epoch != epoch || self.looks < LOOKS_MAX
    }

    /// Notes once per second whether this server is a primary that takes no commits. Returns
    /// whether another node should lead.
    pub fn gives_way(&mut self, is_closed: bool) -> bool {
        self.closed_looks = if is_closed { self.closed_looks + 1 } else { 0 };
        self.closed_looks > 1
    }

    /// The next of the other voting nodes to try, because the standbys may not reach the present
    /// leader either. Of two, a primary that is cut off from a standby has already chosen right.
    pub fn next_leader(&self, others: &[u64]) -> Option<u64> {
        let looks = self.closed_looks;
        let pause = if looks < TURN_LOOKS[1] { TURN_LOOKS[0] } else { TURN_LOOKS[1] };
        let is_due = others.len() > 2 && looks > 0 && looks.is_multiple_of(pause);
        is_due.then(|| others[looks / pause % others.len()])
    }

    /// Notes a look at a term that has a leader. Returns whether to ask for a transfer.
    pub fn look(&mut self, epoch: Epoch, term: u64, is_leader: bool) -> bool {
        if self.epoch != epoch || self.looks < LOOKS_MIN {
            let looks = if self.epoch == epoch { self.looks } else { 0 };
            // A former primary that stops hands its leadership over in these first moments.
            *self = LeadershipTransfer { epoch, term, looks, ..*self };
        }
        // A transfer that has begun ends the term even if it fails, and is not repeated.
        self.looks = if is_leader || term != self.term { LOOKS_MAX } else { self.looks + 1 };
        (LOOKS_MIN..LOOKS_MAX).contains(&self.looks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_asks_until_the_leader_has_moved_once() {
        let mut claim = LeadershipTransfer::default();
        let asks = [4, 5, 5, 6, 6].map(|term| claim.look(Epoch(1), term, false));
        assert_eq!(asks, [false, true, true, false, false]);
        assert!(!claim.is_open(Epoch(1)) && claim.is_open(Epoch(2)));
        assert!(
            !claim.look(Epoch(2), 6, true)
                && !claim.look(Epoch(2), 7, false)
                && !claim.is_open(Epoch(2))
        );
        assert!(
            LeadershipTransfer::is_harmless(1_000, 2_000)
                && !LeadershipTransfer::is_harmless(1_000, 1_999)
        );
    }

    #[test]
    fn only_a_primary_that_stays_closed_gives_way() {
        let mut claim = LeadershipTransfer::default();
        let answers = [true, false, true, true, true, false].map(|it| claim.gives_way(it));
        assert_eq!(answers, [false, false, false, true, true, false]);
    }

    #[test]
    fn each_node_gets_a_turn_while_the_primary_stays_closed() {
        let mut claim = LeadershipTransfer::default();
        let look = |_| claim.gives_way(true).then(|| claim.next_leader(&[2, 3, 4, 5])).flatten();
        assert_eq!(Vec::from_iter((0..16).filter_map(look)), [3, 4, 5, 2]);
        assert_eq!(claim.next_leader(&[2, 3]), None);
    }
}
