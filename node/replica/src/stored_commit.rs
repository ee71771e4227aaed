//! Leaves the commit index out of most writes of a busy log, where it would double the pages.
//!
//! Raft does not need it on disk: after a start, a node learns it from the leader. Two things do. A
//! node must know that a change of the members is committed, to find a majority at all. And if the
//! majority is lost, the stored index tells how much of the log a snapshot of this node shows.
//!
//! The driver passes each write through [`StoredCommit`]. It is not a part of the replica, whose
//! effects must stay those in the recordings of earlier releases.

use crate::{EntryKind, HardState, Index, Persist};

/// A write stores the commit index if the last one that did so is this old.
const INTERVAL_NS: u64 = 20_000_000;

/// The hard state that was last written.
#[derive(Clone, Debug, Hash)]
pub struct StoredCommit {
    /// With the time of the write.
    written: Option<(HardState, u64)>,
    /// A newer one, which was left out.
    postponed: Option<HardState>,
    /// No later entry changes the members.
    last_conf_change: Index,
}

impl StoredCommit {
    /// The state at the start of a node whose log ends at `last`.
    pub fn new(last: Index) -> StoredCommit {
        StoredCommit { written: None, postponed: None, last_conf_change: last }
    }

    /// Removes the hard state from a write if it can wait, or adds one that has waited.
    pub fn adjust(&mut self, write: &mut Persist, now_ns: u64) {
        let changes = write.entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
        self.last_conf_change = changes.map(|it| it.index).fold(self.last_conf_change, Index::max);
        let Some(new) = write.hard_state.take().or(self.postponed.take()) else { return };
        let can_wait = self.written.is_some_and(|(old, written_ns)| {
            (old.term, old.vote) == (new.term, new.vote)
                && old.commit >= self.last_conf_change
                && now_ns < written_ns + INTERVAL_NS
        });
        if can_wait && write.snapshot.is_none() {
            self.postponed = Some(new);
        } else {
            (write.hard_state, self.written) = (Some(new), Some((new, now_ns)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Entry, NodeId, Term};

    #[test]
    fn only_a_recent_commit_of_normal_entries_is_left_out() {
        use EntryKind::{ConfChange, Normal};
        let (mut stored, mut index) = (StoredCommit::new(Index(2)), Index(2));
        let mut write = |kind, new: Option<(u64, u64)>, now_ns| {
            index = index.next();
            let term = Term(1);
            let entries = vec![Entry { index, term, kind, data: bytes::Bytes::new() }];
            let state = |(vote, it)| HardState { term, vote: NodeId::new(vote), commit: Index(it) };
            let mut write =
                Persist { number: 0, hard_state: new.map(state), entries, snapshot: None };
            stored.adjust(&mut write, now_ns);
            write.hard_state.map(|it| it.commit.0)
        };
        assert_eq!(write(Normal, Some((0, 1)), 0), Some(1));
        assert_eq!(write(Normal, Some((0, 2)), 0), Some(2), "entry 2 may change the members");
        assert_eq!(write(Normal, Some((0, 3)), 0), None);
        assert_eq!(write(Normal, Some((7, 4)), 0), Some(4), "a vote");
        assert_eq!(write(ConfChange, None, 0), None);
        assert_eq!(write(Normal, Some((7, 7)), 0), Some(7));
        assert_eq!(write(Normal, Some((7, 8)), INTERVAL_NS - 1), None);
        assert_eq!(write(Normal, None, INTERVAL_NS), Some(8));
    }
}
