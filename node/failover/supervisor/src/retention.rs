//! Decides when a replication slot keeps too much WAL or too many old rows. The server's status
//! then names the slot, and pgraft empties its own slots before they fill the disk.
//!
//! `max_slot_wal_keep_size` is not enough: it is a fixed size, while the free space of a disk
//! changes, and it does not limit old rows.

/// The status names an unused slot that keeps more WAL than this, however large the disk is.
const NOTABLE_BYTES: u64 = 1 << 30;
/// The status also names an unused slot whose age exceeds `autovacuum_freeze_max_age` divided by
/// this. By default, that is a million transactions.
const NOTABLE_AGE_DIVISOR: u64 = 200;

/// What a slot keeps.
#[derive(Clone, Copy, Debug, Default)]
pub struct SlotUsage {
    /// The WAL. On a primary, only the part that the quorum has counts, so a standby that the
    /// commits need keeps its slot. `None` if the slot is unused or invalid.
    pub bytes: Option<u64>,
    /// The age of the oldest transaction whose rows it keeps.
    pub age: u64,
    /// Whether a reader is connected.
    pub is_active: bool,
    /// Whether pgraft has created it.
    pub is_ours: bool,
    /// Whether it is a standby's duplicate of a slot of the primary. A duplicate never has a
    /// reader, and is up to a checkpoint behind its original.
    pub is_duplicate: bool,
}

/// What a server can afford.
#[derive(Clone, Copy, Debug)]
pub struct RetentionLimits {
    /// The free space on the disk of the WAL.
    pub free_bytes: u64,
    /// The WAL that PostgreSQL keeps without any slot.
    pub kept_bytes: u64,
    /// `autovacuum_freeze_max_age`.
    pub freeze_age: u64,
}

/// What to do with a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionAction {
    /// Nothing.
    Keep,
    /// The status names it.
    Report,
    /// It must let go of all that it keeps.
    Empty,
}

impl RetentionLimits {
    /// Decides about one slot. A slot of pgraft may keep as much WAL as the disk still has free
    /// space. The slots of users are only reported.
    pub fn action_for(self, slot: SlotUsage) -> RetentionAction {
        // A slot costs no space while PostgreSQL would keep its WAL anyway.
        let bytes = slot.bytes.filter(|bytes| *bytes > self.kept_bytes).unwrap_or(0);
        // A standby that only restarts is not far behind.
        let is_absent = !slot.is_active && (bytes > 0 || slot.bytes.is_none());
        // At the whole `freeze_age`, PostgreSQL forces vacuums against wraparound.
        let is_old = slot.age > self.freeze_age / 2;
        let is_notable = (bytes > NOTABLE_BYTES && !slot.is_duplicate)
            || slot.age > self.freeze_age / NOTABLE_AGE_DIVISOR;
        if slot.is_ours && (bytes > self.free_bytes || (is_absent && is_old)) {
            RetentionAction::Empty
        } else if bytes > self.free_bytes / 2 || is_old || (is_notable && !slot.is_active) {
            RetentionAction::Report
        } else {
            RetentionAction::Keep
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RetentionAction::{Empty, Keep, Report};
    use super::*;

    /// With these limits, a slot is reported above 50 bytes, or above an age of 1,000 (10 without a
    /// reader). One of pgraft is emptied above 100 bytes, or above an age of 1,000 if its standby
    /// is absent.
    const LIMITS: RetentionLimits =
        RetentionLimits { free_bytes: 100, kept_bytes: 10, freeze_age: 2_000 };

    fn ours(bytes: u64) -> SlotUsage {
        SlotUsage { bytes: Some(bytes), is_ours: true, ..SlotUsage::default() }
    }

    #[test]
    fn the_limit_follows_the_free_space_and_spares_the_slots_of_users() {
        assert_eq!([50, 100, 101].map(|it| LIMITS.action_for(ours(it))), [Keep, Report, Empty]);
        assert_eq!(LIMITS.action_for(SlotUsage { is_active: true, ..ours(101) }), Empty);
        assert_eq!(
            LIMITS.action_for(SlotUsage { is_ours: false, age: 9_999, ..ours(999) }),
            Report
        );
        let full = RetentionLimits { free_bytes: 0, ..LIMITS };
        assert_eq!([10, 11].map(|it| full.action_for(ours(it))), [Keep, Empty]);
    }

    #[test]
    fn a_duplicate_is_named_only_if_the_disk_is_tight() {
        let judge = |free_bytes, is_duplicate| {
            RetentionLimits { free_bytes, ..LIMITS }
                .action_for(SlotUsage { is_duplicate, ..ours(2 << 30) })
        };
        assert_eq!([false, true].map(|it| judge(9 << 30, it)), [Report, Keep]);
        assert_eq!(judge(3 << 30, true), Report);
    }

    #[test]
    fn only_an_absent_standby_loses_its_old_rows() {
        let aged = |age| SlotUsage { age, ..ours(11) };
        assert_eq!([10, 1_000, 1_001].map(|it| LIMITS.action_for(aged(it))), [Keep, Report, Empty]);
        assert_eq!(LIMITS.action_for(SlotUsage { bytes: None, ..aged(1_001) }), Empty);
        assert_eq!(LIMITS.action_for(SlotUsage { bytes: Some(1), ..aged(1_001) }), Report);
        assert_eq!(LIMITS.action_for(SlotUsage { is_active: true, ..aged(1_001) }), Report);
    }
}
