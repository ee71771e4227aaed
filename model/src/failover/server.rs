//! One modelled server: PostgreSQL's WAL, the gate, and the real supervisor.

use pgraft_failover::Position;
use pgraft_supervisor::{Contents, Gate, Supervisor, Task, Wal};

/// A record of the WAL. Its LSN is its place in the list, beginning with 1.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Record {
    pub(super) timeline: u32,
    /// Tells records at the same position apart.
    pub(super) content: u64,
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.timeline, self.content)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Server {
    pub(super) records: Vec<Record>,
    /// The system identifier, if there is a data directory.
    pub(super) system: Option<u64>,
    /// What is stored outside of the data directory.
    pub(super) contents: Option<Contents>,
    pub(super) run: u64,
    pub(super) gate: Gate,
    /// How long the fence still admits clients.
    pub(super) lease_ms: u32,
    /// Whether the fence admits clients to a standby.
    pub(super) is_readable: bool,
    pub(super) is_checkpointed: bool,
    pub(super) task: Option<Task>,
    /// The WAL as it was read too early, with a planted bug.
    pub(super) read_early: Option<Wal>,
    /// A state of the machine that is on its way to the supervisor.
    pub(super) fetched: Option<pgraft_failover::Cluster>,
    /// `None` only before the first start.
    pub(super) supervisor: Option<Supervisor>,
}

impl Server {
    pub(super) fn wal(&self) -> Wal {
        let mut lsn = 0;
        let timelines = self.records.chunk_by(|a, b| a.timeline == b.timeline);
        let ends = timelines.map(|records| {
            lsn += records.len() as u64;
            Position { timeline: records[0].timeline, lsn }
        });
        Wal(ends.collect())
    }

    /// The record that this standby gets next from a primary. Like PostgreSQL, it compares only
    /// timelines, not contents.
    pub(super) fn next_from(&self, primary: &Server) -> Option<Record> {
        let mine = self.records.last()?;
        let pair = primary.records.get(self.records.len() - 1..=self.records.len())?;
        (pair[0].timeline == mine.timeline).then_some(pair[1])
    }

    /// What `pg_rewind` does. It also copies the source's WAL, which the model streams instead.
    pub(super) fn rewind_to(&mut self, source: &Server) {
        if source.is_checkpointed {
            let shared = self.wal().shared_with(&source.wal());
            self.records.truncate(usize::try_from(shared.lsn).expect("a place in the list"));
        }
    }

    pub(super) fn lose_data(&mut self) {
        (self.records, self.system) = (Vec::new(), None);
    }
}
