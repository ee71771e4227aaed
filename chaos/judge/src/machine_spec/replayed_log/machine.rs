//! A machine in the replay: its registration, its possible states, and its input.

use bytes::Bytes;
use pgraft_host::limits::Limits;
use pgraft_host::{EntryContext, Outcome, Request, Sha256Bytes, Specification, State};

use super::Difference;
use crate::history::{Emitted, Reply};

/// The kind of effect that a configuration change carries out.
const CONF_CHANGE: &str = "conf-change";
/// Maximum number of possible states that are kept for one machine.
const POSSIBLE_MAX: usize = 64;

pub(crate) struct Machine {
    /// The module that the machine currently runs.
    pub(super) module: Specification,
    pub(super) registration: Registration,
    /// The module and its status, by index of the entry that changed them.
    pub(super) statuses: Vec<(u64, ModuleStatus)>,
    pub(super) possible: Vec<PossibleState>,
    /// There were too many possible states, so the machine's state is no longer known.
    pub(super) is_state_unknown: bool,
    /// The state after each entry that may have changed it. `None` if several states are possible.
    pub(super) states: Vec<(u64, Option<State>)>,
    /// The machine received an outcome of an effect, or a command of another machine.
    pub(super) has_effects: bool,
    /// The input of a keyed machine, in order to run it again separately for each key.
    pub(crate) inputs: Vec<Input>,
}

/// The module that a machine runs, and the rest of its registration.
#[derive(Clone, Debug)]
pub(super) struct Registration {
    pub(super) sha256: Sha256Bytes,
    pub(super) schema: u32,
    pub(super) limits: Limits,
    pub(super) previous: Option<Sha256Bytes>,
    pub(super) migration: Option<Migration>,
    /// The machine's state before the last upgrade, if that upgrade had the option `keep_copy`.
    pub(super) copy: Option<State>,
}

#[derive(Clone, Debug)]
pub(super) struct Migration {
    pub(super) to: Sha256Bytes,
    pub(super) step: u32,
    pub(super) keep_copy: bool,
    /// The state before the migration, used if it fails.
    pub(super) before: State,
}

/// The module of a machine after an entry, and its status.
#[derive(Clone)]
pub(super) struct ModuleStatus {
    pub(super) module: Specification,
    pub(super) migrating: bool,
    /// Whether a digest of the machine's tables covers only the machine's own rows.
    pub(super) has_only_own_rows: bool,
}

#[derive(Clone)]
pub(super) struct PossibleState {
    pub(super) state: State,
    /// Events that the machine published in the current entry.
    pub(super) events: Vec<Emitted>,
}

/// The input that one entry gave to a machine.
pub(crate) struct Input {
    pub(crate) context: EntryContext,
    pub(crate) kind: InputKind,
}

pub(crate) enum InputKind {
    /// Commands and their replies.
    Commands(Vec<(MachineCommand, Reply)>),
    Wake,
}

#[derive(Clone)]
pub(crate) struct MachineCommand {
    /// Position in the entry.
    pub(super) position: usize,
    pub(super) principal: String,
    /// Id of the command's session, or 0 if it has none.
    pub(super) session: u64,
    pub(super) seq: u64,
    pub(crate) payload: Bytes,
}

impl Machine {
    pub(super) fn new(
        module: Specification,
        registration: Registration,
        initial: PossibleState,
        index: u64,
    ) -> Machine {
        let states = vec![(index, Some(initial.state.clone()))];
        let statuses = vec![(index, registration.status(&module))];
        let (possible, inputs) = (vec![initial], Vec::new());
        let (is_state_unknown, has_effects) = (false, false);
        Machine {
            module,
            registration,
            statuses,
            possible,
            is_state_unknown,
            states,
            has_effects,
            inputs,
        }
    }

    /// The module and its status after an entry.
    pub(super) fn status(&self, index: u64) -> &ModuleStatus {
        let place = self.statuses.partition_point(|(at, _)| *at <= index);
        &self.statuses[place.saturating_sub(1)].1
    }

    /// The state of the machine, if only one is possible.
    pub(super) fn known_state(&self) -> Option<&State> {
        match &self.possible[..] {
            [only] if !self.is_state_unknown => Some(&only.state),
            _ => None,
        }
    }

    /// Adds the states that are possible after a configuration change, which may have carried out
    /// any waiting effect, or none.
    pub(super) fn add_possible(
        &mut self,
        context: &EntryContext,
        outcome: &Outcome,
    ) -> Result<(), Difference> {
        let mut more = Vec::new();
        for one in &self.possible {
            let waiting = self.module.effects(&one.state);
            for effect in waiting.iter().filter(|effect| effect.kind == CONF_CHANGE) {
                let done =
                    self.module.effect_done(&one.state, context, effect.id, outcome.clone())?;
                let mut events = one.events.clone();
                events.extend(done.events.into_iter().map(emitted));
                more.push(PossibleState { state: done.state, events });
            }
        }
        self.possible.extend(more);
        Ok(())
    }

    /// Merges equal states, and stores the state if only one is left.
    pub(super) fn merge_equal_states(&mut self, index: u64) {
        let mut possible: Vec<PossibleState> = Vec::new();
        for one in self.possible.drain(..) {
            if possible.iter().all(|other| other.state != one.state) {
                possible.push(PossibleState { state: one.state, events: Vec::new() });
            }
        }
        self.is_state_unknown |= possible.len() > POSSIBLE_MAX;
        if self.is_state_unknown {
            possible.truncate(1);
        }
        self.possible = possible;
        let certain = self.known_state().cloned();
        if self.states.last().is_none_or(|(_, last)| *last != certain) {
            self.states.push((index, certain));
        }
    }
}

impl Registration {
    pub(super) fn new(sha256: Sha256Bytes, module: &Specification, limits: Limits) -> Registration {
        let schema = module.manifest().schema;
        Registration { sha256, schema, limits, previous: None, migration: None, copy: None }
    }

    pub(super) fn is_migrating(&self) -> bool {
        self.migration.is_some()
    }

    /// Whether the machine has a limited share of fuel, so that the host may refuse its commands.
    pub(super) fn has_fuel_share(&self) -> bool {
        self.limits.share_fuel != u64::MAX
    }

    pub(super) fn status(&self, module: &Specification) -> ModuleStatus {
        let migrating = self.is_migrating();
        let has_only_own_rows = !migrating && self.copy.is_none() && self.limits.events_kept == 0;
        ModuleStatus { module: module.clone(), migrating, has_only_own_rows }
    }
}

/// The command in the form that the module's specification takes.
pub(crate) fn request(command: &MachineCommand) -> Request<'_> {
    let MachineCommand { principal, session, seq, payload, .. } = command;
    Request { principal, session: *session, seq: *seq, payload }
}

/// The event in the form that histories use.
pub(super) fn emitted(event: pgraft_host::Event) -> Emitted {
    let pgraft_host::Event { machine, topic, payload, .. } = event;
    Emitted { machine, key: topic, payload }
}
