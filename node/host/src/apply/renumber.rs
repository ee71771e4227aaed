//! Raises the numbers that clients may have stored, in a cluster that was restored from a snapshot.
//!
//! The old cluster has given out revisions and event numbers after the snapshot was saved, and
//! nobody knows how many. The first term of a restored cluster is the Unix time of the restore in
//! seconds, so the numbers continue at this time in microseconds. That is higher than all numbers
//! of earlier clusters, also of those that were restored from the same file. It is done with the
//! first entry, because only then all nodes know the same term.

use pgraft_replica::Term;
use pgraft_store::{ReadTables as _, StateStore};

use crate::apply::Applier;
use crate::command::fields::Malformed;
use crate::fault::Fault;
use crate::host_rows::rows::RESTORED;
use crate::limits::{HOST, PAGE_BYTES_MAX};
use crate::tables::access::rows_of;

/// A cluster gives out fewer numbers than this in a second.
const NUMBERS_PER_SECOND: u64 = 1_000_000;

/// The rows of `kv` that are written here; see `statemachines/kv/src/rows.rs`. No command of the
/// machine can raise the revision, and the module comes from the snapshot.
const KV_SCHEMA: u32 = 1;
const KV_CHANGE: u8 = b'r';
const KV_COMPACTION: &[u8] = b"m";
/// A change that deletes the empty key, which no client can use.
const KV_EMPTY_CHANGE: [u8; 7] = [0; 7];
/// The rest of a compaction row after its revision: begin at the first change, and at once.
const KV_COMPACT_ALL: [u8; 4] = [0, 0, 1, 0];

impl Applier {
    /// Records that the state comes from another cluster.
    pub(super) fn mark_restored(&mut self) -> Result<(), Fault> {
        Ok(self.store().put(HOST, &[RESTORED], &[])?)
    }

    /// Called for the first entry of each term. Does nothing unless the state was just restored.
    pub(super) fn renumber_if_restored(&mut self, term: Term) -> Result<(), Fault> {
        let state = self.state.as_mut().expect("no call is going on");
        if state.get(HOST, &[RESTORED])?.is_none() {
            return Ok(());
        }
        state.delete(HOST, &[RESTORED])?;
        let first = term.0.saturating_mul(NUMBERS_PER_SECOND).min(1 << 62);
        let registry = &mut self.rows.registry;
        for id in registry.ids().collect::<Vec<_>>() {
            let machine = registry.get_mut(id);
            machine.number_events(first.saturating_sub(machine.next_event()));
        }
        let Some(kv) = registry.id_of("kv") else { return Ok(()) };
        if registry.get(kv).module.schema() != KV_SCHEMA || registry.is_migrating(kv) {
            tracing::error!(
                "the revision of kv is not raised, because its rows have another format"
            );
            return Ok(());
        }
        raise_revision(state, kv, first)?;
        // The machine deletes the old history when it is woken.
        self.rows.wakes.set(state, kv, 1)
    }
}

/// Continues at the revision `first` or a later one. Everything before it counts as compacted, so a
/// watcher learns that it must read again.
fn raise_revision(state: &mut StateStore, kv: u32, first: u64) -> Result<(), Fault> {
    let revision = first.max(last_revision(state, kv)? + 1);
    state.put(
        kv,
        &[&[KV_CHANGE][..], &revision.to_be_bytes(), &[0; 4]].concat(),
        &KV_EMPTY_CHANGE,
    )?;
    Ok(state.put(kv, KV_COMPACTION, &[&leb128(revision)[..], &KV_COMPACT_ALL].concat())?)
}

/// The current revision of `kv`.
pub(super) fn last_revision(state: &StateStore, kv: u32) -> Result<u64, Fault> {
    let page = state.scan(kv, &[KV_CHANGE], &[KV_CHANGE + 1], 1, PAGE_BYTES_MAX, true, true)?;
    let newest = rows_of(&page).map_err(|Malformed| Fault::Row("page"))?;
    let last = newest.first().and_then(|(key, _)| key.get(1..)?.first_chunk().copied());
    Ok(last.map_or(1, u64::from_be_bytes))
}

fn leb128(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
