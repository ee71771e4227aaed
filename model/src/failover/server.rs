//! One modelled server: PostgreSQL's WAL, the gate, and the real supervisor.

use std::collections::BTreeMap;

use pgraft_failover::{Epoch, Era, Position, Timeline};
use pgraft_model_postgres::{Data, Prefix, Record};
use pgraft_supervisor::{Contents, Gate, Supervisor, Task, WalHistory};

/// What remains of the WAL after a damaged record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Lost {
    /// The records whose changes are in the tables.
    pub(super) tables: Prefix,
    /// The position that the server remembers, and whether it was the end.
    pub(super) noted: Position,
    pub(super) is_exact: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Server {
    pub(super) data: Option<Data>,
    pub(super) lost: Option<Lost>,
    /// What is stored outside of the data directory.
    pub(super) contents: Option<Contents>,
    /// The data on a disk that is not mounted yet.
    pub(super) unmounted: Option<Data>,
    /// The epoch in which it has stopped for its release, and whether that is complete.
    pub(super) release: Option<(Epoch, bool)>,
    /// The era of its data, and the data of other eras.
    pub(super) era: Era,
    pub(super) shelves: BTreeMap<Era, (Option<Data>, Option<Contents>)>,
    pub(super) run: u64,
    /// How long its PostgreSQL has failed to start.
    pub(super) broken_ms: Option<u32>,
    pub(super) gate: Gate,
    /// How long the fence still admits clients.
    pub(super) lease_ms: u32,
    /// Whether the fence admits clients to a standby.
    pub(super) is_readable: bool,
    /// With fresh reads: the number of replayed records, the read lease, and the longest loan.
    pub(super) replayed: usize,
    pub(super) fresh_ms: u32,
    pub(super) lent_ms: u32,
    /// It answers the reads that began when this number of records was acknowledged.
    pub(super) covered: usize,
    pub(super) is_checkpointed: bool,
    pub(super) task: Option<Task>,
    /// The WAL as it was read too early, with a planted bug.
    pub(super) read_early: Option<WalHistory>,
    /// A state of the machine that is on its way to the supervisor.
    pub(super) fetched: Option<pgraft_failover::Cluster>,
    /// `None` before the first start, and during and after a release.
    pub(super) supervisor: Option<Supervisor>,
}

impl Server {
    pub(super) fn records(&self) -> &[Record] {
        self.data.as_ref().map_or(&[], |data| &data.records)
    }

    pub(super) fn system(&self) -> Option<u64> {
        self.data.as_ref().map(|data| data.system)
    }

    pub(super) fn wal(&self) -> WalHistory {
        self.data.as_ref().map(Data::wal).unwrap_or_default()
    }

    pub(super) fn append(&mut self, timeline: Timeline, content: u64) {
        let data = self.data.as_mut().expect("PostgreSQL runs");
        data.append(timeline, content);
        self.lost.take_if(|lost| data.contains(lost.tables));
    }
}
