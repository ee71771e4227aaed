//! Runs a machine's own module as a sequential specification: a pure function from a state and an
//! input to the next state and the output. Checkers judge recorded histories with it, and model
//! checkers explore its states.
//!
//! The calls are the same as on a node (`guest.rs`, `guest/verdict.rs`): same fuel, same limits, a
//! fresh instance for each call. Only the rows are in memory (`tables/memory.rs`). Sessions, chain
//! hashes and everything that involves several machines are missing.
//!
//! No node uses this module.

pub(crate) mod state;

use std::fmt;
use std::sync::Arc;

use pgraft_layout::Layout;
use pgraft_replica::Index;

use crate::fault::Fault;
use crate::guest::call::{Call, CallRights, RequestedEffect};
use crate::guest::interface::{
    Caller, Context, EntryContext, GuestCommand, GuestError, Manifest, Progress, Trigger,
};
use crate::guest::module::Module;
use crate::guest::verdict::{
    self, Verdict, apply_batch_or_each, judge, judge_outcomes, query_outcome, verdict_of,
};
use crate::guest::{self, CallError, Returned};
use crate::host_rows::events::Event;
use crate::host_rows::outbox::Effect;
use crate::host_rows::registry;
use crate::limits::{Limits, MIGRATION_COMMANDS, QUERY_FUEL};
use crate::modules::LoadedModules;
use crate::rejection::{Outcome, Rejection};
use crate::specification::state::State;
use crate::tables::Tables;

/// A command for the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Request<'a> {
    /// Name of the sender, as the machine sees it.
    pub principal: &'a str,
    /// Session, as the machine sees it; 0 = none. It need not exist.
    pub session: u64,
    /// Number of the command in its session.
    pub seq: u64,
    /// Payload, in the machine's own encoding.
    pub payload: &'a [u8],
}

impl<'a> Request<'a> {
    /// A command without a sender and without a session.
    pub fn new(payload: &'a [u8]) -> Request<'a> {
        Request { principal: "", session: 0, seq: 0, payload }
    }
}

/// The result of an input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    /// The next state.
    pub state: State,
    /// One outcome per command; one for a reaction.
    pub outcomes: Vec<Outcome>,
    /// The events that the machine published, numbered from 0.
    pub events: Vec<Event>,
}

/// The result of one migration step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migrated {
    /// The next state; the previous one if the step failed.
    pub state: State,
    /// Whether another step is needed, or why the step failed.
    pub progress: Result<Progress, Rejection>,
    /// The events that the machine published, numbered from 0.
    pub events: Vec<Event>,
}

/// A machine as a pure function. Several threads can use it; the engine's pool of instances limits
/// how many calls run at the same time.
#[derive(Clone)]
pub struct Specification {
    module: Arc<Module>,
    rights: CallRights,
}

/// The next state, the result of the call and its events. The error is a trap or a broken rule.
type Called<T> = Result<(State, T, Vec<Event>), Rejection>;

impl Specification {
    /// The machine `name` with the module that has this SHA-256.
    ///
    /// # Errors
    /// [`Fault::MissingModule`] if the module is not loaded.
    pub fn new(
        modules: &LoadedModules,
        name: &str,
        sha256: &[u8; 32],
    ) -> Result<Specification, Fault> {
        let module = modules.for_machine(name, sha256)?;
        let id = registry::fixed_id(name).unwrap_or(registry::OTHERS_ID);
        let mut rights = CallRights::new(id, name, Limits::DEFAULT);
        rights.may_change_conf = name == registry::MEMBERSHIP;
        Ok(Specification { module, rights })
    }

    /// Sets the id of the machine, which is part of digests.
    #[must_use]
    pub fn with_id(mut self, machine: u32) -> Specification {
        self.rights.machine = machine;
        self
    }

    /// Sets the limits of the machine. The default is [`Limits::DEFAULT`].
    #[must_use]
    pub fn with_limits(mut self, limits: Limits) -> Specification {
        self.rights.limits = limits;
        self
    }

    /// The machine's name.
    pub fn name(&self) -> &str {
        &self.rights.name
    }

    /// The state after the bootstrap of a cluster. `time_ms` is the log time before the first
    /// entry.
    ///
    /// # Errors
    /// [`Fault::Refused`] if the machine refuses its configuration; also when the engine fails.
    pub fn initial(&self, config: &[u8], time_ms: u64) -> Result<State, Fault> {
        let entry = EntryContext { index: Index::ZERO, term: 0, time_ms, entropy: 0 };
        match self.init(config, &entry)? {
            Ok((state, _)) => Ok(state),
            Err(rejection) => Err(Fault::Refused { machine: self.name().to_owned(), rejection }),
        }
    }

    /// The first state of an installed machine, and the events of its `init`. The inner error says
    /// why the machine refuses its configuration.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn init(
        &self,
        config: &[u8],
        entry: &EntryContext,
    ) -> Result<Result<(State, Vec<Event>), Rejection>, Fault> {
        let fuel = self.rights.limits.command_fuel;
        let done = self.attempt(
            &State::default(),
            entry,
            |module, call, context| guest::init(module, call, fuel, context, config),
            judge,
        )?;
        Ok(match done {
            Ok((state, Ok(()), events)) => Ok((state, events)),
            Ok((_, Err(why), _)) | Err(why) => Err(why),
        })
    }

    /// Applies one command.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn apply(
        &self,
        state: &State,
        entry: &EntryContext,
        request: Request<'_>,
    ) -> Result<Transition, Fault> {
        self.apply_all(state, entry, &[request])
    }

    /// Applies the commands of one entry, in order, in one call. If that call fails, each command
    /// runs alone. For a correct machine the result is the same as with one call per command.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn apply_all(
        &self,
        state: &State,
        entry: &EntryContext,
        requests: &[Request<'_>],
    ) -> Result<Transition, Fault> {
        let commands: Vec<GuestCommand<'_>> = requests.iter().map(guest_command).collect();
        let (mut last, mut events) = (state.clone(), Vec::new());
        let outcomes = apply_batch_or_each(&self.rights.limits, &commands, |commands, fuel| {
            let tried = self.attempt(
                &last,
                entry,
                |module, call, context| guest::apply(module, call, fuel, context, commands),
                judge_outcomes(commands.len()),
            )?;
            Ok(tried.map(|(state, outcomes, published)| {
                last = state;
                events.extend(published);
                outcomes
            }))
        })?;
        for (event, sequence) in events.iter_mut().zip(0..) {
            event.sequence = sequence;
        }
        Ok(Transition { state: last, outcomes, events })
    }

    /// Does the same as [`crate::Command::Wake`]. Nothing happens before the wake time.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn wake(&self, state: &State, entry: &EntryContext) -> Result<Transition, Fault> {
        if state.wake_ms.is_none_or(|time_ms| time_ms > entry.time_ms) {
            return Ok(nothing_done(state));
        }
        self.wake_now(state, entry)
    }

    /// Like [`Specification::wake`], whatever the wake time is.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn wake_now(&self, state: &State, entry: &EntryContext) -> Result<Transition, Fault> {
        // The wake time is cleared before the call and stays cleared if the call fails. Otherwise a
        // machine that always fails would be woken forever.
        let mut cleared = state.clone();
        cleared.wake_ms = None;
        self.react(cleared, entry, &Trigger::Wake)
    }

    /// Reports the outcome of an effect to the machine. Nothing happens if no effect with this id
    /// is waiting.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn effect_done(
        &self,
        state: &State,
        entry: &EntryContext,
        id: u64,
        outcome: Outcome,
    ) -> Result<Transition, Fault> {
        let mut done = state.clone();
        if !done.remove_effect(id) {
            return Ok(nothing_done(state));
        }
        let outcome = outcome
            .map_err(|rejection| GuestError { code: rejection.code, message: rejection.message });
        self.react(done, entry, &Trigger::EffectDone((id, outcome)))
    }

    /// Runs a query. `entry` describes the last applied entry; the machine gets the seed 0.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn query(
        &self,
        state: &State,
        entry: &EntryContext,
        request: &[u8],
    ) -> Result<Outcome, Fault> {
        let (call, context) = self.read_only_call(state, entry);
        let (_, returned) = guest::query(&self.module, call, QUERY_FUEL, context, request);
        query_outcome(returned.map(verdict::outcome))
    }

    /// Asks the machine whether it would accept a command. `Ok` is no guarantee.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn check(
        &self,
        state: &State,
        entry: &EntryContext,
        request: Request<'_>,
    ) -> Result<Outcome, Fault> {
        let (call, context) = self.read_only_call(state, entry);
        let command = guest_command(&request);
        let (_, returned) = guest::check(&self.module, call, QUERY_FUEL, context, command);
        query_outcome(returned.map(|accepted| verdict::outcome(accepted.map(|()| Vec::new()))))
    }

    /// Runs one step of the migration from `from_schema` to the module's own schema.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn migrate(
        &self,
        state: &State,
        entry: &EntryContext,
        from_schema: u32,
        step: u32,
    ) -> Result<Migrated, Fault> {
        let fuel = self.rights.limits.command_fuel.saturating_mul(MIGRATION_COMMANDS);
        let done = self.attempt(
            state,
            entry,
            |module, call, context| guest::migrate(module, call, fuel, context, from_schema, step),
            judge,
        )?;
        Ok(match done {
            Ok((state, progress, events)) => Migrated { state, progress, events },
            Err(why) => Migrated { state: state.clone(), progress: Err(why), events: Vec::new() },
        })
    }

    /// The random seed that the machine gets at this entry.
    pub fn seed(&self, entry: &EntryContext) -> u64 {
        entry.for_machine(&self.rights.name).seed
    }

    /// The module's description of itself.
    pub fn manifest(&self) -> &Manifest {
        &self.module.manifest
    }

    /// The description of the module's tables, if it has one.
    ///
    /// # Errors
    /// What is wrong with the description.
    pub fn layout(&self) -> Result<Option<Arc<Layout>>, String> {
        self.module.layout.clone()
    }

    /// Whether the module exports `verification`. If not, [`Specification::command_key`],
    /// [`Specification::query_key`] and [`Specification::invariant`] return `None`.
    pub fn verifies(&self) -> bool {
        self.module.verifies()
    }

    /// The key that a command touches. `None` if the command may touch any key, or the machine is
    /// not keyed.
    ///
    /// # Errors
    /// [`Fault::Module`] if the module's function fails; also when the engine fails.
    pub fn command_key(&self, payload: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        self.key(|module, call| guest::command_key(module, call, QUERY_FUEL, payload))
    }

    /// The key that a query touches; `None` as for [`Specification::command_key`].
    ///
    /// # Errors
    /// Same as [`Specification::command_key`].
    pub fn query_key(&self, request: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        self.key(|module, call| guest::query_key(module, call, QUERY_FUEL, request))
    }

    fn key(
        &self,
        ask: impl FnOnce(&Module, Call) -> Returned<Option<Vec<u8>>>,
    ) -> Result<Option<Vec<u8>>, Fault> {
        if !(self.manifest().keyed && self.verifies()) {
            return Ok(None);
        }
        let (_, returned) = ask(&self.module, Call::new(Tables::Nothing, self.rights.clone(), 1));
        returned.map_err(|error| match error {
            CallError::Fault(fault) => fault,
            CallError::Rejected(why) => Fault::Module {
                name: self.rights.name.to_string(),
                why: format!("asked for the key of a payload: {why}"),
            },
        })
    }

    /// Checks the machine's invariant in a state. The inner error describes the violation. `None`
    /// if the machine has no invariant. The SDKs export the function in any case, so an invariant
    /// that reads no row counts as missing.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn invariant(
        &self,
        state: &State,
        entry: &EntryContext,
    ) -> Result<Option<Result<(), String>>, Fault> {
        if !self.verifies() {
            return Ok(None);
        }
        let (call, context) = self.read_only_call(state, entry);
        let (call, returned) = guest::invariant(&self.module, call, QUERY_FUEL, context);
        match returned {
            Ok(Ok(())) if !call.has_read => Ok(None),
            Ok(holds) => Ok(Some(holds)),
            Err(CallError::Rejected(why)) => {
                Ok(Some(Err(format!("asked for the invariant: {why}"))))
            }
            Err(CallError::Fault(fault)) => Err(fault),
        }
    }

    /// Whether the machine has an invariant.
    ///
    /// # Errors
    /// When the engine fails, for example because there is no free instance.
    pub fn has_invariant(&self) -> Result<bool, Fault> {
        let entry = EntryContext { index: Index::ZERO, term: 0, time_ms: 0, entropy: 0 };
        Ok(self.invariant(&State::default(), &entry)?.is_some())
    }

    fn read_only_call(&self, state: &State, entry: &EntryContext) -> (Call, Context) {
        let EntryContext { index, term, time_ms, .. } = *entry;
        let rights = CallRights { index, may_change_conf: false, ..self.rights.clone() };
        let context = Context { index: index.0, term, time_ms, seed: 0 };
        (Call::new(Tables::MemoryReader(state.tables.clone()), rights, 1), context)
    }

    /// The effects that wait to be performed, oldest first.
    pub fn effects(&self, state: &State) -> Vec<Effect> {
        let effect = |requested: &Arc<RequestedEffect>| Effect {
            machine: self.rights.machine,
            machine_name: self.rights.name.to_string(),
            id: requested.id,
            kind: requested.kind.clone(),
            payload: requested.payload.clone(),
        };
        state.waiting.values().map(effect).collect()
    }

    fn react(
        &self,
        state: State,
        entry: &EntryContext,
        trigger: &Trigger,
    ) -> Result<Transition, Fault> {
        let fuel = self.rights.limits.command_fuel;
        let reacted = self.attempt(
            &state,
            entry,
            |module, call, context| guest::react(module, call, fuel, context, trigger.clone()),
            judge,
        )?;
        let (state, outcome, events) = reacted.unwrap_or_else(|why| (state, Err(why), Vec::new()));
        Ok(Transition { state, outcomes: vec![outcome.map(|()| Vec::new())], events })
    }

    /// Makes one call on a copy of the state, so nothing has to be rolled back.
    fn attempt<R, T>(
        &self,
        state: &State,
        entry: &EntryContext,
        make: impl FnOnce(&Module, Call, Context) -> Returned<R>,
        judge: impl FnOnce(R) -> Verdict<T>,
    ) -> Result<Called<T>, Fault> {
        let rights = CallRights { index: entry.index, ..self.rights.clone() };
        let tables = Tables::MemoryWriter(state.tables.clone());
        let call = Call::new(tables, rights, state.next_effect);
        let (mut call, returned) = make(&self.module, call, entry.for_machine(&self.rights.name));
        Ok(match verdict_of(&mut call, returned, state.waiting.len(), judge)? {
            Verdict::Keep(kept) => {
                let (state, events) = self.keep(state, call);
                Ok((state, kept, events))
            }
            Verdict::Undo(outcome) => Ok((state.clone(), outcome, Vec::new())),
            Verdict::Reject(why) => Err(why),
        })
    }

    /// The state after a successful call, and the events of the call.
    fn keep(&self, before: &State, call: Call) -> (State, Vec<Event>) {
        let Tables::MemoryWriter(tables) = call.tables else { unreachable!("it went in so") };
        let mut after = before.clone();
        (after.tables, after.next_effect) = (tables, call.next_effect);
        call.changes.effects.into_iter().for_each(|effect| after.add_effect(effect));
        match call.changes.wake {
            None => {}
            Some(0) => after.wake_ms = None,
            Some(time_ms) => after.wake_ms = Some(time_ms),
        }
        let events = call.changes.events.into_iter().zip(0..);
        let event = |((topic, payload), sequence)| Event {
            machine: self.rights.name.to_string(),
            topic,
            payload,
            sequence,
        };
        (after, events.map(event).collect())
    }
}

impl fmt::Debug for Specification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Specification({}, {})", self.rights.machine, self.rights.name)
    }
}

fn guest_command<'a>(request: &Request<'a>) -> GuestCommand<'a> {
    let Request { principal, session, seq, payload } = *request;
    GuestCommand { caller: Caller { principal, session, seq }, payload }
}

fn nothing_done(state: &State) -> Transition {
    Transition { state: state.clone(), outcomes: vec![Ok(Vec::new())], events: Vec::new() }
}
