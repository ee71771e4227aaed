//! The schema of state.db: creates the tables, and checks the file when it is opened.

use std::path::Path;

use rusqlite::{Connection, ErrorCode, OptionalExtension};

use crate::connection::{self, Checkpoint, Purpose, Stamp};
use crate::disk::rewrite::rewrite_wal;
use crate::fault::WithOperation;
use crate::state::digest::AllTotals;
use crate::state::meta::{decode_row, encode_row};
use crate::{Disk, Fault, Meta, OpenError};

/// "pgst" in ASCII; the application id in the database header.
pub(crate) const APPLICATION_ID: i32 = 0x7067_7374;
/// The format version of a new file.
pub(crate) const FORMAT_VERSION: u32 = 2;
/// The highest format version that this program reads. It has the same tables, and only keeps
/// earlier releases away from rows that they would misread.
const FORMAT_VERSION_MAX: u32 = 3;
/// The oldest format version that this program reads.
pub(crate) const FORMAT_VERSION_MIN: u32 = 1;

const TABLES: &str = "
CREATE TABLE kv(machine INTEGER NOT NULL, k BLOB NOT NULL, v BLOB NOT NULL, large INTEGER,
    PRIMARY KEY(machine, k)) STRICT, WITHOUT ROWID;
CREATE TABLE large(id INTEGER PRIMARY KEY, v BLOB NOT NULL) STRICT;
CREATE TABLE meta(k INTEGER PRIMARY KEY, v BLOB NOT NULL) STRICT;";
/// Version 1 has all values in the table `kv`. They stay there until they change.
const UPGRADE: &str = "BEGIN IMMEDIATE;
ALTER TABLE kv ADD COLUMN large INTEGER;
CREATE TABLE large(id INTEGER PRIMARY KEY, v BLOB NOT NULL) STRICT;
PRAGMA user_version=2;
COMMIT";
const WRITE_META: &str =
    "INSERT INTO meta(k,v) VALUES(1,?1) ON CONFLICT(k) DO UPDATE SET v=excluded.v";
const READ_META: &str = "SELECT v FROM meta WHERE k=1";

/// Creates the tables inside the caller's transaction.
pub(crate) fn create_tables(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(TABLES)
}

/// Marks the file as complete, inside the caller's transaction.
pub(crate) fn complete(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "PRAGMA application_id={APPLICATION_ID}; PRAGMA user_version={FORMAT_VERSION}"
    ))
}

/// Gives the file the highest version, inside the caller's transaction.
pub(crate) fn raise_version(connection: &Connection) -> rusqlite::Result<()> {
    if connection::stamp(connection)?.version == FORMAT_VERSION_MAX {
        return Ok(());
    }
    connection.execute_batch(&format!("PRAGMA user_version={FORMAT_VERSION_MAX}"))
}

pub(crate) fn write_meta(connection: &Connection, row: &[u8]) -> rusqlite::Result<()> {
    connection.prepare_cached(WRITE_META)?.execute([row])?;
    Ok(())
}

/// Reads the meta row. As the first read of a transaction, it determines which snapshot the
/// transaction sees.
pub(crate) fn read_meta(
    connection: &Connection,
    path: &Path,
    generation: u64,
) -> Result<(Meta, AllTotals), Fault> {
    let operation = "read the state's meta row";
    let read = || {
        let mut statement = connection.prepare_cached(READ_META)?;
        statement.query_row([], |row| row.get::<_, Vec<u8>>(0)).optional()
    };
    let row = read().during(operation, path)?;
    let row = row.ok_or_else(|| Fault::damaged(operation, path, "the meta row is missing"))?;
    decode_row(generation, &row).during(operation, path)
}

/// Converts a fault during opening. Damage becomes [`OpenError::Damaged`], because a snapshot from
/// a peer can repair it.
pub(crate) fn refuse(fault: Fault) -> OpenError {
    match fault {
        Fault::Damaged { path, what, .. } => OpenError::Damaged { path, what },
        other => OpenError::Fault(other),
    }
}

/// Opens the connection of the writer. Creates the tables if the file is missing or its creation
/// did not finish.
pub(crate) fn open_writer(
    disk: &Disk,
    path: &Path,
    generation: u64,
) -> Result<(Connection, Meta, AllTotals), OpenError> {
    let operation = "open the state";
    let fresh = !disk.file_exists(path)?;
    let connection = connection::open(disk, path, Purpose::StateWriter, true)
        .during(operation, path)
        .map_err(refuse)?;
    let stamp = connection::stamp(&connection).during(operation, path).map_err(refuse)?;
    if stamp == (Stamp { application: 0, version: 0 }) {
        create(&connection, path, generation).map_err(refuse)?;
    } else {
        check_stamp(path, stamp)?;
    }
    if fresh {
        disk.sync_directory()?;
    }
    prepare(disk, &connection, path).map_err(refuse)?;
    if stamp.version == 1 {
        connection.execute_batch(UPGRADE).during("upgrade the state", path).map_err(refuse)?;
    }
    let (meta, totals) = read_meta(&connection, path, generation).map_err(refuse)?;
    Ok((connection, meta, totals))
}

fn create(connection: &Connection, path: &Path, generation: u64) -> Result<(), Fault> {
    let mut row = Vec::new();
    encode_row(generation, &Meta::default(), &AllTotals::new(), &mut row);
    connection::make_shrinkable(connection)
        .and_then(|()| connection::use_wal(connection))
        .and_then(|()| connection.execute_batch("BEGIN IMMEDIATE"))
        .and_then(|()| create_tables(connection))
        .and_then(|()| write_meta(connection, &row))
        .and_then(|()| complete(connection))
        .and_then(|()| connection.execute_batch("COMMIT"))
        .during("create the state", path)
}

pub(crate) fn check_stamp(path: &Path, stamp: Stamp) -> Result<(), OpenError> {
    let path = path.to_owned();
    if stamp.application != APPLICATION_ID {
        let what = format!("application id {:#x} is not that of a state", stamp.application);
        return Err(OpenError::Damaged { path, what });
    }
    let found = stamp.version;
    if found > FORMAT_VERSION_MAX {
        return Err(OpenError::Newer { path, found, known: FORMAT_VERSION_MAX });
    }
    if found < FORMAT_VERSION_MIN {
        return Err(OpenError::Older { path, found, oldest: FORMAT_VERSION_MIN });
    }
    Ok(())
}

fn prepare(disk: &Disk, connection: &Connection, path: &Path) -> Result<(), Fault> {
    let operation = "recover the state";
    // Same reason as in `log/schema.rs`: otherwise the checkpointer could report pages as durable
    // that an earlier failed fsync has lost. The lock of raft.db excludes other processes.
    rewrite_wal(disk, path)?;
    connection::use_wal(connection).during(operation, path)?;
    match connection::checkpoint(connection, Checkpoint::Truncate) {
        Ok(_) => Ok(()),
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => Ok(()),
        Err(error) => Err(Fault::sqlite(operation, path, error)),
    }
}
