//! Reads state.db while the writer continues. Each reader has its own connection and a consistent
//! snapshot.

use std::path::PathBuf;

use rusqlite::Connection;

use crate::connection::{self, Purpose};
use crate::fault::WithOperation;
use crate::state::digest::AllTotals;
use crate::state::schema::{self, check_stamp, refuse};
use crate::state::tables::{Page, ReadTables, Tables};
use crate::{Disk, Fault, Meta, OpenError};

/// A read-only connection. It is `Send` but not `Sync`. The WAL cannot restart during a read
/// transaction, so the caller must limit how long one lasts.
#[derive(Debug)]
pub struct StateReader {
    connection: Connection,
    path: PathBuf,
    generation: u64,
    pinned: bool,
}

impl StateReader {
    /// Opens the state.db of a generation. A [`crate::StateStore`] must have opened it before.
    ///
    /// # Errors
    /// As [`crate::StateStore::open`], and [`OpenError::Missing`] if the file does not exist.
    pub fn open(disk: &Disk, generation: u64) -> Result<StateReader, OpenError> {
        let path = disk.state_path(generation);
        let connection = open_existing(disk, &path, Purpose::StateReader)?;
        Ok(StateReader { connection, path, generation, pinned: false })
    }

    /// Begins a read transaction on the committed state and returns its position. All reads until
    /// `end` see this state.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When a read transaction is open already.
    pub fn begin(&mut self) -> Result<Meta, Fault> {
        self.begin_with_totals().map(|(meta, _)| meta)
    }

    /// Like [`StateReader::begin`], and also returns the totals of each keyspace.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When a read transaction is open already.
    pub fn begin_with_totals(&mut self) -> Result<(Meta, AllTotals), Fault> {
        assert!(!self.pinned, "the reader is pinned already");
        self.run("BEGIN")?;
        self.pinned = true;
        schema::read_meta(&self.connection, &self.path, self.generation)
    }

    /// Ends the read transaction. Does nothing if none is open.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn end(&mut self) -> Result<(), Fault> {
        if self.pinned {
            self.pinned = false;
            self.run("COMMIT")?;
        }
        Ok(())
    }

    /// Checks the structure of the file and recomputes the totals of all rows. Run this in the
    /// background after an unclean shutdown.
    ///
    /// # Errors
    /// [`Fault::Damaged`] describes the difference. Discard the generation then.
    ///
    /// # Panics
    /// When a read transaction is open.
    pub fn verify(&mut self) -> Result<(), Fault> {
        let operation = "check the state";
        let (_, totals) = self.begin_with_totals()?;
        let damage = connection::quick_check(&self.connection).during(operation, &self.path)?;
        if let Some(what) = damage {
            return Err(Fault::damaged(operation, &self.path, what));
        }
        self.tables().verify(&totals)?;
        self.end()
    }

    pub(crate) fn tables(&self) -> Tables<'_> {
        Tables { connection: &self.connection, path: &self.path }
    }

    fn run(&self, sql: &str) -> Result<(), Fault> {
        self.connection
            .prepare_cached(sql)
            .and_then(|mut statement| statement.execute([]))
            .map(|_| ())
            .during("begin or end a read transaction", &self.path)
    }
}

/// Opens an additional connection to an existing state.db.
pub(crate) fn open_existing(
    disk: &Disk,
    path: &std::path::Path,
    purpose: Purpose,
) -> Result<Connection, OpenError> {
    let operation = "open the state";
    if !disk.file_exists(path)? {
        return Err(OpenError::Missing { path: path.to_owned() });
    }
    let connection =
        connection::open(disk, path, purpose, false).during(operation, path).map_err(refuse)?;
    let stamp = connection::stamp(&connection).during(operation, path).map_err(refuse)?;
    check_stamp(path, stamp)?;
    Ok(connection)
}

/// Reading outside of `begin` and `end` panics, because two reads could then see different states.
impl ReadTables for StateReader {
    fn get(&self, machine: u32, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        assert!(self.pinned, "a reader reads what it pinned");
        self.tables().get(machine, key)
    }

    fn size_of(&self, machine: u32, key: &[u8]) -> Result<Option<u32>, Fault> {
        assert!(self.pinned, "a reader reads what it pinned");
        self.tables().size_of(machine, key)
    }

    fn scan(
        &self,
        machine: u32,
        start: &[u8],
        end: &[u8],
        limit: u32,
        max_bytes: u32,
        reverse: bool,
        keys_only: bool,
    ) -> Result<Page, Fault> {
        assert!(self.pinned, "a reader reads what it pinned");
        self.tables().scan(machine, start, end, limit, max_bytes, reverse, keys_only)
    }

    fn count(&self, machine: u32, start: &[u8], end: &[u8], limit: u32) -> Result<u32, Fault> {
        assert!(self.pinned, "a reader reads what it pinned");
        self.tables().count(machine, start, end, limit)
    }
}
