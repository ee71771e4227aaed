//! Events that machines publish. The last ones of each machine are stored in the transaction that
//! published them, so that a client that reconnects can continue where it stopped.
//!
//! Each machine has a keyspace for its events. Key: event number u64, big endian. Value: index of
//! the entry u64, topic and payload, each with its length.

pub use pgraft_client_types::KeptEvent;
use pgraft_store::{ReadTables, StateStore};

use crate::command::fields::{Malformed, Reader, Writer};
use crate::fault::Fault;
use crate::limits::PAGE_BYTES_MAX;
use crate::tables::access::rows_of;

/// This bit is set in the ids of the keyspaces with events.
const KEYSPACE: u32 = 1 << 30;

/// The keyspace with the events of a machine.
pub(crate) fn keyspace(machine: u32) -> u32 {
    machine | KEYSPACE
}

/// An event that a machine published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Name of the machine.
    pub machine: String,
    /// Topic. Clients subscribe to a prefix of it.
    pub topic: Vec<u8>,
    /// Payload, in the machine's own encoding.
    pub payload: Vec<u8>,
    /// Position among the events of the entry, from 0.
    pub sequence: u32,
}

/// Stores events, numbered from `first` on. Deletes the oldest ones, so that at most `kept` remain.
///
/// # Errors
/// When the disk fails.
pub(crate) fn keep(
    state: &mut StateStore,
    machine: u32,
    (first, kept): (u64, u64),
    index: u64,
    events: &[Event],
) -> Result<(), Fault> {
    let next = first + events.len() as u64;
    let oldest = next.saturating_sub(kept);
    for (event, number) in events.iter().zip(first..).filter(|(_, number)| *number >= oldest) {
        let mut row = Writer::default();
        row.u64(index);
        row.bytes(&event.topic);
        row.bytes(&event.payload);
        state.put(keyspace(machine), &number.to_be_bytes(), &row.0)?;
    }
    trim(state, machine, oldest)
}

/// Deletes the events with numbers below `oldest`.
///
/// # Errors
/// When the disk fails.
pub(crate) fn trim(state: &mut StateStore, machine: u32, oldest: u64) -> Result<(), Fault> {
    if oldest > 0 {
        state.delete_range(keyspace(machine), &[], &oldest.to_be_bytes())?;
    }
    Ok(())
}

/// Returns at most `limit` stored events from number `since` on, oldest first.
///
/// # Errors
/// When the disk fails, or the rows are malformed.
pub(crate) fn list(
    state: &dyn ReadTables,
    machine: u32,
    since: u64,
    limit: u32,
) -> Result<Vec<KeptEvent>, Fault> {
    let start = since.to_be_bytes();
    let page =
        state.scan(keyspace(machine), &start, &[], limit, PAGE_BYTES_MAX / 2, false, false)?;
    let rows = rows_of(&page).map_err(|Malformed| Fault::Row("page"))?;
    rows.into_iter().map(|(key, row)| decode(&key, &row)).collect()
}

fn decode(key: &[u8], row: &[u8]) -> Result<KeptEvent, Fault> {
    let read = || -> Result<KeptEvent, Malformed> {
        let number = u64::from_be_bytes(key.try_into().map_err(|_| Malformed)?);
        let mut fields = Reader(row);
        let index = fields.u64()?;
        let (topic, payload) = (fields.bytes()?.to_vec(), fields.bytes()?.to_vec());
        fields.end()?;
        Ok(KeptEvent { number, index, topic, payload })
    };
    read().map_err(|Malformed| Fault::Row("event"))
}
