//! Decides whether a range of WAL contains a change by a client. If the WAL since a major upgrade
//! contains none, the cluster can return to the old version without losing anything.
//!
//! DDL counts, because it changes rows of the catalogs. `ANALYZE` and `VACUUM` do not count.

use pgraft_failover::Lsn;

use crate::pg;
use crate::reader::{PageSource, RecordReader};
use crate::record::{Record, RecordKind};

/// The tables that `ANALYZE` writes. Their relfilenodes are their OIDs until they are rewritten.
const STATISTICS_TABLES: [u32; 4] = [
    pg::StatisticRelationId,
    pg::pg_statistic_toast,
    pg::StatisticExtDataRelationId,
    pg::pg_statistic_ext_data_toast,
];
/// The prefix of the logical messages that pgraft itself writes.
const OWN_MESSAGE_PREFIX: &[u8] = b"pgraft";

/// Whether the valid WAL from `start` on reaches at least `end`, and contains no change. The WAL
/// must be of PostgreSQL 15 or later, which is true after any upgrade.
pub fn is_unchanged<S: PageSource>(
    reader: &mut RecordReader<S>,
    start: Lsn,
    end: Lsn,
) -> Result<bool, S::Error> {
    let mut lsn = start;
    while let Some(record) = reader.record_at(lsn)? {
        if is_change(&record) {
            return Ok(false);
        }
        lsn = record.next;
    }
    Ok(lsn >= end)
}

fn is_change(record: &Record) -> bool {
    match record.kind {
        RecordKind::HeapInsert
        | RecordKind::HeapMultiInsert
        | RecordKind::HeapDelete
        | RecordKind::HeapUpdate
        | RecordKind::HeapHotUpdate
        | RecordKind::SequenceLog => {
            !record.first_relfilenode().is_some_and(|table| STATISTICS_TABLES.contains(&table))
        }
        RecordKind::LogicalMessage => record.message_prefix() != Some(OWN_MESSAGE_PREFIX),
        _ => false,
    }
}
