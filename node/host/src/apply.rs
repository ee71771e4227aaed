//! Applies committed entries to state.db and returns their outcomes.
//!
//! A transaction contains the machines' rows, the host's own rows and the applied index, so each
//! entry is applied exactly once even if the process crashes. It may stay open for several batches
//! of entries. After a fault, the transaction is rolled back, and the earlier batches are applied
//! again.
//!
//! `apply/plan.rs` groups the commands of an entry into calls, `apply/attempt.rs` makes the calls,
//! and `apply/lifecycle.rs` carries out changes of the machines.

mod attempt;
pub(crate) mod checks;
pub(crate) mod key_writes;
mod lifecycle;
mod plan;
mod renumber;

use std::collections::BTreeMap;
use std::sync::Arc;

use pgraft_client_types::system::FAILOVER;
use pgraft_replica::body::Body;
use pgraft_replica::{Committed, ConfChange, ConfState, EntryKind, Index, Term};
use pgraft_store::{Meta, StateStore};

use crate::apply::plan::{Plan, PlannedCommand, Step};
use crate::command::change::Sha256Bytes;
use crate::fault::Fault;
use crate::guest::interface::{EntryContext, GuestError, Trigger};
use crate::guest::spare::SpareInstance;
use crate::host_rows::digest::Digests;
use crate::host_rows::events::Event;
use crate::host_rows::outbox::Effect;
use crate::host_rows::registration::Registration;
use crate::host_rows::registry::MEMBERSHIP;
use crate::host_rows::{HostRows, blobs};
use crate::limits::Limits;
use crate::modules::LoadedModules;
use crate::rejection::{HostCode, Outcome, rejected};

/// Size of the replies and events after which one call of [`Applier::apply`] stops early.
const APPLIED_BYTES_SOFT_MAX: usize = 64 << 20;

/// How a new cluster begins; equal on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    /// The first Raft configuration.
    pub conf: ConfState,
    /// Name, SHA-256 of the component and first configuration of each machine.
    pub machines: Vec<(String, [u8; 32], Vec<u8>)>,
    /// Log time before the first entry, Unix milliseconds.
    pub time_ms: u64,
}

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Index of the entry.
    pub index: Index,
    /// Term of the entry.
    pub term: Term,
    /// One outcome per command; one for a configuration change.
    pub outcomes: Vec<Outcome>,
    /// The events that machines published, in order.
    pub events: Vec<Event>,
    /// The new configuration, if the entry changed it.
    pub conf: Option<ConfState>,
}

/// For each machine that was woken or removed: the log time and the message if that has failed.
pub type WakeUps = BTreeMap<String, Option<(u64, String)>>;

/// Owns state.db and applies entries to it. Use it on one thread, whose stack must have at least
/// twice [`crate::STACK_BYTES_MAX`].
pub struct Applier {
    pub(crate) modules: Arc<LoadedModules>,
    /// `None` while a guest runs, because the call owns the store.
    pub(crate) state: Option<StateStore>,
    pub(crate) rows: HostRows,
    /// Set after a fault: `rows` may still contain changes that were rolled back.
    stale: bool,
    /// The entries that were applied since the last commit.
    uncommitted: Vec<Committed>,
    wake_ups: WakeUps,
    /// The registration of `kv` at the last call of [`Applier::take_key_writes`].
    last_kv: Option<Registration>,
    spare: SpareInstance,
}

impl Applier {
    /// Opens a state and loads the host's own rows.
    ///
    /// # Errors
    /// When a needed module is not in `modules`, when a row is malformed, or when the disk fails.
    pub fn open(modules: Arc<LoadedModules>, state: StateStore) -> Result<Applier, Fault> {
        let rows = HostRows::load(&state, &modules)?;
        let (uncommitted, wake_ups, last_kv, spare) = Default::default();
        Ok(Applier {
            modules,
            state: Some(state),
            rows,
            stale: false,
            uncommitted,
            wake_ups,
            last_kv,
            spare,
        })
    }

    /// Creates the machines of a new cluster, before its first entry. If the state comes from a
    /// snapshot of another cluster, its machines stay. Only `membership` is created again and
    /// `pgraft-failover` is removed, because the new cluster has other members, unless the
    /// bootstrap names it. The first entry then raises the numbers that clients may have stored
    /// (`apply/renumber.rs`).
    ///
    /// # Errors
    /// When this was done already, a module is missing, a machine refuses its configuration, or
    /// this node fails. Nothing is changed then.
    pub fn bootstrap(&mut self, bootstrap: &Bootstrap) -> Result<(), Fault> {
        if self.is_bootstrapped() {
            return Err(Fault::Bootstrap("this state has begun already".to_owned()));
        }
        self.begin()?;
        self.or_roll_back(|applier| applier.create_machines(bootstrap))?;
        self.commit()
    }

    /// Whether [`Applier::bootstrap`] was done, here or on the node that sent the snapshot.
    pub fn is_bootstrapped(&self) -> bool {
        !self.meta().conf.voters.is_empty()
    }

    /// Applies committed entries. Opens a transaction unless one is open. Other connections see the
    /// changes after [`Applier::commit`]. Stops early if the replies and events need much memory:
    /// the result then has fewer elements than `batch`.
    ///
    /// In batches, one put takes 8 to 13 us. SQLite uses most of this time.
    ///
    /// # Errors
    /// When this node fails. Then nothing of the batch is applied. If the disk was full, the same
    /// batch may be applied again.
    ///
    /// # Panics
    /// When an entry does not directly follow the last applied one, because an entry would be lost.
    pub fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Applied>, Fault> {
        if batch.is_empty() {
            return Ok(Vec::new());
        }
        self.begin()?;
        let applied = self.or_roll_back(|applier| {
            let (mut all, mut bytes) = (Vec::with_capacity(batch.len()), 0);
            for one in batch {
                let applied = applier.apply_entry(one)?;
                bytes += applied.outcomes.iter().flatten().map(Vec::len).sum::<usize>();
                bytes += applied.events.iter().map(|event| event.payload.len()).sum::<usize>();
                all.push(applied);
                if bytes > APPLIED_BYTES_SOFT_MAX {
                    break;
                }
            }
            Ok(all)
        })?;
        self.uncommitted.extend_from_slice(&batch[..applied.len()]);
        Ok(applied)
    }

    /// Creates the instance for the next entry in advance; see `guest/spare.rs`.
    pub fn prepare_instance(&mut self) {
        self.spare.prepare(&self.modules.spare_holders);
    }

    /// Commits the open transaction, if there is one.
    ///
    /// # Errors
    /// When the disk fails. If it was full, call this again.
    pub fn commit(&mut self) -> Result<(), Fault> {
        if self.is_committed() {
            return Ok(());
        }
        self.begin()?;
        self.or_roll_back(|applier| {
            let state = applier.state.as_mut().expect("no call is going on");
            applier.rows.flush(state)?;
            applier.rows.registry.raise_format_if_needed(state)?;
            Ok(state.commit()?)
        })?;
        self.uncommitted.clear();
        Ok(())
    }

    /// Whether all applied entries are committed.
    pub fn is_committed(&self) -> bool {
        let state = self.state.as_ref().expect("no call is going on");
        self.uncommitted.is_empty() && !state.in_transaction()
    }

    /// Restarts SQLite's write-ahead log of state.db; see [`StateStore::restart_wal`].
    ///
    /// # Errors
    /// When the disk fails.
    pub fn restart_wal(&mut self) -> Result<bool, Fault> {
        Ok(self.store().restart_wal()?)
    }

    /// Returns unused space of state.db to the file system; see [`StateStore::shrink`].
    ///
    /// # Errors
    /// When the disk fails.
    pub fn shrink(&mut self) -> Result<bool, Fault> {
        Ok(self.store().shrink()?)
    }

    /// Size of the data in state.db; see [`StateStore::used_bytes`].
    ///
    /// # Errors
    /// When the disk fails.
    pub fn used_bytes(&mut self) -> Result<u64, Fault> {
        Ok(self.store().used_bytes()?)
    }

    /// Whether there is a machine with this name.
    pub fn has_machine(&self, name: &str) -> bool {
        self.rows.registry.id_of(name).is_some()
    }

    /// Whether the machine with this name runs this module.
    pub fn runs(&self, name: &str, sha256: &Sha256Bytes) -> bool {
        let registry = &self.rows.registry;
        registry.id_of(name).is_some_and(|id| registry.get(id).row.sha256 == *sha256)
    }

    /// Applied index, term, log time and configuration of the state.
    pub fn meta(&self) -> &Meta {
        self.state.as_ref().expect("the store is away only during a call").meta()
    }

    /// All effects that wait to be performed.
    pub fn outbox(&self) -> Vec<Effect> {
        self.rows.outbox.list(&self.rows.registry)
    }

    /// The effects that the leader must perform, each with the earliest time for it, in Unix
    /// milliseconds. A command for another machine must wait if one of the two machines has used up
    /// its share of fuel. These commands are listed without payload, and only the oldest ones for
    /// each sender and target.
    pub fn due_effects(&self) -> Vec<(u64, Effect)> {
        let registry = &self.rows.registry;
        let due = self.rows.outbox.due(registry).into_iter().filter_map(|effect| {
            let mut from_ms = 0;
            if effect.is_command() {
                let target = self.rows.outbox.target(effect.machine, effect.id);
                let target = target.and_then(|name| registry.id_of(name));
                from_ms = registry.get(effect.machine).may_run_from()?;
                // If the target can never run again, the sender gets an error without waiting.
                let target_ms = target.and_then(|target| registry.get(target).may_run_from());
                from_ms = from_ms.max(target_ms.unwrap_or(0));
            }
            Some((from_ms, effect))
        });
        due.collect()
    }

    /// The command of a waiting effect, if it is one for the machine with this name.
    pub fn command_for(&self, target: &str, effect: &Effect) -> Option<bytes::Bytes> {
        self.rows.outbox.target(effect.machine, effect.id).filter(|name| *name == target)?;
        Some(self.rows.outbox.command(effect.machine, effect.id)?.1)
    }

    /// The machines that want to be woken, and the time from which this is possible, in Unix
    /// milliseconds. A machine that has used up its share of fuel must wait for more. Machines that
    /// are migrating do not count.
    pub fn wakes(&self) -> Vec<(String, u64)> {
        let registry = &self.rows.registry;
        let wakes = self.rows.wakes.iter().filter_map(|(id, time_ms)| {
            let machine = registry.get(id);
            let from_ms = machine.may_run_from().filter(|_| machine.row.migration.is_none())?;
            Some((registry.name(id).to_owned(), from_ms.max(time_ms)))
        });
        wakes.collect()
    }

    /// The last wake-up of each machine since the last call. The state does not contain it.
    pub fn take_wake_ups(&mut self) -> WakeUps {
        std::mem::take(&mut self.wake_ups)
    }

    /// A machine that is migrating, and its next step.
    pub fn next_migration(&self) -> Option<(String, u32)> {
        self.rows.registry.next_migration().map(|(machine, step)| (machine.to_owned(), step))
    }

    /// The component with this hash, or `None` while bytes of it are missing.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn component(&self, sha256: &Sha256Bytes) -> Result<Option<Vec<u8>>, Fault> {
        let state = self.state.as_ref().expect("no call is going on");
        blobs::read(state, sha256)
    }

    /// The newest digests for [`crate::Command::Digest`]; index 0 if none were taken yet.
    pub fn digests(&self) -> (Index, Vec<(u32, u128)>) {
        self.rows.digests.newest().clone()
    }

    /// Returns the store.
    pub fn into_state(self) -> StateStore {
        self.state.expect("the store is away only during a call")
    }

    pub(crate) fn store(&mut self) -> &mut StateStore {
        self.state.as_mut().expect("the store is away only during a call")
    }

    /// Opens a transaction unless one is open. If the last one was rolled back, its entries are
    /// applied again.
    fn begin(&mut self) -> Result<(), Fault> {
        if self.store().in_transaction() {
            return Ok(());
        }
        if self.stale {
            self.reload()?;
        }
        self.store().begin()?;
        let again = std::mem::take(&mut self.uncommitted);
        let outcome = self.or_roll_back(|applier| {
            again.iter().try_for_each(|one| applier.apply_entry(one).map(drop))
        });
        self.uncommitted = again;
        outcome
    }

    /// Runs `work` in the open transaction. Rolls the transaction back if `work` fails.
    fn or_roll_back<T>(
        &mut self,
        work: impl FnOnce(&mut Applier) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let outcome = work(self);
        if let Err(fault) = &outcome {
            self.stale = true;
            let undone = self.store().rollback().map_err(Fault::from);
            if let Err(second) = undone.and_then(|()| self.reload()) {
                tracing::error!(%fault, %second, "undoing a failed batch failed too");
            }
        }
        outcome
    }

    /// Loads the host's own rows from state.db again.
    pub(crate) fn reload(&mut self) -> Result<(), Fault> {
        let state = self.state.as_ref().expect("no call is going on");
        self.rows = HostRows::load(state, &self.modules)?;
        self.stale = false;
        Ok(())
    }

    fn create_machines(&mut self, bootstrap: &Bootstrap) -> Result<(), Fault> {
        let Bootstrap { conf, machines, time_ms } = bootstrap;
        let mut meta = self.meta().clone();
        (meta.conf, meta.time_ms) = (conf.clone(), meta.time_ms.max(*time_ms));
        let (index, term, time_ms) = (meta.applied, meta.term.0, meta.time_ms);
        let entry = EntryContext { index, term, time_ms, entropy: 0 };
        self.store().set_meta(meta);
        if index > Index::ZERO {
            self.mark_restored()?;
            let stays = machines.iter().any(|(name, ..)| name == FAILOVER);
            if let Some(old) = self.rows.registry.id_of(FAILOVER).filter(|_| !stays) {
                self.delete_machine(old)?;
            }
        }
        for (name, sha256, config) in machines.iter().filter(|(name, ..)| name != FAILOVER) {
            match self.rows.registry.id_of(name) {
                Some(old) if name == MEMBERSHIP => self.delete_machine(old)?,
                Some(_) => continue,
                None => {}
            }
            let module = self.modules.for_machine(name, sha256)?;
            let state = self.state.as_mut().expect("no call is going on");
            if let Some(component) = self.modules.component(sha256) {
                self.rows.blobs.keep(state, *sha256, &component)?;
            }
            self.check_new_name(name).map_err(|why| Fault::Bootstrap(why.message))?;
            let registry = &self.rows.registry;
            let limits = Limits::at_bootstrap(name, &module.manifest.version);
            let row = registry.new_row(name, sha256, &module, limits, &entry);
            let id = row.id;
            let state = self.state.as_mut().expect("no call is going on");
            self.rows.registry.create(state, name, row, module)?;
            // These events are dropped: no client can have subscribed before the first entry.
            if let Err(rejection) = self.init(id, config, &entry, &mut Vec::new())? {
                return Err(Fault::Refused { machine: name.clone(), rejection });
            }
        }
        Ok(())
    }

    fn apply_entry(&mut self, committed: &Committed) -> Result<Applied, Fault> {
        self.apply_kind(committed).map_err(|why| why.at(committed))
    }

    fn apply_kind(&mut self, committed: &Committed) -> Result<Applied, Fault> {
        let (index, term) = (committed.entry.index, committed.entry.term);
        let meta = self.meta().clone();
        assert_eq!(index, meta.applied.next(), "an entry was left out or given twice");
        let mut applied = Applied { index, term, outcomes: vec![], events: vec![], conf: None };
        let mut entry = EntryContext { index, term: term.0, time_ms: meta.time_ms, entropy: 0 };
        match committed.entry.kind {
            EntryKind::Normal if committed.entry.data.is_empty() => {
                self.renumber_if_restored(term)?
            }
            EntryKind::Normal => {
                let body = Body::decode(committed.entry.data.clone())
                    .map_err(|source| Fault::Entry { index, source })?;
                entry.time_ms = meta.time_ms.max(body.time_ms);
                entry.entropy = body.entropy;
                self.apply_body(&body, &entry, &mut applied)?;
            }
            EntryKind::ConfChange => {
                let change = committed.conf_change.as_ref();
                let change = change.expect("the replica decodes configuration changes");
                self.apply_conf(change, &meta.conf, &entry, &mut applied)?;
            }
        }
        let conf = applied.conf.clone().unwrap_or(meta.conf);
        self.store().set_meta(Meta { applied: index, term, time_ms: entry.time_ms, conf });
        if Digests::are_due(index) {
            let state = self.state.as_mut().expect("no call is going on");
            self.rows.flush(state)?;
            self.rows.digests.take(state, &self.rows.registry, index)?;
        }
        Ok(applied)
    }

    fn apply_body(
        &mut self,
        body: &Body,
        entry: &EntryContext,
        applied: &mut Applied,
    ) -> Result<(), Fault> {
        self.rows.sessions.expire(entry.time_ms);
        let mut commands = &body.commands[..];
        while !commands.is_empty() {
            let state = self.state.as_ref().expect("no call is going on");
            let before = applied.outcomes.len();
            let plan = Plan::new(commands, before, entry, &mut self.rows, state)?;
            commands = &commands[plan.outcomes.len()..];
            let outcomes = self.carry_out(plan, entry, &mut applied.events)?;
            applied.outcomes.extend(outcomes);
        }
        Ok(())
    }

    fn carry_out(
        &mut self,
        plan: Plan,
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Vec<Outcome>, Fault> {
        let Plan { steps, mut outcomes, repeats, .. } = plan;
        for step in steps {
            match step {
                Step::Apply { machine, commands } => {
                    let results = self.apply_commands(machine, &commands, entry, events)?;
                    for (command, outcome) in commands.iter().zip(results) {
                        self.remember(command, &outcome);
                        outcomes[command.position] = Some(outcome);
                    }
                }
                Step::Wake { machine, position } => {
                    outcomes[position] = Some(self.wake(machine, entry, events)?);
                }
                Step::EffectDone { machine, id, outcome, position } => {
                    outcomes[position] =
                        Some(self.effect_done(machine, id, outcome, entry, events)?);
                }
                Step::Perform { machine, id, position } => {
                    outcomes[position] = Some(self.perform(machine, id, entry, events)?);
                }
                Step::Change { command } => {
                    let outcome = self.change(&command, entry, events)?;
                    self.remember(&command, &outcome);
                    outcomes[command.position] = Some(outcome);
                }
            }
        }
        for (repeat, first) in repeats {
            outcomes[repeat] = outcomes[first].clone();
        }
        let every = "each position has a step or an outcome";
        Ok(outcomes.into_iter().map(|outcome| outcome.expect(every)).collect())
    }

    /// Stores the outcome in the session, so that a repeated command gets the same reply.
    fn remember(&mut self, command: &PlannedCommand, outcome: &Outcome) {
        if command.session != 0 {
            self.rows.sessions.remember(command.session, command.seq, outcome);
        }
    }

    /// Applies a command that one machine requested for another, and reports the outcome to the
    /// machine that requested it.
    fn perform(
        &mut self,
        machine: u32,
        id: u64,
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Outcome, Fault> {
        let Some((target, payload)) = self.rows.outbox.command(machine, id) else {
            // The command was applied already: two leaders proposed it.
            return Ok(Ok(Vec::new()));
        };
        let outcome = match target.and_then(|name| self.rows.registry.id_of(&name)) {
            None => rejected(HostCode::UnknownMachine),
            // The command stays in the outbox until the target machine accepts commands again.
            Some(target) if self.rows.registry.is_migrating(target) => {
                return Ok(rejected(HostCode::Migrating));
            }
            // It also stays while the target machine waits for fuel. If the target never gets fuel,
            // the sender gets the error of `apply_commands`.
            Some(target) if self.rows.registry.get(target).is_waiting(entry.time_ms) => {
                return Ok(rejected(HostCode::Throttled));
            }
            Some(target) => {
                let principal = format!("sys:machine/{}", self.rows.registry.name(machine));
                let command =
                    PlannedCommand { position: 0, principal, session: 0, seq: 0, payload };
                let mut outcomes = self.apply_commands(target, &[command], entry, events)?;
                outcomes.pop().expect("one outcome per command")
            }
        };
        self.effect_done(machine, id, outcome, entry, events)
    }

    fn wake(
        &mut self,
        machine: u32,
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Outcome, Fault> {
        let due = self.rows.wakes.due(machine, entry.time_ms);
        let registry = &self.rows.registry;
        // A machine that is migrating, or has used up its share of fuel, is woken later.
        let may = !registry.is_migrating(machine) && registry.get(machine).may_run(entry.time_ms);
        if !due || !may {
            return Ok(Ok(Vec::new()));
        }
        self.end_timer(machine, entry, events)
    }

    fn end_timer(
        &mut self,
        machine: u32,
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Outcome, Fault> {
        // The wake time is cleared before the call and stays cleared if the call fails. Otherwise a
        // machine that always fails would be woken forever.
        let state = self.state.as_mut().expect("no call is going on");
        self.rows.wakes.set(state, machine, 0)?;
        let outcome = self.react(machine, &Trigger::Wake, entry, events)?;
        let failure = outcome.as_ref().err().map(|why| (entry.time_ms, why.message.clone()));
        self.wake_ups.insert(self.rows.registry.name(machine).to_owned(), failure);
        Ok(outcome)
    }

    fn effect_done(
        &mut self,
        machine: u32,
        id: u64,
        outcome: Outcome,
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Outcome, Fault> {
        let state = self.state.as_mut().expect("no call is going on");
        if !self.rows.outbox.remove(state, machine, id)? {
            // Two leaders performed the effect, and the machine already received one outcome.
            return Ok(Ok(Vec::new()));
        }
        let outcome = outcome
            .map_err(|rejection| GuestError { code: rejection.code, message: rejection.message });
        self.react(machine, &Trigger::EffectDone((id, outcome)), entry, events)
    }

    fn apply_conf(
        &mut self,
        change: &ConfChange,
        conf: &ConfState,
        entry: &EntryContext,
        applied: &mut Applied,
    ) -> Result<(), Fault> {
        let outcome = match conf.changed_by(change) {
            Ok(conf) => {
                applied.conf = Some(conf);
                Ok(Vec::new())
            }
            Err(error) => {
                tracing::warn!(index = entry.index.0, %error, "configuration change refused");
                rejected(HostCode::ConfRefused)
            }
        };
        if let Some((machine, id)) = effect_of(change) {
            let events = &mut applied.events;
            // The configuration change stands even if the machine's reaction fails.
            let _reaction = self.effect_done(machine, id, outcome.clone(), entry, events)?;
        }
        applied.outcomes = vec![outcome];
        Ok(())
    }
}

/// Decodes which effect requested a configuration change: machine u32, id u64.
fn effect_of(change: &ConfChange) -> Option<(u32, u64)> {
    let (machine, id) = change.context.split_first_chunk::<4>()?;
    Some((u32::from_le_bytes(*machine), u64::from_le_bytes(id.try_into().ok()?)))
}
