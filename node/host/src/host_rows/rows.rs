//! Keys of the host's own rows, and reading all rows of a kind.
//!
//! Numbers in keys are big endian, so that rows are sorted by number. Numbers in values are little
//! endian.

use pgraft_store::ReadTables;

use crate::fault::Fault;
use crate::limits::{HOST, PAGE_BYTES_MAX, PAGE_ROWS_MAX};
use crate::tables::access::{Paged, Row};

pub(crate) const MACHINE: u8 = b'm';
pub(crate) const COUNTERS: u8 = b'c';
pub(crate) const NEXT_EFFECT: u8 = b'e';
pub(crate) const EFFECT: u8 = b'o';
pub(crate) const WAKE: u8 = b'w';
pub(crate) const SESSION: u8 = b's';
pub(crate) const DIGESTS: u8 = b'd';
pub(crate) const RESTORED: u8 = b'R';
pub(crate) const BLOB: u8 = b'B';
pub(crate) const BLOB_PART: u8 = b'b';

/// The key of a row: its kind, then `parts`.
pub(crate) fn key(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    key.push(kind);
    parts.iter().for_each(|part| key.extend_from_slice(part));
    key
}

/// Returns all rows of a kind in key order. The kind is removed from the keys.
pub(crate) fn all(state: &impl ReadTables, kind: u8) -> Result<Vec<Row>, Fault> {
    let mut rows: Vec<Row> = Vec::new();
    let mut pages = Paged::new(&[kind], &[kind + 1]);
    while let Some(page) = pages.next(|start, end| {
        state.scan(HOST, start, end, PAGE_ROWS_MAX, PAGE_BYTES_MAX, false, false)
    })? {
        for (mut key, value) in page {
            if key.is_empty() {
                return Err(Fault::Row("page"));
            }
            rows.push((key.split_off(1), value));
        }
    }
    Ok(rows)
}

/// Decodes the machine id in a key.
pub(crate) fn machine_of(key: &[u8]) -> Result<u32, Fault> {
    let bytes = key.try_into().map_err(|_| Fault::Row("machine id in a key"))?;
    Ok(u32::from_be_bytes(bytes))
}
