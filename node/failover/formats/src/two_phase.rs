//! Finds the files in `pg_twophase` whose transactions were prepared after the checkpoint at which
//! recovery begins. The caller deletes them, because they can make recovery fail, and the replay
//! prepares these transactions again. Any other file is the only copy of its transaction.
//!
//! The decision uses the files' names, never their contents, which can be incomplete.

use std::collections::BTreeMap;

use pgraft_failover::Lsn;

use crate::control::ControlData;
use crate::pg;
use crate::reader::{PageSource, RecordReader};
use crate::record::{Checkpoint, RecordKind};

const XID_HEX_DIGITS: usize = 2 * pg::TransactionId::SIZE;

/// The names of the files of prepared transactions, by transaction id.
pub struct TwoPhaseFiles(BTreeMap<u32, String>);

impl TwoPhaseFiles {
    /// Ignores names that are not those of transactions.
    pub fn from_names(names: impl IntoIterator<Item = String>) -> TwoPhaseFiles {
        TwoPhaseFiles(names.into_iter().filter_map(|name| Some((xid_of(&name)?, name))).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The names of the files whose transactions were prepared after the checkpoint's redo point.
    pub fn prepared_after<S: PageSource>(
        self,
        checkpoint: Checkpoint,
        reader: &mut RecordReader<S>,
    ) -> Result<Vec<String>, S::Error> {
        let TwoPhaseFiles(mut undecided) = self;
        // Transaction ids wrap around.
        let began_later = |xid: u32| xid.wrapping_sub(checkpoint.next_xid).cast_signed() >= 0;
        let later = undecided.extract_if(.., |xid, _| began_later(*xid));
        let mut names = Vec::from_iter(later.map(|(_, name)| name));
        // A transaction can also begin before the checkpoint, and be prepared after it.
        let mut lsn = checkpoint.redo;
        while !undecided.is_empty()
            && let Some(record) = reader.record_at(lsn)?
        {
            if record.kind == RecordKind::Prepare {
                names.extend(undecided.remove(&record.xid));
            }
            lsn = record.next;
        }
        Ok(names)
    }
}

fn xid_of(name: &str) -> Option<u32> {
    // From PostgreSQL 17 on, the name begins with the xid's epoch.
    let has_epoch = name.len() == 2 * XID_HEX_DIGITS;
    let digits = if has_epoch { name.get(XID_HEX_DIGITS..)? } else { name };
    if digits.len() == XID_HEX_DIGITS { u32::from_str_radix(digits, 16).ok() } else { None }
}

/// The checkpoint at which recovery begins. It is the control file's, unless `backup_label` has a
/// readable location of another one. That one is read from the WAL; `None` if it is not there.
pub fn recovery_checkpoint<S: PageSource>(
    backup_label: &str,
    control: &ControlData,
    reader: &mut RecordReader<S>,
) -> Result<Option<Checkpoint>, S::Error> {
    let location = |line: &str| Lsn::parse(line.strip_prefix("CHECKPOINT LOCATION: ")?);
    Ok(match backup_label.lines().find_map(location) {
        Some(lsn) if lsn != control.checkpoint_lsn() => {
            reader.record_at(lsn)?.and_then(|record| record.checkpoint(control.major))
        }
        _ => control.checkpoint(),
    })
}
