//! The state of one server in the models of the failover: PostgreSQL's WAL, the gate (replication
//! proxy), the leases, and the real supervisor, which implements the protocol without I/O.
//!
//! An epoch is one choice of a primary. An era is one database of the cluster; a restore or a major
//! upgrade begins the next.

use std::collections::BTreeMap;

use pgraft_failover::{Epoch, Era, Position, Timeline};
use pgraft_model_postgres::{Data, Prefix, Record};
use pgraft_supervisor::{Contents, Gate, Supervisor, Task, WalHistory};

/// The traces of WAL that a server has lost by a damaged record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LostWal {
    /// The records whose changes are in the tables.
    pub(super) tables: Prefix,
    /// The flush position that the server has stored.
    pub(super) remembered: Position,
    /// Whether that position was the true end of the WAL. After a power cut, it is too low.
    pub(super) is_exact: bool,
}

/// A primary has stopped in `epoch` for `pgraft failover release`, which ends the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Release {
    pub(super) epoch: Epoch,
    pub(super) is_complete: bool,
}

/// The database of another era, which a server keeps beside its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct EraFolder {
    pub(super) data: Option<Data>,
    pub(super) contents: Option<Contents>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Server {
    pub(super) data: Option<Data>,
    pub(super) lost: Option<LostWal>,
    /// Whether the server has all commits that it has confirmed. This is stored outside of the data
    /// directory; `None` means that it may have lost some.
    pub(super) contents: Option<Contents>,
    /// The data on a disk that is not mounted yet.
    pub(super) unmounted: Option<Data>,
    pub(super) release: Option<Release>,
    /// The era of `data`.
    pub(super) era: Era,
    pub(super) era_folders: BTreeMap<Era, EraFolder>,
    /// The number of starts so far.
    pub(super) run: u64,
    /// How long its PostgreSQL has failed to start.
    pub(super) broken_ms: Option<u32>,
    pub(super) gate: Gate,
    /// How long a primary still admits clients.
    pub(super) lease_ms: u32,
    /// Whether a standby admits clients.
    pub(super) is_readable: bool,
    /// The number of replayed records. It matters only for read leases and read indexes.
    pub(super) replayed: usize,
    /// How long the read lease of this standby still lasts.
    pub(super) read_lease_ms: u32,
    /// How long the longest read lease that this primary has granted still lasts.
    pub(super) granted_lease_ms: u32,
    /// It answers the reads that began when this number of records was acknowledged.
    pub(super) read_index: usize,
    pub(super) is_checkpointed: bool,
    /// What the supervisor has ordered and still waits for, such as a promotion or a rewind.
    pub(super) task: Option<Task>,
    /// The WAL as it was read too early, with a planted bug.
    pub(super) read_early: Option<WalHistory>,
    /// A state of the failover state machine that is on its way to the supervisor.
    pub(super) fetched: Option<pgraft_failover::Cluster>,
    /// `None` before the first start, and during and after a release.
    pub(super) supervisor: Option<Supervisor>,
}

impl Server {
    pub(super) fn records(&self) -> &[Record] {
        self.data.as_ref().map_or(&[], |data| &data.records)
    }

    /// The system identifier of its database.
    pub(super) fn system(&self) -> Option<u64> {
        self.data.as_ref().map(|data| data.system)
    }

    pub(super) fn wal(&self) -> WalHistory {
        self.data.as_ref().map(Data::wal).unwrap_or_default()
    }

    pub(super) fn append(&mut self, timeline: Timeline, content: u64) {
        let data = self.data.as_mut().expect("PostgreSQL runs");
        data.append(timeline, content);
        // The loss is repaired once the WAL again has all records that the tables reflect.
        if self.lost.is_some_and(|lost| data.contains(lost.tables)) {
            self.lost = None;
        }
    }
}
