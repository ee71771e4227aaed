//! Generates a log of random commands and runs the module on it as a function. All other ways to
//! run the machine must give the same results.

use pgraft_chaos::seed::Seed;
use pgraft_host::{Command, EntryContext, Fault, State};
use pgraft_model::machine::hosts::{ExpectedEntry, logged};
use pgraft_replica::Index;

use crate::candidate::Candidate;
use crate::generator::{BATCH_MAX, Generator};
use crate::operations::{CLIENTS, Operations};
use crate::outcomes::Outcomes;
use crate::run::{Entry, EntryKind, Run, Step, not_delivered};
use crate::verdicts::Part;

/// A generated log.
#[derive(Clone, Debug)]
pub struct Log {
    /// Name of the machine.
    pub machine: String,
    /// Its initial configuration.
    pub config: Vec<u8>,
    /// The state before the first entry.
    pub initial: State,
    /// The entries. Those that open sessions are left out.
    pub entries: Vec<Entry>,
    /// What was drawn for each entry.
    pub steps: Vec<Step>,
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
        let mut run = Run::new(&candidate.function, operations.config())?;
        let mut generator = Generator::new(&operations.templates, seed, BATCH_MAX);
        let (machine, initial) = (run.function.name().to_owned(), run.now.state.clone());
        let drawn = (0..count).map(|_| generator.advance(&mut run));
        let (steps, entries) = drawn.collect::<Result<_, _>>()?;
        Ok(Log { machine, config: operations.config().to_vec(), initial, entries, steps })
    }

    /// The verdict on all replies in the log.
    pub fn outcomes(&self) -> Part {
        let mut outcomes = Outcomes::default();
        self.entries.iter().for_each(|entry| outcomes.add_entry(entry));
        outcomes.part()
    }

    /// The log in the form that hosts take. Each entry that is not for the machine opens sessions.
    pub fn expected_entries(&self) -> Vec<ExpectedEntry> {
        let mut all = Vec::new();
        for entry in &self.entries {
            for index in (all.len() as u64 + 1..entry.turn.index.0).map(Index) {
                all.push(ExpectedEntry::opening(EntryContext { index, ..entry.turn }, CLIENTS));
            }
            all.push(expected(entry, self.machine.clone()));
        }
        all
    }

    /// Number of commands.
    pub fn commands(&self) -> usize {
        self.entries.iter().map(|entry| entry.kind.commands().len()).sum()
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

fn expected(entry: &Entry, machine: String) -> ExpectedEntry {
    let commands = match &entry.kind {
        EntryKind::Commands(all) if all.is_empty() => return ExpectedEntry::opening(entry.turn, 1),
        EntryKind::Commands(all) => {
            all.iter().map(|it| logged(&machine, &it.caller, &it.operation.payload)).collect()
        }
        EntryKind::Wake => vec![Command::Wake { machine }],
        EntryKind::EffectDone(id) => {
            vec![Command::EffectDone { machine, id: *id, outcome: not_delivered() }]
        }
    };
    let (outcomes, events) = (entry.outcomes.clone(), entry.events.clone());
    ExpectedEntry { context: entry.turn, commands, outcomes, events }
}
