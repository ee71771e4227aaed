//! Waits for a leader, and checks that no term has two leaders (Election Safety in the Raft paper).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::until;
use crate::writer::Writer;

/// What a node says about the leader.
pub struct Opinion {
    /// The node's position in the test's list.
    pub position: usize,
    /// The node's own id, if it is the leader.
    pub leads_as: Option<u64>,
    /// The id of the leader that the node knows.
    pub leader_id: Option<u64>,
}

/// Waits until exactly one node is the leader and all know it, and returns its position. `ask`
/// returns `None` while too few nodes answer.
pub fn wait_for_leader(mut ask: impl FnMut() -> Option<Vec<Opinion>>) -> usize {
    until("all agree on one leader", || {
        let all = ask()?;
        let leaders = Vec::from_iter(all.iter().filter(|it| it.leads_as.is_some()));
        let [leader] = leaders[..] else { return None };
        all.iter().all(|it| it.leader_id == leader.leads_as).then_some(leader.position)
    })
}

/// Records the leader of each term while a test kills processes.
pub struct Watch(Vec<Writer<(u64, u64)>>);

impl Watch {
    /// Calls each probe repeatedly, from its own thread. A probe returns the term and the id of its
    /// node, if that node says that it is the leader.
    pub fn start<P>(pause: Duration, probes: impl IntoIterator<Item = P>) -> Watch
    where
        P: FnMut() -> Option<(u64, u64)> + Send + 'static,
    {
        Watch(probes.into_iter().map(|mut probe| Writer::start(pause, move |_| probe())).collect())
    }

    /// Stops, and returns the number of terms that had a leader.
    ///
    /// # Panics
    /// If a term had two leaders, or if no leader was observed.
    pub fn stop_and_check(self) -> usize {
        check(self.0.into_iter().flat_map(Writer::finish))
    }
}

fn check(seen: impl IntoIterator<Item = (u64, u64)>) -> usize {
    let mut leaders = BTreeMap::<u64, BTreeSet<u64>>::new();
    for (term, id) in seen {
        let ids = leaders.entry(term).or_default();
        ids.insert(id);
        assert_eq!(ids.len(), 1, "term {term} had the leaders {ids:?}");
    }
    assert!(!leaders.is_empty(), "no leader was ever seen");
    leaders.len()
}

#[test]
fn one_leader_per_term_is_accepted() {
    assert_eq!(check([(1, 1), (2, 2), (2, 2)]), 2);
}

#[test]
#[should_panic(expected = "term 7 had the leaders {1, 3}")]
fn canary_two_leaders_in_one_term_are_seen() {
    check([(7, 1), (7, 3)]);
}

#[test]
#[should_panic(expected = "term 5 had the leaders {1, 2}")]
fn canary_two_leaders_are_found() {
    let watch = Watch::start(Duration::from_millis(1), [1, 2].map(|id| move || Some((5, id))));
    crate::wait_until("both were asked", || watch.0.iter().all(|it| it.count() > 0));
    watch.stop_and_check();
}
