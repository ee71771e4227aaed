//! The cache that a node shares with PostgreSQL's backends. It has the answers about one key from
//! all applied states, and every command writes this key.

use pgraft_replica::{CachedAnswer, Index, ReadLease};

use super::planted_bug::PlantedBug;

/// What the node has published. It stays as it is while the node is frozen, and after its end.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Cache {
    pub(super) lease: ReadLease,
    applied: Index,
    written: Index,
    pub(super) is_node_running: bool,
}

impl Cache {
    pub(super) fn new(applied: Index) -> Cache {
        Cache { lease: ReadLease::default(), applied, written: applied, is_node_running: true }
    }

    pub(super) fn on_applied(&mut self, index: Index, writes_key: bool) {
        self.applied = index;
        if writes_key {
            self.written = index;
        }
    }

    /// Reads the oldest answer that is a hit. Returns the last entry at which it is known to be
    /// right.
    pub(super) fn read(&self, now_ns: u64, bug: Option<PlantedBug>) -> Option<Index> {
        let Cache { mut lease, applied, mut written, mut is_node_running } = *self;
        match bug {
            Some(PlantedBug::CacheLacksCommit) => lease.index = applied,
            Some(PlantedBug::CacheLacksWrite) => written = Index::ZERO,
            Some(PlantedBug::CacheOutlivesNode) => is_node_running = true,
            _ => {}
        }
        let answer = |index| CachedAnswer { index, written, applied, lease, is_node_running };
        let oldest = (0..=applied.0).map(Index).find(|it| answer(*it).is_hit(now_ns, false))?;
        Some(if oldest < self.written { oldest } else { applied })
    }
}
