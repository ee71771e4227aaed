//! Opens SQLite connections with the settings for each file, and runs checkpoints.

use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, Result};

use crate::Disk;
use crate::disk::long_path;
use crate::limits::{
    LOG_CACHE_KIB, LOG_PAGE_BYTES, READER_CACHE_KIB, STATE_CACHE_KIB, STATE_PAGE_BYTES,
    STATE_WAL_RESTART_BYTES, WAL_KEEP_BYTES, WAL_RESTART_BUSY_FACTOR_MAX, WAL_RESTART_BUSY_MS,
    WRITER_BUSY_MS,
};

/// Prepared statements cached per connection. No connection uses more.
const STATEMENTS_MAX: usize = 64;
/// Size of the header of a WAL frame in SQLite's file format.
const FRAME_HEADER_BYTES: u64 = 24;

/// The purpose of a connection. It determines the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The only connection to raft.db.
    Log,
    /// The writer of state.db.
    StateWriter,
    /// Reads state.db.
    StateReader,
    /// Checkpoints state.db.
    StateCheckpoint,
    /// Writes a new state.db from a received snapshot. Nothing else uses the file yet.
    SnapshotBuild,
}

/// Opens a connection to `path` and applies the settings. Does not read any table.
pub(crate) fn open(disk: &Disk, path: &Path, purpose: Purpose, create: bool) -> Result<Connection> {
    let mut flags = OpenFlags::SQLITE_OPEN_NO_MUTEX;
    flags |= match purpose {
        Purpose::StateReader => OpenFlags::SQLITE_OPEN_READ_ONLY,
        _ => OpenFlags::SQLITE_OPEN_READ_WRITE,
    };
    if create {
        flags |= OpenFlags::SQLITE_OPEN_CREATE;
    }
    let vfs = long_path::vfs_for(disk).unwrap_or_else(|| disk.vfs_name());
    let connection = Connection::open_with_flags_and_vfs(path, flags, vfs.as_c_str())?;
    // SQLite must not run a checkpoint when a connection closes: after a fault, the connection must
    // not touch the disk again. The next open copies the rest of the WAL into the database file.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    // Without this setting, SQLite compiles a statement again when a parameter changes, to look for
    // a better plan. The plans never change here, and this took most of the time of a scan.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    connection.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
    connection.execute_batch(&settings(purpose))?;
    if let (Purpose::StateWriter, None, Some(dir)) = (purpose, &disk.vfs, disk.dir.to_str()) {
        // If this fails, SQLite uses a folder of the system, whose file system may be small.
        let _unset = connection.pragma_update(None, "temp_store_directory", dir);
    }
    let busy_ms = if purpose == Purpose::StateWriter { WRITER_BUSY_MS } else { 0 };
    connection.busy_timeout(Duration::from_millis(busy_ms))?;
    Ok(connection)
}

/// Settings that do not change an existing file.
fn settings(purpose: Purpose) -> String {
    // A savepoint of SQLite keeps the old content of all changed pages. This can be as much as the
    // data of a machine, so the writer of state.db moves this content to a temporary file when it
    // exceeds 64 KiB.
    let temp_store = if purpose == Purpose::StateWriter { "FILE" } else { "MEMORY" };
    let (page_bytes, cache_kib, synchronous, locking) = match purpose {
        Purpose::Log => (LOG_PAGE_BYTES, LOG_CACHE_KIB, "FULL", "EXCLUSIVE"),
        Purpose::StateWriter => (STATE_PAGE_BYTES, STATE_CACHE_KIB, "NORMAL", "NORMAL"),
        Purpose::StateReader | Purpose::StateCheckpoint => {
            (STATE_PAGE_BYTES, READER_CACHE_KIB, "NORMAL", "NORMAL")
        }
        Purpose::SnapshotBuild => (STATE_PAGE_BYTES, STATE_CACHE_KIB, "OFF", "EXCLUSIVE"),
    };
    format!(
        "PRAGMA page_size={page_bytes}; PRAGMA locking_mode={locking};
         PRAGMA synchronous={synchronous}; PRAGMA cache_size=-{cache_kib};
         PRAGMA wal_autocheckpoint=0; PRAGMA journal_size_limit={WAL_KEEP_BYTES};
         PRAGMA mmap_size=0; PRAGMA temp_store={temp_store}; PRAGMA cell_size_check=ON;
         PRAGMA trusted_schema=OFF;"
    )
}

/// Switches the file to WAL mode.
///
/// For this, SQLite writes the first page with a rollback journal. If `synchronous` is below FULL,
/// it syncs the journal and its record count together. A power loss can then tear the journal, and
/// SQLite would restore wrong pages from it.
pub(crate) fn use_wal(connection: &Connection) -> Result<()> {
    let before: i64 = connection.query_row("PRAGMA synchronous", [], |row| row.get(0))?;
    connection.execute_batch("PRAGMA synchronous=FULL")?;
    let mut statement = connection.prepare("PRAGMA journal_mode=WAL")?;
    let mut rows = statement.query([])?;
    let mode: String = rows.next()?.expect("the mode is the answer").get(0)?;
    // SQLite commits the switch when the statement ends. Without this second call, a disk error
    // during that commit would go unnoticed.
    assert!(rows.next()?.is_none(), "one mode is one row");
    assert_eq!(mode, "wal", "every VFS in use offers WAL");
    connection.pragma_update(None, "synchronous", before)
}

/// Lets a new database return unused pages to the file system: see [`shrink`]. Call this before the
/// first table is created. SQLite ignores it later.
pub(crate) fn make_shrinkable(connection: &Connection) -> Result<()> {
    let before: i64 = connection.query_row("PRAGMA synchronous", [], |row| row.get(0))?;
    // This writes the first page, which requires `synchronous=FULL`: see `use_wal`.
    connection.execute_batch("PRAGMA synchronous=FULL; PRAGMA auto_vacuum=INCREMENTAL")?;
    connection.pragma_update(None, "synchronous", before)
}

/// The number of pages of a database, and how many of them are unused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pages {
    pub(crate) all: u64,
    pub(crate) free: u64,
}

/// Counts the pages. SQLite reads this from the first page.
pub(crate) fn pages(connection: &Connection) -> Result<Pages> {
    let count = |sql| -> Result<u64> {
        let count: i64 = connection.prepare_cached(sql)?.query_row([], |row| row.get(0))?;
        Ok(u64::try_from(count).unwrap_or(0))
    };
    Ok(Pages { all: count("PRAGMA page_count")?, free: count("PRAGMA freelist_count")? })
}

/// Moves up to `pages` pages from the end of the file into unused ones, in one transaction. The
/// next complete checkpoint shortens the file.
pub(crate) fn shrink(connection: &Connection, pages: u64) -> Result<()> {
    let mut statement = connection.prepare(&format!("PRAGMA incremental_vacuum({pages})"))?;
    let mut rows = statement.query([])?;
    // Each row stands for one page.
    while rows.next()?.is_some() {}
    Ok(())
}

/// Identifies the type and the format version of a database file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// `PRAGMA application_id`.
    pub(crate) application: i32,
    /// `PRAGMA user_version`: the format version. It is 0 if the creation of the file did not
    /// finish.
    pub(crate) version: u32,
}

/// Reads the stamp. This is the first read of the file, so on raft.db it also takes the exclusive
/// lock.
pub(crate) fn stamp(connection: &Connection) -> Result<Stamp> {
    let application = connection.query_row("PRAGMA application_id", [], |row| row.get(0))?;
    let version = connection.query_row("PRAGMA user_version", [], |row| row.get(0))?;
    Ok(Stamp { application, version })
}

/// Runs SQLite's `quick_check`. Returns `None` if the file is intact, otherwise the first problem.
pub(crate) fn quick_check(connection: &Connection) -> Result<Option<String>> {
    let verdict: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    Ok((verdict != "ok").then_some(verdict))
}

/// The mode of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checkpoint {
    /// Only reports the state of the WAL.
    Look,
    /// Copies all frames that no reader or writer blocks.
    Passive,
    /// Copies all frames and truncates the WAL file. Busy if a reader or writer blocks it.
    Truncate,
}

/// The result of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wal {
    /// A lock prevented the checkpoint. The other fields are then meaningless.
    pub(crate) busy: bool,
    /// Number of frames in the WAL.
    pub(crate) frames: u64,
    /// Number of these frames that are already in the database file.
    pub(crate) moved: u64,
}

/// Runs a checkpoint, or only reads the state of the WAL.
pub(crate) fn checkpoint(connection: &Connection, mode: Checkpoint) -> Result<Wal> {
    let sql = match mode {
        Checkpoint::Look => "PRAGMA wal_checkpoint(NOOP)",
        Checkpoint::Passive => "PRAGMA wal_checkpoint(PASSIVE)",
        Checkpoint::Truncate => "PRAGMA wal_checkpoint(TRUNCATE)",
    };
    connection.prepare_cached(sql)?.query_row([], |row| {
        let frames: i64 = row.get(1)?;
        let moved: i64 = row.get(2)?;
        // SQLite returns -1 if there is no WAL yet.
        Ok(Wal {
            busy: row.get(0)?,
            frames: u64::try_from(frames).unwrap_or(0),
            moved: u64::try_from(moved).unwrap_or(0),
        })
    })
}

/// Size of the WAL of state.db, in units of [`STATE_WAL_RESTART_BYTES`].
pub(crate) fn state_wal_units(wal: Wal) -> u64 {
    wal.frames * (u64::from(STATE_PAGE_BYTES) + FRAME_HEADER_BYTES) / STATE_WAL_RESTART_BYTES
}

/// Empties the WAL of state.db through the writer's connection. Returns false if a reader still
/// blocks it. The larger the WAL is, the longer this waits for readers.
pub(crate) fn restart_wal(writer: &Connection) -> Result<bool> {
    let units = state_wal_units(checkpoint(writer, Checkpoint::Look)?);
    let busy_ms = WAL_RESTART_BUSY_MS * units.clamp(1, WAL_RESTART_BUSY_FACTOR_MAX);
    writer.busy_timeout(Duration::from_millis(busy_ms))?;
    let outcome = checkpoint(writer, Checkpoint::Truncate);
    writer.busy_timeout(Duration::from_millis(WRITER_BUSY_MS))?;
    match outcome {
        Ok(wal) => Ok(!wal.busy),
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Bytes in the WAL that are not yet in the database file.
pub(crate) fn wal_bytes(connection: &Connection, page_bytes: u32) -> Result<u64> {
    let wal = checkpoint(connection, Checkpoint::Look)?;
    Ok(wal.frames.saturating_sub(wal.moved) * (u64::from(page_bytes) + FRAME_HEADER_BYTES))
}
