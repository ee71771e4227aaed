//! Tables for rehearsals (`rehearsal.rs`): a snapshot of state.db, and changes that are kept in
//! memory.
//!
//! A conversion in steps often scans from the start of a table whose first rows it has deleted. So
//! deleted rows are remembered as ranges, which a scan passes in one step.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use imbl::OrdMap;
use pgraft_store::limits::KEY_BYTES_MAX;
use pgraft_store::{Fault, Page, ReadTables, StateReader, Totals};

use crate::limits::PAGE_BYTES_MAX;
use crate::tables::access::{Paged, Row, WriteTables, rows_of};

/// Greater than every key.
static END: [u8; KEY_BYTES_MAX + 2] = [u8::MAX; KEY_BYTES_MAX + 2];
/// Memory of an element of a map, without the bytes of its key and value.
const ELEMENT_BYTES: u64 = 128;
/// Rows that are read from the snapshot at once.
const PAGE_ROWS: u32 = 1024;

type Map = OrdMap<Arc<[u8]>, Arc<[u8]>>;

/// The rows of one machine in a snapshot of state.db, with changes in memory.
#[derive(Debug)]
pub(crate) struct Overlay {
    below: StateReader,
    machine: u32,
    changes: Changes,
    /// The changes at the start of each open savepoint, the innermost last.
    saved: Vec<Changes>,
    /// Number of writes so far. A row counts each time it is written.
    pub(crate) rows_written: u64,
    /// Bytes of the keys and values written so far.
    pub(crate) bytes_written: u64,
}

#[derive(Clone, Debug, Default)]
struct Changes {
    written: Map,
    /// Start and end of the ranges in which the snapshot's rows are deleted or replaced. A range
    /// ends at the next row of the snapshot, so that neighbours join.
    hidden: Map,
    /// Number and bytes of all rows of the machine.
    rows: u64,
    bytes: u64,
}

impl Overlay {
    /// An overlay without changes. `below` must have an open snapshot with these totals.
    pub(crate) fn new(below: StateReader, machine: u32, totals: Totals) -> Overlay {
        let changes = Changes { rows: totals.rows, bytes: totals.bytes, ..Changes::default() };
        Overlay { below, machine, changes, saved: Vec::new(), rows_written: 0, bytes_written: 0 }
    }

    /// Drops the changes and returns the snapshot.
    pub(crate) fn into_below(self) -> StateReader {
        self.below
    }

    pub(crate) fn below(&self) -> &StateReader {
        &self.below
    }

    pub(crate) fn rows(&self) -> u64 {
        self.changes.rows
    }

    /// Whether a row of the snapshot is deleted or replaced.
    pub(crate) fn hides_rows(&self) -> bool {
        !self.changes.hidden.is_empty()
    }

    /// An estimate of the memory of the changes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let elements = self.changes.written.len() + self.changes.hidden.len();
        self.bytes_written + elements as u64 * ELEMENT_BYTES
    }

    /// Calls `each` with key and value of every row, and whether it was written here, until it
    /// returns false.
    pub(crate) fn each_row(
        &self,
        each: impl FnMut(&[u8], &[u8], bool) -> bool,
    ) -> Result<(), Fault> {
        self.walk(Cursor::new(&[], &[], PAGE_ROWS), each)
    }

    fn walk(
        &self,
        mut cursor: Cursor,
        mut each: impl FnMut(&[u8], &[u8], bool) -> bool,
    ) -> Result<(), Fault> {
        let (start, end, reverse) = (cursor.start.clone(), cursor.end.clone(), cursor.reverse);
        if start >= end {
            return Ok(());
        }
        let mut range = self.changes.written.range::<_, [u8]>((Included(&*start), Excluded(&*end)));
        let next = || if reverse { range.next_back() } else { range.next() };
        let mut written = std::iter::from_fn(next).peekable();
        while let Some(rows) = cursor.next(self)? {
            for (key, value) in rows {
                while let Some((own, value)) = written.next_if(|it| (**it.0 < *key) != reverse) {
                    if !each(own, value, true) {
                        return Ok(());
                    }
                }
                if !each(&key, &value, false) {
                    return Ok(());
                }
            }
        }
        written.all(|(key, value)| each(key, value, true));
        Ok(())
    }

    fn is_hidden(&self, key: &[u8]) -> bool {
        self.changes.hidden.get_prev(key).is_some_and(|(_, end)| *key < **end)
    }

    /// Hides a row of the snapshot. Returns the size of its value if there was one.
    fn hide(&mut self, key: &[u8]) -> Result<Option<u32>, Fault> {
        if self.is_hidden(key) {
            return Ok(None);
        }
        let Some(size) = self.below.size_of(self.machine, key)? else { return Ok(None) };
        let page = self.below.scan(self.machine, &[key, &[0]].concat(), &[], 1, 0, false, true)?;
        // The key follows the two lengths.
        let (next, hidden) = (page.rows.get(8..).unwrap_or(&END), &mut self.changes.hidden);
        let end = hidden.remove(next).unwrap_or_else(|| next.into());
        match hidden.get_prev_mut(key) {
            Some((_, before)) if **before == *key => *before = end,
            _ => drop(hidden.insert(key.into(), end)),
        }
        Ok(Some(size))
    }

    /// Subtracts the earlier row with this key from the totals. `own` is its value if it was
    /// written here. Returns whether there was one.
    fn forget(&mut self, key: &[u8], own: Option<Arc<[u8]>>) -> Result<bool, Fault> {
        let size = match own {
            Some(value) => Some(value.len() as u64),
            None => self.hide(key)?.map(u64::from),
        };
        if let Some(size) = size {
            self.changes.rows -= 1;
            self.changes.bytes -= key.len() as u64 + size;
        }
        Ok(size.is_some())
    }
}

/// Reads the rows of the snapshot that are not hidden.
struct Cursor {
    start: Vec<u8>,
    end: Vec<u8>,
    rows: u32,
    bytes: u32,
    reverse: bool,
    keys_only: bool,
}

impl Cursor {
    /// `wanted` rows are probably enough. One more shows whether others follow.
    fn new(start: &[u8], end: &[u8], wanted: u32) -> Cursor {
        let (start, end) = (start.to_vec(), if end.is_empty() { &END } else { end }.to_vec());
        let rows = wanted.min(PAGE_ROWS) + 1;
        Cursor { start, end, rows, bytes: PAGE_BYTES_MAX, reverse: false, keys_only: false }
    }

    /// The next rows, perhaps none; `None` at the end.
    fn next(&mut self, overlay: &Overlay) -> Result<Option<Vec<Row>>, Fault> {
        if self.start >= self.end {
            return Ok(None);
        }
        let hidden = &overlay.changes.hidden;
        let nearest = match self.reverse {
            true => hidden.range::<_, [u8]>((Unbounded, Excluded(&*self.end))).next_back(),
            false if overlay.is_hidden(&self.start) => hidden.get_prev(&*self.start),
            false => hidden.get_next(&*self.start),
        };
        let edge: &[u8] = if self.reverse { &[] } else { &END };
        let (from, to) = nearest.map_or((edge, edge), |(from, to)| (from, to));
        let (start, end) = match self.reverse {
            true => (to.max(&self.start), &*self.end),
            false => (&*self.start, from.min(&self.end)),
        };
        let Cursor { rows, bytes, reverse, keys_only, .. } = *self;
        let mut page = Page::default();
        if start < end {
            page =
                overlay.below.scan(overlay.machine, start, end, rows, bytes, reverse, keys_only)?;
        }
        let rows = rows_of(&page).expect("the store packs its pages");
        match (rows.last().filter(|_| page.more), reverse) {
            (Some((last, _)), true) => self.end.clone_from(last),
            (Some((last, _)), false) => self.start = [last, &[0][..]].concat(),
            (None, true) => self.end = from.to_vec(),
            (None, false) => self.start = to.to_vec(),
        }
        Ok(Some(rows))
    }
}

impl ReadTables for Overlay {
    fn get(&self, _: u32, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        match self.changes.written.get(key) {
            None if !self.is_hidden(key) => self.below.get(self.machine, key),
            value => Ok(value.map(|value| value.to_vec())),
        }
    }

    fn size_of(&self, _: u32, key: &[u8]) -> Result<Option<u32>, Fault> {
        match self.changes.written.get(key) {
            None if !self.is_hidden(key) => self.below.size_of(self.machine, key),
            value => Ok(value.map(|it| u32::try_from(it.len()).expect("limits are below 4 GiB"))),
        }
    }

    fn scan(
        &self,
        _: u32,
        start: &[u8],
        end: &[u8],
        limit: u32,
        bytes: u32,
        reverse: bool,
        keys_only: bool,
    ) -> Result<Page, Fault> {
        let mut page = Page::default();
        let cursor = Cursor { bytes, reverse, keys_only, ..Cursor::new(start, end, limit) };
        self.walk(cursor, |key, value, _| {
            page.add(key, if keys_only { &[] } else { value }, limit, bytes)
        })?;
        Ok(page)
    }

    fn count(&self, _: u32, start: &[u8], end: &[u8], limit: u32) -> Result<u32, Fault> {
        let mut count = 0;
        self.walk(Cursor { keys_only: true, ..Cursor::new(start, end, limit) }, |_, _, _| {
            count += 1;
            count < limit
        })?;
        Ok(count.min(limit))
    }
}

impl WriteTables for Overlay {
    fn put(&mut self, _: u32, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let bytes = (key.len() + value.len()) as u64;
        self.rows_written += 1;
        self.bytes_written += bytes;
        self.changes.rows += 1;
        self.changes.bytes += bytes;
        let own = self.changes.written.insert(key.into(), value.into());
        self.forget(key, own).map(drop)
    }

    fn delete(&mut self, _: u32, key: &[u8]) -> Result<bool, Fault> {
        let own = self.changes.written.remove(key);
        self.forget(key, own)
    }

    fn delete_range(&mut self, machine: u32, start: &[u8], end: &[u8]) -> Result<u64, Fault> {
        let (mut pages, before) = (Paged::new(start, end), self.rows());
        while let Some(page) = pages.next(|start, end| {
            self.scan(machine, start, end, PAGE_ROWS, PAGE_BYTES_MAX, false, true)
        })? {
            page.iter().try_for_each(|(key, _)| self.delete(machine, key).map(drop))?;
        }
        Ok(before - self.rows())
    }

    fn size(&self, _: u32) -> u64 {
        self.changes.bytes
    }

    fn savepoint(&mut self) -> Result<(), Fault> {
        self.saved.push(self.changes.clone());
        Ok(())
    }

    fn release(&mut self) -> Result<(), Fault> {
        self.saved.pop().expect("a savepoint is open");
        Ok(())
    }

    fn rollback_to(&mut self) -> Result<(), Fault> {
        self.changes = self.saved.pop().expect("a savepoint is open");
        Ok(())
    }
}

#[cfg(test)]
mod tests;
