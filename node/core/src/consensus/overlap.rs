//! Decides when a second batch of requests begins while the first one is still in progress.
//!
//! That pays only if requests mainly wait for the network, because each batch costs CPU time. And
//! the two must have similar sizes: if the first waiting request began the second batch, nearly all
//! others would still wait for two round trips.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgraft_replica::NodeId;

/// From this round trip on, requests mainly wait for the network.
pub(crate) const FAR: Duration = Duration::from_micros(500);

/// The round trip to the nodes for which `own` waits: the nearest majority, and the leader.
/// `peers` has those that answer. `None` if they are too few.
pub(super) fn round_trip(
    (own, leader): (NodeId, NodeId),
    voters: &BTreeSet<NodeId>,
    peers: &BTreeMap<NodeId, Duration>,
) -> Option<Duration> {
    let time = |id: &NodeId| if *id == own { Some(Duration::ZERO) } else { peers.get(id).copied() };
    let mut times: Vec<Duration> = voters.iter().filter_map(time).collect();
    times.sort();
    Some(time(&leader)?.max(*times.get(voters.len() / 2)?))
}

/// The state for one kind of request.
#[derive(Debug, Default)]
pub(crate) struct Overlap {
    /// The most requests that were unanswered at the same time, during the last batches.
    peak: usize,
}

impl Overlap {
    /// Whether the `waiting` requests begin a batch beside so many `batches` in progress. They are
    /// among the `unanswered` ones.
    pub(crate) fn may_begin(&mut self, batches: u64, waiting: usize, unanswered: usize) -> bool {
        self.peak = self.peak.max(unanswered);
        batches == 0 || (batches == 1 && waiting * 2 >= self.peak)
    }

    pub(crate) fn on_begun(&mut self) {
        self.peak -= self.peak.div_ceil(16);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_far_minority_does_not_count_unless_it_leads() {
        let id = |id| NodeId::new(id).unwrap();
        let micros = |leader, peers: &[(u64, u64)]| {
            let times = peers.iter().map(|(peer, us)| (id(*peer), Duration::from_micros(*us)));
            let voters = [1, 2, 3].map(id).into();
            round_trip((id(1), id(leader)), &voters, &times.collect()).map(|it| it.as_micros())
        };
        assert_eq!(micros(1, &[(2, 100), (3, 9000)]), Some(100));
        assert_eq!(micros(3, &[(2, 100), (3, 9000)]), Some(9000));
        assert_eq!(micros(1, &[(3, 9000), (4, 100)]), Some(9000), "the near peer has no vote");
        assert_eq!(micros(1, &[]), None);
    }

    #[test]
    fn the_second_batch_waits_for_half_of_the_recent_load() {
        let mut overlap = Overlap::default();
        assert!(overlap.may_begin(0, 1, 16));
        assert!(!overlap.may_begin(1, 7, 8));
        assert!(overlap.may_begin(1, 8, 9));
        assert!(!overlap.may_begin(2, 14, 16));
        (0..14).for_each(|_| overlap.on_begun());
        assert!(overlap.may_begin(1, 1, 2), "only two clients are left");
    }
}
