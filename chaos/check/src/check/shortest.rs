//! Reduces a sequence of commands that violates the machine's invariant. It runs the module alone,
//! which is thousands of times faster than a simulated cluster.
//!
//! First it removes commands. That can leave "put 2, put 3, take 5", although "put 3, take 3" is
//! shorter. So it then tries all shorter sequences of the commands that it knows, breadth first.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_chaos::progress::{Stopwatch, Ticker};
use pgraft_chaos::seed::Seed;
use pgraft_host::{EntryContext, Fault, Outcome, Request, Specification, State, hex};
use pgraft_replica::Index;

use crate::operations::Operations;
use crate::verdicts::Part;

/// Number of random commands that the search for a shorter sequence may use.
const DRAWN: usize = 300;
/// Maximum number of commands that this search applies.
const SEARCH_STEPS_MAX: usize = 5_000;
/// Time after which the shortest sequence so far is the result.
const TIME_MAX: Duration = Duration::from_secs(30);

/// A command and the entry that contains it.
#[derive(Clone, Debug)]
pub struct Step {
    /// Index, time and random seed of the entry.
    pub entry: EntryContext,
    /// The sender.
    pub principal: String,
    /// Its session, and the number of the command there.
    pub caller: (u64, u64),
    /// The command.
    pub payload: Vec<u8>,
}

/// A sequence of commands after which the invariant is violated.
#[derive(Clone, Debug)]
pub struct Violation {
    pub(super) steps: Vec<Step>,
    /// One line for each command and each wake-up.
    lines: Vec<String>,
    /// The message of the invariant.
    says: String,
}

impl Violation {
    /// The failed part of this name.
    pub fn part(self, name: &str) -> Part {
        let count = self.lines.iter().filter(|it| !it.starts_with(' ')).count();
        let plural = if count == 1 { "" } else { "s" };
        let says = format!("the invariant fails after {count} command{plural}: {}", self.says);
        Part { detail: self.lines, ..Part::fail(name, says) }
    }
}

/// The machine after some commands.
#[derive(Clone)]
pub(super) struct Run {
    pub(super) state: State,
    pub(super) steps: Vec<Step>,
    /// That of the last command.
    pub(super) outcomes: Vec<Outcome>,
    lines: Vec<String>,
}

/// Finds and reduces violations of a machine's invariant.
pub struct Reducer<'a> {
    pub(super) function: &'a Specification,
    pub(super) start: Run,
    /// Random commands for the search. `None`: violations are not reduced.
    drawn: Option<Vec<Vec<u8>>>,
    /// Number of commands that the machine has accepted, in all sequences.
    pub(super) accepted: Cell<usize>,
}

impl<'a> Reducer<'a> {
    /// Creates a reducer. Unless `reduces` is set, it only cuts a sequence after its violation.
    ///
    /// # Errors
    /// When the machine refuses its initial configuration, or the engine fails.
    pub fn new(
        function: &'a Specification,
        operations: &Operations,
        seed: Seed,
        reduces: bool,
    ) -> Result<Reducer<'a>, Fault> {
        let start = Run {
            state: function.initial(operations.config(), 0)?,
            steps: Vec::new(),
            outcomes: Vec::new(),
            lines: Vec::new(),
        };
        let drawn = operations.commands(seed, "shortest", DRAWN).into_iter();
        let drawn = reduces.then(|| drawn.map(|command| command.payload).collect());
        Ok(Reducer { function, start, drawn, accepted: Cell::new(0) })
    }

    /// Whether a new machine accepts this command.
    pub(super) fn accepts(&self, payload: &[u8]) -> bool {
        let entry = EntryContext { index: Index(1), term: 1, time_ms: 1, entropy: 1 };
        let applied = self.function.apply(&self.start.state, &entry, Request::new(payload));
        applied.is_ok_and(|applied| applied.outcomes.iter().all(Result::is_ok))
    }

    /// Runs the commands. If they violate the invariant, returns the shortest sequence that was
    /// found.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn reduce(&self, steps: &[Step], ticker: &mut Ticker) -> Result<Option<Violation>, Fault> {
        let Some(mut best) = self.run(steps)? else { return Ok(None) };
        if self.drawn.is_none() {
            return Ok(Some(best));
        }
        let watch = Stopwatch::start();
        let mut size = best.steps.len().div_ceil(2);
        loop {
            let (count, mut from) = (best.steps.len(), 0);
            while from < best.steps.len() && watch.elapsed() < TIME_MAX {
                ticker.show(&format!("reducing the case: {} commands", best.steps.len()));
                let mut fewer = best.steps.clone();
                fewer.drain(from..fewer.len().min(from + size));
                match self.run(&fewer)? {
                    Some(violation) => best = violation,
                    None => from += size,
                }
            }
            if size == 1 && best.steps.len() == count {
                break;
            }
            size = size.div_ceil(2);
        }
        let own = best.steps.iter().map(|step| step.payload.clone()).collect();
        Ok(Some(self.search(own, best.steps.len() - 1, watch, ticker)?.unwrap_or(best)))
    }

    /// Looks for a shortest violation with at most `length_max` of these or of random commands.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn search(
        &self,
        mut commands: Vec<Vec<u8>>,
        length_max: usize,
        watch: Stopwatch,
        ticker: &mut Ticker,
    ) -> Result<Option<Violation>, Fault> {
        let Some(drawn) = &self.drawn else { return Ok(None) };
        commands.extend(drawn.iter().cloned());
        let mut known = BTreeSet::new();
        commands.retain(|command| known.insert(command.clone()));
        let mut seen = BTreeSet::from([self.start.state.digest()]);
        let (mut runs, mut tried) = (vec![self.start.clone()], 0);
        for length in 1..=length_max as u64 {
            let (index, time_ms) = (Index(length), 10 * length);
            let entry = EntryContext { index, term: 1, time_ms, entropy: length };
            for before in std::mem::take(&mut runs) {
                ticker.show(&format!("reducing the case: trying sequences of length {length}"));
                for payload in commands.iter().cloned() {
                    tried += 1;
                    if tried > SEARCH_STEPS_MAX || watch.elapsed() >= TIME_MAX {
                        return Ok(None);
                    }
                    let mut run = before.clone();
                    let step = Step {
                        entry,
                        principal: "client0".to_owned(),
                        caller: (1, length),
                        payload,
                    };
                    if let Some(violation) = self.apply(&mut run, step)? {
                        return Ok(Some(violation));
                    }
                    if seen.insert(run.state.digest()) {
                        runs.push(run);
                    }
                }
            }
        }
        Ok(None)
    }

    /// Runs commands up to the first violation.
    fn run(&self, steps: &[Step]) -> Result<Option<Violation>, Fault> {
        let mut run = self.start.clone();
        for step in steps {
            if let Some(violation) = self.apply(&mut run, step.clone())? {
                return Ok(Some(violation));
            }
        }
        Ok(None)
    }

    /// Applies a wake-up if one is due, then the command, and checks the invariant.
    pub(super) fn apply(&self, run: &mut Run, step: Step) -> Result<Option<Violation>, Fault> {
        let Step { entry, principal, caller, payload } = &step;
        let at = format!("at {} ms", entry.time_ms);
        if run.state.wake_ms().is_some_and(|wake_ms| wake_ms <= entry.time_ms) {
            run.state = self.function.wake(&run.state, entry)?.state;
            run.lines.push(format!("   wake-up  ({at})"));
            if let Some(Err(says)) = self.function.invariant(&run.state, entry)? {
                // The command is not applied, but its time causes the wake-up.
                let steps = [&run.steps[..], std::slice::from_ref(&step)].concat();
                return Ok(Some(Violation { steps, lines: run.lines.clone(), says }));
            }
        }
        let request = Request { principal, session: caller.0, seq: caller.1, payload };
        let applied = self.function.apply(&run.state, entry, request)?;
        self.accepted.update(|count| count + applied.outcomes.iter().flatten().count());
        let reply: String = applied.outcomes.iter().map(reply).collect();
        let (number, command) = (run.steps.len() + 1, text(payload));
        run.lines.push(format!("{number}. {command} -> {reply}  ({principal} {at})"));
        (run.state, run.outcomes) = (applied.state, applied.outcomes);
        let holds = self.function.invariant(&run.state, entry)?;
        run.steps.push(step);
        let violation =
            |says| Violation { steps: run.steps.clone(), lines: run.lines.clone(), says };
        Ok(holds.and_then(Result::err).map(violation))
    }
}

fn reply(outcome: &Outcome) -> String {
    match outcome {
        Ok(reply) if reply.is_empty() => "accepted".to_owned(),
        Ok(reply) => text(reply),
        Err(rejection) => format!("refused ({}): {}", rejection.code, rejection.message),
    }
}

/// Bytes as they are if they are printable, otherwise in hexadecimal.
fn text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => format!("0x{}", hex(bytes)),
    }
}
