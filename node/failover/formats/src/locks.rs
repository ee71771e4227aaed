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
    /// `None` means that no drop was found, also if the WAL ends or cannot be read.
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
                // Rows are not compared, so the next change of `pg_database` decides. Another
                // in-place update may begin a drop of its own, to which a later delete belongs.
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
    /// The ids of the transactions that are prepared for a two-phase commit.
    prepared: BTreeSet<u32>,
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
        // Until an in-place update shows the relfilenode of `pg_database`, its OID is used. The two
        // are equal unless the catalog has been rewritten.
        let pg_database = self.possible_drop.map_or(pg::DatabaseRelationId, |it| it.relfilenode);
        if self.locked.is_empty() {
            self.last_unlocked = lsn;
        }
        match record.kind {
            // A checkpoint logs all locks again, without an xid, and possibly after their release.
            RecordKind::StandbyLock if has_xid && let Some(relation) = record.locked_relation() => {
                self.lock(xid, relation);
            }
            RecordKind::SmgrCreate if has_xid && let Some(new) = record.created_relfilenode() => {
                self.created.entry(xid).or_default().insert(new);
                // The lock on a new table can be logged before its creation. It is taken back here,
                // because nobody else can see that table.
                self.locked.entry(xid).or_default().remove(&new);
                self.locked.retain(|_, relations| !relations.is_empty());
            }
            RecordKind::HeapInplace if let Some(relfilenode) = record.shared_relfilenode() => {
                let last_unlocked = self.last_unlocked;
                self.possible_drop = Some(PossibleDrop { relfilenode, last_unlocked });
            }
            RecordKind::HeapDelete if record.shared_relfilenode() == Some(pg_database) => {
                // The database has been invalid since the first step, so the lock is backdated to
                // it. That step is unknown if it precedes the first record that was applied.
                if let Some(first_step) = self.possible_drop {
                    self.last_unlocked = first_step.last_unlocked;
                }
                self.lock(xid, pg::DatabaseRelationId);
            }
            RecordKind::Prepare => _ = self.prepared.insert(xid),
            RecordKind::Commit | RecordKind::Abort => {
                self.end_transactions(&[xid]);
                self.end_transactions(&record.subtransactions().unwrap_or_default());
            }
            // The offset of the prepared transaction's xid depends on the major version, so every
            // number in the record is taken for an xid. A number that happens to equal the xid of
            // another transaction releases that one's locks, too.
            RecordKind::CommitPrepared | RecordKind::AbortPrepared => {
                self.end_transactions(&read_u32_array(record.main_data()));
            }
            // A shutdown or a promotion ends the running transactions without an abort record.
            // Prepared ones keep their locks. Those of their subtransactions are lost here.
            RecordKind::CheckpointShutdown | RecordKind::EndOfRecovery => {
                self.locked.retain(|xid, _| self.prepared.contains(xid));
                self.created.clear();
                self.possible_drop = None;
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
            self.prepared.remove(xid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_prepared_transaction_keeps_its_lock_across_a_restart() {
        let record = |kind, xid, data: &[u8]| {
            let body_prefix = [&[pg::XLR_BLOCK_ID_DATA_SHORT, data.len() as u8], data].concat();
            Record { kind, xid, next: Lsn::MAX, body_prefix }
        };
        for restart in [RecordKind::CheckpointShutdown, RecordKind::EndOfRecovery] {
            let mut locks = LockTracker { last_unlocked: Lsn(10), ..LockTracker::default() };
            locks.lock(7, 20_000);
            locks.lock(8, 20_001);
            locks.apply(&record(RecordKind::Prepare, 7, &[]), Lsn(20));
            locks.apply(&record(restart, 0, &[]), Lsn(30));
            assert_eq!(locks.locked_since(), Some(Lsn(10)));
            locks.apply(&record(RecordKind::CommitPrepared, 0, &7_u32.to_ne_bytes()), Lsn(40));
            assert_eq!(locks.locked_since(), None);
        }
    }
}
