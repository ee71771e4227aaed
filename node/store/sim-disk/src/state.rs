//! The state of a simulated disk: files, names, faults and counters. Contains no C interface.

use std::collections::BTreeMap;

use pgraft_random::Rng;

use crate::file::{FileData, SECTOR_BYTES};
use crate::image::{Image, Moment};
use crate::locks::FileLocks;
use crate::loss::{Counters, Loss};
use crate::planned_faults::{Call, Outcome, PlannedFaults};

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) image: Image,
    /// Files without a name. They exist until they are closed, or until the process crashes.
    temporary: BTreeMap<String, FileData>,
    /// By file name. Cleared when the process crashes.
    locks: BTreeMap<String, FileLocks>,
    /// Increased at each crash. File handles of an earlier epoch are unusable.
    pub(crate) epoch: u64,
    pub(crate) frozen: bool,
    pub(crate) planned_faults: PlannedFaults,
    pub(crate) capacity: Option<u64>,
    pub(crate) lying: bool,
    /// A sync of the first file takes effect only when the second file is written.
    pub(crate) deferred: Option<(String, String)>,
    /// See [`crate::SimDisk::set_queries_overlap`].
    pub(crate) queries_overlap: bool,
    /// Whether a connection has waited since the last attempt to take the locks of all readers.
    pub(crate) has_waited: bool,
    pub(crate) calls: u64,
    pub(crate) counters: Counters,
    pub(crate) rng: Rng,
    /// The disk before each modifying call. `None` while recording is off.
    pub(crate) moments: Option<Vec<Moment>>,
}

impl State {
    pub(crate) fn new(seed: u64, epoch: u64) -> State {
        State {
            image: Image::default(),
            temporary: BTreeMap::new(),
            locks: BTreeMap::new(),
            epoch,
            frozen: false,
            planned_faults: PlannedFaults::default(),
            capacity: None,
            lying: false,
            deferred: None,
            queries_overlap: false,
            has_waited: false,
            calls: 0,
            counters: Counters::default(),
            rng: Rng::new(seed),
            moments: None,
        }
    }

    /// Counts a modifying call and returns its result.
    pub(crate) fn change(&mut self, call: Call) -> Outcome {
        if self.frozen {
            return Outcome::Frozen;
        }
        if let Some(moments) = &mut self.moments {
            moments.push(Moment { call, image: self.image.clone() });
        }
        let outcome = self.planned_faults.next_outcome(call);
        match outcome {
            Outcome::Frozen => {
                self.frozen = true;
                return outcome;
            }
            Outcome::Fail(_) => self.counters.failures += 1,
            Outcome::Misdirected => self.counters.misdirected += 1,
            Outcome::Proceed => {}
        }
        self.calls += 1;
        outcome
    }

    pub(crate) fn file(&mut self, name: &str) -> Option<&mut FileData> {
        self.image.files.get_mut(name).or_else(|| self.temporary.get_mut(name))
    }

    /// Whether a simulated query prevents a connection from taking the locks of all readers.
    pub(crate) fn is_being_read(&mut self) -> bool {
        self.queries_overlap && !std::mem::take(&mut self.has_waited)
    }

    pub(crate) fn locks(&mut self, name: &str) -> &mut FileLocks {
        if !self.locks.contains_key(name) {
            self.locks.insert(name.to_owned(), FileLocks::default());
        }
        self.locks.get_mut(name).expect("inserted above")
    }

    pub(crate) fn create(&mut self, name: &str) {
        self.image.files.insert(name.to_owned(), FileData::default());
    }

    /// Creates a temporary file and returns the name under which it can be used.
    pub(crate) fn create_temporary(&mut self) -> String {
        let name = format!("temporary-{}", self.calls);
        self.temporary.insert(name.clone(), FileData::default());
        name
    }

    /// Closes a file: deletes a temporary one, and releases the locks of `holder` on others.
    pub(crate) fn close(&mut self, name: &str, holder: u64) {
        if self.temporary.remove(name).is_none() && self.file(name).is_some() {
            self.locks(name).release(holder);
        }
    }

    /// Writes the bytes. Returns false if the disk is full.
    pub(crate) fn write(&mut self, name: &str, at: usize, bytes: &[u8]) -> bool {
        if !self.has_room(name, at + bytes.len()) {
            self.counters.full += 1;
            return false;
        }
        self.before_write(name);
        self.counters.writes += 1;
        self.file(name).expect("an open file is there").write(at, bytes);
        true
    }

    fn has_room(&self, name: &str, end: usize) -> bool {
        let Some(capacity) = self.capacity else {
            return true;
        };
        let files = || self.image.files.iter().chain(&self.temporary);
        let used: usize = files().map(|(_, file)| file.contents().len()).sum();
        let present = files().find(|(one, _)| *one == name);
        let present = present.map_or(0, |(_, file)| file.contents().len());
        let more = end.saturating_sub(present);
        // A write inside the existing file needs no new space, so it succeeds even on a full disk.
        more == 0 || (used + more) as u64 <= capacity
    }

    /// Chooses the position of a misdirected write that was meant for `at`: the start of any other
    /// sector up to the end of the file.
    pub(crate) fn misdirected_offset(&mut self, name: &str, at: usize) -> usize {
        let bytes = self.file(name).map_or(0, |file| file.contents().len());
        let sectors = bytes / SECTOR_BYTES + 1;
        let intended = at / SECTOR_BYTES;
        if intended >= sectors {
            return SECTOR_BYTES * self.rng.index(sectors);
        }
        // Choose among the other sectors. If there is none, use the one after the end of the file.
        let place = self.rng.index(sectors.max(2) - 1);
        SECTOR_BYTES * (place + usize::from(place >= intended))
    }

    pub(crate) fn delete(&mut self, name: &str) -> bool {
        let Some(file) = self.image.files.remove(name) else {
            return false;
        };
        self.locks.remove(name);
        if file.name_durable {
            self.image.unsynced_deletions.insert(name.to_owned(), file);
        }
        true
    }

    /// Carries out a delayed sync before a write to `name`.
    fn before_write(&mut self, name: &str) {
        if let Some((deferred, written)) = &self.deferred
            && written == name
            && let Some(file) = self.image.files.get_mut(deferred)
        {
            file.sync();
        }
    }

    fn count_sync(&mut self) {
        self.counters.syncs += 1;
        self.counters.lies += u64::from(self.lying);
    }

    pub(crate) fn sync(&mut self, name: &str) {
        self.count_sync();
        let deferred = self.deferred.as_ref().is_some_and(|(deferred, _)| deferred == name);
        let lying = self.lying || deferred;
        if let Some(file) = self.file(name).filter(|_| !lying) {
            file.sync();
        }
    }

    pub(crate) fn sync_failed(&mut self, name: &str) {
        let file = self.image.files.get_mut(name).expect("an open file is there");
        file.sync_failed(&mut self.rng);
    }

    /// Makes the creation and deletion of files durable.
    pub(crate) fn sync_directory(&mut self) {
        self.count_sync();
        if self.lying {
            return;
        }
        self.image.unsynced_deletions.clear();
        for file in self.image.files.values_mut() {
            file.name_durable = true;
        }
    }

    pub(crate) fn process_crash(&mut self) {
        self.begin_epoch();
    }

    pub(crate) fn power_loss(&mut self) {
        self.frozen = true;
        self.begin_epoch();
        self.planned_faults = PlannedFaults::default();
        let mut loss = Loss::default();
        let State { image: Image { files, unsynced_deletions }, rng, .. } = self;
        files.retain(|_, file| {
            file.random_power_loss(rng, &mut loss);
            // A new name may survive even though the directory was not synced.
            let present = file.name_durable || rng.coin();
            loss.names_lost += u64::from(!present);
            present
        });
        for (name, mut deleted) in std::mem::take(unsynced_deletions) {
            deleted.random_power_loss(rng, &mut loss);
            if rng.coin() && !files.contains_key(&name) {
                loss.names_revived += 1;
                files.insert(name, deleted);
            }
        }
        for file in files.values_mut() {
            file.name_durable = true;
        }
        self.counters.power_losses += 1;
        self.counters.last_loss = loss;
    }

    /// Replaces the disk by `image`. The process that used the old disk is considered crashed.
    pub(crate) fn restore(&mut self, image: &Image) {
        self.frozen = true;
        self.begin_epoch();
        self.planned_faults = PlannedFaults::default();
        self.image = image.clone();
    }

    fn begin_epoch(&mut self) {
        self.epoch += 1;
        self.locks.clear();
        self.temporary.clear();
        if self.frozen {
            self.frozen = false;
            self.planned_faults.freeze = None;
        }
    }

    pub(crate) fn flip(&mut self, name: &str, byte: usize, bit: u8) {
        self.counters.flips += 1;
        self.file(name).expect("the file to damage exists").flip(byte, bit);
    }

    /// The file and byte at position `permille` / 1000 within all files that `chosen` accepts.
    pub(crate) fn byte_at(
        &self,
        chosen: impl Fn(&str) -> bool,
        permille: u32,
    ) -> Option<(String, usize)> {
        let files = self.image.files.iter().filter(|(name, _)| chosen(name));
        let sizes: Vec<(&String, usize)> =
            files.map(|(name, file)| (name, file.contents().len())).collect();
        let total: usize = sizes.iter().map(|(_, bytes)| bytes).sum();
        let mut byte = total * permille.min(999) as usize / 1_000;
        for (name, bytes) in sizes {
            if byte < bytes {
                return Some((name.clone(), byte));
            }
            byte -= bytes;
        }
        None
    }
}

#[cfg(test)]
mod tests;
