//! A simulated disk in memory for SQLite, used by tests, models and chaos runs. No production crate
//! depends on it.
//!
//! It simulates:
//! - power loss: unsynced writes are lost, kept in part, reordered or torn;
//! - a freeze: from a chosen call on, every call fails and changes nothing;
//! - write and sync errors, and a full disk;
//! - syncs that report success but do nothing, misdirected writes, and flipped bits;
//! - queries that read the files at any moment, so that SQLite has to wait for them;
//! - a page cache that still shows data that a failed fsync has lost.
//!
//! [`SimDisk::power_loss`] freezes the disk first, and connections opened before it stay unusable.
//! Otherwise SQLite would sync the data when a connection closes, and no loss would ever be found.
//!
//! Everything is derived from the seed of the disk, except the salts that SQLite writes into a WAL:
//! they come from a generator of the whole process. Call [`seed_sqlite_randomness`] if the bytes
//! must be reproducible.
#![warn(missing_docs)]

mod file;
mod image;
mod locks;
mod loss;
mod planned_faults;
mod randomness;
mod state;
mod vfs;

pub use image::{Change, Image, Moment, Unsynced};
pub use loss::{Counters, Loss, LossOutcome};
pub use planned_faults::{Call, Failure};
pub use randomness::seed_sqlite_randomness;

use state::State;
use vfs::Slot;

/// A simulated disk. It is registered as a SQLite VFS with its own name.
#[derive(Debug)]
pub struct SimDisk {
    slot: &'static Slot,
}

impl SimDisk {
    /// Creates an empty disk. `seed` determines what survives a power loss.
    pub fn new(seed: u64) -> SimDisk {
        let slot = Slot::take();
        slot.with(|state| *state = State::new(seed, state.epoch + 1));
        SimDisk { slot }
    }

    /// Name of the SQLite VFS.
    pub fn vfs(&self) -> String {
        self.slot.name()
    }

    /// Number of modifying calls so far: create, write, truncate, sync and delete.
    pub fn calls(&self) -> u64 {
        self.slot.with(|state| state.calls)
    }

    /// Number of syncs of files and of the directory that reported success so far.
    pub fn syncs(&self) -> u64 {
        self.slot.with(|state| state.counters.syncs)
    }

    /// Counts of all events so far.
    pub fn counters(&self) -> Counters {
        self.slot.with(|state| state.counters)
    }

    /// Names of all files, as a running process sees them.
    pub fn files(&self) -> Vec<String> {
        self.slot.with(|state| state.image.files.keys().cloned().collect())
    }

    /// Freezes the disk at the `calls`-th modifying call from now (0 = the next one). That call and
    /// all later ones fail and change nothing.
    pub fn freeze_in(&self, calls: u64) {
        self.slot.with(|state| state.planned_faults.freeze = Some(calls));
    }

    /// Freezes the disk now. Call this before a simulated crash drops a connection: SQLite may
    /// write and sync when a connection closes, but a crashed process does neither.
    pub fn freeze(&self) {
        self.slot.with(|state| state.frozen = true);
    }

    /// Whether the disk is frozen.
    pub fn frozen(&self) -> bool {
        self.slot.with(|state| state.frozen)
    }

    /// Makes the `calls`-th modifying call from now fail once (0 = the next one).
    pub fn fail_in(&self, calls: u64, failure: Failure) {
        self.slot.with(|state| state.planned_faults.any = Some((calls, failure)));
    }

    /// Makes the `writes`-th write from now fail once (0 = the next one).
    pub fn fail_write_in(&self, writes: u64, failure: Failure) {
        self.slot.with(|state| state.planned_faults.write = Some((writes, failure)));
    }

    /// Makes the `syncs`-th file sync from now fail once with an I/O error (0 = the next one).
    pub fn fail_sync_in(&self, syncs: u64) {
        self.slot.with(|state| state.planned_faults.sync = Some((syncs, Failure::Io)));
    }

    /// Redirects the `writes`-th write from now (0 = the next one) to the start of another sector
    /// of the same file. The write reports success.
    pub fn misdirect_in(&self, writes: u64) {
        self.slot.with(|state| state.planned_faults.misdirect = Some(writes));
    }

    /// Whether a requested failure or misdirected write has not happened yet.
    pub fn has_planned_failure(&self) -> bool {
        self.slot.with(|state| state.planned_faults.has_planned_failure())
    }

    /// Cancels every requested freeze, failure and misdirected write that has not happened yet.
    pub fn cancel_planned_faults(&self) {
        self.slot.with(|state| state.planned_faults = Default::default());
    }

    /// While `lying` is true, syncs report success but do nothing. The data becomes durable at the
    /// first real sync of the same file.
    pub fn set_lying(&self, lying: bool) {
        self.slot.with(|state| state.lying = lying);
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.slot.with(|state| state.capacity = bytes);
    }

    /// While `overlap` is true, the disk behaves as if another thread ran queries without a pause:
    /// each new query begins before the last one ends. SQLite can then restart a WAL only after a
    /// connection has waited for the queries.
    pub fn set_queries_overlap(&self, overlap: bool) {
        self.slot.with(|state| state.queries_overlap = overlap);
    }

    /// Names and sizes in bytes of all files, as a running process sees them.
    pub fn sizes(&self) -> Vec<(String, usize)> {
        self.slot.with(|state| state.image.files())
    }

    /// Total size of all files in bytes, as a running process sees them.
    pub fn used(&self) -> u64 {
        self.sizes().iter().map(|(_, bytes)| *bytes as u64).sum()
    }

    /// Delays every sync of the file `name` until the next write to the file `written`. For a WAL
    /// and its database, this simulates `synchronous=NORMAL`.
    pub fn defer_syncs(&self, name: &str, written: &str) {
        self.slot.with(|state| state.deferred = Some((name.to_owned(), written.to_owned())));
    }

    /// Simulates a crash of the process only: no data is lost, but all connections become unusable.
    /// A requested freeze that has not happened yet stays active.
    pub fn process_crash(&self) {
        self.slot.with(State::process_crash);
    }

    /// Simulates a power loss and a restart: all connections become unusable, and each unsynced
    /// change is lost, kept or torn at random. Cancels all requested freezes and failures.
    pub fn power_loss(&self) {
        self.slot.with(State::power_loss);
    }

    /// Drops the page cache of the kernel. Data that a failed sync has lost is then no longer
    /// visible. Call this between a process crash and the next start.
    pub fn drop_caches(&self) {
        self.slot.with(|state| {
            for file in state.image.files.values_mut() {
                file.drop_caches();
            }
        });
    }

    /// Flips one bit of the stored data.
    ///
    /// # Panics
    /// When the file does not have this byte.
    pub fn flip(&self, name: &str, byte: usize, bit: u8) {
        self.slot.with(|state| state.flip(name, byte, bit));
    }

    /// Flips one bit (0 is the lowest) of the byte at position `permille` / 1000 within all files
    /// that `chosen` accepts. Returns the file and the byte, or `None` if these files are empty.
    pub fn flip_at(
        &self,
        chosen: impl Fn(&str) -> bool,
        permille: u32,
        bit: u8,
    ) -> Option<(String, usize)> {
        self.slot.with(|state| {
            let (name, byte) = state.byte_at(chosen, permille)?;
            state.flip(&name, byte, bit % 8);
            Some((name, byte))
        })
    }

    /// Content of a file, as a running process sees it.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        self.slot.with(|state| state.file(name).map(|file| file.contents().to_vec()))
    }

    /// A copy of the whole disk, including unsynced data.
    pub fn image(&self) -> Image {
        self.slot.with(|state| state.image.clone())
    }

    /// From now on, records an image of the disk before each modifying call.
    pub fn record_moments(&self) {
        self.slot.with(|state| state.moments = Some(Vec::new()));
    }

    /// Returns the moments recorded since [`SimDisk::record_moments`], and stops recording.
    pub fn take_moments(&self) -> Vec<Moment> {
        self.slot.with(|state| state.moments.take()).unwrap_or_default()
    }

    /// Replaces the content of the disk by `image`. All connections become unusable, and requested
    /// freezes and failures are cancelled. Capacity, `lying` and counters do not change.
    pub fn restore(&self, image: &Image) {
        self.slot.with(|state| state.restore(image));
    }
}

impl Drop for SimDisk {
    fn drop(&mut self) {
        self.slot.with(|state| *state = State::new(0, state.epoch + 1));
        self.slot.give_back();
    }
}
