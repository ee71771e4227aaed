//! Makes state.db durable in the background and reports the durable index.
//!
//! The log may be truncated only up to that index. The driver decides when the checkpointer runs.

use std::path::PathBuf;

use pgraft_replica::Index;
use rusqlite::Connection;

use crate::connection::{self, Checkpoint, Purpose};
use crate::fault::WithOperation;
use crate::limits::STATE_PAGE_BYTES;
use crate::state::reader::open_existing;
use crate::state::schema;
use crate::{Disk, Fault, OpenError};

/// Runs checkpoints of state.db through its own connection. It is `Send` but not `Sync`.
#[derive(Debug)]
pub struct Checkpointer {
    connection: Connection,
    path: PathBuf,
    generation: u64,
    durable: Index,
    /// Set after a failed checkpoint. The next fsync could succeed although data was lost, so the
    /// checkpointer does not try again.
    broken: bool,
    is_wal_large: bool,
    /// Size of the WAL at the last checkpoint: see [`connection::state_wal_units`].
    wal_units: u64,
}

impl Checkpointer {
    /// Opens the state.db of a generation. A [`crate::StateStore`] must have opened it before.
    ///
    /// # Errors
    /// As [`crate::StateReader::open`].
    pub fn open(disk: &Disk, generation: u64) -> Result<Checkpointer, OpenError> {
        let path = disk.state_path(generation);
        let connection = open_existing(disk, &path, Purpose::StateCheckpoint)?;
        let durable = Index::ZERO;
        let (broken, is_wal_large, wal_units) = (false, false, 0);
        Ok(Checkpointer { connection, path, generation, durable, broken, is_wal_large, wal_units })
    }

    /// Bytes in the WAL that are not in the database file yet.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn wal_bytes(&self) -> Result<u64, Fault> {
        connection::wal_bytes(&self.connection, STATE_PAGE_BYTES)
            .during("measure the state's WAL", &self.path)
    }

    /// Whether the last checkpoint found the WAL so large that the writer should restart it. Only
    /// the writer can do this, between two transactions: see [`crate::StateStore::restart_wal`].
    pub fn is_wal_large(&self) -> bool {
        self.is_wal_large
    }

    /// Copies the WAL into the database file with fsyncs. Returns the index up to which the state
    /// is durable. The index does not change if readers blocked all copying; call this again later.
    ///
    /// # Errors
    /// After [`Fault::Full`] this may be called again. After any other fault every call fails.
    pub fn run(&mut self) -> Result<Index, Fault> {
        if self.broken {
            return Err(Fault::Broken { path: self.path.clone() });
        }
        let outcome = self.move_wal();
        self.broken = outcome.as_ref().is_err_and(|fault| !fault.is_full());
        outcome
    }

    fn move_wal(&mut self) -> Result<Index, Fault> {
        let operation = "checkpoint the state";
        // Read the index before the checkpoint: commits that are made during the checkpoint may not
        // become durable.
        let (meta, _) = schema::read_meta(&self.connection, &self.path, self.generation)?;
        let before = connection::checkpoint(&self.connection, Checkpoint::Look)
            .during(operation, &self.path)?;
        let wal = connection::checkpoint(&self.connection, Checkpoint::Passive)
            .during(operation, &self.path)?;
        let is_complete = wal.moved >= wal.frames;
        self.is_wal_large = false;
        // SQLite syncs the whole WAL before it copies frames. So everything that was committed
        // before is durable, even if queries kept the newest frames from being copied.
        if !wal.busy && (is_complete || wal.moved > before.moved) {
            assert!(meta.applied >= self.durable, "applied went back to {}", meta.applied);
            self.durable = meta.applied;
            let units = connection::state_wal_units(wal);
            // While there are old queries, a restart delays the writer and can fail. So it is tried
            // only once for each `STATE_WAL_RESTART_BYTES` by which the WAL grows.
            self.is_wal_large = units > if is_complete { 0 } else { self.wal_units };
            self.wal_units = units;
        }
        Ok(self.durable)
    }
}
