//! Models what PostgreSQL does with replication slots and old WAL. A slot advances in memory. A
//! checkpoint writes it to its file, and removes the WAL that no slot keeps. A crash sets the slot
//! back to its file. A slot with an invalid LSN keeps no WAL.

use std::collections::BTreeMap;

use pgraft_failover::Lsn;
use pgraft_supervisor::slots::{SlotFiles, SlotKind, SlotPositions, StoredSlot};

#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    kind: SlotKind,
    /// The LSN in memory.
    pub(super) restart_lsn: Lsn,
    /// The LSN in the slot's file.
    stored_lsn: Lsn,
    is_damaged: bool,
}

pub(super) struct Postgres {
    pub(super) slots: BTreeMap<String, Slot>,
    /// Its WAL lies between these positions.
    pub(super) oldest: Lsn,
    pub(super) end: Lsn,
    /// The last checkpoint. A new slot keeps no older WAL.
    redo: Lsn,
}

impl Postgres {
    /// A new, rewound or copied server.
    pub(super) fn at(end: Lsn) -> Postgres {
        Postgres { slots: BTreeMap::new(), oldest: end, end, redo: end }
    }

    /// The contents of `pg_replslot`. A damaged file is `None`.
    pub(super) fn files(&self) -> SlotFiles {
        let file = |it: &Slot| {
            (!it.is_damaged).then_some(StoredSlot { kind: it.kind, restart_lsn: it.stored_lsn })
        };
        SlotFiles(self.slots.iter().map(|(name, it)| (name.clone(), file(it))).collect())
    }

    pub(super) fn memory(&self) -> SlotPositions {
        let physical = self.slots.iter().filter(|(_, it)| it.kind == SlotKind::Physical);
        physical.map(|(name, it)| (name.clone(), it.restart_lsn)).collect()
    }

    /// Does nothing if the slot exists.
    pub(super) fn create(&mut self, name: &str, kind: SlotKind, keeps_wal: bool) -> &mut Slot {
        let restart_lsn = match kind {
            SlotKind::Physical if keeps_wal => self.redo,
            SlotKind::Physical => Lsn::INVALID,
            _ => self.end,
        };
        let new = Slot { kind, restart_lsn, stored_lsn: restart_lsn, is_damaged: false };
        self.slots.entry(name.to_owned()).or_insert(new)
    }

    /// Advances a physical slot. The slot is created anew if it must begin or cease to keep WAL.
    pub(super) fn move_slot(&mut self, name: &str, lsn: Lsn) {
        let keeps_wal = lsn > Lsn::INVALID;
        if self.slots.get(name).is_some_and(|it| (it.restart_lsn > Lsn::INVALID) != keeps_wal) {
            self.slots.remove(name);
        }
        let slot = self.create(name, SlotKind::Physical, keeps_wal);
        slot.restart_lsn = slot.restart_lsn.max(lsn);
    }

    /// The reader of a slot consumes all WAL.
    pub(super) fn read(&mut self, name: &str) {
        if let Some(slot) = self.slots.get_mut(name) {
            slot.restart_lsn = self.end;
        }
    }

    /// Damages a slot's file, if it has an LSN. The next checkpoint writes it anew.
    pub(super) fn damage(&mut self, name: &str) {
        if let Some(slot) = self.slots.get_mut(name) {
            slot.is_damaged = slot.stored_lsn > Lsn::INVALID;
        }
    }

    /// The copy of a logical slot is temporary until the original has reached its position.
    /// Until then its kind is `Useless`. `original` is the LSN of the primary's slot, if it exists.
    pub(super) fn synchronize(&mut self, name: &str, original: Option<Lsn>) {
        let Some(lsn) = original else {
            self.slots.remove(name);
            return;
        };
        let copy = self.create(name, SlotKind::Useless, true);
        if copy.restart_lsn <= lsn {
            copy.kind = SlotKind::Failover;
            copy.restart_lsn = lsn;
            copy.stored_lsn = lsn;
        }
    }

    pub(super) fn drop_temporary(&mut self) {
        self.slots.retain(|_, it| it.kind != SlotKind::Useless);
    }

    pub(super) fn checkpoint(&mut self) {
        self.redo = self.end;
        for slot in self.slots.values_mut() {
            slot.stored_lsn = slot.restart_lsn;
            slot.is_damaged = false;
        }
        let kept = self.slots.values().map(|it| it.restart_lsn).filter(|it| *it > Lsn::INVALID);
        self.oldest = self.oldest.max(kept.fold(self.redo, Lsn::min));
    }

    /// The operator repairs damaged files before the next start.
    pub(super) fn crash(&mut self) {
        self.drop_temporary();
        for slot in self.slots.values_mut() {
            slot.restart_lsn = slot.stored_lsn;
            slot.is_damaged = false;
        }
    }
}
