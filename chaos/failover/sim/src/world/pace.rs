//! The speed of each server's replay, disk and network, and whether its Raft node can then reach a
//! majority. Only a busy day (a run in which replay, disks and links take time) changes the
//! defaults. An LSN counts records.

use pgraft_failover::{Lsn, ServerId};

use super::World;
use crate::network::LOG;

/// The number of records in a segment, for the start of a stream.
pub(crate) const SEGMENT_RECORDS: u64 = 64;
/// The duration of work that gets no further.
pub(crate) const STALLED: u64 = u64::MAX / 2;

/// The default is a server for which nothing waits.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    /// The time that the replay of one record takes.
    pub(crate) replay_ms: u64,
    /// The time that one record needs on the link to this server.
    pub(crate) link_ms: u64,
    /// The time for one write to its disk.
    pub(crate) sync_ms: u64,
    /// Whether its network loses all packets.
    pub(crate) is_cut: bool,
    /// Whether its WAL receiver does nothing, and ignores all signals but SIGKILL.
    pub(crate) has_frozen_receiver: bool,
    /// The record that creates a tablespace whose folder it lacks.
    pub(crate) lacks_folder_at: Option<Lsn>,
    /// How far the replay has come.
    pub(crate) replayed: Lsn,
}

impl World {
    pub(crate) fn pace(&self, id: ServerId) -> Pace {
        self.server(id).pace
    }

    /// Whether a write that began at this time has ended.
    pub(crate) fn has_synced(&self, id: ServerId, since_ms: u64) -> bool {
        since_ms + self.pace(id).sync_ms <= self.clock_ms(id)
    }

    pub(crate) fn loses_packets(&self, a: ServerId, b: ServerId) -> bool {
        // `LOG`, the host that stands for the Raft log, is no server and has no pace.
        [a, b].into_iter().any(|id| id != LOG && self.pace(id).is_cut)
    }

    /// The position before the segment that gets the record after `lsn`.
    pub(crate) fn segment_start(&self, lsn: Lsn) -> Lsn {
        // Segments are counted from the last WAL switch, or else from the record of `initdb`.
        const AFTER_INITDB: Lsn = Lsn(1);
        let switch = self.day.switches.range(..=lsn).next_back().unwrap_or(&AFTER_INITDB);
        lsn - lsn.bytes_since(*switch) % SEGMENT_RECORDS
    }

    /// Whether this server's node is in a majority that can write. A node shares the computer, the
    /// network and the disk of its server.
    pub(super) fn has_working_nodes(&self, id: ServerId) -> bool {
        self.is_in_majority(id, |pace| !pace.is_cut && pace.sync_ms != STALLED)
    }

    pub(crate) fn is_cut_off(&self, id: ServerId) -> bool {
        !self.is_in_majority(id, |pace| !pace.is_cut)
    }

    /// Half of the servers suffice, because a cluster of two also has a witness.
    fn is_in_majority(&self, id: ServerId, counts: impl Fn(Pace) -> bool) -> bool {
        let works = |id: &ServerId| self.runs(*id) && counts(self.pace(*id));
        works(&id) && 2 * self.ids().filter(works).count() >= self.servers.len()
    }
}
