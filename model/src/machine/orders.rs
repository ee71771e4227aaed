//! The model of a machine: every order of log entries that the clients' commands can produce.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pgraft_host::limits::SESSION_IDLE_MS_MAX;
use pgraft_host::{Command, EntryContext, Fault, Outcome, Transition};
use pgraft_judge::replies;
use pgraft_replica::Index;
use stateright::{Model, Property};

use crate::machine::hosts::{ExpectedEntry, PlantedBug};
use crate::machine::subject::{Subject, request};

/// The property that the hosts return the same results as the module.
pub const AGREE: &str = "hosts say what the module says";
/// The property that the invariant holds.
pub const INVARIANT: &str = "the invariant holds";
/// The property that a batch has the same effect as its commands one after another.
pub const BATCHES: &str = "a batch is as its commands one after another";
/// The property that the machine sometimes accepts a command.
pub const ACCEPTED: &str = "a command is accepted";

/// Milliseconds between two entries.
const STEP_MS: u64 = 10;

/// Adds one entry to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A client's next command.
    Next(usize),
    /// The next commands of two clients in one entry.
    Both(usize, usize),
    /// A client repeats its last command, because the first reply was lost.
    Again(usize),
    /// The wake-up that the machine requested.
    Wake,
}

/// A violated property.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Violation {
    Hosts(String),
    Invariant(String),
    Batch(String),
}

/// The state of the machine after a log.
#[derive(Clone)]
pub struct State {
    machine: pgraft_host::State,
    /// Number of applied commands of each client.
    done: Vec<usize>,
    /// Result of the last command of each client.
    last: Vec<Option<Outcome>>,
    context: EntryContext,
    /// The entry that has opened the sessions.
    opened: EntryContext,
    /// The replies with their clients, if a command needs one.
    replies: Vec<(usize, Vec<u8>)>,
    repeats: u8,
    woken: bool,
    violation: Option<Violation>,
    /// The first log that led to this state. This field and the next are not part of the state's
    /// identity.
    log: Vec<Arc<ExpectedEntry>>,
    /// Number of entries that the crashed host had to apply again.
    again: usize,
}

/// The model of one machine with its clients.
pub struct Orders {
    subject: Subject,
    /// For each command of each client: whether any order has accepted it.
    pub(super) accepted: Arc<Vec<Vec<AtomicBool>>>,
    /// Whether the machine has sent a command, whose outcome this model never delivers.
    pub(super) has_sent: Arc<AtomicBool>,
}

/// The effect of an entry on the machine, computed by the function.
struct Step {
    after: Transition,
    commands: Vec<Command>,
    /// The difference between a batch and its single commands, if any.
    batch: Option<String>,
}

impl Orders {
    /// The model of all orders of the subject's commands.
    pub fn new(subject: Subject) -> Orders {
        let flags = |all: &Vec<Vec<u8>>| all.iter().map(|_| AtomicBool::new(false)).collect();
        Orders {
            has_sent: Arc::default(),
            accepted: Arc::new(subject.clients.iter().map(flags).collect()),
            subject,
        }
    }

    /// A command can use a reply: the last fitting one of its own client, or else of any client.
    fn payload(&self, state: &State, client: usize, seq: usize) -> Vec<u8> {
        let written = &self.subject.clients[client][seq - 1];
        let own = state.replies.iter().filter(|it| it.0 == client);
        let mut all = state.replies.iter().chain(own).rev();
        all.find_map(|it| replies::fill(written, &it.1)).unwrap_or_else(|| written.clone())
    }

    fn command(&self, state: &State, client: usize, seq: usize) -> Command {
        let payload = self.payload(state, client, seq);
        Command::Machine {
            machine: self.subject.function.name().to_owned(),
            principal: "model".to_owned(),
            session: state.session(client),
            seq: seq as u64,
            acked_below: seq as u64,
            payload: payload.into(),
        }
    }

    /// The next command of each of `clients`, in one entry.
    fn next(
        &self,
        state: &State,
        context: &EntryContext,
        clients: &[usize],
    ) -> Result<Step, Fault> {
        let function = &self.subject.function;
        let payloads =
            Vec::from_iter(clients.iter().map(|it| self.payload(state, *it, state.done[*it] + 1)));
        let requests = Vec::from_iter(clients.iter().zip(&payloads).map(|(client, payload)| {
            request(payload, state.session(*client), state.done[*client] as u64 + 1)
        }));
        let mut after = function.apply_all(&state.machine, context, &requests)?;
        for ((client, one), outcome) in clients.iter().zip(&requests).zip(&after.outcomes) {
            let accepted = &self.accepted[*client][state.done[*client]];
            if outcome.is_ok()
                && !accepted.load(Ordering::Relaxed)
                && function.check(&state.machine, context, *one)?.is_ok()
            {
                accepted.store(true, Ordering::Relaxed);
            }
        }
        let mut alone = (state.machine.clone(), Vec::new());
        for one in requests.iter().filter(|_| requests.len() > 1) {
            let result = function.apply(&alone.0, context, *one)?;
            alone.0 = result.state;
            alone.1.extend(result.outcomes);
        }
        if self.subject.bug == PlantedBug::LostWrite && clients == [1] && state.done[1] == 0 {
            after.state = state.machine.clone();
        }
        if self.subject.bug == PlantedBug::HalfBatch && clients.len() == 2 {
            after.state = function.apply(&state.machine, context, requests[0])?.state;
        }
        let same = requests.len() < 2 || (&alone.0, &alone.1) == (&after.state, &after.outcomes);
        let batch = (!same).then(|| format!("alone {alone:?}, together {after:?}"));
        let commands = clients
            .iter()
            .map(|client| self.command(state, *client, state.done[*client] + 1))
            .collect();
        Ok(Step { after, commands, batch })
    }

    fn step(&self, state: &State, context: &EntryContext, action: &Action) -> Result<Step, Fault> {
        let function = &self.subject.function;
        match *action {
            Action::Next(client) => self.next(state, context, &[client]),
            Action::Both(one, other) => self.next(state, context, &[one, other]),
            Action::Again(client) => {
                let outcome = state.last[client].clone().expect("it has one to repeat");
                let commands = vec![self.command(state, client, state.done[client])];
                let (machine, events) = (state.machine.clone(), Vec::new());
                let after = Transition { state: machine, outcomes: vec![outcome], events };
                Ok(Step { after, commands, batch: None })
            }
            Action::Wake => {
                let after = function.wake(&state.machine, context)?;
                let machine = function.name().to_owned();
                Ok(Step { after, commands: vec![Command::Wake { machine }], batch: None })
            }
        }
    }

    fn after(&self, last: &State, action: &Action) -> Result<State, Fault> {
        let index = last.context.index.next();
        let wake_ms = last.machine.wake_ms().filter(|_| *action == Action::Wake);
        let time_ms = wake_ms.unwrap_or(0).max(last.context.time_ms + STEP_MS);
        let entropy = index.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let context = EntryContext { index, time_ms, entropy, ..last.context };
        let Step { after, commands, batch } = self.step(last, &context, action)?;
        let Transition { state: machine, outcomes, events } = after;
        if !self.subject.function.effects(&machine).is_empty() {
            self.has_sent.store(true, Ordering::Relaxed);
        }
        let mut state = State { machine, context, ..last.clone() };
        match *action {
            Action::Next(client) => state.answered(client, &outcomes[0]),
            Action::Both(one, other) => {
                state.answered(one, &outcomes[0]);
                state.answered(other, &outcomes[1]);
            }
            Action::Again(_) => state.repeats += 1,
            Action::Wake => state.woken = true,
        }
        if !self.subject.clients.iter().flatten().any(|it| replies::is_needed(it)) {
            state.replies.clear();
        }
        // Neither the clients nor the new state show that a wake-up failed, so it is reported here.
        let failed = outcomes.first().filter(|_| *action == Action::Wake);
        let failed = failed
            .and_then(|outcome| outcome.as_ref().err())
            .map(|why| Violation::Invariant(format!("the wake-up failed: {}", why.message)));
        let events = events.into_iter().map(|event| (event.topic, event.payload)).collect();
        state.log.push(Arc::new(ExpectedEntry { time_ms, entropy, commands, outcomes, events }));
        state.violation = failed.or_else(|| batch.map(Violation::Batch));
        self.check_state(&mut state);
        // The jump to a timer can outlast the sessions.
        if state.violation.is_none() && time_ms - state.opened.time_ms > SESSION_IDLE_MS_MAX / 2 {
            state.context.index = index.next();
            state.open_sessions();
        }
        Ok(state)
    }

    /// Checks a new state.
    fn check_state(&self, state: &mut State) {
        if state.violation.is_some() {
            return;
        }
        let Subject { hosts, bug, .. } = &self.subject;
        let compared = hosts.as_ref().map_or(Ok(0), |hosts| {
            let log: Vec<ExpectedEntry> =
                state.log.iter().map(|entry| ExpectedEntry::clone(entry)).collect();
            hosts.compare(&log, state.machine.rows_digest(), *bug)
        });
        state.again = compared.as_ref().copied().unwrap_or_default();
        if let Err(difference) = compared {
            state.violation = Some(Violation::Hosts(difference));
        } else if let Some(message) = self.subject.find_violation(&state.machine, &state.context) {
            state.violation = Some(Violation::Invariant(message));
        }
    }
}

impl State {
    fn session(&self, client: usize) -> u64 {
        self.opened.index.0 << 16 | client as u64
    }

    fn open_sessions(&mut self) {
        let (EntryContext { time_ms, entropy, .. }, clients) = (self.context, self.done.len());
        (self.opened, self.last) = (self.context, vec![None; clients]);
        let outcomes = (0..clients).map(|it| Ok(self.session(it).to_le_bytes().to_vec())).collect();
        let (commands, events) = (vec![Command::OpenSession; clients], Vec::new());
        self.log.push(Arc::new(ExpectedEntry { time_ms, entropy, commands, outcomes, events }));
    }

    fn answered(&mut self, client: usize, outcome: &Outcome) {
        self.done[client] += 1;
        self.replies.extend(outcome.clone().map(|it| (client, it)));
        self.last[client] = Some(outcome.clone());
    }
}

impl Model for Orders {
    type State = State;
    type Action = Action;

    /// The initial state, after an entry that opened all sessions.
    fn init_states(&self) -> Vec<State> {
        let clients = self.subject.clients.len();
        let (index, time_ms) = (Index(1), STEP_MS);
        let context = EntryContext { index, term: 1, time_ms, entropy: 1 };
        let mut state = State {
            machine: self.subject.initial.clone(),
            done: vec![0; clients],
            last: vec![None; clients],
            context,
            repeats: 0,
            woken: false,
            violation: None,
            opened: context,
            replies: Vec::new(),
            log: Vec::new(),
            again: 0,
        };
        state.open_sessions();
        self.check_state(&mut state);
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.violation.is_some() {
            return;
        }
        let clients = 0..self.subject.clients.len();
        let ready = |client: &usize| state.done[*client] < self.subject.clients[*client].len();
        for one in clients.clone().filter(ready) {
            actions.push(Action::Next(one));
            let others = clients.clone().filter(|other| *other != one && ready(other));
            actions.extend(others.map(|other| Action::Both(one, other)));
        }
        if state.repeats < self.subject.repeats {
            let again = clients.filter(|client| state.last[*client].is_some());
            actions.extend(again.map(Action::Again));
        }
        if state.machine.wake_ms().is_some() {
            actions.push(Action::Wake);
        }
    }

    fn format_action(&self, action: &Action) -> String {
        match action {
            Action::Next(client) => format!("the next command of client {client}"),
            Action::Both(one, other) => {
                format!("the next commands of clients {one} and {other}, in one entry")
            }
            Action::Again(client) => format!("the last command of client {client} once more"),
            Action::Wake => "the wake-up".to_owned(),
        }
    }

    /// # Panics
    /// If the engine fails because no memory or no instance is left.
    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        Some(self.after(last, &action).expect("the engine runs on this machine"))
    }

    fn properties(&self) -> Vec<Property<Orders>> {
        let mut properties = vec![
            Property::always(AGREE, |_, state: &State| {
                !matches!(state.violation, Some(Violation::Hosts(_)))
            }),
            Property::always(INVARIANT, |_, state: &State| {
                !matches!(state.violation, Some(Violation::Invariant(_)))
            }),
            Property::always(BATCHES, |_, state: &State| {
                !matches!(state.violation, Some(Violation::Batch(_)))
            }),
            Property::sometimes(ACCEPTED, |_, state: &State| {
                state.last.iter().flatten().any(Result::is_ok)
            }),
            Property::sometimes("every client is done", |orders: &Orders, state: &State| {
                let lengths = orders.subject.clients.iter().map(Vec::len);
                state.done.iter().copied().eq(lengths)
            }),
        ];
        if self.subject.repeats > 0 {
            let repeated = |_: &Orders, state: &State| state.repeats > 0;
            properties.push(Property::sometimes("a repeated command is answered", repeated));
        }
        if self.subject.hosts.is_some() {
            let again = |_: &Orders, state: &State| state.again > 1;
            properties.push(Property::sometimes("a crash lost entries", again));
        }
        properties
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let State {
            machine, done, last, context, repeats, woken, violation, opened, replies, ..
        } = self;
        (machine, done, context, repeats, woken, violation, opened, replies).hash(hasher);
        for outcome in last.iter().flatten() {
            match outcome {
                Ok(reply) => (0, reply).hash(hasher),
                Err(rejection) => (rejection.code, rejection.message.as_bytes()).hash(hasher),
            }
        }
    }
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        let other_fields =
            |state: &State| (state.context, state.repeats, state.woken, state.violation.clone());
        self.machine == other.machine
            && self.done == other.done
            && self.last == other.last
            && (self.opened, &self.replies) == (other.opened, &other.replies)
            && other_fields(self) == other_fields(other)
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let State { machine, done, context, violation, log, .. } = self;
        writeln!(
            f,
            "entry {} at {} ms: {machine:?}, done {done:?}",
            context.index, context.time_ms
        )?;
        let text = |bytes: &[u8]| match str::from_utf8(bytes) {
            Ok(text) if !text.contains(char::is_control) => text.to_owned(),
            _ => format!("0x{}", pgraft_host::hex(bytes)),
        };
        for (command, outcome) in log.iter().flat_map(|it| it.commands.iter().zip(&it.outcomes)) {
            let reply =
                outcome.as_ref().map_or_else(|why| format!("refused: {why}"), |it| text(it));
            match command {
                Command::Machine { session, payload, .. } => {
                    writeln!(f, "client {}: {} -> {reply}", session & 0xffff, text(payload))?
                }
                Command::Wake { .. } => writeln!(f, "the wake-up {reply}")?,
                _ => {}
            }
        }
        match violation {
            Some(violation) => write!(f, "{violation:?}"),
            None => Ok(()),
        }
    }
}
