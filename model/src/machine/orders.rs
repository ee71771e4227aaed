//! The model of a machine: every order of log entries that the clients' commands can produce.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex};

use pgraft_host::{Command, EntryContext, Fault, Outcome, Transition};
use pgraft_judge::evidence::{NEVER_RESTS, failed_wake, never_rests};
use pgraft_judge::inputs::{self, Admission, Caller, Inputs, START_MS, View};
use pgraft_judge::replies;
use pgraft_replica::Index;
use stateright::{Model, Property};

use crate::machine::hosts::{ExpectedEntry, PlantedBug, logged};
use crate::machine::subject::Subject;

/// The property that the hosts return the same results as the module.
pub const AGREE: &str = "hosts say what the module says";
/// The property that the invariant holds.
pub const INVARIANT: &str = "the invariant holds";
/// The property that a batch has the same effect as its commands one after another.
pub const BATCHES: &str = "a batch is as its commands one after another";
/// The property that no wake-up repeats without end.
pub const RESTS: &str = "the timer comes to rest";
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
    /// Time passes, so that the next command arrives when the timer is due, before the wake-up.
    Pause,
}

/// A violated property.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Violation {
    Hosts(String),
    Invariant(String),
    Batch(String),
    Timer(&'static str),
}

/// The state of the machine after a log.
#[derive(Clone)]
pub struct State {
    machine: pgraft_host::State,
    /// Number of applied commands of each client.
    done: Vec<usize>,
    /// Result of the last command of each client.
    last: Vec<Option<Outcome>>,
    inputs: Inputs,
    /// The replies with their clients, if a command needs one.
    replies: Vec<(usize, Vec<u8>)>,
    repeats: u8,
    wakes: u8,
    /// The entry that ended the pause. A log has at most one.
    paused: Option<Index>,
    violation: Option<Violation>,
    /// The first log that led to this state. This field and the following ones are not part of the
    /// state's identity.
    log: Vec<Arc<ExpectedEntry>>,
    /// The machine after the earlier entries of that log.
    earlier: Vec<View>,
    /// Number of entries that the crashed host had to apply again.
    again: usize,
}

/// The model of one machine with its clients.
pub struct Orders {
    subject: Subject,
    /// What the machine can do, but this model has not tried.
    pub(super) left_out: Arc<Mutex<BTreeSet<&'static str>>>,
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
        Orders { subject, left_out: Arc::default() }
    }

    fn leave_out(&self, what: &'static str) {
        self.left_out.lock().expect("no holder of the lock panics").insert(what);
    }

    /// Notes the answer to a client's next command.
    fn note_answer(&self, state: &State, client: usize, is_accepted: bool) {
        let Subject { clients, evidence, kinds, .. } = &self.subject;
        let place = clients[..client].iter().flatten().count() + state.done[client];
        evidence.note_answer(kinds[place], is_accepted);
    }

    /// Calls the machine's `check` for a client's next command.
    fn admit(&self, state: &State, client: usize) -> Result<Admission, Fault> {
        let (mut current, caller) = (state.view(), state.next_caller(client));
        current.entry.time_ms += STEP_MS;
        let payload = self.payload(state, client, state.done[client] + 1);
        inputs::admit(&self.subject.function, &current, &state.earlier, caller.request(&payload))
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
        logged(self.subject.function.name(), &state.inputs.caller(client, seq as u64), &payload)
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
        let callers = Vec::from_iter(clients.iter().map(|it| state.next_caller(*it)));
        let requests =
            Vec::from_iter(callers.iter().zip(&payloads).map(|(it, payload)| it.request(payload)));
        let mut after = function.apply_all(&state.machine, context, &requests)?;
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
            Action::Pause => unreachable!("a pause does not call the machine"),
        }
    }

    /// `None` if the action is impossible, because `check` keeps a command out of a shared entry.
    fn after(&self, last: &State, action: &Action) -> Result<Option<State>, Fault> {
        let clients = match *action {
            Action::Next(client) => vec![client],
            Action::Both(one, other) => vec![one, other],
            Action::Again(_) | Action::Wake => Vec::new(),
            Action::Pause => return Ok(last.after_pause()),
        };
        let mut admissions = Vec::new();
        for &client in &clients {
            let admission = self.admit(last, client)?;
            if !admission.is_logged {
                self.note_answer(last, client, false);
                let mut state = last.clone();
                (state.done[client], state.last[client]) = (last.done[client] + 1, None);
                return Ok((clients.len() == 1).then_some(state));
            }
            admissions.push(admission);
        }
        let mut state = self.append(last, action)?;
        for (client, admission) in clients.into_iter().zip(admissions) {
            let is_applied = matches!(state.last[client], Some(Ok(_)));
            self.note_answer(last, client, is_applied && admission.refusal.is_none());
        }
        // The jump to a timer can outlast the sessions.
        let time_ms = state.inputs.last().time_ms;
        if state.violation.is_none() && state.inputs.needs_sessions(time_ms) {
            state.open_sessions(time_ms);
        }
        Ok(Some(state))
    }

    fn append(&self, last: &State, action: &Action) -> Result<State, Fault> {
        let (function, is_wake) = (&self.subject.function, *action == Action::Wake);
        let wake_ms = last.machine.wake_ms().filter(|_| is_wake);
        let mut inputs = last.inputs;
        let context = inputs.append(wake_ms.unwrap_or(0).max(inputs.last().time_ms + STEP_MS));
        let Step { after, commands, batch } = self.step(last, &context, action)?;
        let Transition { state: machine, outcomes, events } = after;
        if !function.effects(&machine).is_empty() {
            self.leave_out("the outcomes of the effects that the machine sends");
        }
        let mut state = State { machine, inputs, ..last.clone() };
        state.earlier.push(state.view());
        self.subject.evidence.note_timer(function, &state.view(), is_wake)?;
        match *action {
            Action::Next(client) => state.answered(client, &outcomes[0]),
            Action::Both(one, other) => {
                state.answered(one, &outcomes[0]);
                state.answered(other, &outcomes[1]);
            }
            Action::Again(_) => state.repeats += 1,
            Action::Wake => state.wakes += 1,
            Action::Pause => {}
        }
        if !self.subject.clients.iter().flatten().any(|it| replies::is_needed(it)) {
            state.replies.clear();
        }
        // Neither the clients nor the new state show that a wake-up failed, so it is reported here.
        let failed = outcomes.first().filter(|_| is_wake);
        let failed = failed
            .and_then(|outcome| outcome.as_ref().err())
            .map(|why| Violation::Invariant(failed_wake(&why.message)));
        let events = events.into_iter().map(|event| (event.topic, event.payload)).collect();
        state.log.push(Arc::new(ExpectedEntry { context, commands, outcomes, events }));
        state.violation = failed.or_else(|| batch.map(Violation::Batch));
        self.check_state(&mut state);
        if state.violation.is_none()
            && is_wake
            && never_rests(function, &last.machine, &state.view())?
        {
            state.violation = Some(Violation::Timer(NEVER_RESTS));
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
        } else if let Some(message) =
            self.subject.find_violation(&state.machine, &state.inputs.last())
        {
            state.violation = Some(Violation::Invariant(message));
        }
    }
}

impl State {
    fn view(&self) -> View {
        View { state: self.machine.clone(), entry: self.inputs.last() }
    }

    fn next_caller(&self, client: usize) -> Caller {
        self.inputs.caller(client, self.done[client] as u64 + 1)
    }

    fn open_sessions(&mut self, time_ms: u64) {
        self.inputs.open_sessions(time_ms);
        self.last.fill(None);
        self.log.push(Arc::new(ExpectedEntry::opening(self.inputs.last(), self.done.len())));
    }

    /// `None` if there is no timer to wait for.
    fn after_pause(&self) -> Option<State> {
        let time_ms = inputs::timer_ms(&self.machine)?.saturating_sub(STEP_MS);
        (time_ms > self.inputs.last().time_ms).then(|| {
            let mut state = self.clone();
            state.open_sessions(time_ms);
            State { paused: Some(state.inputs.last().index), ..state }
        })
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
        let inputs = Inputs::new(0);
        let mut state = State {
            machine: self.subject.initial.clone(),
            done: vec![0; clients],
            last: vec![None; clients],
            inputs,
            repeats: 0,
            wakes: 0,
            paused: None,
            violation: None,
            replies: Vec::new(),
            log: vec![Arc::new(ExpectedEntry::opening(inputs.last(), clients))],
            earlier: Vec::new(),
            again: 0,
        };
        state.earlier.push(state.view());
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
        // A repetition does not reach the machine. So it is combined with no pause and at most one
        // wake-up, which leaves a fraction of the states.
        let may_repeat = state.paused.is_none() && state.wakes <= 1;
        let may_pause = state.paused.is_none() && state.repeats == 0;
        let has_timer = inputs::timer_ms(&state.machine).is_some();
        if has_timer && may_pause && clients.clone().any(|it| ready(&it)) {
            actions.push(Action::Pause);
        }
        if may_repeat && state.repeats < self.subject.repeats {
            let again = clients.filter(|client| state.last[*client].is_some());
            actions.extend(again.map(Action::Again));
        }
        let may_wake = (state.repeats == 0 || state.wakes == 0)
            && state.paused != Some(state.inputs.last().index);
        if has_timer && state.wakes == self.subject.wakes {
            self.leave_out("orders with more wake-ups than --wakes allows");
        } else if has_timer && may_wake {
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
            Action::Pause => "a pause until the timer is due".to_owned(),
        }
    }

    /// # Panics
    /// If the engine fails because no memory or no instance is left.
    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        self.after(last, &action).expect("the engine runs on this machine")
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
            Property::always(RESTS, |_, state: &State| {
                !matches!(state.violation, Some(Violation::Timer(_)))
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
            machine, done, last, inputs, repeats, wakes, paused, violation, replies, ..
        } = self;
        (machine, done, inputs, repeats, wakes, paused, violation, replies).hash(hasher);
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
            |state: &State| (state.inputs, state.repeats, state.wakes, state.violation.clone());
        self.machine == other.machine
            && self.done == other.done
            && self.last == other.last
            && (self.paused, &self.replies) == (other.paused, &other.replies)
            && other_fields(self) == other_fields(other)
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let State { machine, done, inputs, violation, log, .. } = self;
        let context = inputs.last();
        writeln!(
            f,
            "entry {} at +{} ms: {machine:?}, done {done:?}",
            context.index,
            context.time_ms - START_MS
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
