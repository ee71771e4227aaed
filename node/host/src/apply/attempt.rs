//! Calls that may change state. Each call runs inside a savepoint. `guest/verdict.rs` decides
//! whether its writes are kept or rolled back.

use std::sync::Arc;

use crate::apply::Applier;
use crate::apply::plan::PlannedCommand;
use crate::fault::Fault;
use crate::guest::call::{Call, Changes};
use crate::guest::interface::{Caller, Context, EntryContext, GuestCommand, Progress, Trigger};
use crate::guest::module::Module;
use crate::guest::spare::SpareInstance;
use crate::guest::verdict::{Verdict, apply_batch_or_each, judge, judge_outcomes, verdict_of};
use crate::guest::{self, Returned};
use crate::host_rows::events::{self, Event};
use crate::host_rows::registry::hash_outcomes;
use crate::limits::MIGRATION_COMMANDS;
use crate::rejection::{HostCode, Outcome, Rejection, rejected};
use crate::tables::Tables;

impl Applier {
    /// Applies the commands of one entry for one machine: one outcome per command, in order.
    ///
    /// # Errors
    /// When this node fails, for example its disk.
    pub(crate) fn apply_commands(
        &mut self,
        machine: u32,
        commands: &[PlannedCommand],
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Vec<Outcome>, Fault> {
        let called = self.rows.registry.get(machine);
        if !called.may_run(entry.time_ms) {
            return Ok(vec![rejected(HostCode::Throttled); commands.len()]);
        }
        let limits = *called.limits();
        let commands: Vec<GuestCommand<'_>> = commands.iter().map(guest_command).collect();
        let mut spare = std::mem::take(&mut self.spare);
        let outcomes = apply_batch_or_each(&limits, &commands, |commands, fuel| {
            // Check before each call: if the commands run one by one, the earlier ones may have
            // used up the machine's share of fuel.
            if !self.rows.registry.get(machine).may_run(entry.time_ms) {
                return Ok(Err(Rejection::host(HostCode::Throttled)));
            }
            self.attempt(
                machine,
                entry,
                events,
                |module, call, context| spare.apply(module, call, fuel, (context, commands)),
                judge_outcomes(commands.len()),
            )
        })?;
        self.spare = spare;
        let hash = hash_outcomes(outcomes.iter());
        self.rows.registry.get_mut(machine).chain(entry.index, hash);
        Ok(outcomes)
    }

    /// Calls the machine's `react`. If the call fails, its writes are rolled back and a warning is
    /// logged.
    ///
    /// # Errors
    /// When this node fails, for example its disk.
    pub(crate) fn react(
        &mut self,
        machine: u32,
        trigger: &Trigger,
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Outcome, Fault> {
        let fuel = self.rows.registry.get(machine).limits().command_fuel;
        let reacted = self.attempt(
            machine,
            entry,
            events,
            |module, call, context| guest::react(module, call, fuel, context, trigger.clone()),
            judge,
        )?;
        let outcome = reacted.unwrap_or_else(Err).map(|()| Vec::new());
        if let Err(rejection) = &outcome {
            let name = self.rows.registry.name(machine);
            let (index, code, why) = (entry.index.0, rejection.code, &rejection.message);
            tracing::warn!(machine = name, index, code, why, "a reaction failed and was undone");
        }
        let hash = hash_outcomes(std::iter::once(&outcome));
        self.rows.registry.get_mut(machine).chain(entry.index, hash);
        Ok(outcome)
    }

    /// Calls `init` of a new machine with its first configuration.
    ///
    /// # Errors
    /// When this node fails, for example its disk.
    pub(crate) fn init(
        &mut self,
        machine: u32,
        config: &[u8],
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Result<(), Rejection>, Fault> {
        let fuel = self.rows.registry.get(machine).limits().command_fuel;
        let done = self.attempt(
            machine,
            entry,
            events,
            |module, call, context| guest::init(module, call, fuel, context, config),
            judge,
        )?;
        Ok(done.unwrap_or_else(Err))
    }

    /// Runs one step of the migration from `schema`. The caller has already replaced the machine's
    /// module with the new one.
    ///
    /// # Errors
    /// When this node fails, for example its disk.
    pub(crate) fn migrate(
        &mut self,
        machine: u32,
        (schema, step): (u32, u32),
        entry: &EntryContext,
        events: &mut Vec<Event>,
    ) -> Result<Result<Progress, Rejection>, Fault> {
        let limits = *self.rows.registry.get(machine).limits();
        let fuel = limits.command_fuel.saturating_mul(MIGRATION_COMMANDS);
        let done = self.attempt(
            machine,
            entry,
            events,
            |module, call, context| guest::migrate(module, call, fuel, context, schema, step),
            judge,
        )?;
        Ok(done.unwrap_or_else(Err))
    }

    /// Makes one call inside a savepoint. The inner error is a trap or a broken rule.
    fn attempt<R, T>(
        &mut self,
        id: u32,
        entry: &EntryContext,
        events: &mut Vec<Event>,
        make: impl FnOnce(&Arc<Module>, Call, Context) -> Returned<R>,
        judge: impl FnOnce(R) -> Verdict<T>,
    ) -> Result<Result<T, Rejection>, Fault> {
        // The pool has room for one instance of the applier.
        self.spare = SpareInstance::default();
        self.store().savepoint()?;
        let machine = self.rows.registry.get_mut(id);
        let context = entry.for_machine(&machine.name);
        let rights = machine.rights(entry.index);
        let store = self.state.take().expect("the store is away only during a call");
        let call = Call::new(Tables::Writer(store), rights, machine.next_effect);
        let (mut call, returned) = make(&machine.module, call, context);
        let verdict = verdict_of(&mut call, returned, self.rows.outbox.count(id), judge);
        let Tables::Writer(store) = call.tables else { unreachable!("it went in as the writer") };
        self.state = Some(store);
        self.rows.registry.get_mut(id).charge(call.fuel_used, entry.time_ms);
        let verdict = verdict?;
        if !matches!(verdict, Verdict::Keep(_)) {
            self.undo()?;
        }
        match verdict {
            Verdict::Keep(kept) => {
                self.store().release()?;
                self.rows.registry.get_mut(id).chain(entry.index, call.written.digest128());
                self.keep(id, call.changes, call.next_effect, entry.index.0, events)?;
                Ok(Ok(kept))
            }
            Verdict::Undo(outcome) => Ok(Ok(outcome)),
            Verdict::Reject(why) => Ok(Err(why)),
        }
    }

    fn undo(&mut self) -> Result<(), Fault> {
        #[cfg(test)]
        if crate::tests::is_planted(crate::tests::Mistake::ForgottenRollback) {
            return self.store().release().map_err(Fault::from);
        }
        self.store().rollback_to().map_err(Fault::from)
    }

    fn keep(
        &mut self,
        machine: u32,
        changes: Changes,
        next_effect: u64,
        index: u64,
        events: &mut Vec<Event>,
    ) -> Result<(), Fault> {
        let before = events.len();
        let publisher = self.rows.registry.get_mut(machine);
        for (topic, payload) in changes.events {
            let sequence = u32::try_from(events.len()).expect("EVENTS_MAX bounds them");
            events.push(Event { machine: publisher.name.to_string(), topic, payload, sequence });
        }
        let published = &events[before..];
        let first = publisher.number_events(published.len() as u64);
        let kept = publisher.limits().events_kept;
        let state = self.state.as_mut().expect("no call is going on");
        if kept > 0 && !published.is_empty() {
            events::keep(state, machine, (first, kept), index, published)?;
        }
        self.rows.registry.set_next_effect(state, machine, next_effect)?;
        for effect in changes.effects {
            self.rows.outbox.add(state, machine, effect)?;
        }
        if let Some(time_ms) = changes.wake {
            self.rows.wakes.set(state, machine, time_ms)?;
        }
        Ok(())
    }
}

fn guest_command(command: &PlannedCommand) -> GuestCommand<'_> {
    let PlannedCommand { principal, session, seq, payload, .. } = command;
    GuestCommand { caller: Caller { principal, session: *session, seq: *seq }, payload }
}
