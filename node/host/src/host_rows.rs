//! The host's own rows: keyspace 0 of state.db. They are written in the same transaction as the
//! rows of the machines. [`HostRows`] has most of them in memory, too.
//!
//! | key | row |
//! |---|---|
//! | `m` name | a machine: `registration.rs` |
//! | `c` machine u32 | its counters: chain hash, fuel share, number of events: `registry.rs` |
//! | `e` machine u32 | the id of its next effect: `registry.rs` |
//! | `o` machine u32, id u64 | an effect that waits to be performed: `outbox.rs` |
//! | `w` machine u32 | its wake time: [`Wakes`] |
//! | `s` session u64 | a session and its replies: `sessions.rs` |
//! | `d` slot u64 | digests at an index: `digest.rs` |
//! | `B` sha256, `b` sha256 offset u64 | the bytes of a module: `blobs.rs` |
//! | `R` | empty; exists from a restore until the first entry: `apply/renumber.rs` |
//!
//! Each machine has three keyspaces of its own: its rows, the saved old rows
//! (`tables/saved_rows.rs`) and its last events (`events.rs`).

pub(crate) mod blobs;
pub(crate) mod digest;
pub(crate) mod events;
pub(crate) mod outbox;
pub(crate) mod registration;
pub(crate) mod registry;
pub(crate) mod rows;
pub(crate) mod sessions;
mod share;

use std::collections::BTreeMap;

use pgraft_store::StateStore;

use crate::fault::Fault;
use crate::host_rows::blobs::Blobs;
use crate::host_rows::digest::Digests;
use crate::host_rows::outbox::Outbox;
use crate::host_rows::registry::Registry;
use crate::host_rows::sessions::Sessions;
use crate::limits::HOST;
use crate::modules::LoadedModules;

/// The host's own rows in memory.
#[derive(Default)]
pub(crate) struct HostRows {
    pub(crate) registry: Registry,
    pub(crate) sessions: Sessions,
    pub(crate) outbox: Outbox,
    pub(crate) wakes: Wakes,
    pub(crate) digests: Digests,
    pub(crate) blobs: Blobs,
}

impl HostRows {
    pub(crate) fn load(state: &StateStore, modules: &LoadedModules) -> Result<HostRows, Fault> {
        Ok(HostRows {
            registry: Registry::load(state, modules)?,
            sessions: Sessions::load(state)?,
            outbox: Outbox::load(state)?,
            wakes: Wakes::load(state)?,
            digests: Digests::load(state)?,
            blobs: Blobs::load(state)?,
        })
    }

    /// Writes the rows that are buffered during a transaction: the machines' counters and the
    /// sessions.
    pub(crate) fn flush(&mut self, state: &mut StateStore) -> Result<(), Fault> {
        self.registry.flush(state)?;
        self.sessions.flush(state)
    }
}

/// The machines' wake times. The leader proposes to wake a machine when its own clock has passed
/// the machine's wake time. When that entry is applied, the wake time is compared with log time, so
/// that all replicas decide the same.
#[derive(Debug, Default)]
pub(crate) struct Wakes {
    times: BTreeMap<u32, u64>,
}

impl Wakes {
    pub(crate) fn load(state: &StateStore) -> Result<Wakes, Fault> {
        let mut wakes = Wakes::default();
        for (key, row) in rows::all(state, rows::WAKE)? {
            let time = row.try_into().map_err(|_| Fault::Row("wake time"))?;
            wakes.times.insert(rows::machine_of(&key)?, u64::from_le_bytes(time));
        }
        Ok(wakes)
    }

    /// Sets the wake time of a machine, Unix milliseconds; 0 clears it.
    pub(crate) fn set(
        &mut self,
        state: &mut StateStore,
        machine: u32,
        time_ms: u64,
    ) -> Result<(), Fault> {
        let key = rows::key(rows::WAKE, &[&machine.to_be_bytes()]);
        if time_ms != 0 {
            self.times.insert(machine, time_ms);
            state.put(HOST, &key, &time_ms.to_le_bytes())?;
        } else if self.times.remove(&machine).is_some() {
            state.delete(HOST, &key)?;
        }
        Ok(())
    }

    /// The wake time of a machine; 0 = none.
    pub(crate) fn wake_time(&self, machine: u32) -> u64 {
        self.times.get(&machine).copied().unwrap_or(0)
    }

    /// Whether the wake time of a machine has come.
    pub(crate) fn due(&self, machine: u32, now_ms: u64) -> bool {
        self.times.get(&machine).is_some_and(|time_ms| *time_ms <= now_ms)
    }

    /// The machines and their wake times.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, u64)> {
        self.times.iter().map(|(machine, time_ms)| (*machine, *time_ms))
    }
}
