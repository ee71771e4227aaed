//! Runs a module on log entries as a node would, but as a function, and judges each entry.

use pgraft_chaos::workload::Operation;
use pgraft_host::{
    EntryContext, Fault, HostCode, Outcome, Rejection, Specification, State, Transition,
};
use pgraft_judge::evidence::{NEVER_RESTS, failed_wake, never_rests};
use pgraft_judge::inputs::{self, Caller, GENESIS, START_MS, View};
use pgraft_sdk::typed::MALFORMED;

/// A client's command or query.
#[derive(Clone, Debug)]
pub struct Sent {
    /// Its number in the log.
    pub id: u64,
    /// The position of its template, if that is known.
    pub template: Option<usize>,
    /// The request.
    pub operation: Operation,
    /// Its sender.
    pub caller: Caller,
    /// Set if the request contains parts of a reply.
    pub source: Option<Source>,
}

/// How a request depends on a reply.
#[derive(Clone, Debug)]
pub struct Source {
    /// The request that got this reply.
    pub id: u64,
    /// The dependent request with its placeholders.
    pub written: Vec<u8>,
}

/// The content of an entry.
#[derive(Clone, Debug)]
pub enum EntryKind {
    /// Commands. Without any, the entry belongs to another machine, and only advances the time.
    Commands(Vec<Sent>),
    /// A wake-up that the machine requested.
    Wake,
    /// The outcome of a command that the machine sent to another one. The tests run no other
    /// machine, so every such command fails.
    EffectDone(u64),
}

impl EntryKind {
    /// The commands of the entry.
    pub fn commands(&self) -> &[Sent] {
        if let EntryKind::Commands(commands) = self { commands } else { &[] }
    }
}

/// An entry to be run.
#[derive(Clone, Debug)]
pub struct Step {
    /// Index, term, time and random seed of the entry.
    pub turn: EntryContext,
    /// The content.
    pub kind: EntryKind,
    /// Queries that are made after the entry.
    pub queries: Vec<Sent>,
}

/// What must hold after each entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    /// The machine's invariant.
    Invariant,
    /// Its timer comes to rest.
    Rests,
    /// No wake-up returns an error.
    Wakes,
    /// No call traps or exceeds a limit.
    Returns,
}

/// A violated property.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The property.
    pub property: Property,
    /// What is wrong.
    pub says: String,
}

/// An entry and its effect on the machine.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Index, term, time and random seed of the entry.
    pub turn: EntryContext,
    /// The content, without the commands that `check` has kept out of the log.
    pub kind: EntryKind,
    /// The outcome of each command, or of the wake-up.
    pub outcomes: Vec<Outcome>,
    /// The refusals of `check`. A node that lags behind may have logged such a command anyway.
    pub refused: Vec<(Sent, Outcome)>,
    /// Topic and payload of each published event.
    pub events: Vec<(Vec<u8>, Vec<u8>)>,
    /// The state after the entry.
    pub state: State,
    /// Queries that are made after the entry, with their answers.
    pub answers: Vec<(Sent, Outcome)>,
    /// The properties that the entry violates.
    pub findings: Vec<Finding>,
}

impl Entry {
    /// The refusals of `check`, the outcomes of the commands, and the answers to the queries.
    pub fn replies(&self) -> impl Iterator<Item = (&Sent, &Outcome)> {
        let [refused, answers] =
            [&self.refused, &self.answers].map(|all| all.iter().map(|it| (&it.0, &it.1)));
        refused.chain(self.kind.commands().iter().zip(&self.outcomes)).chain(answers)
    }

    /// The violation of this property, if there is one.
    pub fn finding(&self, property: Property) -> Option<&Finding> {
        self.findings.iter().find(|it| it.property == property)
    }
}

/// A machine in the course of a log.
#[derive(Clone)]
pub struct Run<'a> {
    pub(crate) function: &'a Specification,
    pub(crate) now: View,
    /// What nodes see that lag behind: the first state and the last two. Empty if no node lags.
    earlier: Vec<View>,
}

impl<'a> Run<'a> {
    /// A new machine.
    ///
    /// # Errors
    /// When the machine refuses its initial configuration, or the engine fails.
    pub fn new(function: &'a Specification, config: &[u8]) -> Result<Run<'a>, Fault> {
        let now = View { state: function.initial(config, START_MS)?, entry: GENESIS };
        Ok(Run { function, earlier: vec![now.clone()], now })
    }

    /// A machine with a given state, whose `check` always sees the current data.
    pub fn without_lag(function: &'a Specification, now: View) -> Run<'a> {
        Run { function, now, earlier: Vec::new() }
    }

    /// Runs an entry.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn apply(&mut self, step: Step) -> Result<Entry, Fault> {
        let Step { turn, mut kind, queries } = step;
        let (function, before) = (self.function, self.now.state.clone());
        let mut refused = Vec::new();
        let Transition { state, outcomes, events } = match &mut kind {
            EntryKind::Wake => function.wake(&before, &turn)?,
            EntryKind::EffectDone(id) => {
                function.effect_done(&before, &turn, *id, not_delivered())?
            }
            EntryKind::Commands(commands) => {
                refused = self.admit(commands, turn.time_ms)?;
                let requests = commands.iter().map(|it| it.caller.request(&it.operation.payload));
                match &Vec::from_iter(requests)[..] {
                    [] => Transition { state: before.clone(), outcomes: vec![], events: vec![] },
                    requests => function.apply_all(&before, &turn, requests)?,
                }
            }
        };
        self.now = View { state: state.clone(), entry: turn };
        if !self.earlier.is_empty() {
            self.earlier.truncate(2);
            self.earlier.insert(1, self.now.clone());
        }
        let mut answers = Vec::new();
        for query in queries {
            let answer = function.query(&state, &turn, &query.operation.payload)?;
            answers.push((query, answer));
        }
        let events = events.into_iter().map(|event| (event.topic, event.payload)).collect();
        let entry =
            Entry { turn, kind, outcomes, refused, events, state, answers, findings: vec![] };
        Ok(Entry { findings: self.judge(&before, &entry)?, ..entry })
    }

    /// Removes the commands that no node would log. Returns the refusals of `check`.
    fn admit(&self, commands: &mut Vec<Sent>, time_ms: u64) -> Result<Vec<(Sent, Outcome)>, Fault> {
        let (mut current, mut refused) = (self.now.clone(), Vec::new());
        current.entry.time_ms = time_ms;
        for it in std::mem::take(commands) {
            let request = it.caller.request(&it.operation.payload);
            let admission = inputs::admit(self.function, &current, &self.earlier, request)?;
            refused.extend(admission.refusal.map(|why| (it.clone(), Err(why))));
            commands.extend(admission.is_logged.then_some(it));
        }
        Ok(refused)
    }

    fn judge(&self, before: &State, entry: &Entry) -> Result<Vec<Finding>, Fault> {
        let mut findings = Vec::new();
        if let Some(Err(says)) = self.function.invariant(&entry.state, &entry.turn)? {
            findings.push(Finding { property: Property::Invariant, says });
        }
        if matches!(entry.kind, EntryKind::Wake) && never_rests(self.function, before, &self.now)? {
            findings.push(Finding { property: Property::Rests, says: NEVER_RESTS.to_owned() });
        }
        let outcomes = entry.replies().map(|it| it.1).chain(&entry.outcomes);
        let failed = outcomes.filter_map(|it| it.as_ref().err()).find(|it| is_failure(it.code));
        if let Some(Rejection { code, message }) = failed {
            let says = format!("{message} (code {code}){}", pgraft_host::hint_for_trap(message));
            findings.push(Finding { property: Property::Returns, says });
        }
        if let (EntryKind::Wake, [Err(why)]) = (&entry.kind, &entry.outcomes[..]) {
            findings.push(Finding { property: Property::Wakes, says: failed_wake(&why.message) });
        }
        Ok(findings)
    }
}

/// The outcome of a command that the machine sent to another one.
pub fn not_delivered() -> Outcome {
    Err(Rejection::host(HostCode::UnknownMachine))
}

/// Whether a rejection with this code means that the module has failed.
pub(crate) fn is_failure(code: u32) -> bool {
    code < MALFORMED && pgraft_host::is_caused_by_module(code)
}
