//! Divides the commands of an entry into steps: which commands the session answers, and which are
//! passed to a machine in one call.

use std::collections::BTreeMap;

use pgraft_host::{Command, EntryContext, HostCode, MACHINES, Outcome, Rejection};
use pgraft_replica::body::Body;

use super::machine::MachineCommand;
use super::sessions::SessionLookup;
use super::{Difference, ReplayedLog, outcome, reply};
use crate::history::Committed;

/// A step of an entry: a call to a machine, or a change of the machines.
pub(super) enum Step {
    Apply {
        machine: String,
        commands: Vec<MachineCommand>,
    },
    Wake {
        machine: String,
        position: usize,
    },
    /// The outcome of an effect.
    Done {
        machine: String,
        id: u64,
        outcome: Outcome,
        position: usize,
    },
    /// A command that this machine sends to another one.
    Perform {
        machine: String,
        id: u64,
        position: usize,
    },
    /// A change of the machines. Later commands are planned after it was carried out.
    Change(MachineCommand),
}

/// The entry that is being replayed.
pub(super) struct Entry<'a> {
    pub(super) committed: &'a Committed,
    pub(super) context: EntryContext,
    pub(super) steps: Vec<Step>,
    /// The outcome of each command, as soon as it is known.
    pub(super) outcomes: Vec<Option<Outcome>>,
    /// Positions of repeated commands, each with the position of the first occurrence.
    repeats: Vec<(usize, usize)>,
    /// Position of the first occurrence of each session command since the last change of the
    /// machines.
    first: BTreeMap<(u64, u64), usize>,
    /// For each machine, the `Apply` step that further commands are added to.
    open_calls: BTreeMap<String, usize>,
}

impl<'a> Entry<'a> {
    pub(super) fn new(
        committed: &'a Committed,
        context: EntryContext,
        commands: usize,
    ) -> Entry<'a> {
        Entry {
            committed,
            context,
            steps: Vec::new(),
            outcomes: vec![None; commands],
            repeats: Vec::new(),
            first: BTreeMap::new(),
            open_calls: BTreeMap::new(),
        }
    }

    /// Ends a segment: all planned steps were carried out.
    pub(super) fn end_segment(&mut self) {
        for (repeat, first) in std::mem::take(&mut self.repeats) {
            self.outcomes[repeat] = self.outcomes[first].clone();
        }
        self.first.clear();
        self.open_calls.clear();
    }

    /// The recorded outcome of a command, if there is one.
    pub(super) fn recorded(&self, position: usize) -> Option<Outcome> {
        self.committed.outcomes.get(position).map(outcome)
    }

    /// Compares an outcome with the recorded one.
    pub(super) fn agrees(&self, position: usize, outcome: &Outcome) -> Result<(), Difference> {
        let (expected, found) = (reply(outcome), &self.committed.outcomes[position]);
        if expected == *found {
            return Ok(());
        }
        Err(Difference::Outcome {
            index: self.committed.index,
            position,
            expected: format!("{expected:?}"),
            found: format!("{found:?}"),
        })
    }
}

impl ReplayedLog {
    /// Plans the commands from position `next` on. Commands for one machine are combined into one
    /// call, unless the machine receives something else between them. Stops after the first command
    /// that changes the machines, and returns the next position.
    pub(super) fn plan(
        &mut self,
        entry: &mut Entry<'_>,
        body: &Body,
        next: usize,
    ) -> Result<usize, Difference> {
        for (position, bytes) in body.commands.iter().enumerate().skip(next) {
            entry.outcomes[position] = match Command::decode(bytes) {
                Ok(command) => self.plan_one(entry, position, command)?,
                Err(_) => refused(HostCode::MalformedCommand),
            };
            if matches!(entry.steps.last(), Some(Step::Change(_))) {
                return Ok(position + 1);
            }
        }
        Ok(body.commands.len())
    }

    /// Plans one command. Returns its outcome if no machine has to run for it.
    fn plan_one(
        &mut self,
        entry: &mut Entry<'_>,
        position: usize,
        command: Command,
    ) -> Result<Option<Outcome>, Difference> {
        let to = match &command {
            Command::Machine { machine, .. }
            | Command::Wake { machine }
            | Command::EffectDone { machine, .. }
            | Command::Perform { machine, .. } => Some(machine),
            Command::OpenSession | Command::Digest { .. } => None,
        };
        let changes = matches!(&command, Command::Machine { machine, .. } if machine == MACHINES);
        if to.is_some_and(|machine| !changes && !self.machines.contains_key(machine)) {
            return Ok(refused(HostCode::UnknownMachine));
        }
        match command {
            Command::OpenSession => {
                let id = entry.context.index.0 << 16 | position as u64;
                self.sessions.open(id, entry.context.time_ms);
                self.coverage.sessions += 1;
                return Ok(Some(Ok(id.to_le_bytes().to_vec())));
            }
            Command::Digest { index, digests } => {
                self.compare(entry.context.index.0, index.0, &digests)?;
                return Ok(Some(Ok(Vec::new())));
            }
            Command::Wake { machine } => {
                self.coverage.wakes += 1;
                entry.open_calls.remove(&machine);
                entry.steps.push(Step::Wake { machine, position });
            }
            Command::EffectDone { machine, id, outcome } => {
                entry.open_calls.remove(&machine);
                entry.steps.push(Step::Done { machine, id, outcome, position });
            }
            Command::Perform { machine, id } => {
                entry.open_calls.clear();
                entry.steps.push(Step::Perform { machine, id, position });
            }
            Command::Machine { machine, principal, session, seq, acked_below, payload } => {
                let command = MachineCommand { position, principal, session, seq, payload };
                return Ok(self.plan_for_machine(entry, machine, command, acked_below));
            }
        }
        Ok(None)
    }

    /// Plans a command for a machine. Returns its outcome if the machine does not have to run.
    fn plan_for_machine(
        &mut self,
        entry: &mut Entry<'_>,
        machine: String,
        command: MachineCommand,
        acked_below: u64,
    ) -> Option<Outcome> {
        self.coverage.commands += 1;
        let MachineCommand { position, session, seq, .. } = command;
        if session != 0 {
            let now_ms = entry.context.time_ms;
            let known = self.sessions.look_up(session, seq, acked_below, now_ms);
            if let SessionLookup::Answered(outcome) = known {
                self.coverage.answered += 1;
                return Some(outcome);
            }
            if let Some(first) = entry.first.get(&(session, seq)) {
                self.coverage.answered += 1;
                entry.repeats.push((position, *first));
                return None;
            }
        }
        if self.is_migrating(&machine) {
            self.coverage.refused_in_migration += 1;
            let outcome = Err(Rejection::host(HostCode::Migrating));
            if session != 0 {
                self.sessions.store_reply(session, seq, &outcome);
            }
            return Some(outcome);
        }
        if session != 0 {
            entry.first.insert((session, seq), position);
        }
        if machine == MACHINES {
            entry.steps.push(Step::Change(command));
            return None;
        }
        match entry.open_calls.get(&machine).map(|at| &mut entry.steps[*at]) {
            Some(Step::Apply { commands, .. }) => commands.push(command),
            _ => {
                entry.open_calls.insert(machine.clone(), entry.steps.len());
                entry.steps.push(Step::Apply { machine, commands: vec![command] });
            }
        }
        None
    }
}

fn refused(code: HostCode) -> Option<Outcome> {
    Some(Err(Rejection::host(code)))
}
