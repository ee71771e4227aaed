//! Removes the files in `pg_twophase` that are newer than the checkpoint at which recovery begins.
//! The replay finds their transactions in the WAL. Such files come from a rewind, from a copy, and
//! from a checkpoint that a crash has interrupted.
//!
//! PostgreSQL reads them before the replay. No version starts if one is incomplete. Versions 17 and
//! 18 ignore a file whose transaction began after the checkpoint, fail to remove it, and then skip
//! the record because the file exists. The transaction is lost without an error.

use std::collections::BTreeMap;
use std::path::Path;

use super::programs::{ControlData, parse_lsn};
use super::records::Reader;
use super::timelines::Timelines;
use crate::files;
use crate::trouble::Result;

/// The first version that can lose a transaction.
pub(crate) const FIRST_FAULTY_MAJOR: u32 = 17;
/// The kind of the record of `PREPARE TRANSACTION`.
const PREPARE: (u8, u8) = (1, 0x10);
/// The places of two fields in the data of a checkpoint's record.
const REDO: usize = 2;
const NEXT_TRANSACTION: usize = 26;

struct Checkpoint {
    /// Where the replay begins.
    redo: u64,
    next_transaction: u32,
}

/// PostgreSQL must not run. Returns false if there are files, and `pg_wal` lacks the checkpoint.
pub(crate) fn remove_early_files(pgdata: &Path, control: &ControlData) -> Result<bool> {
    let Some(names) = early_files(pgdata, control)? else {
        return Ok(false);
    };
    for name in names {
        tracing::info!("removing pg_twophase/{name}; the replay prepares this transaction again");
        files::remove(&pgdata.join("pg_twophase").join(name))?;
    }
    Ok(true)
}

fn early_files(pgdata: &Path, control: &ControlData) -> Result<Option<Vec<String>>> {
    let names = files::names(&pgdata.join("pg_twophase"))?.into_iter();
    let mut names: BTreeMap<u32, String> =
        names.filter_map(|name| Some((transaction_of(&name)?, name))).collect();
    if names.is_empty() {
        return Ok(Some(Vec::new()));
    }
    let timelines = Timelines::of(pgdata);
    let mut reader = timelines.reader(timelines.newest()?, control.sizes())?;
    let label = files::text(&pgdata.join("backup_label"))?;
    let Some(Checkpoint { redo, next_transaction }) = checkpoint(&label, control, &mut reader)?
    else {
        return Ok(None);
    };
    // The ids of transactions wrap around.
    let later = names.extract_if(.., |id, _| id.wrapping_sub(next_transaction).cast_signed() >= 0);
    let (mut early, mut at) = (Vec::from_iter(later.map(|(_, name)| name)), redo);
    // A transaction can also begin before the checkpoint, and be prepared after it.
    while !names.is_empty()
        && let Some(record) = reader.record_at(at)?
    {
        if record.kind == PREPARE {
            early.extend(names.remove(&record.transaction));
        }
        at = record.next;
    }
    Ok(Some(early))
}

/// From PostgreSQL 17 on, the name begins with the epoch.
fn transaction_of(name: &str) -> Option<u32> {
    let id = match name.len() {
        8 => name,
        16 => name.get(8..)?,
        _ => return None,
    };
    u32::from_str_radix(id, 16).ok()
}

fn checkpoint(
    label: &str,
    control: &ControlData,
    reader: &mut Reader,
) -> Result<Option<Checkpoint>> {
    let in_control = control.number("Latest checkpoint location");
    let in_label =
        label.lines().find_map(|it| parse_lsn(it.strip_prefix("CHECKPOINT LOCATION: ")?));
    Ok(match in_label.filter(|lsn| *lsn != in_control) {
        Some(lsn) => reader.record_at(lsn)?.and_then(|record| checkpoint_in_record(&record.data)),
        None => checkpoint_in_control(control),
    })
}

fn checkpoint_in_control(control: &ControlData) -> Option<Checkpoint> {
    let redo = control.known("Latest checkpoint's REDO location")?;
    let next_transaction = control.known("Latest checkpoint's NextXID")?.try_into().ok()?;
    Some(Checkpoint { redo, next_transaction })
}

fn checkpoint_in_record(data: &[u8]) -> Option<Checkpoint> {
    let number_at = |at: usize| Some(u64::from_ne_bytes(*data.get(at..)?.first_chunk()?));
    let next_transaction = (number_at(NEXT_TRANSACTION)? & 0xffff_ffff).try_into().ok()?;
    Some(Checkpoint { redo: number_at(REDO)?, next_transaction })
}
