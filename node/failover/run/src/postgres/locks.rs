//! Follows the exclusive locks in the WAL. A replay that ends while a transaction has such a lock
//! leaves a table or a database that nobody can read.

use std::collections::{BTreeMap, BTreeSet};

use super::records::{Reader, Record};

const LOCK: (u8, u8) = (8, 0);
const NEW_FILE: (u8, u8) = (2, 0x10);
const DELETION: (u8, u8) = (10, 0x10);
const CHANGE_IN_PLACE: (u8, u8) = (10, 0x70);
/// The tablespace and the database of the shared catalogs, and the first file of `pg_database`.
const SHARED: [u32; 2] = [1664, 0];
const DATABASES: u32 = 1262;
/// How much WAL can lie between the two steps of `DROP DATABASE`, which wait for one flush.
const GAP_BYTES: u64 = 64 << 20;

pub(super) type Mark = (u32, u64);

#[derive(Default)]
pub(crate) struct Locks {
    /// By transaction: the relations that it has locked, and those that it has created.
    held: BTreeMap<u32, BTreeSet<u32>>,
    created: BTreeMap<u32, BTreeSet<u32>>,
    /// The last position without a lock.
    free: u64,
    /// `DROP DATABASE` first marks the row in place, and then deletes it. No other shared catalog
    /// is changed in place. This has the file, and the last position without a lock.
    pub(super) marked: Option<Mark>,
}

impl Locks {
    /// While something is locked: the last position at which nothing was.
    pub(super) fn since(&self) -> Option<u64> {
        (!self.held.is_empty()).then_some(self.free)
    }

    /// Takes the record that begins at this position.
    pub(super) fn note(&mut self, record: &Record, at: u64) {
        let words = || {
            Vec::from_iter(record.main_data().as_chunks().0.iter().copied().map(u32::from_ne_bytes))
        };

        let id = record.transaction;
        self.free = self.since().unwrap_or(at);
        match record.action() {
            // A checkpoint repeats the locks without a transaction, and can be late with that.
            LOCK if id > 0
                && let [_, _, _, relation] = words()[..] =>
            {
                self.lock(id, relation)
            }
            NEW_FILE
                if id > 0
                    && let [_, _, file, 0] = words()[..] =>
            {
                self.created.entry(id).or_default().insert(file);
                self.held.entry(id).or_default().remove(&file);
                self.held.retain(|_, it| !it.is_empty());
            }
            CHANGE_IN_PLACE if let Some(file) = shared_file(record) => {
                self.marked = Some((file, self.free))
            }
            DELETION if shared_file(record) == Some(self.marked.map_or(DATABASES, |it| it.0)) => {
                self.free = self.marked.map_or(self.free, |it| it.1);
                self.lock(id, DATABASES);
            }
            // A commit or an abort.
            (1, 0 | 0x20) => {
                self.end(&[id]);
                self.end(subtransactions(&words()).unwrap_or_default());
            }
            // The same for a prepared transaction. The place of its id depends on the version.
            (1, 0x30 | 0x40) => self.end(&words()),
            // A shutdown, or the end of a recovery.
            (0, 0 | 0x90) => *self = Locks::default(),
            _ => {}
        }
    }

    /// Nobody else can see a new table, whose number is that of its file.
    fn lock(&mut self, id: u32, relation: u32) {
        if !self.created.values().any(|it| it.contains(&relation)) {
            self.held.entry(id).or_default().insert(relation);
        }
    }

    fn end(&mut self, ids: &[u32]) {
        for id in ids {
            self.held.remove(id);
            self.created.remove(id);
        }
    }
}

fn shared_file(record: &Record) -> Option<u32> {
    record.data.windows(12).find_map(|it| {
        let file = it.strip_prefix(SHARED.map(u32::to_ne_bytes).as_flattened())?;
        Some(u32::from_ne_bytes(*file.first_chunk()?))
    })
}

/// `VACUUM` makes such marks too, so only the WAL after `cut` shows that a database is invalid
/// there. If so, returns the last position without a lock.
pub(super) fn before_drop(reader: &mut Reader, cut: u64, mark: Option<Mark>) -> Option<u64> {
    let ((file, free), mut at) = (mark?, cut);
    while at - cut < GAP_BYTES {
        let record = reader.record_at(at).ok()??;
        if [CHANGE_IN_PLACE, DELETION].contains(&record.action())
            && shared_file(&record) == Some(file)
        {
            return (record.action() == DELETION).then_some(free);
        }
        at = record.next;
    }
    None
}

/// The time is followed by flags, and perhaps by the database and by this list.
fn subtransactions(words: &[u32]) -> Option<&[u32]> {
    let flags = words.get(2).filter(|flags| *flags & 2 != 0)?;
    let (count, rest) = words.get(if flags & 1 == 0 { 3 } else { 5 }..)?.split_first()?;
    rest.get(..*count as usize)
}
