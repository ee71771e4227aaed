//! Runs a whole committed log again, from genesis on, with the machines' own modules. This yields
//! the expected outcome of each command and the state of each machine after each entry.
//!
//! Sessions, repetitions, wake-ups and effects are implemented here a second time, following
//! docs/MACHINES.md and docs/FORMATS.md. The host's code is not used, because the replay checks it.
//!
//! The history does not record which effect a configuration change carried out. The replay
//! therefore keeps every possible state of a machine until an outcome shows which one is right.
//!
//! `plan` divides an entry into steps. `changes` replays changes of the machines themselves, and
//! `between_machines` the commands that machines send to each other.

mod between_machines;
mod changes;
mod machine;
mod plan;
mod sessions;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use pgraft_host::limits::Limits;
use pgraft_host::{
    EntryContext, Fault, HostCode, LoadedModules, Outcome, Rejection, Request, Specification,
    State, Transition,
};
use pgraft_replica::Index;
use pgraft_replica::body::Body;

use self::machine::{Machine, PossibleState, Registration, emitted};
use self::plan::{Entry, Step};
use self::sessions::Sessions;
use super::difference::Difference;
use super::reply;
use crate::history::{Committed, Digest, Emitted, Reply};

pub(super) use self::machine::{Input, InputKind, MachineCommand, request};

/// The initial module and configuration of a machine.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The module.
    pub module: Specification,
    /// Number of the machine in the cluster.
    pub number: u32,
    /// The configuration that `init` receives.
    pub config: Vec<u8>,
    /// SHA-256 of the module.
    pub sha256: [u8; 32],
}

/// Counts what the log contained. A test uses it to verify that the log was not trivial.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Entries.
    pub entries: u64,
    /// Commands for machines.
    pub commands: u64,
    /// Commands that the session answered: repetitions and refusals.
    pub answered: u64,
    /// Sessions opened.
    pub sessions: u64,
    /// Wake-ups, including those that came too early.
    pub wakes: u64,
    /// Outcomes that were compared.
    pub outcomes: u64,
    /// Digests of machines that were compared.
    pub digests: u64,
    /// Configuration changes.
    pub changes: u64,
    /// Completed switches of a machine to another module.
    pub switches: u64,
    /// Migration steps that were not the last step of their migration.
    pub steps: u64,
    /// Migrations that failed after their first step or were cancelled.
    pub aborted: u64,
    /// Commands that were refused because their machine was being migrated.
    pub refused_in_migration: u64,
    /// States for which a machine's invariant was checked.
    pub invariants: u64,
}

/// A violation of a machine's invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantViolation {
    /// The machine.
    pub machine: String,
    /// Index of the entry after which the invariant was violated; 0: it was violated from the
    /// beginning.
    pub index: u64,
    /// The machine's description of the violation.
    pub says: String,
}

/// The result of running a log again.
pub struct ReplayedLog {
    machines: BTreeMap<String, Machine>,
    names: BTreeMap<u32, String>,
    /// Modules to which machines may be upgraded.
    library: Option<Arc<LoadedModules>>,
    sessions: Sessions,
    contexts: Vec<EntryContext>,
    outcomes: Vec<Vec<Reply>>,
    /// Counts what the log contained.
    pub coverage: Coverage,
    /// The first violation of an invariant.
    pub broken: Option<InvariantViolation>,
}

impl ReplayedLog {
    /// Creates the machines as in genesis. `time_ms` is the log time before the first entry.
    ///
    /// # Errors
    /// When a machine refuses its configuration.
    pub fn new(origins: &[Origin], time_ms: u64) -> Result<ReplayedLog, Difference> {
        let (mut machines, mut names) = (BTreeMap::new(), BTreeMap::new());
        for Origin { module, number, config, sha256 } in origins {
            let module = module.clone().with_id(*number);
            let state = module.initial(config, time_ms)?;
            let name = module.name().to_owned();
            names.insert(*number, name.clone());
            let registration = Registration::new(*sha256, &module, Limits::DEFAULT);
            let initial = PossibleState { state, events: Vec::new() };
            machines.insert(name, Machine::new(module, registration, initial, 0));
        }
        let mut log = ReplayedLog {
            machines,
            names,
            library: None,
            sessions: Sessions::default(),
            contexts: vec![EntryContext { index: Index::ZERO, term: 0, time_ms, entropy: 0 }],
            outcomes: vec![Vec::new()],
            coverage: Coverage::default(),
            broken: None,
        };
        log.check_invariants()?;
        Ok(log)
    }

    /// Adds the modules to which machines may be upgraded.
    #[must_use]
    pub fn with_library(self, library: Arc<LoadedModules>) -> ReplayedLog {
        ReplayedLog { library: Some(library), ..self }
    }

    /// Whether the machine has changed its module or started a migration.
    pub fn has_changed(&self, machine: &str) -> bool {
        self.machines.get(machine).is_none_or(|machine| machine.statuses.len() > 1)
    }

    /// Whether the machine received something that no client sent: the outcome of an effect, or a
    /// command of another machine.
    pub fn has_effects(&self, machine: &str) -> bool {
        self.machines.get(machine).is_some_and(|machine| machine.has_effects)
    }

    /// Runs a whole log. Stops at the first difference.
    ///
    /// # Errors
    /// When an outcome, event or digest of the cluster differs from the replay.
    pub fn run<'a>(
        origins: &[Origin],
        time_ms: u64,
        log: impl IntoIterator<Item = &'a Committed>,
    ) -> Result<ReplayedLog, Difference> {
        let mut replayed = ReplayedLog::new(origins, time_ms)?;
        log.into_iter().try_for_each(|committed| replayed.add(committed))?;
        Ok(replayed)
    }

    /// Runs the next entry.
    ///
    /// # Errors
    /// As [`ReplayedLog::run`]. No more entries can be added after an error.
    pub fn add(&mut self, committed: &Committed) -> Result<(), Difference> {
        let before = *self.contexts.last().expect("genesis has a context");
        let (index, after) = (committed.index, before.index.0);
        if index != after + 1 {
            return Err(Difference::Gap { after, found: index });
        }
        let context =
            EntryContext { index: Index(index), term: committed.term, entropy: 0, ..before };
        self.coverage.entries += 1;
        let outcomes = if committed.body.is_empty() {
            self.contexts.push(context);
            self.change(committed, &context)?
        } else {
            let body = Body::decode(Bytes::copy_from_slice(&committed.body))
                .map_err(|error| Difference::Body { index, why: error.to_string() })?;
            let time_ms = before.time_ms.max(body.time_ms);
            let context = EntryContext { time_ms, entropy: body.entropy, ..context };
            self.contexts.push(context);
            self.apply(committed, &context, &body)?
        };
        let expected = self.contexts.last().expect("pushed a moment ago").time_ms;
        if committed.time_ms != expected {
            return Err(Difference::Time { index, expected, found: committed.time_ms });
        }
        self.outcomes.push(outcomes);
        self.end(committed)
    }

    /// The outcome of a command, even if the history did not record it. `None`: there is no such
    /// command.
    pub fn outcome(&self, index: u64, position: usize) -> Option<&Reply> {
        self.outcomes.get(usize::try_from(index).ok()?)?.get(position)
    }

    /// The outcomes of all commands, by the index of the entry and the position in the entry.
    pub fn outcomes(&self) -> &[Vec<Reply>] {
        &self.outcomes
    }

    /// Index, term, time and seed of an entry. Index 0 is genesis.
    pub fn entry_context(&self, index: u64) -> Option<&EntryContext> {
        self.contexts.get(usize::try_from(index).ok()?)
    }

    /// Index of the last entry.
    pub fn last(&self) -> u64 {
        self.contexts.last().map_or(0, |context| context.index.0)
    }

    /// The state of a machine after an entry. `None`: there is no such machine or entry, or several
    /// states are possible.
    pub fn state(&self, machine: &str, index: u64) -> Option<&State> {
        if index > self.last() {
            return None;
        }
        let states = &self.machines.get(machine)?.states;
        let place = states.partition_point(|(at, _)| *at <= index);
        states[place.checked_sub(1)?].1.as_ref()
    }

    /// The machine's answer to a query after an entry. `None`: as for [`ReplayedLog::state`].
    ///
    /// # Errors
    /// [`Difference::Engine`].
    pub fn query(
        &self,
        machine: &str,
        index: u64,
        request: &[u8],
    ) -> Result<Option<Reply>, Difference> {
        self.read_at(machine, index, |module, state, context| module.query(state, context, request))
    }

    /// The answer of the machine's function `check` to a command after an entry. `None`: as for
    /// [`ReplayedLog::state`].
    ///
    /// # Errors
    /// [`Difference::Engine`].
    pub fn check(
        &self,
        machine: &str,
        index: u64,
        command: Request<'_>,
    ) -> Result<Option<Reply>, Difference> {
        self.read_at(machine, index, |module, state, context| module.check(state, context, command))
    }

    fn read_at(
        &self,
        machine: &str,
        index: u64,
        call: impl FnOnce(&Specification, &State, &EntryContext) -> Result<Outcome, Fault>,
    ) -> Result<Option<Reply>, Difference> {
        let (Some(state), Some(context)) = (self.state(machine, index), self.entry_context(index))
        else {
            return Ok(None);
        };
        let status = self.machines[machine].status(index);
        if status.migrating {
            return Ok(Some(reply(&Err(Rejection::host(HostCode::Migrating)))));
        }
        let outcome = call(&status.module, state, context)?;
        Ok(Some(reply(&outcome)))
    }

    /// Runs an entry without a body. It is either the first entry of a new leader, which has no
    /// outcome, or a configuration change, which has one.
    fn change(
        &mut self,
        committed: &Committed,
        context: &EntryContext,
    ) -> Result<Vec<Reply>, Difference> {
        let Some(recorded) = committed.outcomes.first() else { return Ok(Vec::new()) };
        self.coverage.changes += 1;
        let outcome = outcome(recorded);
        for machine in self.machines.values_mut() {
            machine.add_possible(context, &outcome)?;
        }
        Ok(committed.outcomes.clone())
    }

    fn apply(
        &mut self,
        committed: &Committed,
        context: &EntryContext,
        body: &Body,
    ) -> Result<Vec<Reply>, Difference> {
        let count = body.commands.len();
        let recorded = committed.outcomes.len();
        // An entry has no recorded outcomes if every replica that had applied it crashed.
        if recorded != 0 && recorded != count {
            let index = committed.index;
            return Err(Difference::Count { index, expected: count, found: recorded });
        }
        self.sessions.close_idle(context.time_ms);
        let mut entry = Entry::new(committed, *context, count);
        let mut next = 0;
        while next < count {
            next = self.plan(&mut entry, body, next)?;
            for step in std::mem::take(&mut entry.steps) {
                self.step(&mut entry, step)?;
            }
            entry.end_segment();
        }
        let mut replies = Vec::with_capacity(count);
        for (position, outcome) in entry.outcomes.iter().enumerate() {
            let outcome = outcome.as_ref().expect("each command has a step or an outcome");
            replies.push(reply(outcome));
            if recorded != 0 {
                self.coverage.outcomes += 1;
                entry.agrees(position, outcome)?;
            }
        }
        Ok(replies)
    }

    fn step(&mut self, entry: &mut Entry<'_>, step: Step) -> Result<(), Difference> {
        let context = entry.context;
        match step {
            Step::Apply { machine, commands } => self.apply_commands(entry, &machine, commands),
            Step::Wake { machine, position } if self.is_migrating(&machine) => {
                entry.outcomes[position] = Some(Ok(Vec::new()));
                Ok(())
            }
            Step::Wake { machine, position } => {
                let wake = |module: &Specification, state: &State| module.wake(state, &context);
                self.note_input(&machine, context, || InputKind::Wake);
                // The replay does not count fuel. A machine that has used up its share ignores the
                // wake-up, so both possibilities are followed.
                let ignored = match &self.machines[&machine] {
                    one if one.registration.has_fuel_share() => one.possible.clone(),
                    _ => Vec::new(),
                };
                self.advance(entry, &machine, &[position], wake)?;
                self.machines.get_mut(&machine).expect("looked up before").possible.extend(ignored);
                Ok(())
            }
            Step::Done { machine, id, outcome, position } => {
                self.note_effect(&machine);
                self.advance(entry, &machine, &[position], |module, state| {
                    module.effect_done(state, &context, id, outcome.clone())
                })
            }
            Step::Perform { machine, id, position } => self.perform(entry, &machine, id, position),
            Step::Change(command) => {
                let outcome = self.change_machines(entry, &command)?;
                self.note_reply(&command, &outcome);
                entry.outcomes[command.position] = Some(outcome);
                Ok(())
            }
        }
    }

    fn apply_commands(
        &mut self,
        entry: &mut Entry<'_>,
        machine: &str,
        commands: Vec<MachineCommand>,
    ) -> Result<(), Difference> {
        let context = entry.context;
        let is_throttled =
            |command: &MachineCommand| self.is_throttled(entry, machine, command.position);
        if commands.iter().any(is_throttled) {
            // The machine used up its share of fuel, so the host refused some commands. It applied
            // the other commands one by one.
            for command in commands {
                if self.is_throttled(entry, machine, command.position) {
                    let outcome = Err(Rejection::host(HostCode::Throttled));
                    self.note_reply(&command, &outcome);
                    entry.outcomes[command.position] = Some(outcome);
                } else {
                    self.apply_commands(entry, machine, vec![command])?;
                }
            }
            return Ok(());
        }
        let requests: Vec<Request<'_>> = commands.iter().map(request).collect();
        let positions: Vec<usize> = commands.iter().map(|command| command.position).collect();
        self.advance(entry, machine, &positions, |module, state| {
            module.apply_all(state, &context, &requests)
        })?;
        let mut replies = Vec::with_capacity(commands.len());
        for command in commands {
            let outcome = entry.outcomes[command.position].as_ref().expect("applied");
            self.note_reply(&command, outcome);
            replies.push((command, reply(outcome)));
        }
        self.note_input(machine, context, || InputKind::Commands(replies));
        Ok(())
    }

    /// Stores the outcome in the command's session, if it has one.
    fn note_reply(&mut self, command: &MachineCommand, outcome: &Outcome) {
        if command.session != 0 {
            self.sessions.store_reply(command.session, command.seq, outcome);
        }
    }

    /// Whether this machine exists and is being migrated.
    fn is_migrating(&self, machine: &str) -> bool {
        self.machines.get(machine).is_some_and(|machine| machine.registration.is_migrating())
    }

    /// Whether the machine refused a command because it had used up its share of fuel. The replay
    /// does not count fuel, so it accepts the recorded outcome if the machine has a limited share.
    fn is_throttled(&self, entry: &Entry<'_>, machine: &str, position: usize) -> bool {
        let recorded = entry.recorded(position);
        let throttled = recorded.is_some_and(|outcome| is_rejection(&outcome, HostCode::Throttled));
        self.machines[machine].registration.has_fuel_share() && throttled
    }

    /// Records that the state of a machine depends on effects.
    fn note_effect(&mut self, name: &str) {
        self.machines.get_mut(name).expect("looked up before").has_effects = true;
    }

    /// Stores the input of a keyed machine.
    fn note_input(&mut self, name: &str, context: EntryContext, kind: impl FnOnce() -> InputKind) {
        let machine = self.machines.get_mut(name).expect("looked up before");
        if machine.module.manifest().keyed {
            machine.inputs.push(Input { context, kind: kind() });
        }
    }

    /// Checks the invariant of every machine, until one is violated.
    fn check_invariants(&mut self) -> Result<(), Difference> {
        let context = *self.contexts.last().expect("genesis has a context");
        for (name, machine) in &self.machines {
            let certain = machine.states.last().and_then(|(_, state)| state.as_ref());
            let has_invariant = machine.module.verifies() && !machine.registration.is_migrating();
            let Some(state) = certain.filter(|_| has_invariant) else { continue };
            if self.broken.is_some() {
                return Ok(());
            }
            let Some(held) = machine.module.invariant(state, &context)? else { continue };
            self.coverage.invariants += 1;
            if let Err(says) = held {
                let (machine, index) = (name.clone(), context.index.0);
                self.broken = Some(InvariantViolation { machine, index, says });
            }
        }
        Ok(())
    }

    pub(super) fn machine(&self, name: &str) -> Option<&Machine> {
        self.machines.get(name)
    }

    /// Runs a call on every possible state of a machine. States that contradict the recorded
    /// outcomes are dropped.
    fn advance(
        &mut self,
        entry: &mut Entry<'_>,
        name: &str,
        positions: &[usize],
        call: impl Fn(&Specification, &State) -> Result<Transition, Fault>,
    ) -> Result<(), Difference> {
        let machine = self.machines.get_mut(name).expect("looked up before");
        let recorded = &entry.committed.outcomes;
        if machine.is_state_unknown {
            for position in positions {
                let found = recorded.get(*position).map(outcome);
                entry.outcomes[*position] = Some(found.unwrap_or_else(|| Ok(Vec::new())));
            }
            return Ok(());
        }
        let (mut possible, mut difference) = (Vec::new(), None);
        for one in &machine.possible {
            let Transition { state, outcomes, events } = call(&machine.module, &one.state)?;
            let mut agreed = Ok(());
            if !recorded.is_empty() {
                let mut pairs = positions.iter().zip(&outcomes);
                agreed = pairs.try_for_each(|(position, outcome)| entry.agrees(*position, outcome));
            }
            if let Err(other) = agreed {
                difference.get_or_insert(other);
                continue;
            }
            if possible.is_empty() {
                for (position, outcome) in positions.iter().zip(outcomes) {
                    entry.outcomes[*position] = Some(outcome);
                }
            }
            let mut published = one.events.clone();
            published.extend(events.into_iter().map(emitted));
            possible.push(PossibleState { state, events: published });
        }
        match difference {
            Some(difference) if possible.is_empty() => Err(difference),
            _ => {
                machine.possible = possible;
                Ok(())
            }
        }
    }

    /// Compares the digest of a replica's tables with the replayed rows. The host's own tables are
    /// not compared.
    ///
    /// # Errors
    /// [`Difference::Digest`].
    pub fn compare_replica(&mut self, digest: &Digest) -> Result<(), Difference> {
        let (Ok(number), Ok(found)) =
            (digest.machine.parse::<u32>(), u128::from_str_radix(&digest.digest, 16))
        else {
            return Ok(());
        };
        if digest.index > self.last() {
            return Ok(());
        }
        self.compare(digest.index, digest.index, &[(number, found)])
    }

    /// Compares digests that a leader put into the log with the replayed rows.
    fn compare(
        &mut self,
        index: u64,
        taken_at: u64,
        digests: &[(u32, u128)],
    ) -> Result<(), Difference> {
        for (number, found) in digests {
            let Some(machine) = self.names.get(number) else { continue };
            let Some(state) = self.state(machine, taken_at) else { continue };
            if !self.machines[machine].status(taken_at).has_only_own_rows {
                continue;
            }
            let expected = state.rows_digest();
            if expected != *found {
                let (machine, found) = (machine.clone(), *found);
                return Err(Difference::Digest { index, of: taken_at, machine, expected, found });
            }
            self.coverage.digests += 1;
        }
        Ok(())
    }

    /// Ends the entry. Possible states that contradict the recorded events are dropped.
    fn end(&mut self, committed: &Committed) -> Result<(), Difference> {
        // If the outcomes of an entry were lost, its events were lost, too.
        let is_recorded = !committed.outcomes.is_empty();
        for (name, machine) in &mut self.machines {
            let found: Vec<&Emitted> =
                committed.events.iter().filter(|event| event.machine == *name).collect();
            let has_no_events = machine.possible.iter().all(|one| one.events.is_empty());
            if is_recorded && !machine.is_state_unknown && !(has_no_events && found.is_empty()) {
                let first = machine.possible.first().map(|one| describe_events(one.events.iter()));
                machine.possible.retain(|one| one.events.iter().eq(found.iter().copied()));
                if machine.possible.is_empty() {
                    return Err(Difference::Events {
                        index: committed.index,
                        machine: name.clone(),
                        expected: first.unwrap_or_default(),
                        found: describe_events(found.into_iter()),
                    });
                }
            }
            machine.merge_equal_states(committed.index);
        }
        self.check_invariants()
    }
}

impl fmt::Debug for ReplayedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReplayedLog({:?})", self.coverage)
    }
}

fn is_rejection(outcome: &Outcome, code: HostCode) -> bool {
    outcome.as_ref().is_err_and(|rejection| rejection.host_code() == Some(code))
}

fn outcome(reply: &Reply) -> Outcome {
    match reply {
        Reply::Accepted(bytes) => Ok(bytes.clone()),
        Reply::Rejected { code, message } => {
            Err(Rejection { code: *code, message: message.clone() })
        }
    }
}

fn describe_events<'a>(events: impl Iterator<Item = &'a Emitted>) -> String {
    let shown: Vec<String> = events.map(|event| format!("{:?}", event.key)).collect();
    format!("events of {} keys: {}", shown.len(), shown.join(" "))
}
