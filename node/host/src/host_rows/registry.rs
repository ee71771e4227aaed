//! The machines of the cluster, each with its module, its limits and its counters.
//!
//! The chain hash of a machine covers everything that it wrote and returned, entry by entry. It is
//! stored in the host's own keyspace, so the digest of that keyspace (`digest.rs`) also covers
//! outcomes. This detects a replica that wrote the same rows but returned something else.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgraft_client_types::system;
use pgraft_replica::Index;
use pgraft_store::StateStore;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::command::change::Sha256Bytes;
use crate::command::fields::{Malformed, Reader, Writer};
use crate::fault::Fault;
use crate::guest::call::CallRights;
use crate::guest::interface::EntryContext;
use crate::guest::module::Module;
use crate::host_rows::events;
use crate::host_rows::registration::Registration;
use crate::host_rows::rows;
use crate::host_rows::share::Share;
use crate::limits::{HOST, Limits};
use crate::modules::LoadedModules;
use crate::rejection::Outcome;
use crate::tables::saved_rows;

/// The only machine that may request configuration changes.
pub(crate) const MEMBERSHIP: &str = system::MEMBERSHIP;
/// The lowest id of machines that are not built in.
pub(crate) const OTHERS_ID: u32 = 3;

/// Counters of a machine. Changes are buffered until [`Registry::flush`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counters {
    chain: u128,
    share: Share,
    /// Number of its next event, from 0.
    next_event: u64,
}

impl Counters {
    fn encode(self) -> Vec<u8> {
        let mut out = Writer::default();
        out.u128(self.chain);
        self.share.write(&mut out);
        out.u64(self.next_event);
        out.0
    }

    fn decode(row: &[u8]) -> Result<Counters, Malformed> {
        let mut fields = Reader(row);
        let (chain, share) = (fields.u128()?, Share::read(&mut fields)?);
        let counters = Counters { chain, share, next_event: fields.u64()? };
        fields.end()?;
        Ok(counters)
    }
}

/// A machine with its loaded module.
pub(crate) struct Machine {
    pub(crate) name: Arc<str>,
    pub(crate) row: Registration,
    pub(crate) module: Arc<Module>,
    pub(crate) next_effect: u64,
    counters: Counters,
    counters_changed: bool,
}

impl Machine {
    fn new(name: &str, row: Registration, module: Arc<Module>) -> Machine {
        let (counters, counters_changed) = (Counters::default(), false);
        Machine { name: name.into(), row, module, next_effect: 1, counters, counters_changed }
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.row.limits
    }

    /// The identity and the rights of this machine in a call.
    pub(crate) fn rights(&self, index: Index) -> CallRights {
        CallRights {
            machine: self.row.id,
            name: Arc::clone(&self.name),
            index,
            limits: self.row.limits,
            may_change_conf: &*self.name == MEMBERSHIP,
            saves_old_rows: self.row.saves_old_rows(),
        }
    }

    /// Adds a hash of writes or outcomes to the chain hash.
    pub(crate) fn chain(&mut self, index: Index, step: u128) {
        let mut link = [0; 40];
        link[..16].copy_from_slice(&self.counters.chain.to_le_bytes());
        link[16..24].copy_from_slice(&index.0.to_le_bytes());
        link[24..].copy_from_slice(&step.to_le_bytes());
        self.counters.chain = xxh3_128(&link);
        self.counters_changed = true;
    }

    /// Whether the machine's share has fuel left (`share.rs`).
    pub(crate) fn may_run(&self, now_ms: u64) -> bool {
        self.counters.share.admits(self.row.limits.share_fuel, now_ms)
    }

    /// The time from which the machine's share has fuel left, Unix milliseconds; `None` = never.
    pub(crate) fn may_run_from(&self) -> Option<u64> {
        self.counters.share.admits_from(self.row.limits.share_fuel)
    }

    /// Whether the machine's share has no fuel left now, but gets some later.
    pub(crate) fn is_waiting(&self, now_ms: u64) -> bool {
        self.may_run_from().is_some_and(|from_ms| from_ms > now_ms)
    }

    /// Subtracts used fuel from the machine's share.
    pub(crate) fn charge(&mut self, fuel: u64, now_ms: u64) {
        self.counters.share.charge(self.row.limits.share_fuel, fuel, now_ms);
        self.counters_changed = true;
    }

    /// Reserves `count` event numbers and returns the first of them.
    pub(crate) fn number_events(&mut self, count: u64) -> u64 {
        let first = self.counters.next_event;
        self.counters.next_event += count;
        self.counters_changed |= count > 0;
        first
    }

    pub(crate) fn next_event(&self) -> u64 {
        self.counters.next_event
    }
}

/// Hash of outcomes, for the chain hash.
pub(crate) fn hash_outcomes<'a>(outcomes: impl Iterator<Item = &'a Outcome>) -> u128 {
    let mut hasher = Xxh3::new();
    for outcome in outcomes {
        let (code, bytes) = match outcome {
            Ok(reply) => (0, &reply[..]),
            Err(rejection) => (rejection.code, rejection.message.as_bytes()),
        };
        hasher.update(&code.to_le_bytes());
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    }
    hasher.digest128()
}

/// The fixed id of a built-in machine.
pub(crate) fn fixed_id(name: &str) -> Option<u32> {
    system::genesis_id(name)
}

/// Whether a machine comes with the program. Such a machine cannot be removed.
pub fn is_built_in(name: &str) -> bool {
    fixed_id(name).is_some()
}

/// All machines: an in-memory copy of their rows.
#[derive(Default)]
pub(crate) struct Registry {
    by_id: BTreeMap<u32, Machine>,
    by_name: BTreeMap<Arc<str>, u32>,
}

impl Registry {
    /// Loads the machines from state.db.
    ///
    /// # Errors
    /// When a row is malformed, a module is missing, or the disk fails.
    pub(crate) fn load(state: &StateStore, modules: &LoadedModules) -> Result<Registry, Fault> {
        let mut registry = Registry::default();
        for (name, row) in rows::all(state, rows::MACHINE)? {
            let (name, row) = decode(name, &row)?;
            let module = modules.for_machine(&name, &row.sha256)?;
            if let Some(migration) = row.migration {
                modules.for_machine(&name, &migration.to)?;
            }
            registry.insert(Machine::new(&name, row, module));
        }
        for (id, row) in rows::all(state, rows::COUNTERS)? {
            let counters = Counters::decode(&row).map_err(|Malformed| Fault::Row("counters"))?;
            registry.row_of(&id)?.counters = counters;
        }
        for (id, row) in rows::all(state, rows::NEXT_EFFECT)? {
            let next = row.try_into().map_err(|_| Fault::Row("next effect"))?;
            registry.row_of(&id)?.next_effect = u64::from_le_bytes(next);
        }
        Ok(registry)
    }

    fn row_of(&mut self, id: &[u8]) -> Result<&mut Machine, Fault> {
        let id = rows::machine_of(id)?;
        self.by_id.get_mut(&id).ok_or(Fault::Row("row of an unknown machine"))
    }

    fn insert(&mut self, machine: Machine) {
        let (name, id) = (Arc::clone(&machine.name), machine.row.id);
        assert!(self.by_id.insert(id, machine).is_none(), "two machines with id {id}");
        self.by_name.insert(name, id);
    }

    /// Creates a machine under the id in `row`.
    ///
    /// # Errors
    /// When the disk fails.
    pub(crate) fn create(
        &mut self,
        state: &mut StateStore,
        name: &str,
        row: Registration,
        module: Arc<Module>,
    ) -> Result<(), Fault> {
        write(state, name, &row)?;
        self.insert(Machine::new(name, row, module));
        Ok(())
    }

    /// The id for a new machine: fixed for the built-in ones, otherwise the lowest free one. Ids
    /// can be used again, because a removed machine leaves no rows behind.
    fn id_for(&self, name: &str) -> u32 {
        let free = || (OTHERS_ID..).find(|id| !self.by_id.contains_key(id));
        fixed_id(name).or_else(free).expect("there are fewer machines than numbers")
    }

    /// The registration of a new machine, which is not created yet.
    pub(crate) fn new_row(
        &self,
        name: &str,
        sha256: &Sha256Bytes,
        module: &Module,
        limits: Limits,
        entry: &EntryContext,
    ) -> Registration {
        Registration {
            sha256: *sha256,
            changed_at: entry.index,
            changed_ms: entry.time_ms,
            ..Registration::new(self.id_for(name), module.schema(), limits)
        }
    }

    /// Stores `row` as the new registration of its machine, which runs `module` from now on.
    ///
    /// # Errors
    /// When the disk fails.
    pub(crate) fn replace(
        &mut self,
        state: &mut StateStore,
        row: Registration,
        module: Arc<Module>,
    ) -> Result<(), Fault> {
        let machine = self.get_mut(row.id);
        (machine.row, machine.module) = (row, module);
        write(state, &machine.name, &machine.row)
    }

    /// Removes a machine and its rows. The caller removes its effects and its wake time.
    ///
    /// # Errors
    /// When the disk fails.
    pub(crate) fn remove(&mut self, state: &mut StateStore, id: u32) -> Result<(), Fault> {
        let machine = self.by_id.remove(&id).expect("it was looked up a moment ago");
        self.by_name.remove(&machine.name);
        for keyspace in [id, saved_rows::keyspace(id), events::keyspace(id)] {
            state.delete_range(keyspace, &[], &[])?;
        }
        let id = id.to_be_bytes();
        let rows = [
            rows::key(rows::MACHINE, &[machine.name.as_bytes()]),
            rows::key(rows::COUNTERS, &[&id]),
            rows::key(rows::NEXT_EFFECT, &[&id]),
        ];
        for key in rows {
            state.delete(HOST, &key)?;
        }
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn id_of(&self, name: &str) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    /// Returns a machine that exists for certain, because the caller looked up its id before.
    pub(crate) fn get(&self, id: u32) -> &Machine {
        self.by_id.get(&id).expect("it was looked up before")
    }

    pub(crate) fn get_mut(&mut self, id: u32) -> &mut Machine {
        self.by_id.get_mut(&id).expect("it was looked up before")
    }

    pub(crate) fn name(&self, id: u32) -> &str {
        self.by_id.get(&id).map_or("host", |machine| &machine.name)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u32> {
        self.by_id.keys().copied()
    }

    /// Whether any machine runs this module, ran it before, or migrates to it.
    pub(crate) fn uses(&self, sha256: &Sha256Bytes) -> bool {
        self.by_id.values().any(|machine| machine.row.uses(sha256))
    }

    /// Whether a migration of the machine is running.
    pub(crate) fn is_migrating(&self, id: u32) -> bool {
        self.by_id.get(&id).is_some_and(|machine| machine.row.migration.is_some())
    }

    /// A machine that is migrating, and its next step.
    pub(crate) fn next_migration(&self) -> Option<(&str, u32)> {
        self.by_id.values().find_map(|machine| {
            machine.row.migration.map(|migration| (&*machine.name, migration.step))
        })
    }

    /// Stores the id of a machine's next effect.
    pub(crate) fn set_next_effect(
        &mut self,
        state: &mut StateStore,
        id: u32,
        next: u64,
    ) -> Result<(), Fault> {
        let machine = self.get_mut(id);
        if machine.next_effect != next {
            machine.next_effect = next;
            let key = rows::key(rows::NEXT_EFFECT, &[&id.to_be_bytes()]);
            state.put(HOST, &key, &next.to_le_bytes())?;
        }
        Ok(())
    }

    /// From version 1.3.0 of `membership` on, a member can have the id of a removed one. Releases
    /// up to 1.2.0 would mistake it for the removed one, so they must refuse such a state.
    pub(crate) fn raise_format_if_needed(&self, state: &mut StateStore) -> Result<(), Fault> {
        let Some(id) = self.id_of(MEMBERSHIP) else { return Ok(()) };
        let version = semver::Version::parse(&self.get(id).module.manifest.version);
        if version.is_ok_and(|it| (it.major, it.minor) >= (1, 3)) {
            state.raise_version()?;
        }
        Ok(())
    }

    /// Writes the counters that changed since the last call.
    pub(crate) fn flush(&mut self, state: &mut StateStore) -> Result<(), Fault> {
        for (id, machine) in self.by_id.iter_mut().filter(|(_, machine)| machine.counters_changed) {
            let key = rows::key(rows::COUNTERS, &[&id.to_be_bytes()]);
            state.put(HOST, &key, &machine.counters.encode())?;
            machine.counters_changed = false;
        }
        Ok(())
    }
}

/// Name and registration of the machine in a row of keyspace 0. `None` if it is another row.
pub fn machine_in_row(key: &[u8], value: &[u8]) -> Option<(String, Registration)> {
    let name = key.strip_prefix(&[rows::MACHINE])?;
    decode(name.to_vec(), value).ok()
}

/// Decodes the name and the registration of a machine.
pub(crate) fn decode(name: Vec<u8>, row: &[u8]) -> Result<(String, Registration), Fault> {
    let name = String::from_utf8(name).map_err(|_| Fault::Row("machine name"))?;
    let row = Registration::decode(row).map_err(|Malformed| Fault::Row("machine"))?;
    Ok((name, row))
}

fn write(state: &mut StateStore, name: &str, row: &Registration) -> Result<(), Fault> {
    let key = rows::key(rows::MACHINE, &[name.as_bytes()]);
    Ok(state.put(HOST, &key, &row.encode())?)
}
