//! The model of PostgreSQL's data directory: its WAL is a list of records. The models and the
//! simulation of the failover share it.

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_supervisor::WalHistory;

/// A record of the WAL. Its LSN is its place in the list, beginning with 1.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Record {
    pub timeline: Timeline,
    /// Tells records at the same position apart.
    pub content: u64,
    /// A hash of this record and all before it.
    digest: u64,
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.timeline, self.content)
    }
}

/// Identifies the first records of a WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Prefix {
    pub end: Position,
    digest: u64,
}

/// A data directory. It has at least one record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Data {
    /// PostgreSQL's system identifier.
    pub system: u64,
    pub records: Vec<Record>,
}

/// An odd constant that spreads the bits of a digest: 2^64 divided by the golden ratio.
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// The number of records up to this LSN.
fn record_count(lsn: Lsn) -> usize {
    usize::try_from(lsn.0).expect("a place in the list")
}

/// The LSN after this number of records.
pub fn lsn_after(records: usize) -> Lsn {
    Lsn(records as u64)
}

impl Data {
    /// What `initdb` does.
    pub fn create(system: u64) -> Data {
        Data {
            system,
            records: vec![Record { timeline: Timeline(1), content: system, digest: system }],
        }
    }

    pub fn append(&mut self, timeline: Timeline, content: u64) {
        let digest = (self.all().digest ^ content).wrapping_mul(HASH_MULTIPLIER);
        self.records.push(Record { timeline, content, digest: digest.rotate_left(31) });
    }

    /// The records up to this LSN, if it has them.
    pub fn prefix(&self, lsn: Lsn) -> Option<Prefix> {
        let &Record { timeline, digest, .. } =
            self.records.get(record_count(lsn).checked_sub(1)?)?;
        Some(Prefix { end: Position { timeline, lsn }, digest })
    }

    /// The prefix that covers the whole WAL.
    pub fn all(&self) -> Prefix {
        self.prefix(lsn_after(self.records.len())).expect("it has a record")
    }

    pub fn end(&self) -> Position {
        self.all().end
    }

    pub fn contains(&self, prefix: Prefix) -> bool {
        self.prefix(prefix.end.lsn) == Some(prefix)
    }

    /// The end of each timeline in this WAL.
    pub fn wal(&self) -> WalHistory {
        let mut lsn = Lsn::INVALID;
        let timelines = self.records.chunk_by(|a, b| a.timeline == b.timeline);
        let ends = timelines.map(|records| {
            lsn += records.len() as u64;
            Position { timeline: records[0].timeline, lsn }
        });
        WalHistory(ends.collect())
    }

    /// The records that follow a position. Like PostgreSQL, it compares timelines, not contents.
    pub fn after(&self, position: Position) -> &[Record] {
        match self.prefix(position.lsn) {
            Some(prefix) if prefix.end == position => &self.records[record_count(position.lsn)..],
            _ => &[],
        }
    }

    /// What `pg_rewind` does. It also copies the source's WAL, which is streamed here instead.
    pub fn rewind_to(&mut self, source: &Data) {
        self.records.truncate(record_count(self.wal().shared_with(&source.wal()).lsn));
    }
}
