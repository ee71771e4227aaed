//! Reads the rows of state.db. Each machine has its own ordered keyspace. The writer and the
//! readers use the same code.
//!
//! Rows are plain bytes here. The host interprets keys and enforces the limits of a machine.

use std::path::Path;

use rusqlite::{Connection, OptionalExtension, Row, Rows, ToSql};

use crate::Fault;
use crate::fault::WithOperation;
use crate::state::digest::{AllTotals, RowHasher};
use crate::state::rows::value;

/// One page of a scan. Each row is stored as: key length u32 LE, value length u32 LE, key, value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The encoded rows. In a scan for keys only, the value length is 0 and no value follows.
    pub rows: Vec<u8>,
    /// Number of rows.
    pub count: u32,
    /// Whether the range has more rows after this page.
    pub more: bool,
}

impl Page {
    /// Adds a row. If the page is full, sets `more` and returns false instead.
    ///
    /// # Panics
    /// When key or value is longer than 4 GiB.
    pub fn add(&mut self, key: &[u8], value: &[u8], limit: u32, max_bytes: u32) -> bool {
        let bytes = self.rows.len() + 8 + key.len() + value.len();
        if self.count == limit || (self.count > 0 && bytes > max_bytes as usize) {
            self.more = true;
            return false;
        }
        self.rows.extend_from_slice(&length(key).to_le_bytes());
        self.rows.extend_from_slice(&length(value).to_le_bytes());
        self.rows.extend_from_slice(key);
        self.rows.extend_from_slice(value);
        self.count += 1;
        true
    }
}

/// Reads the keyspaces of machines. The writer sees its own open transaction; a reader sees its
/// snapshot.
///
/// Every range is `[start, end)` in byte order. An empty `end` means no upper bound. A method fails
/// only if the disk of this computer fails.
pub trait ReadTables {
    /// The value of a key.
    ///
    /// # Errors
    /// When the disk fails.
    fn get(&self, machine: u32, key: &[u8]) -> Result<Option<Vec<u8>>, Fault>;

    /// Size of a value in bytes. Does not read the value.
    ///
    /// # Errors
    /// When the disk fails.
    fn size_of(&self, machine: u32, key: &[u8]) -> Result<Option<u32>, Fault>;

    /// Reads at most `limit` rows into a page of at most `max_bytes` bytes. Only the first row may
    /// exceed `max_bytes`.
    ///
    /// # Errors
    /// When the disk fails.
    #[expect(clippy::too_many_arguments, reason = "the machine interface has these parameters")]
    fn scan(
        &self,
        machine: u32,
        start: &[u8],
        end: &[u8],
        limit: u32,
        max_bytes: u32,
        reverse: bool,
        keys_only: bool,
    ) -> Result<Page, Fault>;

    /// Counts the rows in the range, but stops at `limit`.
    ///
    /// # Errors
    /// When the disk fails.
    fn count(&self, machine: u32, start: &[u8], end: &[u8], limit: u32) -> Result<u32, Fault>;
}

/// The variant of a scan. Each variant has its own prepared statement.
#[derive(Clone, Copy)]
pub(crate) struct Scan {
    pub(crate) bounded: bool,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
}

impl Scan {
    fn sql(self) -> &'static str {
        match (self.bounded, self.reverse, self.keys_only) {
            (false, false, false) => {
                concat!("SELECT k,", value!(), " FROM kv WHERE machine=?1 AND k>=?2 ORDER BY k")
            }
            (false, false, true) => "SELECT k FROM kv WHERE machine=?1 AND k>=?2 ORDER BY k",
            (false, true, false) => concat!(
                "SELECT k,",
                value!(),
                " FROM kv WHERE machine=?1 AND k>=?2 ORDER BY k DESC"
            ),
            (false, true, true) => "SELECT k FROM kv WHERE machine=?1 AND k>=?2 ORDER BY k DESC",
            (true, false, false) => {
                concat!(
                    "SELECT k,",
                    value!(),
                    " FROM kv WHERE machine=?1 AND k>=?2 AND k<?3 ORDER BY k"
                )
            }
            (true, false, true) => {
                "SELECT k FROM kv WHERE machine=?1 AND k>=?2 AND k<?3 ORDER BY k"
            }
            (true, true, false) => {
                concat!(
                    "SELECT k,",
                    value!(),
                    " FROM kv WHERE machine=?1 AND k>=?2 AND k<?3 ORDER BY k DESC"
                )
            }
            (true, true, true) => {
                "SELECT k FROM kv WHERE machine=?1 AND k>=?2 AND k<?3 ORDER BY k DESC"
            }
        }
    }
}

/// Calls `each` with the rows of a range until it returns false.
pub(crate) fn walk(
    connection: &Connection,
    scan: Scan,
    (machine, start, end): (u32, &[u8], &[u8]),
    mut each: impl FnMut(&Row<'_>) -> rusqlite::Result<bool>,
) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(scan.sql())?;
    let bounds: [&dyn ToSql; 3] = [&machine, &start, &end];
    let mut rows: Rows<'_> =
        statement.query(if scan.bounded { &bounds[..] } else { &bounds[..2] })?;
    while let Some(row) = rows.next()? {
        if !each(row)? {
            break;
        }
    }
    Ok(())
}

/// A borrowed connection to state.db, and the file name for error messages.
#[derive(Clone, Copy)]
pub(crate) struct Tables<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) path: &'a Path,
}

impl ReadTables for Tables<'_> {
    fn get(&self, machine: u32, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        const SQL: &str = concat!("SELECT ", value!(), " FROM kv WHERE machine=?1 AND k=?2");
        let read = || {
            let mut statement = self.connection.prepare_cached(SQL)?;
            statement.query_row((machine, key), |row| row.get(0)).optional()
        };
        read().during("get a row", self.path)
    }

    fn size_of(&self, machine: u32, key: &[u8]) -> Result<Option<u32>, Fault> {
        const SQL: &str = "SELECT ifnull((SELECT length(l.v) FROM large l WHERE l.id=kv.large), \
                           length(v)) FROM kv WHERE machine=?1 AND k=?2";
        let read = || {
            let mut statement = self.connection.prepare_cached(SQL)?;
            statement.query_row((machine, key), |row| row.get(0)).optional()
        };
        read().during("get the size of a row", self.path)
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
        let scan = Scan { bounded: !end.is_empty(), reverse, keys_only };
        let mut page = Page::default();
        walk(self.connection, scan, (machine, start, end), |row| {
            let key = row.get_ref(0)?.as_blob()?;
            let value = if keys_only { &[][..] } else { row.get_ref(1)?.as_blob()? };
            Ok(page.add(key, value, limit, max_bytes))
        })
        .during("scan rows", self.path)?;
        Ok(page)
    }

    fn count(&self, machine: u32, start: &[u8], end: &[u8], limit: u32) -> Result<u32, Fault> {
        let scan = Scan { bounded: !end.is_empty(), reverse: false, keys_only: true };
        let mut count = 0;
        if limit == 0 {
            return Ok(0);
        }
        walk(self.connection, scan, (machine, start, end), |_| {
            count += 1;
            Ok(count < limit)
        })
        .during("count rows", self.path)?;
        Ok(count)
    }
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("SQLite's blobs are below 2 GiB")
}

impl Tables<'_> {
    /// Recomputes the totals of all rows and compares them with `expected`. This finds flipped bits
    /// that SQLite does not detect. Also checks that every value in the table `large` has a row.
    pub(crate) fn verify(&self, expected: &AllTotals) -> Result<(), Fault> {
        const SQL: &str = concat!("SELECT machine,k,", value!(), ",large IS NOT NULL FROM kv");
        const LARGE: &str = "SELECT count(*) FROM large";
        let operation = "verify the rows";
        let mut found = AllTotals::new();
        let mut hasher = RowHasher::default();
        let (mut with_large, mut large) = (0_i64, 0_i64);
        let mut add = || -> rusqlite::Result<()> {
            let mut statement = self.connection.prepare_cached(SQL)?;
            let mut rows = statement.query([])?;
            while let Some(row) = rows.next()? {
                let machine: u32 = row.get(0)?;
                let (key, value) = (row.get_ref(1)?.as_blob()?, row.get_ref(2)?.as_blob()?);
                let share = hasher.share(machine, key, value);
                found.entry(machine).or_default().add(share);
                with_large += i64::from(row.get::<_, bool>(3)?);
            }
            large = self.connection.query_row(LARGE, [], |row| row.get(0))?;
            Ok(())
        };
        add().during(operation, self.path)?;
        if large != with_large {
            let what = format!("{with_large} rows have a large value, but there are {large}");
            return Err(Fault::damaged(operation, self.path, what));
        }
        // An emptied keyspace has totals of zero and no rows.
        for machine in expected.keys().chain(&found.keys().copied().collect::<Vec<_>>()) {
            let machine_totals =
                |totals: &AllTotals| totals.get(machine).copied().unwrap_or_default();
            let (expected, found) = (machine_totals(expected), machine_totals(&found));
            if expected != found {
                let what = format!("machine {machine} should be {expected:?} and is {found:?}");
                return Err(Fault::damaged(operation, self.path, what));
            }
        }
        Ok(())
    }
}
