//! Follows the `ACCESS EXCLUSIVE` locks in the WAL. A replay that pauses while a transaction holds
//! such a lock leaves a table that nobody can read. A point-in-time restore uses this module to
//! find the last LSN before its target at which nothing was locked.
//!
//! `DROP DATABASE` logs no such lock, but is treated like one. It first marks the database's row in
//! `pg_database` as invalid by an in-place update, and then deletes that row.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::Lsn;

use crate::field::read_u32_array;
use crate::pg;
use crate::reader::{PageSource, RecordReader};
use crate::record::{Record, RecordKind};

/// How much WAL can lie between the two steps of `DROP DATABASE`, which wait for one flush.
const DROP_GAP_BYTES_MAX: u64 = 64 << 20;

/// An in-place update of `pg_database`, the only shared catalog that gets such updates. It is
/// either the first step of a `DROP DATABASE`, or comes from `VACUUM`.
#[derive(Clone, Copy)]
pub struct PossibleDrop {
    /// The present relfilenode of `pg_database`.
    relfilenode: u32,
    /// The last LSN before the update at which nothing was locked.
    last_unlocked: Lsn,
}

impl PossibleDrop {
    /// Searches the WAL after `replay_end` for the second step. If it is there, a database is
    /// invalid at `replay_end`, and this returns the last LSN at which nothing was locked.
    pub fn confirm<S: PageSource>(
        self,
        reader: &mut RecordReader<S>,
        replay_end: Lsn,
    ) -> Option<Lsn> {
        let mut lsn = replay_end;
        while lsn.bytes_since(replay_end) < DROP_GAP_BYTES_MAX {
            let record = reader.record_at(lsn).ok()??;
            if matches!(record.kind, RecordKind::HeapInplace | RecordKind::HeapDelete)
                && record.shared_relfilenode() == Some(self.relfilenode)
            {
                return (record.kind == RecordKind::HeapDelete).then_some(self.last_unlocked);
            }
            lsn = record.next;
        }
        None
    }
}

#[derive(Default)]
pub struct LockTracker {
    /// By transaction id: the OIDs of the relations that the transaction has locked.
    locked: BTreeMap<u32, BTreeSet<u32>>,
    /// By transaction id: the relfilenodes that it has created. That of a new table equals its OID.
    created: BTreeMap<u32, BTreeSet<u32>>,
    last_unlocked: Lsn,
    possible_drop: Option<PossibleDrop>,
}

impl LockTracker {
    /// While something is locked: the last LSN at which nothing was.
    pub fn locked_since(&self) -> Option<Lsn> {
        (!self.locked.is_empty()).then_some(self.last_unlocked)
    }

    /// The latest in-place update of `pg_database`.
    pub fn possible_drop(&self) -> Option<PossibleDrop> {
        self.possible_drop
    }

    /// Takes the next record, which begins at `lsn`.
    pub fn apply(&mut self, record: &Record, lsn: Lsn) {
        let xid = record.xid;
        let has_xid = xid != pg::InvalidTransactionId;
        let pg_database = self.possible_drop.map_or(pg::DatabaseRelationId, |it| it.relfilenode);
        self.last_unlocked = self.locked_since().unwrap_or(lsn);
        match record.kind {
            // A checkpoint logs all locks again, without an xid, and possibly after their release.
            RecordKind::StandbyLock if has_xid && let Some(relation) = record.locked_relation() => {
                self.lock(xid, relation);
            }
            RecordKind::SmgrCreate if has_xid && let Some(new) = record.created_relfilenode() => {
                self.created.entry(xid).or_default().insert(new);
                self.locked.entry(xid).or_default().remove(&new);
                self.locked.retain(|_, relations| !relations.is_empty());
            }
            RecordKind::HeapInplace if let Some(relfilenode) = record.shared_relfilenode() => {
                let last_unlocked = self.last_unlocked;
                self.possible_drop = Some(PossibleDrop { relfilenode, last_unlocked });
            }
            RecordKind::HeapDelete if record.shared_relfilenode() == Some(pg_database) => {
                if let Some(first_step) = self.possible_drop {
                    self.last_unlocked = first_step.last_unlocked;
                }
                self.lock(xid, pg::DatabaseRelationId);
            }
            RecordKind::Commit | RecordKind::Abort => {
                self.end_transactions(&[xid]);
                self.end_transactions(&record.subtransactions().unwrap_or_default());
            }
            // The offset of the prepared transaction's xid depends on the major version, so every
            // number in the record is taken for an xid.
            RecordKind::CommitPrepared | RecordKind::AbortPrepared => {
                self.end_transactions(&read_u32_array(record.main_data()));
            }
            RecordKind::CheckpointShutdown | RecordKind::EndOfRecovery => {
                *self = LockTracker::default();
            }
            _ => {}
        }
    }

    /// A lock on a new table is ignored, because nobody else can see that table.
    fn lock(&mut self, xid: u32, relation: u32) {
        if !self.created.values().any(|new| new.contains(&relation)) {
            self.locked.entry(xid).or_default().insert(relation);
        }
    }

    fn end_transactions(&mut self, xids: &[u32]) {
        for xid in xids {
            self.locked.remove(xid);
            self.created.remove(xid);
        }
    }
}
