//! Removes the files in `pg_twophase` that are newer than the checkpoint at which recovery begins.
//! The replay finds their transactions in the WAL. Such files come from a rewind, a base backup, or
//! a checkpoint that a crash has interrupted.
//!
//! PostgreSQL reads them before the replay. No version starts if one is incomplete. Versions 17 and
//! 18 ignore a file whose transaction began after the checkpoint, fail to remove it, and then skip
//! the record because the file exists. The transaction is lost without an error.

use std::path::Path;

use pgraft_formats::two_phase::{TwoPhaseFiles, recovery_checkpoint};

use super::programs::ControlData;
use super::timelines::TimelineFiles;
use crate::error::Result;
use crate::files;
use crate::postgres::process_tree::require_stopped;

/// The first version that can lose a transaction.
pub(crate) const FIRST_FAULTY_MAJOR: u32 = 17;

/// PostgreSQL must not run. Returns false if there are files, and `pg_wal` lacks the checkpoint.
pub(crate) fn remove_files_after_checkpoint(pgdata: &Path, control: &ControlData) -> Result<bool> {
    require_stopped(pgdata)?;
    let Some(names) = files_after_checkpoint(pgdata, control)? else {
        return Ok(false);
    };
    for name in names {
        tracing::info!("removing pg_twophase/{name}; the replay prepares this transaction again");
        files::remove(&pgdata.join("pg_twophase").join(name))?;
    }
    Ok(true)
}

fn files_after_checkpoint(pgdata: &Path, control: &ControlData) -> Result<Option<Vec<String>>> {
    let prepared = TwoPhaseFiles::from_names(files::names(&pgdata.join("pg_twophase"))?);
    if prepared.is_empty() {
        return Ok(Some(Vec::new()));
    }
    let timelines = TimelineFiles::of(pgdata);
    let mut reader = timelines.reader(timelines.newest()?, control.wal_sizes())?;
    let label = files::text(&pgdata.join("backup_label"))?;
    let checkpoint = recovery_checkpoint(&label, control, &mut reader)?;
    checkpoint.map(|checkpoint| prepared.prepared_after(checkpoint, &mut reader)).transpose()
}
