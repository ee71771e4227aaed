//! Tells which keys of `kv` were written, so that a node can keep the answers about the other keys.
//! The keys come from the store and not from the machine's events: an import has no events.

use pgraft_client_types::system::KV;

use crate::apply::Applier;
use crate::apply::renumber::last_revision;
use crate::command::change::Sha256Bytes;
use crate::fault::Fault;

/// The rows with the current state of the keys; see `statemachines/kv/src/rows.rs`.
const KV_CURRENT: u8 = b'c';

/// The changes of `kv` since the last call of [`Applier::take_key_writes`].
#[derive(Debug)]
pub struct KeyWrites {
    /// No other key has changed.
    pub keys: Vec<Vec<u8>>,
    /// The revision after the changes.
    pub revision: u64,
}

impl Applier {
    /// `None` if anything may have changed, or if `kv` does not run the module `known`.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn take_key_writes(&mut self, known: &Sha256Bytes) -> Result<Option<KeyWrites>, Fault> {
        let Some(kv) = self.rows.registry.id_of(KV) else { return Ok(None) };
        let keys = self.store().take_written(kv, KV_CURRENT);
        let row = &self.rows.registry.get(kv).row;
        if self.last_kv.as_ref() != Some(row) {
            self.last_kv = Some(row.clone());
            return Ok(None);
        }
        let keys = keys.filter(|_| row.sha256 == *known && row.migration.is_none());
        keys.map(|keys| Ok(KeyWrites { keys, revision: last_revision(self.store(), kv)? }))
            .transpose()
    }
}
