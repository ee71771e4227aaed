//! Uses a machine's own WASM module as its sequential specification, so that the machine's rules
//! need not be written a second time.
//!
//! [`MachineSpec`] is the specification for the searches in [`crate::lin`]. [`ReplayedLog`] runs a
//! whole committed log again. Neither finds a bug in the module itself. The other checkers do not
//! run the module.

pub mod by_key;
mod difference;
mod replayed_log;
mod replayed_spec;

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex, PoisonError};

use pgraft_host::{EntryContext, Outcome, Request, State};

pub use difference::Difference;
pub use replayed_log::{Coverage, InvariantViolation, Origin, ReplayedLog};
pub use replayed_spec::ReplayedSpec;

use crate::checkers::linearizability::{MachineChecker, MachineEntry};
use crate::history::{Call, Reply};
use crate::lin::{
    Budget, Certificate, MachineRequest, Outcome as Found, Purpose, Specification, Stamp, certify,
    judge_partitions,
};
use crate::prepared::Operation;

/// Removes the parts of a reply that depend on other keys; see [`MachineSpec::with_view`].
pub type View = Arc<dyn Fn(&MachineRequest, &Reply) -> Reply + Send + Sync>;

/// The specification of one machine.
///
/// A call is run with the index, time and random seed of its log entry ([`Stamp`]). A call without
/// a `Stamp` is run at index 0 and a fixed time. So a history without a log can only be checked if
/// the calls do not depend on index or time: a put of `kv` does not, leases do.
#[derive(Clone)]
pub struct MachineSpec {
    module: pgraft_host::Specification,
    initial: State,
    view: Option<View>,
    probe: Option<Arc<[u8]>>,
    /// Answers to queries and checks, by digest of the state. A search repeats the same queries
    /// many times.
    answers: Arc<Mutex<HashMap<(u128, MachineRequest), Reply>>>,
}

/// Maximum number of cached answers. When it is reached, the cache is emptied.
const ANSWERS_MAX: usize = 200_000;

/// A state of the machine, as the search compares it with others.
#[derive(Clone, Debug)]
pub struct ComparedState {
    machine: State,
    /// The answer to the query of [`MachineSpec::with_state_query`], if there is one.
    answer: Option<Arc<Reply>>,
}

impl PartialEq for ComparedState {
    fn eq(&self, other: &ComparedState) -> bool {
        match (&self.answer, &other.answer) {
            (Some(one), Some(other)) => one == other,
            _ => self.machine == other.machine,
        }
    }
}

impl Eq for ComparedState {}

impl Hash for ComparedState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        match &self.answer {
            Some(answer) => answer.hash(hasher),
            None => self.machine.hash(hasher),
        }
    }
}

impl MachineSpec {
    /// A specification that starts from the state `initial`. This is the result of
    /// [`pgraft_host::Specification::initial`], or a state of a [`ReplayedLog`].
    pub fn new(module: pgraft_host::Specification, initial: State) -> MachineSpec {
        MachineSpec { module, initial, view: None, probe: None, answers: Arc::default() }
    }

    /// Applies `view` to replies before they are compared. This is necessary when keys are checked
    /// separately: the machine then runs only the calls of one key, so parts of a reply that depend
    /// on other keys (in `kv`, revisions) are different and must be ignored.
    #[must_use]
    pub fn with_view(self, view: View) -> MachineSpec {
        MachineSpec { view: Some(view), ..self }
    }

    /// Treats two states as equal if they give the same answer to `query`. This makes a search fast
    /// for a machine that stores its earlier values. Such a machine has another state after each
    /// order of concurrent changes. If the replies do not show the order, for example because a
    /// view hides it, the search would have to try 2^n orders for n pairs of concurrent changes.
    ///
    /// Use this only if every reply in the history depends on nothing but the answer to `query`.
    /// For calls of `kv` that read only current values, this is a range query over all keys.
    #[must_use]
    pub fn with_state_query(self, query: &[u8]) -> MachineSpec {
        MachineSpec { probe: Some(query.into()), ..self }
    }

    fn compared_state(&self, machine: State) -> ComparedState {
        let ask = |query: &Arc<[u8]>| {
            let outcome =
                self.module.query(&machine, &entry_context(None), query).expect(ENGINE_RUNS);
            Arc::new(reply(&outcome))
        };
        let answer = self.probe.as_ref().map(ask);
        ComparedState { machine, answer }
    }

    fn answer(&self, state: &State, call: &MachineRequest) -> Reply {
        let key = (state.digest(), call.clone());
        let lock = || self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = lock().get(&key) {
            return known.clone();
        }
        let context = entry_context(call.at);
        let outcome = match call.purpose {
            Purpose::Check => self.module.check(state, &context, request(call)),
            _ => self.module.query(state, &context, &call.payload),
        };
        let answer = reply(&outcome.expect(ENGINE_RUNS));
        let mut answers = lock();
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(key, answer.clone());
        answer
    }

    /// Name of the machine.
    pub fn name(&self) -> &str {
        self.module.name()
    }
}

/// Panic message: running a module fails only if this computer lacks memory.
const ENGINE_RUNS: &str = "the engine runs on this machine";

impl Specification for MachineSpec {
    type State = ComparedState;
    type Operation = MachineRequest;
    type Reply = Reply;

    fn initial(&self) -> ComparedState {
        self.compared_state(self.initial.clone())
    }

    /// # Panics
    /// When the engine fails because memory or instances are used up.
    fn step(&self, state: &ComparedState, call: &MachineRequest) -> (ComparedState, Reply) {
        assert_eq!(call.machine, self.module.name(), "a call of another machine");
        let context = entry_context(call.at);
        let mut transition = match call.purpose {
            Purpose::Query | Purpose::Check => {
                return (state.clone(), self.answer(&state.machine, call));
            }
            Purpose::Wake => self.module.wake(&state.machine, &context).expect(ENGINE_RUNS),
            Purpose::Command => {
                self.module.apply(&state.machine, &context, request(call)).expect(ENGINE_RUNS)
            }
        };
        let reply = reply(&transition.outcomes.remove(0));
        if transition.state == state.machine {
            return (state.clone(), reply);
        }
        (self.compared_state(transition.state), reply)
    }

    fn is_read(&self, call: &MachineRequest) -> bool {
        matches!(call.purpose, Purpose::Query | Purpose::Check)
    }

    /// Keys can be checked separately only if a view is set, because replies of `kv` contain the
    /// revision of the whole store.
    fn is_by_key(&self) -> bool {
        self.view.is_some()
    }

    fn agrees(&self, call: &MachineRequest, expected: &Reply, observed: &Reply) -> bool {
        match &self.view {
            Some(view) => call.agrees(&view(call, expected), &view(call, observed)),
            None => call.agrees(expected, observed),
        }
    }
}

/// The specification of a machine that names the key of each call. All keys together are checked in
/// the order of the log. A search for another order is made separately for each key. [`by_key`]
/// checks that the keys are really independent.
#[derive(Clone)]
pub struct KeyedSpec(MachineSpec);

impl KeyedSpec {
    /// Creates the specification of a machine whose manifest says `keyed`.
    pub fn new(exact: MachineSpec) -> KeyedSpec {
        KeyedSpec(exact)
    }
}

impl MachineChecker for KeyedSpec {
    fn certify(&self, entries: &[MachineEntry]) -> Certificate {
        certify(&self.0, entries)
    }

    fn is_by_key(&self) -> bool {
        true
    }

    fn key(&self, operation: &Operation<'_>) -> Option<String> {
        let payload = &operation.invoke.payload;
        let key = match operation.invoke.call {
            Call::Command => self.0.module.command_key(payload),
            Call::Query | Call::StaleQuery => self.0.module.query_key(payload),
        };
        // If the module fails to name a key, all keys are checked together.
        key.ok().flatten().map(|key| key.escape_ascii().to_string())
    }

    fn search(&self, partitions: &[Vec<MachineEntry>], budget: Budget) -> (Found, usize) {
        judge_partitions(&self.0, partitions, budget)
    }
}

fn entry_context(at: Option<Stamp>) -> EntryContext {
    let Stamp { index, term, time_ms, entropy, .. } = at.unwrap_or(Stamp {
        index: 0,
        term: 0,
        position: 0,
        time_ms: crate::inputs::START_MS,
        entropy: 0,
        caller: (0, 0),
    });
    EntryContext { index: pgraft_replica::Index(index), term, time_ms, entropy }
}

fn request(call: &MachineRequest) -> Request<'_> {
    let (session, seq) = call.at.map_or((0, 0), |it| it.caller);
    Request { principal: &call.principal, session, seq, payload: &call.payload }
}

/// Converts an outcome into the form that histories use.
pub fn reply(outcome: &Outcome) -> Reply {
    match outcome {
        Ok(bytes) => Reply::Accepted(bytes.clone()),
        Err(rejection) => {
            Reply::Rejected { code: rejection.code, message: rejection.message.clone() }
        }
    }
}

#[cfg(test)]
mod tests;
