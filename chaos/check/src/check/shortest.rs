//! Reduces a log that violates a property of the machine. It runs the module alone, which is
//! thousands of times faster than a simulated cluster.
//!
//! First it removes calls and pauses. That can leave "put 2, put 3, take 5", although "put 3, take
//! 3" is shorter. So it then tries all shorter sequences of the commands that it knows, breadth
//! first.

mod edits;

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_chaos::progress::{Stopwatch, Ticker};
use pgraft_chaos::seed::Seed;
use pgraft_chaos::workload::Operation;
use pgraft_host::{Fault, Specification};
use pgraft_judge::inputs::{Inputs, timer_ms};
use pgraft_judge::replies;

use self::edits::EDITS;
use crate::operations::Operations;
use crate::run::{EntryKind, Finding, Property, Run, Sent, Source, Step};
use crate::story::Story;
use crate::verdicts::Part;

/// Number of random commands that the search for a shorter sequence may use.
const DRAWN: usize = 300;
/// Maximum number of commands that this search applies.
const SEARCH_STEPS_MAX: usize = 5_000;
/// Time after which the shortest sequence so far is the result.
const TIME_MAX: Duration = Duration::from_secs(30);

/// A log whose last entry violates a property.
#[derive(Clone, Debug)]
pub struct Violation {
    steps: Vec<Step>,
    story: Story,
    finding: Finding,
}

impl Violation {
    /// The failed part of this name.
    pub fn part(self, name: &str) -> Part {
        let Story { lines, commands } = self.story;
        let plural = if commands == 1 { "" } else { "s" };
        let fails = match self.finding.property {
            Property::Invariant => "the invariant fails",
            Property::Rests => "the timer never rests",
            Property::Wakes | Property::Returns => "the module fails",
        };
        let says = format!("{fails} after {commands} command{plural}: {}", self.finding.says);
        Part { detail: lines, ..Part::fail(name, says) }
    }

    /// What reducing makes smaller.
    fn size(&self) -> [u128; 3] {
        let requests = self.steps.iter().map(|it| it.kind.commands().len() + it.queries.len());
        let times = self.steps.iter().map(|it| u128::from(it.turn.time_ms));
        [requests.sum::<usize>() as u128, self.steps.len() as u128, times.sum()]
    }
}

/// Runs an edited log, and repairs what the edits have made impossible.
#[derive(Clone)]
struct Replay<'a> {
    run: Run<'a>,
    property: Property,
    steps: Vec<Step>,
    story: Story,
    /// The replies so far, with the ids of their requests.
    replies: Vec<(u64, Vec<u8>)>,
}

impl Replay<'_> {
    /// Runs entries up to the first violation.
    fn apply(&mut self, steps: &[Step]) -> Result<Option<Violation>, Fault> {
        for step in steps {
            let Some(step) = self.repaired(step.clone()) else { continue };
            let entry = self.run.apply(step.clone())?;
            self.steps.push(step);
            self.story.add(&entry);
            self.replies.extend(
                entry.replies().filter_map(|(it, reply)| Some((it.id, reply.clone().ok()?))),
            );
            if let Some(finding) = entry.finding(self.property).cloned() {
                return Ok(Some(Violation {
                    steps: self.steps.clone(),
                    story: self.story.clone(),
                    finding,
                }));
            }
        }
        Ok(None)
    }

    /// A wake-up waits for the timer, and a request takes its token from the present reply. `None`
    /// if the machine expects no such entry any more.
    fn repaired(&self, mut step: Step) -> Option<Step> {
        let (now, time_ms) = (&self.run.now, &mut step.turn.time_ms);
        *time_ms = now.entry.time_ms.max(*time_ms);
        match &mut step.kind {
            EntryKind::Wake => *time_ms = timer_ms(&now.state)?.max(*time_ms),
            EntryKind::EffectDone(id) => *id = self.run.function.effects(&now.state).first()?.id,
            EntryKind::Commands(commands) => commands.retain_mut(|it| self.fill(it)),
        }
        step.queries.retain_mut(|it| self.fill(it));
        Some(step)
    }

    /// If the request's source is gone, it uses the last reply that fits. False if there is none.
    fn fill(&self, sent: &mut Sent) -> bool {
        let Some(Source { id, written }) = &sent.source else { return true };
        let own = self.replies.iter().filter(|it| it.0 == *id);
        let filled =
            own.chain(self.replies.iter().rev()).find_map(|it| replies::fill(written, &it.1));
        filled.map(|it| sent.operation.payload = it).is_some()
    }
}

/// Finds and reduces violations of a machine's properties.
pub struct Reducer<'a> {
    pub(super) start: Run<'a>,
    /// Random commands for the search. `None`: violations are not reduced.
    drawn: Option<Vec<Operation>>,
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
        let drawn = operations.commands(seed, "shortest", DRAWN).into_iter();
        let drawn = reduces.then(|| drawn.map(|it| it.operation).collect());
        Ok(Reducer { start: Run::new(function, operations.config())?, drawn })
    }

    fn replay(&self, property: Property) -> Replay<'a> {
        let (steps, story, replies) = Default::default();
        Replay { run: self.start.clone(), property, steps, story, replies }
    }

    /// Whether a new machine accepts this command.
    pub(super) fn accepts(&self, command: &Operation) -> bool {
        let entry = self.start.clone().apply(alone(&mut Inputs::new(0), command));
        entry.is_ok_and(|entry| entry.replies().all(|it| it.1.is_ok()))
    }

    /// Runs a log. If it violates the property, returns the shortest log that was found.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn reduce(
        &self,
        steps: &[Step],
        property: Property,
        ticker: &mut Ticker,
    ) -> Result<Option<Violation>, Fault> {
        let Some(mut best) = self.replay(property).apply(steps)? else { return Ok(None) };
        if self.drawn.is_none() {
            return Ok(Some(best));
        }
        let (watch, mut kind) = (Stopwatch::start(), 0);
        let unasked = best.steps.iter().map(|it| Step { queries: Vec::new(), ..it.clone() });
        best = self.replay(property).apply(&Vec::from_iter(unasked))?.unwrap_or(best);
        while let Some(edit) = EDITS.get(kind) {
            let (size, mut before, mut place) = (best.size(), self.replay(property), 0);
            'places: while place < best.steps.len() && watch.elapsed() < TIME_MAX {
                ticker.show(&format!("reducing the case: {} commands", best.story.commands));
                for steps in
                    edit(&best.steps, place).iter().take_while(|_| watch.elapsed() < TIME_MAX)
                {
                    let found = before.clone().apply(&steps[place..])?;
                    if let Some(smaller) = found.filter(|it| it.size() < best.size()) {
                        best = smaller;
                        continue 'places;
                    }
                }
                before.apply(&best.steps[place..=place])?;
                place += 1;
            }
            kind = if kind > 0 && best.size() < size { 0 } else { kind + 1 };
        }
        let own =
            best.steps.iter().flat_map(|it| it.kind.commands()).map(|it| it.operation.clone());
        let length_max = best.story.commands.saturating_sub(1);
        Ok(Some(self.search(own.collect(), length_max, property, ticker)?.unwrap_or(best)))
    }

    /// Looks for a shortest violation with at most `length_max` of these or of random commands.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn search(
        &self,
        mut commands: Vec<Operation>,
        length_max: usize,
        property: Property,
        ticker: &mut Ticker,
    ) -> Result<Option<Violation>, Fault> {
        let Some(drawn) = &self.drawn else { return Ok(None) };
        commands.extend(drawn.iter().cloned());
        let mut known = BTreeSet::new();
        commands.retain(|command| known.insert(command.payload.clone()));
        let mut seen = BTreeSet::from([self.start.now.state.digest()]);
        let (mut replays, mut tried) = (vec![(self.replay(property), Inputs::new(0))], 0);
        let watch = Stopwatch::start();
        for length in 1..=length_max {
            for before in std::mem::take(&mut replays) {
                ticker.show(&format!("reducing the case: trying sequences of length {length}"));
                for command in &commands {
                    tried += 1;
                    if tried > SEARCH_STEPS_MAX || watch.elapsed() >= TIME_MAX {
                        return Ok(None);
                    }
                    let (mut replay, mut inputs) = before.clone();
                    if let Some(violation) = replay.apply(&[alone(&mut inputs, command)])? {
                        return Ok(Some(violation));
                    }
                    if seen.insert(replay.run.now.state.digest()) {
                        replays.push((replay, inputs));
                    }
                }
            }
        }
        Ok(None)
    }
}

/// The next entry, with only this command. It may still contain `{reply}`.
fn alone(inputs: &mut Inputs, command: &Operation) -> Step {
    let (turn, operation) = (inputs.append(0), command.clone());
    let (id, written) = (turn.index.0, command.payload.clone());
    let source = replies::is_needed(&written).then_some(Source { id: id - 1, written });
    let sent = Sent { id, template: None, operation, caller: inputs.caller(0, id), source };
    Step { turn, kind: EntryKind::Commands(vec![sent]), queries: Vec::new() }
}
