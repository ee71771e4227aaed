//! A copy of a whole disk. It can be stored, compared, restored, or changed by a specific power
//! loss.

use std::collections::BTreeMap;

use crate::file::{FileData, Pending, SECTOR_BYTES};
use crate::loss::{Loss, LossOutcome};
use crate::planned_faults::Call;

/// The content of a disk at one moment, including unsynced changes. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Image {
    pub(crate) files: BTreeMap<String, FileData>,
    /// Deleted files whose deletion is not durable yet.
    pub(crate) unsynced_deletions: BTreeMap<String, FileData>,
}

/// The state of a disk just before a modifying call.
#[derive(Clone, Debug)]
pub struct Moment {
    /// The call that follows.
    pub call: Call,
    /// The disk before the call.
    pub image: Image,
}

/// A change that is not durable yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsynced {
    /// Name of the changed file.
    pub name: String,
    /// Kind of the change.
    pub what: Change,
}

/// The kinds of unsynced changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Bytes were written.
    Write {
        /// Position in the file.
        at: usize,
        /// Number of bytes.
        bytes: usize,
    },
    /// The length of the file was set.
    Truncate {
        /// The new length.
        bytes: usize,
    },
    /// The file was created.
    Create,
    /// The file was deleted. If the deletion is lost, the file exists again.
    Delete,
}

impl Change {
    /// Number of sectors that the change touches. Only changes of more than one sector can be torn.
    pub fn sectors(self) -> usize {
        match self {
            Change::Write { at, bytes } => (at + bytes).div_ceil(SECTOR_BYTES) - at / SECTOR_BYTES,
            Change::Truncate { .. } | Change::Create | Change::Delete => 1,
        }
    }
}

impl Image {
    /// All changes that a power loss may undo, in this order: writes and truncations by file,
    /// created files, and then for each deleted file its writes and the deletion.
    pub fn unsynced(&self) -> Vec<Unsynced> {
        let mut found = Vec::new();
        let mut push = |name: &String, what| found.push(Unsynced { name: name.clone(), what });
        for (name, file) in &self.files {
            writes(file).for_each(|change| push(name, change));
        }
        for (name, _) in self.files.iter().filter(|(_, file)| !file.name_durable) {
            push(name, Change::Create);
        }
        for (name, deleted) in &self.unsynced_deletions {
            writes(deleted).for_each(|change| push(name, change));
            push(name, Change::Delete);
        }
        found
    }

    /// Returns the disk after a power loss. `outcomes` has one element per element of
    /// [`Image::unsynced`], in the same order. Everything in the result is durable.
    ///
    /// # Panics
    /// When there are fewer outcomes than unsynced changes.
    #[must_use]
    pub fn after_power_loss(&self, outcomes: &[LossOutcome]) -> Image {
        let mut outcomes = outcomes.iter().copied();
        let mut next = move || outcomes.next().expect("one outcome per unsynced change");
        let Image { mut files, unsynced_deletions } = self.clone();
        let mut loss = Loss::default();
        for file in files.values_mut() {
            file.power_loss(|_| next(), &mut loss);
        }
        files.retain(|_, file| file.name_durable || next() != LossOutcome::Lost);
        for (name, mut deleted) in unsynced_deletions {
            deleted.power_loss(|_| next(), &mut loss);
            if next() == LossOutcome::Lost {
                files.entry(name).or_insert(deleted);
            }
        }
        for file in files.values_mut() {
            file.name_durable = true;
        }
        Image { files, unsynced_deletions: BTreeMap::new() }
    }

    /// Returns the disk after a sync of everything.
    #[must_use]
    pub fn settled(&self) -> Image {
        let mut files = self.files.clone();
        files.values_mut().for_each(FileData::settle);
        Image { files, unsynced_deletions: BTreeMap::new() }
    }

    /// Names and sizes of all files, as a process sees them.
    pub fn files(&self) -> Vec<(String, usize)> {
        self.files.iter().map(|(name, file)| (name.clone(), file.contents().len())).collect()
    }
}

fn writes(file: &FileData) -> impl Iterator<Item = Change> {
    file.pending().iter().map(|pending| match pending {
        Pending::Write { at, bytes } => Change::Write { at: *at, bytes: bytes.len() },
        Pending::Truncate { bytes } => Change::Truncate { bytes: *bytes },
    })
}
