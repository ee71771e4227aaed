//! Draws the entries of a log, one after the other, for all random tests that need no cluster.
//! It draws only what a cluster can produce, and prefers what rarely happens there.

mod clock;

use std::collections::BTreeMap;
use std::time::Duration;

use pgraft_chaos::progress::Stopwatch;
use pgraft_chaos::seed::{Rng, Seed};
use pgraft_chaos::workload::Custom;
use pgraft_chaos::workload::custom::Drawn;
use pgraft_host::{EntryContext, Fault};
use pgraft_judge::history::Call;
use pgraft_judge::inputs::{Inputs, is_due};

use self::clock::Clock;
use crate::operations::{CLIENTS, DRAWS_MAX};
use crate::run::{Entry, EntryKind, Run, Sent, Source, Step};

/// Maximum number of commands in one entry.
pub(crate) const BATCH_MAX: u64 = 8;
/// Maximum number of queries after one entry.
const QUERIES_MAX: usize = 4;
/// Number of entries after which the mixture of requests and the pace change.
const PHASE_ENTRIES: u64 = 50;

/// How many logs a part runs.
#[derive(Clone, Copy, Debug)]
pub struct Rounds {
    /// The least number.
    pub least: u64,
    /// The number if there is enough time.
    pub most: u64,
    /// After this time, only the least number is completed.
    pub time: Duration,
}

impl Rounds {
    /// The seed of each log. With that seed, the part runs that log first.
    pub(crate) fn seeds(self, first: Seed) -> impl Iterator<Item = Seed> {
        let watch = Stopwatch::start();
        let rounds =
            (0..self.most).take_while(move |it| *it < self.least || watch.elapsed() < self.time);
        std::iter::successors(Some(first), |it| Some(it.derive("next"))).zip(rounds).map(|it| it.0)
    }
}

/// The source of one log.
pub(crate) struct Generator {
    rng: Rng,
    pub(crate) templates: Custom,
    inputs: Inputs,
    clock: Clock,
    batch_max: u64,
    /// The size of the largest entry, and the number of clients, in this phase.
    batch: u64,
    clients: u64,
    entries: u64,
    requests: u64,
    /// The number of commands of each client.
    commands: [u64; CLIENTS],
    /// The request that last got each reply.
    sources: BTreeMap<Vec<u8>, u64>,
}

impl Generator {
    /// The first phase has the weights of the templates, so that a short log uses all of them.
    pub(crate) fn new(templates: &Custom, seed: Seed, batch_max: u64) -> Generator {
        let mut rng = seed.stream("log");
        Generator {
            templates: templates.clone(),
            inputs: Inputs::new(rng.number()),
            clock: Clock::new(templates.config.as_bytes()),
            rng,
            batch_max,
            batch: batch_max,
            clients: CLIENTS as u64,
            entries: 0,
            requests: 0,
            commands: [0; CLIENTS],
            sources: BTreeMap::new(),
        }
    }

    /// Begins a new phase.
    pub(crate) fn vary(&mut self) {
        self.templates.vary(&mut self.rng);
        self.clock.vary(&mut self.rng);
        self.batch = self.batch_max.min(*self.rng.pick(&[1, 1, 2, BATCH_MAX]));
        self.clients = *self.rng.pick(&[1, 2, CLIENTS as u64]);
    }

    /// An entry without requests that follows at once, for a step of a migration.
    pub(crate) fn append(&mut self) -> EntryContext {
        self.inputs.append(0)
    }

    /// Draws the next entry, and runs it.
    pub(crate) fn advance(&mut self, run: &mut Run<'_>) -> Result<(Step, Entry), Fault> {
        let step = self.draw(run);
        let entry = run.apply(step.clone())?;
        self.templates.evidence.note_timer(
            run.function,
            &run.now,
            matches!(entry.kind, EntryKind::Wake),
        )?;
        for (sent, outcome) in entry.replies() {
            let is_accepted = outcome.is_ok() && entry.refused.iter().all(|it| it.0.id != sent.id);
            sent.template.inspect(|it| self.templates.evidence.note_answer(*it, is_accepted));
            let Ok(reply) = outcome else { continue };
            self.templates.keep_reply(reply);
            self.sources.insert(reply.clone(), sent.id);
            self.clock.observe(entry.turn.time_ms, &sent.operation.payload);
            self.clock.observe(entry.turn.time_ms, reply);
        }
        Ok((step, entry))
    }

    fn draw(&mut self, run: &Run<'_>) -> Step {
        self.entries += 1;
        if self.entries.is_multiple_of(PHASE_ENTRIES) {
            self.vary();
        }
        let time_ms = self.clock.next(&run.now, &mut self.rng);
        if self.rng.permille(20) {
            self.inputs.begin_term();
        }
        if self.inputs.needs_sessions(time_ms) {
            self.inputs.open_sessions(time_ms);
        }
        let (turn, mut queries) = (self.inputs.append(time_ms), Vec::new());
        // As on a node, commands can overtake a wake-up or an outcome, so neither starves them.
        let kind = match run.function.effects(&run.now.state).first() {
            _ if self.entries == 1 => self.batch(&mut queries),
            _ if is_due(&run.now.state, time_ms) && self.rng.permille(600) => EntryKind::Wake,
            Some(effect) if self.rng.permille(750) => EntryKind::EffectDone(effect.id),
            _ if self.rng.permille(50) => EntryKind::Commands(Vec::new()),
            _ => self.batch(&mut queries),
        };
        if kind.commands().is_empty() {
            queries.extend((0..4).filter_map(|_| self.request()).find(|it| !is_command(it)));
        }
        Step { turn, kind, queries }
    }

    /// Draws the commands of an entry. Queries that are drawn in between are made after the entry.
    fn batch(&mut self, queries: &mut Vec<Sent>) -> EntryKind {
        let (wanted, mut commands) = (self.rng.between(1, self.batch) as usize, Vec::new());
        for _ in 0..DRAWS_MAX {
            let Some(sent) = self.request() else { break };
            if is_command(&sent) {
                commands.push(sent);
            } else if queries.len() < QUERIES_MAX {
                queries.push(sent);
            }
            if commands.len() == wanted {
                break;
            }
        }
        EntryKind::Commands(commands)
    }

    fn request(&mut self) -> Option<Sent> {
        let client = self.rng.below(self.clients) as usize;
        let Drawn { operation, template, written, reply } =
            self.templates.draw(client as u64, &mut self.rng)?;
        self.requests += 1;
        self.commands[client] += u64::from(operation.call == Call::Command);
        let caller = self.inputs.caller(client, self.commands[client]);
        let source = reply.map(|it| Source { id: self.sources[&it], written });
        Some(Sent { id: self.requests, template: Some(template), operation, caller, source })
    }
}

fn is_command(sent: &Sent) -> bool {
    sent.operation.call == Call::Command
}
