//! Compares the WAL of two servers by their timeline histories. A standby learns from this whether
//! it can follow a primary, needs a rewind, or has WAL that was written outside of the cluster.

use pgraft_failover::{Lsn, Position, Timeline};

/// The end of each timeline in a server's WAL, oldest first: the lines of its history file, and
/// then its present position. It is empty if the server has no data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct WalHistory(pub Vec<Position>);

impl WalHistory {
    /// The position after the last record.
    pub fn end(&self) -> Position {
        self.0.last().copied().unwrap_or_default()
    }

    /// The part before a position. The last timeline counts as endless.
    pub fn until(&self, lsn: Lsn) -> WalHistory {
        let index = self.0.partition_point(|end| end.lsn < lsn).min(self.0.len().saturating_sub(1));
        let last = self.0.get(index).map(|end| Position { lsn, ..*end });
        WalHistory(self.0[..index].iter().copied().chain(last).collect())
    }

    /// The timeline of the WAL that ends at a position.
    pub(crate) fn timeline_at(&self, lsn: Lsn) -> Timeline {
        let index = self.0.partition_point(|end| end.lsn < lsn);
        self.0.get(index).or(self.0.last()).map_or(Timeline::MAX, |end| end.timeline)
    }

    /// The last position that both contain. This relies on each timeline having one content.
    pub fn shared_with(&self, other: &WalHistory) -> Position {
        let pairs = self.0.iter().zip(&other.0);
        let shared = pairs.take_while(|(mine, theirs)| mine.timeline == theirs.timeline);
        shared.map(|(mine, theirs)| *mine.min(theirs)).last().unwrap_or_default()
    }

    /// Whether this WAL was partly written outside of the cluster, whose first timeline is `first`.
    /// A rewind would remove such commits, or would take their timeline for one of the cluster.
    pub(crate) fn is_from_outside(&self, primary: &WalHistory, first: Timeline) -> bool {
        let Some((end, history)) = self.0.split_last() else { return false };
        let same = primary.0.iter().position(|it| it.timeline == end.timeline);
        let shared = self.shared_with(primary);
        let has_later_timeline = end.timeline > primary.end().timeline;
        let has_other_ancestors = same.is_some_and(|index| primary.0[..index] != *history);
        let diverged_before_bootstrap = shared.timeline < first && shared != *end;
        has_later_timeline || has_other_ancestors || diverged_before_bootstrap
    }

    /// Whether the WAL of a primary has this position, or will have it.
    pub fn leads_to(&self, needed: Position) -> bool {
        self.end().timeline == needed.timeline
            || self.0.iter().any(|end| end.timeline == needed.timeline && *end >= needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wal(ends: &[(u32, u64)]) -> WalHistory {
        WalHistory(
            ends.iter()
                .map(|&(timeline, lsn)| Position { timeline: Timeline(timeline), lsn: Lsn(lsn) })
                .collect(),
        )
    }

    #[test]
    fn only_wal_of_this_cluster_is_rewound() {
        let primary = wal(&[(1, 5), (12, 8), (14, 9)]);
        // The pairs are (timeline, end). The cluster began with timeline 12. The last four cases
        // wrote on after the bootstrap, forked before it, have another 14, and are beyond the
        // primary.
        for (own, expected) in [
            (wal(&[]), false),
            (wal(&[(1, 5)]), false),
            (wal(&[(1, 5), (12, 20)]), false),
            (wal(&[(1, 5), (12, 7), (13, 20)]), false),
            (wal(&[(1, 5), (12, 8), (14, 20)]), false),
            (wal(&[(1, 6)]), true),
            (wal(&[(1, 5), (2, 6)]), true),
            (wal(&[(1, 5), (12, 7), (14, 8)]), true),
            (wal(&[(1, 5), (12, 8), (15, 9)]), true),
        ] {
            assert_eq!(own.is_from_outside(&primary, Timeline(12)), expected, "{own:?}");
        }
    }

    #[test]
    fn a_rewound_server_needs_the_wal_of_its_source() {
        let primary = wal(&[(1, 5), (3, 8)]);
        let needed = wal(&[(1, 5), (1, 6), (2, 6), (3, 9)]).0.into_iter();
        assert!(needed.map(|it| primary.leads_to(it)).eq([true, false, false, true]));
    }

    #[test]
    fn the_shared_part_ends_at_the_first_fork() {
        let primary = wal(&[(1, 5), (3, 9)]);
        for (standby, shared) in [
            (wal(&[(1, 4)]), (1, 4)),
            (wal(&[(1, 7)]), (1, 5)),
            (wal(&[(1, 5), (3, 6)]), (3, 6)),
            (wal(&[(1, 4), (2, 20)]), (1, 4)),
            (wal(&[]), (0, 0)),
        ] {
            let Position { timeline, lsn } = standby.shared_with(&primary);
            assert_eq!((timeline.0, lsn.0), shared, "{standby:?}");
        }
    }
}
