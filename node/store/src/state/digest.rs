//! The incremental digest of a keyspace, which holds the rows of one machine.
//!
//! It is the wrapping sum of the row digests. It does not depend on the order of writes, and a row
//! can be subtracted again.
//!
//! It detects divergence between replicas and flipped bits. It does not protect against an attacker
//! who chooses the rows.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_128;

use crate::decode::{Fields, Malformed};
use crate::limits::MACHINES_MAX;

/// Row count, size and digest of one keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Totals {
    /// Number of rows.
    pub rows: u64,
    /// Total size of all keys and values.
    pub bytes: u64,
    /// Wrapping sum of the row digests.
    pub digest: u128,
}

/// Totals per machine, for every keyspace that was ever written to. An emptied keyspace keeps an
/// entry with zeros.
pub type AllTotals = BTreeMap<u32, Totals>;

/// The contribution of one row to the totals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowTotals {
    bytes: u64,
    digest: u128,
}

/// Computes row digests. It reuses its buffer.
#[derive(Debug, Default)]
pub struct RowHasher {
    buffer: Vec<u8>,
}

impl RowHasher {
    /// Computes the xxh3-128 digest of: machine u32 LE, key length u32 LE, key, value.
    ///
    /// # Panics
    /// When the key is longer than 4 GiB.
    pub fn share(&mut self, machine: u32, key: &[u8], value: &[u8]) -> RowTotals {
        let key_length = u32::try_from(key.len()).expect("KEY_BYTES_MAX fits u32");
        self.buffer.clear();
        self.buffer.extend_from_slice(&machine.to_le_bytes());
        self.buffer.extend_from_slice(&key_length.to_le_bytes());
        self.buffer.extend_from_slice(key);
        self.buffer.extend_from_slice(value);
        let share =
            RowTotals { bytes: (key.len() + value.len()) as u64, digest: xxh3_128(&self.buffer) };
        // Free the memory of a very large value.
        self.buffer.shrink_to(64 << 10);
        share
    }
}

impl Totals {
    /// Adds a row.
    pub fn add(&mut self, row: RowTotals) {
        self.rows += 1;
        self.bytes += row.bytes;
        self.digest = self.digest.wrapping_add(row.digest);
    }

    /// Subtracts a row.
    ///
    /// # Panics
    /// As [`Totals::remove_all`].
    pub fn remove(&mut self, row: RowTotals) {
        self.remove_all(Totals { rows: 1, bytes: row.bytes, digest: row.digest });
    }

    /// Subtracts the totals of some rows.
    ///
    /// # Panics
    /// If the totals become negative. The totals did not match the rows then.
    pub fn remove_all(&mut self, gone: Totals) {
        self.rows = self.rows.checked_sub(gone.rows).expect("removed rows were counted");
        self.bytes = self.bytes.checked_sub(gone.bytes).expect("their bytes were counted");
        self.digest = self.digest.wrapping_sub(gone.digest);
    }
}

/// Format: count u32, then for each machine: machine u32, rows u64, bytes u64, digest u128.
pub(crate) fn encode_totals(totals: &AllTotals, out: &mut Vec<u8>) {
    assert!(totals.len() <= MACHINES_MAX, "{} keyspaces", totals.len());
    out.extend_from_slice(&(totals.len() as u32).to_le_bytes());
    for (machine, total) in totals {
        out.extend_from_slice(&machine.to_le_bytes());
        out.extend_from_slice(&total.rows.to_le_bytes());
        out.extend_from_slice(&total.bytes.to_le_bytes());
        out.extend_from_slice(&total.digest.to_le_bytes());
    }
}

pub(crate) fn decode_totals(fields: &mut Fields<'_>) -> Result<AllTotals, Malformed> {
    let mut totals = AllTotals::new();
    for _ in 0..fields.count(MACHINES_MAX)? {
        let machine = fields.u32()?;
        if totals.last_key_value().is_some_and(|(last, _)| *last >= machine) {
            return Err(fields.bad("keyspaces out of order"));
        }
        let (rows, bytes, digest) = (fields.u64()?, fields.u64()?, fields.u128()?);
        totals.insert(machine, Totals { rows, bytes, digest });
    }
    Ok(totals)
}
