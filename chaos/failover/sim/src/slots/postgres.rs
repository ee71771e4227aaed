//! What PostgreSQL does with slots and old WAL.

use std::collections::BTreeMap;

use pgraft_failover::Lsn;
use pgraft_supervisor::slots::{SlotFiles, SlotKind, SlotPositions, StoredSlot};

#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    kind: SlotKind,
    /// The position in memory, and that in the file.
    pub(super) start: Lsn,
    stored: Lsn,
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

    pub(super) fn files(&self) -> SlotFiles {
        let file = |it: &Slot| {
            (!it.is_damaged).then_some(StoredSlot { kind: it.kind, restart_lsn: it.stored })
        };
        SlotFiles(self.slots.iter().map(|(name, it)| (name.clone(), file(it))).collect())
    }

    pub(super) fn memory(&self) -> SlotPositions {
        let physical = self.slots.iter().filter(|(_, it)| it.kind == SlotKind::Physical);
        physical.map(|(name, it)| (name.clone(), it.start)).collect()
    }

    /// Does nothing if the slot exists.
    pub(super) fn create(&mut self, name: &str, kind: SlotKind, keeps_wal: bool) -> &mut Slot {
        let start = match kind {
            SlotKind::Physical if keeps_wal => self.redo,
            SlotKind::Physical => Lsn::INVALID,
            _ => self.end,
        };
        let new = Slot { kind, start, stored: start, is_damaged: false };
        self.slots.entry(name.to_owned()).or_insert(new)
    }

    pub(super) fn move_slot(&mut self, name: &str, lsn: Lsn) {
        self.slots
            .retain(|other, it| other != name || (it.start > Lsn::INVALID) == (lsn > Lsn::INVALID));
        let slot = self.create(name, SlotKind::Physical, lsn > Lsn::INVALID);
        slot.start = slot.start.max(lsn);
    }

    pub(super) fn read(&mut self, name: &str) {
        if let Some(slot) = self.slots.get_mut(name) {
            slot.start = self.end;
        }
    }

    pub(super) fn damage(&mut self, name: &str) {
        if let Some(slot) = self.slots.get_mut(name) {
            slot.is_damaged = slot.stored > Lsn::INVALID;
        }
    }

    /// The copy of a logical slot is temporary until the original has reached its position.
    pub(super) fn synchronize(&mut self, name: &str, original: Option<Lsn>) {
        let Some(lsn) = original else {
            self.slots.remove(name);
            return;
        };
        let copy = self.create(name, SlotKind::Useless, true);
        if copy.start <= lsn {
            (copy.kind, copy.start, copy.stored) = (SlotKind::Failover, lsn, lsn);
        }
    }

    pub(super) fn drop_temporary(&mut self) {
        self.slots.retain(|_, it| it.kind != SlotKind::Useless);
    }

    pub(super) fn checkpoint(&mut self) {
        self.redo = self.end;
        self.slots.values_mut().for_each(|it| (it.stored, it.is_damaged) = (it.start, false));
        let kept = self.slots.values().map(|it| it.start).filter(|it| *it > Lsn::INVALID);
        self.oldest = self.oldest.max(kept.fold(self.redo, Lsn::min));
    }

    /// The operator repairs damaged files before the next start.
    pub(super) fn crash(&mut self) {
        self.drop_temporary();
        self.slots.values_mut().for_each(|it| (it.start, it.is_damaged) = (it.stored, false));
    }
}
