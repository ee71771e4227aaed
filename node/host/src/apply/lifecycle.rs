//! Carries out changes of the machines: install, upgrade, migrate, roll back, set limits, remove.
//!
//! A change happens in the transaction of its log entry, on every replica at the same index. If a
//! part of it fails, all of it is rolled back, and the rejection says why. The modules are compiled
//! and loaded before (pgraft-node does this). `command/change.rs` has the encoding of changes,
//! `host_rows/blobs.rs` stores the bytes of modules.

use std::sync::Arc;

use crate::apply::Applier;
use crate::apply::checks::{
    check_name, check_running_module, check_schema, check_version, conflict, has_effects,
    with_limits,
};
use crate::apply::plan::PlannedCommand;
use crate::command::change::{Change, NewLimits, Sha256Bytes};
use crate::command::fields::hex;
use crate::fault::Fault;
use crate::guest::CallError;
use crate::guest::interface::{EntryContext, Progress};
use crate::guest::module::Module;
use crate::host_rows::blobs::Part;
use crate::host_rows::events::{self, Event};
use crate::host_rows::registration::{Migration, PreviousModule, Registration};
use crate::host_rows::registry::fixed_id;
use crate::limits::{Limits, MACHINES_MAX, MESSAGE_BYTES_MAX};
use crate::rejection::{HostCode, Outcome, Rejection, rejected};
use crate::tables::access::has_rows;
use crate::tables::saved_rows;

/// The entry with the change, its sender, and the events published so far.
struct ChangeContext<'a> {
    entry: &'a EntryContext,
    sender: &'a str,
    events: &'a mut Vec<Event>,
}

/// The parameters of an upgrade.
struct Upgrade {
    id: u32,
    to: Sha256Bytes,
    any_version: bool,
    keep_copy: bool,
    limits: NewLimits,
}

impl Applier {
    /// Carries out a change of the machines.
    ///
    /// # Errors
    /// When this node fails, for example because a needed module is not loaded.
    pub(crate) fn change(
        &mut self,
        command: &PlannedCommand,
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Outcome, Fault> {
        let Ok(change) = Change::decode(&command.payload) else {
            return Ok(rejected(HostCode::MalformedCommand));
        };
        if let Change::Stage { sha256, total, offset, bytes } = &change {
            let part = Part { sha256: *sha256, total: *total, offset: *offset, bytes };
            let state = self.state.as_mut().expect("no call is going on");
            let registry = &self.rows.registry;
            let used = |sha256: &Sha256Bytes| registry.uses(sha256);
            let staged = self.rows.blobs.stage(state, &part, entry.time_ms, &used)?;
            return Ok(staged.map(|received| received.to_le_bytes().to_vec()));
        }
        let before = events.len();
        let mut context = ChangeContext { entry, sender: &command.principal, events };
        let changed =
            self.all_or_nothing(|applier| applier.change_machine(change, &mut context))?;
        if let Err(why) = &changed {
            events.truncate(before);
            tracing::warn!(index = entry.index.0, %why, "change of the machines refused");
        }
        Ok(changed.map(|()| Vec::new()))
    }

    /// Runs `work` in a savepoint and rolls everything back if it returns a rejection.
    fn all_or_nothing(
        &mut self,
        work: impl FnOnce(&mut Applier) -> Result<(), CallError>,
    ) -> Result<Result<(), Rejection>, Fault> {
        let state = self.state.as_mut().expect("no call is going on");
        self.rows.flush(state)?;
        state.savepoint()?;
        let done = CallError::split(work(self))?;
        let state = self.state.as_mut().expect("no call is going on");
        match &done {
            Ok(()) => state.release()?,
            Err(_) => {
                state.rollback_to()?;
                self.reload()?;
            }
        }
        Ok(done)
    }

    fn change_machine(
        &mut self,
        change: Change,
        context: &mut ChangeContext<'_>,
    ) -> Result<(), CallError> {
        let id = match change.machine().map(|name| (name, self.rows.registry.id_of(name))) {
            Some((_, Some(id))) => id,
            Some((name, None)) if !matches!(change, Change::Install { .. }) => {
                let text = format!("there is no machine {name:?}");
                return Err(Rejection::with_message(HostCode::UnknownMachine, text).into());
            }
            _ => 0,
        };
        match change {
            Change::Stage { .. } => unreachable!("staged before"),
            Change::Install { machine, sha256, config, limits } => {
                self.install(&machine, &sha256, &config, &limits, context)
            }
            Change::Upgrade { sha256, expect, any_version, keep_copy, limits, .. } => {
                let runs = self.rows.registry.get(id).row.sha256;
                check_running_module(&runs, &expect)?;
                self.upgrade(Upgrade { id, to: sha256, any_version, keep_copy, limits }, context)
            }
            Change::Migrate { step, .. } => self.continue_migration(id, step, context),
            Change::Rollback { expect, restore, .. } => {
                self.roll_back(id, &expect, restore, context)
            }
            Change::Limit { limits, .. } => self.limit(id, &limits),
            Change::DropCopy { .. } => self.drop_copy(id),
            Change::Remove { expect, .. } => self.remove(id, &expect),
            Change::Wake { .. } => self.wake_now(id, context),
            Change::IfEmpty { prefixes, change } => {
                for prefix in prefixes {
                    if has_rows(self.store(), id, &prefix).map_err(Fault::from)? {
                        let text = "a table that the module cannot read has got rows since the \
                                    trial; repeat the change to see which";
                        return Err(conflict(text).into());
                    }
                }
                self.change_machine(*change, context)
            }
        }
    }

    fn wake_now(&mut self, id: u32, context: &mut ChangeContext<'_>) -> Result<(), CallError> {
        if self.rows.registry.is_migrating(id) {
            return Err(Rejection::host(HostCode::Migrating).into());
        }
        self.end_timer(id, context.entry, context.events)??;
        Ok(())
    }

    fn install(
        &mut self,
        name: &str,
        sha256: &Sha256Bytes,
        config: &[u8],
        limits: &NewLimits,
        context: &mut ChangeContext<'_>,
    ) -> Result<(), CallError> {
        self.check_new_name(name)?;
        let limits = with_limits(Limits::INSTALLED, limits)?;
        let module = self.module_for(name, sha256)?;
        let row = self.rows.registry.new_row(name, sha256, &module, limits, context.entry);
        let row = Registration { changed_by: context.sender.to_owned(), ..row };
        let id = row.id;
        let state = self.state.as_mut().expect("no call is going on");
        self.rows.registry.create(state, name, row, module)?;
        self.init(id, config, context.entry, context.events)??;
        Ok(())
    }

    /// Checks that a machine may be created under this name.
    pub(crate) fn check_new_name(&self, name: &str) -> Result<(), Rejection> {
        let registry = &self.rows.registry;
        check_name(name, registry.id_of(name).map(|id| &registry.get(id).row))?;
        if registry.count() >= MACHINES_MAX {
            let text =
                format!("the cluster has {MACHINES_MAX} machines, the maximum; remove one first");
            return Err(Rejection::with_message(HostCode::Quota, text));
        }
        Ok(())
    }

    /// Returns the module if all its bytes are stored and its manifest is valid.
    fn module_for(&self, machine: &str, sha256: &Sha256Bytes) -> Result<Arc<Module>, CallError> {
        if !self.rows.blobs.is_complete(sha256) {
            let text = format!("bytes of module {} are missing; send it again", hex(sha256));
            return Err(Rejection::with_message(HostCode::ModuleMissing, text).into());
        }
        let module = self.modules.for_machine(machine, sha256)?;
        module.check_manifest()?;
        Ok(module)
    }

    fn upgrade(
        &mut self,
        upgrade: Upgrade,
        context: &mut ChangeContext<'_>,
    ) -> Result<(), CallError> {
        let Upgrade { id, to, any_version, keep_copy, limits } = upgrade;
        let machine = self.rows.registry.get(id);
        let (name, old) = (Arc::clone(&machine.name), Arc::clone(&machine.module));
        let mut row = machine.row.clone();
        if row.migration.is_some() {
            return Err(conflict("a migration is under way; roll it back first").into());
        }
        if row.sha256 == to {
            return Err(conflict("the machine runs this module already").into());
        }
        // The kept copy would not contain the outcomes of the effects that are still waiting.
        if keep_copy && self.rows.outbox.count(id) > 0 {
            return Err(has_effects().into());
        }
        let new = self.module_for(&name, &to)?;
        check_version(&old, &new, any_version)?;
        check_schema(&new, row.schema)?;
        row.limits = with_limits(row.limits, &limits)?;
        let state = self.state.as_mut().expect("no call is going on");
        saved_rows::forget(state, id)?;
        (row.has_copy, row.wake_ms) = (false, self.rows.wakes.wake_time(id));
        row.failure.clear();
        row.migration = Some(Migration { to, step: 0, keep_copy });
        record_change(&mut row, context);
        self.rows.registry.replace(state, row, old)?;
        self.migration_step(id, new, context)
    }

    /// Runs the next step of a machine's migration. After the last step the machine runs the new
    /// module.
    fn migration_step(
        &mut self,
        id: u32,
        new: Arc<Module>,
        context: &mut ChangeContext<'_>,
    ) -> Result<(), CallError> {
        let machine = self.rows.registry.get_mut(id);
        let (mut row, old) = (machine.row.clone(), Arc::clone(&machine.module));
        let migration = row.migration.expect("a machine that is migrated");
        let progress = if row.schema == new.schema() {
            Progress::Done
        } else {
            // The new module runs under the machine's name and limits. Old rows are saved before it
            // changes them.
            machine.module = Arc::clone(&new);
            let from = (row.schema, migration.step);
            let migrated = self.migrate(id, from, context.entry, context.events)?;
            self.rows.registry.get_mut(id).module = Arc::clone(&old);
            migrated?
        };
        let state = self.state.as_mut().expect("no call is going on");
        if progress == Progress::More {
            if self.rows.outbox.count(id) > 0 {
                return Err(has_effects().into());
            }
            row.migration = Some(Migration { step: migration.step + 1, ..migration });
            self.rows.registry.replace(state, row, old)?;
            return Ok(());
        }
        if !migration.keep_copy {
            saved_rows::forget(state, id)?;
        }
        row.previous = Some(PreviousModule { sha256: row.sha256, schema: row.schema });
        (row.sha256, row.schema) = (migration.to, new.schema());
        (row.migration, row.has_copy) = (None, migration.keep_copy);
        record_change(&mut row, context);
        self.rows.registry.replace(state, row, new)?;
        Ok(())
    }

    /// Runs a later step of a migration. If it fails, the old module and its rows are restored.
    fn continue_migration(
        &mut self,
        id: u32,
        step: u32,
        context: &mut ChangeContext<'_>,
    ) -> Result<(), CallError> {
        let machine = self.rows.registry.get(id);
        let migration = machine.row.migration.filter(|migration| migration.step == step);
        let Some(migration) = migration else {
            // The step was run already: two leaders proposed it.
            return Ok(());
        };
        let new = self.modules.for_machine(&machine.name, &migration.to)?;
        // The leader sent this step. The change belongs to the sender of the upgrade.
        let sender = machine.row.changed_by.clone();
        let mut context =
            ChangeContext { entry: context.entry, sender: &sender, events: context.events };
        let before = context.events.len();
        let done = self.all_or_nothing(|applier| applier.migration_step(id, new, &mut context))?;
        if let Err(why) = done {
            context.events.truncate(before);
            let why = format!("step {step}: {} {}", why.code, why.message);
            self.cancel_migration(id, &why, &context)?;
        }
        Ok(())
    }

    /// Cancels a migration: restores the old rows and the wake time. The old module keeps running.
    fn cancel_migration(
        &mut self,
        id: u32,
        why: &str,
        context: &ChangeContext<'_>,
    ) -> Result<(), Fault> {
        let state = self.state.as_mut().expect("no call is going on");
        saved_rows::restore(state, id)?;
        let machine = self.rows.registry.get(id);
        let (mut row, old) = (machine.row.clone(), Arc::clone(&machine.module));
        self.rows.wakes.set(state, id, row.wake_ms)?;
        row.migration = None;
        row.failure = why[..why.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned();
        record_change(&mut row, context);
        self.rows.registry.replace(state, row, old)
    }

    fn roll_back(
        &mut self,
        id: u32,
        expect: &Sha256Bytes,
        restore: bool,
        context: &mut ChangeContext<'_>,
    ) -> Result<(), CallError> {
        let machine = self.rows.registry.get(id);
        let (mut row, name) = (machine.row.clone(), Arc::clone(&machine.name));
        if let Some(migration) = row.migration {
            check_running_module(&migration.to, expect)?;
            self.cancel_migration(id, "rolled back", context)?;
            return Ok(());
        }
        check_running_module(&row.sha256, expect)?;
        let Some(previous) = row.previous else {
            return Err(conflict("there is no previous module to roll back to").into());
        };
        if !restore {
            let (to, limits) = (previous.sha256, Vec::new());
            let back = Upgrade { id, to, any_version: true, keep_copy: false, limits };
            return self.upgrade(back, context);
        }
        if !row.has_copy {
            return Err(conflict("no copy of the rows was kept by the upgrade").into());
        }
        let module = self.module_for(&name, &previous.sha256)?;
        let state = self.state.as_mut().expect("no call is going on");
        saved_rows::restore(state, id)?;
        self.rows.wakes.set(state, id, row.wake_ms)?;
        row.previous = Some(PreviousModule { sha256: row.sha256, schema: row.schema });
        (row.sha256, row.schema, row.has_copy) = (previous.sha256, previous.schema, false);
        record_change(&mut row, context);
        self.rows.registry.replace(state, row, module)?;
        Ok(())
    }

    fn limit(&mut self, id: u32, limits: &NewLimits) -> Result<(), CallError> {
        let machine = self.rows.registry.get(id);
        let (mut row, module) = (machine.row.clone(), Arc::clone(&machine.module));
        row.limits = with_limits(row.limits, limits)?;
        let oldest = machine.next_event().saturating_sub(row.limits.events_kept);
        let state = self.state.as_mut().expect("no call is going on");
        events::trim(state, id, oldest)?;
        self.rows.registry.replace(state, row, module)?;
        Ok(())
    }

    fn drop_copy(&mut self, id: u32) -> Result<(), CallError> {
        let machine = self.rows.registry.get(id);
        let (mut row, module) = (machine.row.clone(), Arc::clone(&machine.module));
        if !row.has_copy || row.migration.is_some() {
            return Err(conflict("the machine has no kept copy").into());
        }
        row.has_copy = false;
        let state = self.state.as_mut().expect("no call is going on");
        saved_rows::forget(state, id)?;
        self.rows.registry.replace(state, row, module)?;
        Ok(())
    }

    fn remove(&mut self, id: u32, expect: &Sha256Bytes) -> Result<(), CallError> {
        let machine = self.rows.registry.get(id);
        check_running_module(&machine.row.sha256, expect)?;
        if fixed_id(&machine.name).is_some() {
            let text = format!("the machine {:?} is built in and cannot be removed", machine.name);
            return Err(conflict(text).into());
        }
        self.delete_machine(id)?;
        Ok(())
    }

    /// Deletes a machine with its rows, effects and wake time.
    pub(crate) fn delete_machine(&mut self, id: u32) -> Result<(), Fault> {
        let state = self.state.as_mut().expect("no call is going on");
        self.wake_ups.insert(self.rows.registry.name(id).to_owned(), None);
        self.rows.outbox.clear(state, id)?;
        self.rows.wakes.set(state, id, 0)?;
        self.rows.registry.remove(state, id)
    }
}

/// Stores the index, the time and the sender of a change in the registration.
fn record_change(row: &mut Registration, context: &ChangeContext<'_>) {
    (row.changed_at, row.changed_ms) = (context.entry.index, context.entry.time_ms);
    context.sender.clone_into(&mut row.changed_by);
}
