//! The writer of state.db. One transaction stores the rows of the machines and the applied index.
//!
//! A commit is not durable. After a power loss the file is consistent but may be old, and the node
//! applies the log again from `Meta::applied`. `state/checkpointer.rs` makes the state durable.

pub(crate) mod checkpointer;
pub(crate) mod digest;
pub(crate) mod meta;
pub(crate) mod reader;
pub(crate) mod rows;
pub(crate) mod savepoint;
pub(crate) mod schema;
pub(crate) mod tables;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;

use rusqlite::{Connection, OptionalExtension, Row};

use crate::connection::{self, Pages};
use crate::disk::ballast::open_with_ballast;
use crate::fault::WithOperation;
use crate::limits::{
    FREE_PAGES_DIVISOR, FREE_PAGES_KEPT, KEY_BYTES_MAX, SAVEPOINTS_MAX, SHRINK_SEARCHED_PAGES,
    SHRINK_STEP_PAGES, STATE_PAGE_BYTES, VALUE_BYTES_MAX,
};
use crate::state::digest::{AllTotals, RowHasher, RowTotals, Totals};
use crate::state::meta::encode_row;
use crate::state::rows::value;
use crate::state::savepoint::{Level, Undo};
use crate::state::tables::{Page, ReadTables, Scan, Tables, walk};
use crate::{Disk, Fault, Meta, OpenError};

const GET: &str = concat!("SELECT ", value!(), " FROM kv WHERE machine=?1 AND k=?2");
/// Values up to this size are kept after they were read.
const LAST_READ_BYTES_MAX: usize = 64 << 10;
/// [`StateStore::take_written`] returns at most this many keys.
const WRITTEN_KEYS_MAX: usize = 2048;

/// The writer of state.db. It is `Send` but not `Sync`: the apply thread owns it.
#[derive(Debug)]
pub struct StateStore {
    connection: Connection,
    path: PathBuf,
    generation: u64,
    meta: Meta,
    totals: AllTotals,
    /// The transaction, followed by the open savepoints. Empty outside of a transaction.
    levels: Vec<Level>,
    hasher: RowHasher,
    row: Vec<u8>,
    condition: Cell<Condition>,
    last_read: RefCell<Option<LastRead>>,
    /// `None` if nobody has asked for the written keys, or if they are too many.
    written: Option<Written>,
    /// Whether [`StateStore::raise_version`] was called, and no rollback has followed.
    has_raised_version: bool,
}

/// The keys with this first byte that were written in a machine.
#[derive(Debug)]
struct Written {
    of: (u32, u8),
    keys: Vec<Vec<u8>>,
}

/// The last row that was read. Machines usually read a row before they write it, and the writer
/// needs the old value again.
#[derive(Debug)]
struct LastRead {
    machine: u32,
    key: Vec<u8>,
    /// `None` if there is no such row.
    value: Option<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Sound,
    /// The disk was full. The transaction must be rolled back.
    Failed,
    /// A fault occurred. The store refuses every call.
    Broken,
}

impl StateStore {
    /// Opens the state.db of a generation. Creates an empty one if it does not exist.
    ///
    /// # Errors
    /// After [`OpenError::Damaged`], rebuild the state from the log or from a snapshot of a peer.
    pub fn open(disk: &Disk, generation: u64) -> Result<StateStore, OpenError> {
        let path = disk.state_path(generation);
        let open = || schema::open_writer(disk, &path, generation);
        let (connection, meta, totals) = open_with_ballast(disk, open)?;
        Ok(StateStore {
            connection,
            path,
            generation,
            meta,
            totals,
            levels: Vec::new(),
            hasher: RowHasher::default(),
            row: Vec::new(),
            condition: Cell::new(Condition::Sound),
            last_read: RefCell::new(None),
            written: None,
            has_raised_version: false,
        })
    }

    /// The position of the state in the log, including the open transaction.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// The generation in the file's name.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Begins a transaction. It may cover any number of log entries.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When a transaction is open.
    pub fn begin(&mut self) -> Result<(), Fault> {
        assert!(self.levels.is_empty(), "a transaction is open");
        self.run("BEGIN IMMEDIATE", "begin a transaction")?;
        self.levels.push(Level::transaction());
        Ok(())
    }

    /// Whether a transaction is open.
    pub fn in_transaction(&self) -> bool {
        !self.levels.is_empty()
    }

    /// Makes releases up to 1.2.0 refuse the file, from the commit of the open transaction on.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// Outside a transaction, or when a savepoint is open.
    pub fn raise_version(&mut self) -> Result<(), Fault> {
        assert_eq!(self.levels.len(), 1, "a savepoint could undo this unnoticed");
        if !self.has_raised_version {
            self.usable()?;
            let outcome = schema::raise_version(&self.connection)
                .during("raise the state's format version", &self.path);
            self.check_outcome(outcome)?;
            self.has_raised_version = true;
        }
        Ok(())
    }

    /// Commits rows, meta and totals together, without an fsync.
    ///
    /// # Errors
    /// After [`Fault::Full`] the transaction must be rolled back. It may then be repeated.
    ///
    /// # Panics
    /// Outside a transaction, or when a savepoint is open.
    pub fn commit(&mut self) -> Result<(), Fault> {
        assert_eq!(self.levels.len(), 1, "commit closes the transaction and no savepoint");
        self.usable()?;
        encode_row(self.generation, &self.meta, &self.totals, &mut self.row);
        let outcome = schema::write_meta(&self.connection, &self.row)
            .during("write the state's meta row", &self.path);
        self.check_outcome(outcome)?;
        self.run("COMMIT", "commit a transaction")?;
        self.levels.clear();
        Ok(())
    }

    /// Copies the whole WAL into the database file with fsyncs, and restarts the WAL. Returns false
    /// if a reader still needs the WAL; call this again later.
    ///
    /// Without this, the WAL would grow without bound under constant load. SQLite restarts it by
    /// itself only if nothing was written since the last checkpoint.
    ///
    /// # Errors
    /// When the disk fails. After [`Fault::Full`] the store can still be used.
    ///
    /// # Panics
    /// When a transaction is open.
    pub fn restart_wal(&mut self) -> Result<bool, Fault> {
        assert!(self.levels.is_empty(), "a transaction is open");
        self.usable()?;
        let outcome = connection::restart_wal(&self.connection);
        match outcome.during("restart the state's WAL", &self.path) {
            Err(fault) if fault.is_full() => Err(fault),
            outcome => self.check_outcome(outcome),
        }
    }

    /// Returns unused space to the file system, in a short transaction without an fsync. Call this
    /// again while it returns true. A part of the space is kept for later writes. The file itself
    /// becomes shorter at the next checkpoint.
    ///
    /// # Errors
    /// When the disk fails. After [`Fault::Full`] the store can still be used.
    ///
    /// # Panics
    /// When a transaction is open.
    pub fn shrink(&mut self) -> Result<bool, Fault> {
        assert!(self.levels.is_empty(), "a transaction is open");
        self.usable()?;
        let before = self.pages()?;
        let kept = FREE_PAGES_KEPT + before.all / FREE_PAGES_DIVISOR;
        if before.free <= kept {
            return Ok(false);
        }
        let pages =
            SHRINK_STEP_PAGES * SHRINK_SEARCHED_PAGES / before.free.max(SHRINK_SEARCHED_PAGES);
        let outcome = connection::shrink(&self.connection, pages.max(1));
        match outcome.during("return unused space of the state", &self.path) {
            Err(fault) if fault.is_full() => return Err(fault),
            outcome => self.check_outcome(outcome)?,
        }
        Ok(self.pages()?.free < before.free)
    }

    /// Size of the pages that contain data, in bytes.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn used_bytes(&self) -> Result<u64, Fault> {
        let Pages { all, free } = self.pages()?;
        Ok(all.saturating_sub(free) * u64::from(STATE_PAGE_BYTES))
    }

    fn pages(&self) -> Result<Pages, Fault> {
        let pages = connection::pages(&self.connection);
        self.check_outcome(pages.during("count the pages of the state", &self.path))
    }

    /// Rolls back the transaction. Restores rows, meta and totals.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// Outside a transaction.
    pub fn rollback(&mut self) -> Result<(), Fault> {
        assert!(!self.levels.is_empty(), "no transaction is open");
        self.has_raised_version = false;
        if self.condition.get() == Condition::Failed {
            self.condition.set(Condition::Sound);
        }
        // When the disk is full, SQLite rolls back most transactions by itself.
        if !self.connection.is_autocommit() {
            self.run("ROLLBACK", "roll back a transaction")?;
        }
        self.usable()?;
        self.last_read.take();
        while let Some(level) = self.levels.pop() {
            level.restore(&mut self.totals, &mut self.meta);
        }
        Ok(())
    }

    /// Sets the position that `commit` stores.
    ///
    /// # Panics
    /// Outside a transaction, or if the applied index, the term or the time decreases.
    pub fn set_meta(&mut self, meta: Meta) {
        assert!(meta.applied >= self.meta.applied, "applied went back to {}", meta.applied);
        assert!(meta.term >= self.meta.term, "the applied term went back to {}", meta.term);
        assert!(meta.time_ms >= self.meta.time_ms, "time went back to {}", meta.time_ms);
        let top = self.levels.last_mut().expect("meta changes inside a transaction");
        top.keep_meta(&self.meta);
        self.meta = meta;
    }

    /// The value of a key, including changes of the open transaction.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn get(&self, machine: u32, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        ReadTables::get(self, machine, key)
    }

    /// Inserts or replaces a row.
    ///
    /// # Errors
    /// After [`Fault::Full`] the transaction must be rolled back.
    ///
    /// # Panics
    /// Outside a transaction, or if the key or the value exceeds the limits of the store. The host
    /// enforces smaller limits on machines.
    pub fn put(&mut self, machine: u32, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        assert!(key.len() <= KEY_BYTES_MAX, "key of {} bytes", key.len());
        assert!(value.len() <= VALUE_BYTES_MAX, "value of {} bytes", value.len());
        self.note_write(machine, key);
        let exists = self.is_last_read(machine, key) == Some(true);
        if !exists && !rows::is_large(key, value) && self.insert(machine, key, value)? {
            return Ok(());
        }
        let old = match self.old_row(machine, key, Some(value))? {
            OldRow::Same => return Ok(()),
            OldRow::Absent => None,
            OldRow::Differs(old) => Some(old),
        };
        let was_large = old.is_some_and(|old| old.is_large);
        let outcome = rows::put(&self.connection, machine, key, value, was_large);
        self.check_outcome(outcome.during("put a row", &self.path))?;
        let new = self.hasher.share(machine, key, value);
        let totals = self.change(machine);
        if let Some(old) = old {
            totals.remove(old.share);
        }
        totals.add(new);
        Ok(())
    }

    /// Deletes a row. Returns whether it existed.
    ///
    /// # Errors
    /// As [`StateStore::put`].
    ///
    /// # Panics
    /// Outside a transaction.
    pub fn delete(&mut self, machine: u32, key: &[u8]) -> Result<bool, Fault> {
        self.note_write(machine, key);
        let old = match self.old_row(machine, key, None)? {
            OldRow::Absent => return Ok(false),
            OldRow::Differs(old) => old,
            OldRow::Same => unreachable!("there is no new value to be the same as"),
        };
        let outcome = rows::delete(&self.connection, machine, key, old.is_large);
        let deleted = self.check_outcome(outcome.during("delete a row", &self.path))?;
        assert_eq!(deleted, 1, "the row was there a moment ago");
        self.change(machine).remove(old.share);
        Ok(true)
    }

    /// Deletes the rows in `[start, end)` and returns their number. An empty `end` means no upper
    /// bound.
    ///
    /// # Errors
    /// As [`StateStore::put`].
    ///
    /// # Panics
    /// Outside a transaction.
    pub fn delete_range(&mut self, machine: u32, start: &[u8], end: &[u8]) -> Result<u64, Fault> {
        self.usable()?;
        assert!(!self.levels.is_empty(), "rows change inside a transaction");
        self.written.take_if(|written| written.of.0 == machine);
        let operation = "delete a range of rows";
        let scan = Scan { bounded: !end.is_empty(), reverse: false, keys_only: false };
        let (mut gone, mut had_large) = (Totals::default(), false);
        let hasher = &mut self.hasher;
        let outcome = walk(&self.connection, scan, (machine, start, end), |row| {
            let (key, value) = (row.get_ref(0)?.as_blob()?, row.get_ref(1)?.as_blob()?);
            gone.add(hasher.share(machine, key, value));
            had_large |= rows::is_large(key, value);
            Ok(true)
        })
        .during(operation, &self.path);
        self.check_outcome(outcome)?;
        if gone.rows == 0 {
            return Ok(0);
        }
        self.open_sqlite_savepoint()?;
        self.last_read.take();
        let outcome = rows::delete_range(&self.connection, machine, (start, end), had_large);
        let deleted = self.check_outcome(outcome.during(operation, &self.path))?;
        assert_eq!(deleted as u64, gone.rows, "the range was read a moment ago");
        self.change(machine).remove_all(gone);
        Ok(deleted as u64)
    }

    /// The keys that begin with `first` and were written or deleted since the last call, without
    /// that byte. Writes that were rolled back count, too. `None` if any key may have changed.
    pub fn take_written(&mut self, machine: u32, first: u8) -> Option<Vec<Vec<u8>>> {
        let of = (machine, first);
        let written = self.written.replace(Written { of, keys: Vec::new() })?;
        (written.of == of).then_some(written.keys)
    }

    fn note_write(&mut self, machine: u32, key: &[u8]) {
        if let (Some(written), [first, rest @ ..]) = (&mut self.written, key)
            && written.of == (machine, *first)
        {
            written.keys.push(rest.to_vec());
            self.written.take_if(|written| written.keys.len() > WRITTEN_KEYS_MAX);
        }
    }

    /// Begins a nested savepoint. It costs nothing until the next write.
    ///
    /// # Errors
    /// When the store is broken.
    ///
    /// # Panics
    /// Outside a transaction, or if there are too many nested savepoints.
    pub fn savepoint(&mut self) -> Result<(), Fault> {
        assert!(!self.levels.is_empty(), "a savepoint is inside a transaction");
        assert!(self.levels.len() <= SAVEPOINTS_MAX, "{} savepoints", self.levels.len());
        self.usable()?;
        self.levels.push(Level::default());
        Ok(())
    }

    /// Releases the innermost savepoint and keeps its changes.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When no savepoint is open.
    pub fn release(&mut self) -> Result<(), Fault> {
        let [.., below, top] = &self.levels[..] else { panic!("no savepoint is open") };
        if top.has_sqlite_savepoint && below.has_sqlite_savepoint {
            self.run("RELEASE s", "end a savepoint")?;
        }
        let level = self.levels.pop().expect("the savepoint looked at");
        level.merge_into(self.levels.last_mut().expect("the transaction is below"));
        Ok(())
    }

    /// Rolls back the changes since the innermost savepoint, and removes the savepoint.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When no savepoint is open.
    pub fn rollback_to(&mut self) -> Result<(), Fault> {
        self.usable()?;
        self.last_read.take();
        let [_, .., top] = &mut self.levels[..] else { panic!("no savepoint is open") };
        let (opened, rows) = (top.has_sqlite_savepoint, top.take_rows());
        if opened {
            self.run("ROLLBACK TO s", "roll back a savepoint")?;
            self.run("RELEASE s", "end a savepoint")?;
        }
        for undo in rows {
            self.put_back(&undo)?;
        }
        let level = self.levels.pop().expect("the savepoint looked at");
        level.restore(&mut self.totals, &mut self.meta);
        Ok(())
    }

    /// The digest of all rows of a machine. It does not depend on the order of writes.
    pub fn digest(&self, machine: u32) -> u128 {
        self.totals_of(machine).digest
    }

    /// Total size of the keys and values of a machine, in bytes.
    pub fn size(&self, machine: u32) -> u64 {
        self.totals_of(machine).bytes
    }

    /// Recomputes the totals of all rows and compares them with the stored ones. This finds damage
    /// that SQLite's own checks miss, but it reads the whole file.
    ///
    /// # Errors
    /// [`Fault::Damaged`] names the machine with different totals.
    pub fn verify_digests(&self) -> Result<(), Fault> {
        self.usable()?;
        self.check_outcome(self.tables().verify(&self.totals))
    }

    fn tables(&self) -> Tables<'_> {
        Tables { connection: &self.connection, path: &self.path }
    }

    fn totals_of(&self, machine: u32) -> Totals {
        self.totals.get(&machine).copied().unwrap_or_default()
    }

    fn usable(&self) -> Result<(), Fault> {
        match self.condition.get() {
            Condition::Sound => Ok(()),
            Condition::Failed => Err(Fault::Full {
                operation: "continue a transaction that must be rolled back",
                path: self.path.clone(),
                source: "the disk was full before".into(),
            }),
            Condition::Broken => Err(Fault::Broken { path: self.path.clone() }),
        }
    }

    /// Every result of an operation passes through here. A full disk disables the transaction; any
    /// other fault disables the store.
    fn check_outcome<T>(&self, outcome: Result<T, Fault>) -> Result<T, Fault> {
        if let Err(fault) = &outcome {
            let full = fault.is_full() && self.condition.get() != Condition::Broken;
            self.condition.set(if full { Condition::Failed } else { Condition::Broken });
        }
        outcome
    }

    fn run(&self, sql: &str, operation: &'static str) -> Result<(), Fault> {
        self.usable()?;
        let outcome = self
            .connection
            .prepare_cached(sql)
            .and_then(|mut statement| statement.execute([]))
            .during(operation, &self.path);
        self.check_outcome(outcome).map(|_| ())
    }

    /// Whether this row exists, if it is the last row that was read. Otherwise `None`.
    fn is_last_read(&self, machine: u32, key: &[u8]) -> Option<bool> {
        let last = self.last_read.borrow();
        let last = last.as_ref().filter(|last| last.machine == machine && last.key == key);
        last.map(|last| last.value.is_some())
    }

    /// Inserts a short row with one statement. Returns false if a row with this key exists.
    fn insert(&mut self, machine: u32, key: &[u8], value: &[u8]) -> Result<bool, Fault> {
        self.begin_change()?;
        let outcome = rows::insert_short(&self.connection, machine, key, value);
        if !self.check_outcome(outcome.during("insert a row", &self.path))? {
            return Ok(false);
        }
        if self.is_last_read(machine, key).is_some() {
            self.last_read.take();
        }
        self.levels.last_mut().expect("a change has begun").keep_row(machine, key, None);
        let new = self.hasher.share(machine, key, value);
        self.change(machine).add(new);
        Ok(true)
    }

    /// Reads the current row before a change, and records it in the innermost level. Returns
    /// `OldRow::Same` if it equals `new`, because the write is then unnecessary.
    fn old_row(&mut self, machine: u32, key: &[u8], new: Option<&[u8]>) -> Result<OldRow, Fault> {
        self.begin_change()?;
        let is_last_read = self.is_last_read(machine, key).is_some();
        let top = self.levels.last_mut().expect("a change has begun");
        let hasher = &mut self.hasher;
        let compare = |old: &[u8]| {
            if new == Some(old) {
                return OldRow::Same;
            }
            top.keep_row(machine, key, Some(old));
            let share = hasher.share(machine, key, old);
            OldRow::Differs(Replaced { share, is_large: rows::is_large(key, old) })
        };
        let found = if is_last_read {
            let last = self.last_read.take().expect("looked at a moment ago");
            Ok(last.value.as_deref().map(compare))
        } else {
            let statement = self.connection.prepare_cached(GET);
            statement.and_then(|mut statement| {
                let row =
                    |row: &Row<'_>| row.get_ref(0)?.as_blob().map(compare).map_err(Into::into);
                statement.query_row((machine, key), row).optional()
            })
        };
        let found = self.check_outcome(found.during("read a row before it changes", &self.path))?;
        if found.is_none() && new.is_some() {
            self.levels.last_mut().expect("a change has begun").keep_row(machine, key, None);
        }
        Ok(found.unwrap_or(OldRow::Absent))
    }

    /// Checks that rows may change, and that the innermost level can record the change.
    fn begin_change(&mut self) -> Result<(), Fault> {
        self.usable()?;
        if self.levels.last().expect("rows change inside a transaction").is_full() {
            self.open_sqlite_savepoint()?;
        }
        Ok(())
    }

    /// Opens a savepoint of SQLite for the innermost level, unless it has one. SQLite then records
    /// all further changes.
    fn open_sqlite_savepoint(&mut self) -> Result<(), Fault> {
        if !self.levels.last().expect("rows change inside a transaction").has_sqlite_savepoint {
            self.run("SAVEPOINT s", "begin a savepoint")?;
            self.levels.last_mut().expect("it was there").has_sqlite_savepoint = true;
        }
        Ok(())
    }

    /// Restores the old value of a row.
    fn put_back(&self, undo: &Undo) -> Result<(), Fault> {
        let (machine, key) = (undo.machine, &*undo.key);
        // The new value may be large.
        let outcome = match &undo.before {
            Some(value) => rows::put(&self.connection, machine, key, value, true),
            None => rows::delete(&self.connection, machine, key, true).map(|_| ()),
        };
        self.check_outcome(outcome.during("restore a row", &self.path))
    }

    /// Returns the totals of a machine for a change. Records the old totals first.
    fn change(&mut self, machine: u32) -> &mut Totals {
        let before = self.totals.get(&machine).copied();
        let top = self.levels.last_mut().expect("rows change inside a transaction");
        top.keep_totals(machine, before);
        self.totals.entry(machine).or_default()
    }
}

enum OldRow {
    Absent,
    Same,
    Differs(Replaced),
}

/// A row that will be replaced or deleted.
#[derive(Clone, Copy)]
struct Replaced {
    share: RowTotals,
    is_large: bool,
}

impl ReadTables for StateStore {
    fn get(&self, machine: u32, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        self.usable()?;
        let value = self.check_outcome(self.tables().get(machine, key))?;
        if !self.levels.is_empty() && value.as_ref().map_or(0, Vec::len) <= LAST_READ_BYTES_MAX {
            let read = LastRead { machine, key: key.to_vec(), value: value.clone() };
            *self.last_read.borrow_mut() = Some(read);
        }
        Ok(value)
    }

    fn size_of(&self, machine: u32, key: &[u8]) -> Result<Option<u32>, Fault> {
        self.usable()?;
        self.check_outcome(self.tables().size_of(machine, key))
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
        self.usable()?;
        let tables = self.tables();
        self.check_outcome(tables.scan(machine, start, end, limit, max_bytes, reverse, keys_only))
    }

    fn count(&self, machine: u32, start: &[u8], end: &[u8], limit: u32) -> Result<u32, Fault> {
        self.usable()?;
        self.check_outcome(self.tables().count(machine, start, end, limit))
    }
}
