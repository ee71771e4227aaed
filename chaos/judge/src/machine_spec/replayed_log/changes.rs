//! Replays changes of the machines: installation, upgrade, migration, rollback, limits and removal.
//!
//! Whether a change is accepted is computed from the rules in docs/MACHINES.md. The replay cannot
//! know whether the bytes of a module were complete and could be compiled, so it takes this from
//! the recorded outcome. The effect of an accepted change is always computed. The replay keeps
//! whole states, so a rollback uses the earlier state.

use std::collections::BTreeSet;

use pgraft_host::limits::{Limits, MACHINES_MAX};
use pgraft_host::{
    Change, EntryContext, HostCode, MACHINES, NewLimits, Outcome, Progress, Rejection, Sha256Bytes,
    Specification, hex, is_name,
};

use super::machine::{Machine, MachineCommand, Migration, PossibleState, Registration, emitted};
use super::{Difference, Entry, ReplayedLog, is_rejection};

/// The lowest number of a machine that is not built in.
const FIRST_INSTALLED_NUMBER: u32 = 3;

struct Upgrade<'a> {
    name: &'a str,
    to: Sha256Bytes,
    any_version: bool,
    keep_copy: bool,
    limits: &'a NewLimits,
}

/// The expected result of a change: accepted, or refused with this code of the host or the machine.
type Expected = Result<(), u32>;

/// The entry's index, term, time and seed, and whether the module could be used.
#[derive(Clone, Copy)]
struct ChangeContext {
    context: EntryContext,
    /// Set if the cluster refused the module because its bytes were missing or could not be
    /// compiled. The replay cannot check this.
    unusable: Option<HostCode>,
}

impl ReplayedLog {
    /// Carries out a change of the machines and returns its outcome.
    pub(super) fn change_machines(
        &mut self,
        entry: &Entry<'_>,
        command: &MachineCommand,
    ) -> Result<Outcome, Difference> {
        let Ok(change) = Change::decode(&command.payload) else {
            return Ok(Err(Rejection::host(HostCode::MalformedCommand)));
        };
        let recorded = entry.recorded(command.position);
        if let Change::Stage { .. } = change {
            return Ok(recorded.unwrap_or_else(|| Ok(Vec::new())));
        }
        let unusable = [HostCode::ModuleMissing, HostCode::BadModule]
            .into_iter()
            .find(|code| recorded.as_ref().is_some_and(|outcome| is_rejection(outcome, *code)));
        let at = ChangeContext { context: entry.context, unusable };
        let expected = self.carry_out(&change, at)?;
        if expected.is_ok()
            && let Some(name) = change.machine()
            && let Some(machine) = self.machines.get_mut(name)
        {
            machine
                .statuses
                .push((entry.context.index.0, machine.registration.status(&machine.module)));
        }
        let agrees = match (&recorded, expected) {
            (None, _) => true,
            (Some(Ok(reply)), Ok(())) => reply.is_empty(),
            (Some(Err(rejection)), Err(code)) => rejection.code == code,
            _ => false,
        };
        if !agrees {
            return Err(Difference::Outcome {
                index: entry.committed.index,
                position: command.position,
                expected: format!("{expected:?} to {}", describe(&change)),
                found: format!("{recorded:?}"),
            });
        }
        let own = expected.map(|()| Vec::new());
        let own = own.map_err(|code| Rejection { code, message: String::new() });
        Ok(recorded.unwrap_or(own))
    }

    fn carry_out(&mut self, change: &Change, at: ChangeContext) -> Result<Expected, Difference> {
        let name = change.machine().expect("staging was handled before");
        let known = self.machines.contains_key(name);
        if !known && !matches!(change, Change::Install { .. }) {
            return Ok(refused(HostCode::UnknownMachine));
        }
        match change {
            Change::Stage { .. } => unreachable!("staging was handled before"),
            Change::Install { sha256, config, limits, .. } => {
                self.install(name, sha256, config, limits, at)
            }
            Change::Upgrade { sha256, expect, any_version, keep_copy, limits, .. } => {
                if self.machines[name].registration.sha256 != *expect {
                    return Ok(refused(HostCode::Conflict));
                }
                let (to, any_version, keep_copy) = (*sha256, *any_version, *keep_copy);
                self.upgrade(&Upgrade { name, to, any_version, keep_copy, limits }, at)
            }
            Change::Migrate { step, .. } => self.continue_migration(name, *step, at),
            Change::Rollback { expect, restore, .. } => self.roll_back(name, expect, *restore, at),
            Change::Limit { limits, .. } => {
                let machine = self.machines.get_mut(name).expect("looked up before");
                Ok(machine.limit(limits))
            }
            Change::DropCopy { .. } => {
                let machine = self.machines.get_mut(name).expect("looked up before");
                let registration = &mut machine.registration;
                if registration.is_migrating() || registration.copy.take().is_none() {
                    return Ok(refused(HostCode::Conflict));
                }
                Ok(Ok(()))
            }
            Change::Remove { expect, .. } => Ok(self.remove(name, expect)),
            Change::Wake { .. } => self.wake_now(name, at),
            Change::IfEmpty { prefixes, change } => {
                let state = self.machines[name].known_state().ok_or_else(|| uncertain(name))?;
                if state.rows().any(|(key, _)| prefixes.iter().any(|it| key.starts_with(it))) {
                    return Ok(refused(HostCode::Conflict));
                }
                self.carry_out(change, at)
            }
        }
    }

    fn wake_now(&mut self, name: &str, at: ChangeContext) -> Result<Expected, Difference> {
        let machine = self.machines.get_mut(name).expect("looked up before");
        if machine.registration.is_migrating() {
            return Ok(refused(HostCode::Migrating));
        }
        let state = machine.known_state().ok_or_else(|| uncertain(name))?;
        let woken = machine.module.wake_now(state, &at.context)?;
        if let Err(why) = &woken.outcomes[0] {
            return Ok(Err(why.code));
        }
        let one = &mut machine.possible[0];
        one.state = woken.state;
        one.events.extend(woken.events.into_iter().map(emitted));
        Ok(Ok(()))
    }

    /// Loads the module that a machine will run.
    fn module(&self, name: &str, sha256: &Sha256Bytes) -> Result<Specification, Difference> {
        let of_library = self.library.as_ref();
        let unknown = || {
            let module = hex(sha256);
            Difference::Engine(format!("{name} was changed to the unknown module {module}"))
        };
        let library = of_library.ok_or_else(unknown)?;
        let module = Specification::new(library, name, sha256).map_err(|_| unknown())?;
        let number = self.names.iter().find(|(_, known)| *known == name);
        Ok(number.map_or(module.clone(), |(number, _)| module.with_id(*number)))
    }

    fn install(
        &mut self,
        name: &str,
        sha256: &Sha256Bytes,
        config: &[u8],
        limits: &NewLimits,
        at: ChangeContext,
    ) -> Result<Expected, Difference> {
        if !is_name(name) || name == MACHINES || self.machines.contains_key(name) {
            return Ok(refused(HostCode::Conflict));
        }
        let limits = match Limits::INSTALLED.with(limits) {
            Ok(limits) if self.machines.len() < MACHINES_MAX => limits,
            _ => return Ok(refused(HostCode::Quota)),
        };
        if let Some(code) = at.unusable {
            return Ok(refused(code));
        }
        let number = self.number_for(name);
        let module = self.module(name, sha256)?.with_id(number).with_limits(limits);
        let (state, events) = match module.init(config, &at.context)? {
            Ok(began) => began,
            Err(why) => return Ok(Err(why.code)),
        };
        let registration = Registration::new(*sha256, &module, limits);
        let initial = PossibleState { state, events: events.into_iter().map(emitted).collect() };
        let index = at.context.index.0;
        self.names.insert(number, name.to_owned());
        self.machines.insert(name.to_owned(), Machine::new(module, registration, initial, index));
        Ok(Ok(()))
    }

    fn number_for(&self, name: &str) -> u32 {
        let taken: BTreeSet<u32> = self.names.keys().copied().collect();
        match name {
            "membership" => 1,
            "kv" => 2,
            _ => (FIRST_INSTALLED_NUMBER..)
                .find(|number| !taken.contains(number))
                .expect("there are few"),
        }
    }

    fn upgrade(&mut self, wanted: &Upgrade<'_>, at: ChangeContext) -> Result<Expected, Difference> {
        let machine = &self.machines[wanted.name];
        if machine.registration.is_migrating() || machine.registration.sha256 == wanted.to {
            return Ok(refused(HostCode::Conflict));
        }
        let has_effects = |state| !machine.module.effects(state).is_empty();
        if wanted.keep_copy && machine.known_state().is_some_and(has_effects) {
            return Ok(refused(HostCode::Conflict));
        }
        if let Some(code) = at.unusable {
            return Ok(refused(code));
        }
        let new = self.module(wanted.name, &wanted.to)?;
        let (old, manifest) = (machine.module.manifest(), new.manifest());
        let is_version_allowed =
            wanted.any_version || is_higher_version(&manifest.version, &old.version);
        let readable = manifest.migrates_from..=manifest.schema;
        if !is_version_allowed || !readable.contains(&machine.registration.schema) {
            return Ok(refused(HostCode::Conflict));
        }
        let Ok(limits) = machine.registration.limits.with(wanted.limits) else {
            return Ok(refused(HostCode::Quota));
        };
        let Some(before) = machine.known_state().cloned() else {
            return Err(uncertain(wanted.name));
        };
        let Upgrade { to, keep_copy, .. } = *wanted;
        let migration = Migration { to, step: 0, keep_copy, before };
        let (migration, current) = (Some(migration), machine.registration.clone());
        let registration = Registration { limits, copy: None, migration, ..current };
        self.run_migration_step(wanted.name, registration, new.with_limits(limits), at)
    }

    /// Runs one step of the migration in `registration`. If the step fails, nothing changes.
    fn run_migration_step(
        &mut self,
        name: &str,
        mut registration: Registration,
        new: Specification,
        at: ChangeContext,
    ) -> Result<Expected, Difference> {
        let machine = self.machines.get_mut(name).expect("looked up before");
        let mut migration = registration.migration.take().expect("a machine that is migrated");
        let schema = new.manifest().schema;
        let Some(state) = machine.known_state().cloned() else { return Err(uncertain(name)) };
        let mut progress = Progress::Done;
        if registration.schema != schema {
            let migrated = new.migrate(&state, &at.context, registration.schema, migration.step)?;
            progress = match migrated.progress {
                Ok(progress) => progress,
                Err(why) => return Ok(Err(why.code)),
            };
            if progress == Progress::More && !new.effects(&migrated.state).is_empty() {
                return Ok(refused(HostCode::Conflict));
            }
            let one = &mut machine.possible[0];
            one.state = migrated.state;
            one.events.extend(migrated.events.into_iter().map(emitted));
        }
        if progress == Progress::More {
            self.coverage.steps += 1;
            migration.step += 1;
            machine.module = machine.module.clone().with_limits(registration.limits);
            machine.registration = Registration { migration: Some(migration), ..registration };
            return Ok(Ok(()));
        }
        self.coverage.switches += 1;
        let Migration { to, keep_copy, before, .. } = migration;
        let (previous, copy) = (Some(registration.sha256), keep_copy.then_some(before));
        machine.module = new;
        machine.registration = Registration { sha256: to, schema, previous, copy, ..registration };
        Ok(Ok(()))
    }

    fn continue_migration(
        &mut self,
        name: &str,
        step: u32,
        at: ChangeContext,
    ) -> Result<Expected, Difference> {
        let registration = self.machines[name].registration.clone();
        let migration = registration.migration.as_ref();
        let Some(migration) = migration.filter(|migration| migration.step == step) else {
            // Another leader has already proposed this step.
            return Ok(Ok(()));
        };
        let new = self.module(name, &migration.to)?.with_limits(registration.limits);
        if self.run_migration_step(name, registration, new, at)?.is_err() {
            self.cancel_migration(name);
        }
        Ok(Ok(()))
    }

    /// Cancels the migration and restores the state before it.
    fn cancel_migration(&mut self, name: &str) {
        self.coverage.aborted += 1;
        let machine = self.machines.get_mut(name).expect("looked up before");
        let migration = machine.registration.migration.take().expect("a machine that is migrated");
        for one in &mut machine.possible {
            one.state = migration.before.clone();
        }
    }

    fn roll_back(
        &mut self,
        name: &str,
        expect: &Sha256Bytes,
        restore: bool,
        at: ChangeContext,
    ) -> Result<Expected, Difference> {
        let machine = &self.machines[name];
        if let Some(migration) = &machine.registration.migration {
            if migration.to != *expect {
                return Ok(refused(HostCode::Conflict));
            }
            self.cancel_migration(name);
            return Ok(Ok(()));
        }
        let is_expected = machine.registration.sha256 == *expect;
        let Some(to) = machine.registration.previous.filter(|_| is_expected) else {
            return Ok(refused(HostCode::Conflict));
        };
        if !restore {
            let (any_version, keep_copy, limits) = (true, false, &Vec::new());
            return self.upgrade(&Upgrade { name, to, any_version, keep_copy, limits }, at);
        }
        let Some(before) = machine.registration.copy.clone() else {
            return Ok(refused(HostCode::Conflict));
        };
        if let Some(code) = at.unusable {
            return Ok(refused(code));
        }
        let module = self.module(name, &to)?.with_limits(machine.registration.limits);
        self.coverage.switches += 1;
        let machine = self.machines.get_mut(name).expect("looked up before");
        for one in &mut machine.possible {
            one.state = one.state.with_rows_of(&before);
        }
        let registration = &mut machine.registration;
        registration.previous = Some(registration.sha256);
        registration.copy = None;
        registration.sha256 = to;
        registration.schema = module.manifest().schema;
        machine.module = module;
        Ok(Ok(()))
    }

    fn remove(&mut self, name: &str, expect: &Sha256Bytes) -> Expected {
        let registration = &self.machines[name].registration;
        if registration.sha256 != *expect || matches!(name, "membership" | "kv") {
            return refused(HostCode::Conflict);
        }
        self.machines.remove(name);
        self.names.retain(|_, known| known != name);
        Ok(())
    }
}

impl Machine {
    fn limit(&mut self, limits: &NewLimits) -> Expected {
        let limits = self.registration.limits.with(limits).map_err(|_| HostCode::Quota as u32)?;
        self.registration.limits = limits;
        self.module = self.module.clone().with_limits(limits);
        Ok(())
    }
}

/// Whether version `new` is higher than `old`. Any valid version is higher than an invalid one.
fn is_higher_version(new: &str, old: &str) -> bool {
    match (semver::Version::parse(new), semver::Version::parse(old)) {
        (Ok(new), Ok(old)) => new > old,
        (Ok(_), Err(_)) => true,
        (Err(_), _) => false,
    }
}

fn refused(code: HostCode) -> Expected {
    Err(code as u32)
}

fn uncertain(name: &str) -> Difference {
    Difference::Engine(format!("the module of {name} changes while its state is not certain"))
}

/// A short description of a change, without its data.
fn describe(change: &Change) -> String {
    let kind = match change {
        Change::Stage { .. } => "stage",
        Change::Install { .. } => "install",
        Change::Upgrade { .. } => "upgrade",
        Change::Migrate { .. } => "migrate",
        Change::Rollback { .. } => "roll back",
        Change::Limit { .. } => "limit",
        Change::DropCopy { .. } => "drop the copy of",
        Change::Remove { .. } => "remove",
        Change::Wake { .. } => "wake",
        Change::IfEmpty { change, .. } => return describe(change),
    };
    format!("{kind} {}", change.machine().unwrap_or("a module"))
}
