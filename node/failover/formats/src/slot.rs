//! Reads and changes `pg_replslot/NAME/state`, the file in which PostgreSQL stores a replication
//! slot. pgraft edits this file, while the server is stopped, for two changes that SQL cannot make.

use pgraft_failover::Lsn;

use crate::field::Field;
use crate::pg::{self, ReplicationSlotOnDisk as OnDisk, ReplicationSlotPersistentData as SlotData};

/// The contents of the file. They may be damaged: see [`SlotFile::is_intact`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotFile(pub Vec<u8>);

/// Counts a field of `ReplicationSlotPersistentData` from the beginning of the file.
fn in_file<T>(field: Field<T>) -> Field<T> {
    field.nested_at(OnDisk::slotdata.offset)
}

impl SlotFile {
    /// Whether the file is long enough, and has the right magic number and checksum.
    pub fn is_intact(&self) -> bool {
        self.restart_lsn().is_some()
            && OnDisk::magic.read(&self.0) == Some(OnDisk::SLOT_MAGIC)
            && OnDisk::checksum.read(&self.0) == Some(self.compute_checksum())
    }

    /// [`Lsn::INVALID`] if the slot keeps no WAL; `None` if the file is too short.
    pub fn restart_lsn(&self) -> Option<Lsn> {
        in_file(SlotData::restart_lsn).read(&self.0).map(Lsn)
    }

    pub fn is_logical(&self) -> bool {
        in_file(SlotData::database).read(&self.0).is_some_and(|oid| oid != pg::InvalidOid)
    }

    pub fn is_persistent(&self) -> bool {
        in_file(SlotData::persistency).read(&self.0) == Some(pg::RS_PERSISTENT)
    }

    pub fn is_invalidated(&self) -> bool {
        in_file(SlotData::invalidated).read(&self.0) != Some(pg::RS_INVAL_NONE)
    }

    /// Whether the slot has the option `failover` of PostgreSQL 17 and later. The files of older
    /// versions have another length, or zeroed padding at that offset.
    pub fn has_failover(&self) -> bool {
        self.0.len() == OnDisk::slotdata.offset + SlotData::SIZE
            && in_file(SlotData::failover).read(&self.0) == Some(true.into())
    }

    /// Clears `xmin` and `catalog_xmin`, so that the slot no longer holds back `VACUUM`. Returns
    /// `None` if neither is set, or if the file is damaged.
    pub fn without_xmins(mut self) -> Option<SlotFile> {
        let xmins = [SlotData::xmin, SlotData::catalog_xmin].map(in_file);
        let is_unset = |xmin: &Field<u32>| xmin.read(&self.0) == Some(pg::InvalidTransactionId);
        if !self.is_intact() || xmins.iter().all(is_unset) {
            return None;
        }
        for xmin in xmins {
            xmin.write(&mut self.0, pg::InvalidTransactionId);
        }
        Some(self.with_new_checksum())
    }

    /// Sets `synced` in a failover slot, as if a standby had copied it from its primary. Returns
    /// `None` if the slot needs no change, or if the file is damaged or has an unknown version.
    pub fn marked_as_synced(mut self) -> Option<SlotFile> {
        let synced = in_file(SlotData::synced);
        let needs_change = self.is_intact()
            && OnDisk::version.read(&self.0) == Some(OnDisk::SLOT_VERSION)
            && self.has_failover()
            && synced.read(&self.0) == Some(false.into());
        needs_change.then(|| {
            synced.write(&mut self.0, true.into());
            self.with_new_checksum()
        })
    }

    fn with_new_checksum(mut self) -> SlotFile {
        let checksum = self.compute_checksum();
        OnDisk::checksum.write(&mut self.0, checksum);
        self
    }

    fn compute_checksum(&self) -> u32 {
        crc32c::crc32c(&self.0[OnDisk::version.offset..])
    }
}
