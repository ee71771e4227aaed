//! Write access to rows, and reading them page by page.

use pgraft_store::{Fault, Page, ReadTables, StateStore};

use crate::command::fields::{Malformed, Reader};

/// Write access to the machines' keyspaces, inside a transaction. Savepoints nest.
pub(crate) trait WriteTables: ReadTables {
    fn put(&mut self, machine: u32, key: &[u8], value: &[u8]) -> Result<(), Fault>;
    fn delete(&mut self, machine: u32, key: &[u8]) -> Result<bool, Fault>;
    fn delete_range(&mut self, machine: u32, start: &[u8], end: &[u8]) -> Result<u64, Fault>;
    fn size(&self, machine: u32) -> u64;
    fn savepoint(&mut self) -> Result<(), Fault>;
    fn release(&mut self) -> Result<(), Fault>;
    fn rollback_to(&mut self) -> Result<(), Fault>;
}

impl WriteTables for StateStore {
    fn put(&mut self, machine: u32, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        StateStore::put(self, machine, key, value)
    }

    fn delete(&mut self, machine: u32, key: &[u8]) -> Result<bool, Fault> {
        StateStore::delete(self, machine, key)
    }

    fn delete_range(&mut self, machine: u32, start: &[u8], end: &[u8]) -> Result<u64, Fault> {
        StateStore::delete_range(self, machine, start, end)
    }

    fn size(&self, machine: u32) -> u64 {
        StateStore::size(self, machine)
    }

    fn savepoint(&mut self) -> Result<(), Fault> {
        StateStore::savepoint(self)
    }

    fn release(&mut self) -> Result<(), Fault> {
        StateStore::release(self)
    }

    fn rollback_to(&mut self) -> Result<(), Fault> {
        StateStore::rollback_to(self)
    }
}

/// Key and value of a row.
pub(crate) type Row = (Vec<u8>, Vec<u8>);

/// Reads a range page by page. Rows that are written to earlier pages in the meantime are missed.
pub(crate) struct Paged {
    start: Vec<u8>,
    end: Vec<u8>,
    more: bool,
}

impl Paged {
    /// Reads the rows of `[start, end)`.
    pub(crate) fn new(start: &[u8], end: &[u8]) -> Paged {
        Paged { start: start.to_vec(), end: end.to_vec(), more: true }
    }

    /// Returns the rows of the next page, or `None` after the last. `scan` reads a page.
    pub(crate) fn next(
        &mut self,
        scan: impl FnOnce(&[u8], &[u8]) -> Result<Page, Fault>,
    ) -> Result<Option<Vec<Row>>, Fault> {
        if !self.more {
            return Ok(None);
        }
        let page = scan(&self.start, &self.end)?;
        let rows = rows_of(&page).expect("the store packs its pages");
        match rows.last() {
            Some((last, _)) => self.start = [last, &[0][..]].concat(),
            None => return Ok(None),
        }
        self.more = page.more;
        Ok(Some(rows))
    }
}

/// Decodes the rows of a page.
pub(crate) fn rows_of(page: &Page) -> Result<Vec<Row>, Malformed> {
    let mut fields = Reader(&page.rows);
    let mut row = || -> Result<Row, Malformed> {
        let (key_bytes, value_bytes) = (fields.u32()? as usize, fields.u32()? as usize);
        Ok((fields.raw(key_bytes)?.to_vec(), fields.raw(value_bytes)?.to_vec()))
    };
    (0..page.count).map(|_| row()).collect()
}

/// The end of the range of all keys with this prefix.
pub(crate) fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => Vec::new(),
    }
}

/// Whether a machine has a key with this prefix.
pub(crate) fn has_rows(tables: &dyn ReadTables, id: u32, prefix: &[u8]) -> Result<bool, Fault> {
    Ok(tables.count(id, prefix, &prefix_end(prefix), 1)? > 0)
}
