//! Generates a log of random commands and runs the module on it as a function. All other ways to
//! run the machine must give the same results.

use pgraft_chaos::seed::{Rng, Seed};
use pgraft_chaos::workload::{Custom, Operation, Workload};
use pgraft_host::{Command, EntryContext, Fault, HostCode, Outcome, Rejection, Request, State};
use pgraft_judge::history::Call;
use pgraft_judge::machine_spec::reply;
use pgraft_model::machine::hosts::ExpectedEntry;
use pgraft_replica::Index;

use crate::candidate::Candidate;
use crate::operations::Operations;
use crate::outcomes::Outcomes;
use crate::verdicts::Part;

/// Maximum number of commands in one entry.
const BATCH_MAX: u64 = 8;
/// Maximum number of queries after one entry.
const QUERIES_MAX: usize = 100;
/// Maximum log time between two entries, in milliseconds.
const STEP_MS_MAX: u64 = 60_000;
/// Maximum jump to a timer: ten years.
const JUMP_MS_MAX: u64 = 3_660 * 86_400_000;
/// The principal that sends all commands.
pub const PRINCIPAL: &str = "tester";

/// The content of an entry.
#[derive(Clone, Debug)]
pub enum EntryKind {
    /// Commands, with their text for people.
    Commands(Vec<Operation>),
    /// A wake-up that the machine requested.
    Wake,
    /// The outcome of a command that the machine sent to another one. The tests run no other
    /// machine, so every such command fails.
    EffectDone(u64),
}

/// An entry and its effect on the machine as a function.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Index, term, time and random seed of the entry.
    pub turn: EntryContext,
    /// The content.
    pub kind: EntryKind,
    /// The outcome of each command, or of the wake-up.
    pub outcomes: Vec<Outcome>,
    /// Topic and payload of each published event.
    pub events: Vec<(Vec<u8>, Vec<u8>)>,
    /// The state after the entry.
    pub state: State,
    /// Queries that are made after the entry, with their answers.
    pub answers: Vec<(Operation, Outcome)>,
}

/// A generated log.
#[derive(Clone, Debug)]
pub struct Log {
    /// Name of the machine.
    pub machine: String,
    /// Its initial configuration.
    pub config: Vec<u8>,
    /// The state before the first entry.
    pub initial: State,
    /// The entries. The first has index 1.
    pub entries: Vec<Entry>,
    /// The first entry after which the invariant is violated, and its message.
    pub violation: Option<(u64, String)>,
    /// The calls of `check` that have failed.
    checks: Outcomes,
}

impl Log {
    /// Generates a log with `count` entries.
    ///
    /// # Errors
    /// When the machine refuses its initial configuration, or the engine fails.
    pub fn generate(
        candidate: &Candidate,
        operations: &Operations,
        seed: Seed,
        count: u64,
    ) -> Result<Log, Fault> {
        let initial = candidate.function.initial(operations.config(), 0)?;
        let before = EntryContext { index: Index::ZERO, term: 1, time_ms: 0, entropy: 0 };
        Log::continued(candidate, operations, seed, count, (initial, before))
    }

    /// Generates a log that continues from a given state. `before` is the last entry before it.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn continued(
        candidate: &Candidate,
        operations: &Operations,
        seed: Seed,
        count: u64,
        (initial, before): (State, EntryContext),
    ) -> Result<Log, Fault> {
        let function = &candidate.function;
        let mut generator =
            LogGenerator { rng: seed.stream("test"), templates: operations.templates.clone() };
        let (mut state, mut time_ms, mut entries) = (initial.clone(), before.time_ms, Vec::new());
        let (mut violation, mut checks) = (None, Outcomes::default());
        for index in before.index.0 + 1..=before.index.0 + count {
            let turn = next_entry(&mut generator.rng, index, &mut time_ms, &state);
            let due = state.wake_ms().is_some_and(|wake_ms| wake_ms <= time_ms);
            let sent = function.effects(&state);
            let (kind, queries) = match sent.first() {
                _ if due => (EntryKind::Wake, Vec::new()),
                // One time in eight, the entry contains commands of clients instead. Otherwise a
                // machine that always has a waiting effect would receive no more such commands.
                Some(effect) if generator.rng.below(8) > 0 => {
                    (EntryKind::EffectDone(effect.id), Vec::new())
                }
                _ => generator.batch(),
            };
            let applied = match &kind {
                EntryKind::Wake => function.wake(&state, &turn)?,
                EntryKind::EffectDone(id) => {
                    function.effect_done(&state, &turn, *id, not_delivered())?
                }
                EntryKind::Commands(commands) => {
                    let applied = function.apply_all(&state, &turn, &requests(commands, &turn))?;
                    for (it, outcome) in commands.iter().zip(&applied.outcomes) {
                        let checked = function.check(&state, &turn, request(it))?;
                        // The first reply decides whether the command counts as accepted. It is
                        // applied anyway, so later commands can use its outcome.
                        if checked.is_err() {
                            generator.templates.on_reply(it, &reply(&checked));
                        }
                        generator.templates.on_reply(it, &reply(outcome));
                        if checked.as_ref().is_err_and(|why| why.host_code().is_some()) {
                            checks.note(
                                it.call,
                                &format!("the check of {}", it.says),
                                &reply(&checked),
                            );
                        }
                    }
                    applied
                }
            };
            state = applied.state;
            if violation.is_none() {
                violation =
                    function.invariant(&state, &turn)?.and_then(Result::err).map(|it| (index, it));
            }
            let mut answers = Vec::new();
            for query in queries {
                let answer = function.query(&state, &turn, &query.payload)?;
                generator.templates.on_reply(&query, &reply(&answer));
                answers.push((query, answer));
            }
            let events = applied.events.into_iter().map(|event| (event.topic, event.payload));
            let (outcomes, events) = (applied.outcomes, events.collect());
            entries.push(Entry { turn, kind, outcomes, events, state: state.clone(), answers });
        }
        Ok(Log {
            machine: function.name().to_owned(),
            config: operations.config().to_vec(),
            initial,
            entries,
            violation,
            checks,
        })
    }

    /// The verdict on all replies in the log.
    pub fn outcomes(&self) -> Part {
        let mut outcomes = self.checks.clone();
        for entry in &self.entries {
            match &entry.kind {
                EntryKind::Commands(commands) => {
                    for (command, outcome) in commands.iter().zip(&entry.outcomes) {
                        outcomes.note(command.call, &command.says, &reply(outcome));
                    }
                }
                // No client sees the failure of these calls, so it is counted here.
                EntryKind::Wake | EntryKind::EffectDone(_) => {
                    let says = match entry.kind {
                        EntryKind::Wake => "a wake-up",
                        _ => "the outcome of a sent command",
                    };
                    for failed in entry.outcomes.iter().filter(|outcome| outcome.is_err()) {
                        outcomes.note(Call::Command, says, &reply(failed));
                    }
                }
            }
            for (query, answer) in &entry.answers {
                outcomes.note(query.call, &query.says, &reply(answer));
            }
        }
        outcomes.part()
    }

    /// The log in the form that hosts take.
    pub fn expected_entries(&self) -> Vec<ExpectedEntry> {
        self.entries.iter().map(|entry| entry.expected(&self.machine)).collect()
    }

    /// Number of commands.
    pub fn commands(&self) -> usize {
        let commands = |entry: &Entry| match &entry.kind {
            EntryKind::Commands(commands) => commands.len(),
            EntryKind::Wake | EntryKind::EffectDone(_) => 0,
        };
        self.entries.iter().map(commands).sum()
    }

    /// Number of queries.
    pub fn queries(&self) -> usize {
        self.entries.iter().map(|entry| entry.answers.len()).sum()
    }

    /// Number of wake-ups.
    pub fn wakes(&self) -> usize {
        self.entries.iter().filter(|entry| matches!(entry.kind, EntryKind::Wake)).count()
    }

    /// The state after the last entry.
    pub fn last(&self) -> &State {
        self.entries.last().map_or(&self.initial, |entry| &entry.state)
    }
}

impl Entry {
    fn expected(&self, machine: &str) -> ExpectedEntry {
        let command = |it: Request<'_>| Command::Machine {
            machine: machine.to_owned(),
            principal: PRINCIPAL.to_owned(),
            session: 0,
            seq: it.seq,
            acked_below: 0,
            payload: it.payload.to_vec().into(),
        };
        let commands = match &self.kind {
            EntryKind::Commands(commands) => {
                requests(commands, &self.turn).into_iter().map(command).collect()
            }
            EntryKind::Wake => vec![Command::Wake { machine: machine.to_owned() }],
            EntryKind::EffectDone(id) => {
                let (machine, outcome) = (machine.to_owned(), not_delivered());
                vec![Command::EffectDone { machine, id: *id, outcome }]
            }
        };
        ExpectedEntry {
            time_ms: self.turn.time_ms,
            entropy: self.turn.entropy,
            commands,
            outcomes: self.outcomes.clone(),
            events: self.events.clone(),
        }
    }
}

/// Advances the time. Now and then it jumps to the machine's timer, which can be days away.
pub(crate) fn next_entry(
    rng: &mut Rng,
    index: u64,
    time_ms: &mut u64,
    state: &State,
) -> EntryContext {
    *time_ms += rng.scaled(1, STEP_MS_MAX);
    let entropy = rng.number();
    let timer =
        state.wake_ms().filter(|it| entropy.is_multiple_of(16) && *it < *time_ms + JUMP_MS_MAX);
    *time_ms = timer.unwrap_or(0).max(*time_ms);
    EntryContext { index: Index(index), term: 1, time_ms: *time_ms, entropy }
}

/// Each command has its own number, so equal ones get different random numbers, as on a node.
pub(super) fn requests<'a>(commands: &'a [Operation], turn: &EntryContext) -> Vec<Request<'a>> {
    commands
        .iter()
        .zip(turn.index.0 * BATCH_MAX..)
        .map(|(it, seq)| Request { seq, ..request(it) })
        .collect()
}

/// Generates the content of entries.
struct LogGenerator {
    rng: Rng,
    templates: Custom,
}

impl LogGenerator {
    /// Draws the commands of an entry. Queries that are drawn in between are made after the entry.
    fn batch(&mut self) -> (EntryKind, Vec<Operation>) {
        let wanted = self.rng.between(1, BATCH_MAX) as usize;
        let (mut commands, mut queries) = (Vec::new(), Vec::new());
        while commands.len() < wanted && queries.len() < QUERIES_MAX {
            let client = self.rng.below(4);
            let Some(drawn) = self.templates.next(client, &mut self.rng) else { break };
            match drawn.call {
                Call::Command => commands.push(drawn),
                Call::Query | Call::StaleQuery => queries.push(drawn),
            }
        }
        (EntryKind::Commands(commands), queries)
    }
}

/// The outcome of a command that the machine sent to another one.
pub fn not_delivered() -> Outcome {
    Err(Rejection::host(HostCode::UnknownMachine))
}

pub(super) fn request(operation: &Operation) -> Request<'_> {
    Request { principal: PRINCIPAL, ..Request::new(&operation.payload) }
}
