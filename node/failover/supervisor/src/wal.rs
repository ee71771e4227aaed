//! Compares the WAL of two servers by their timelines.

use pgraft_failover::Position;

/// The end of each timeline in a server's WAL, oldest first: the lines of its history file, and
/// then its present position. It is empty if the server has no data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Wal(pub Vec<Position>);

impl Wal {
    /// The position after the last record.
    pub fn end(&self) -> Position {
        self.0.last().copied().unwrap_or_default()
    }

    /// The last position that both contain. This relies on each timeline having one content.
    pub fn shared_with(&self, other: &Wal) -> Position {
        let pairs = self.0.iter().zip(&other.0);
        let shared = pairs.take_while(|(mine, theirs)| mine.timeline == theirs.timeline);
        shared.map(|(mine, theirs)| *mine.min(theirs)).last().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wal(ends: &[(u32, u64)]) -> Wal {
        Wal(ends.iter().map(|&(timeline, lsn)| Position { timeline, lsn }).collect())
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
            assert_eq!((timeline, lsn), shared, "{standby:?}");
        }
    }
}
