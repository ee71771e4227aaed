//! Looks up every client command in the committed log. An acknowledged command is looked up at the
//! index that the client received, a command without a reply in the whole log.
//!
//! A command without a reply that is missing from the complete log was never carried out. If the
//! log contains it, its position is known, and it was carried out before the first reply from a
//! later index was received. Without this information, a linearizability search takes time
//! exponential in the number of such commands. etcd's robustness tests use the same method
//! (`patch_history.go`).
//!
//! Session and sequence numbers are assigned by the node, not by the client, so commands are
//! matched by machine, principal and payload. Workloads make the payloads of writes unique.
//! Equal commands of one entry are told apart by their outcomes, and otherwise matched in order.

use std::collections::BTreeMap;

use pgraft_host::{Command, is_caused_by_module};

use super::log::{CommandStatus, Log, LogCommand};
use super::operations::{Operation, Operations};
use crate::history::{EventKind, History, Invoke, Reply};

/// Whether, and where, the log contains a client command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogMatch {
    /// It is the command with this number in [`Log::commands`].
    Found(usize),
    /// It is not in the log and never will be.
    Absent,
    /// The reply says that the machine's function `check` refused it, so it was not written to the
    /// log. The checker of linearizability verifies this reply.
    Refused,
    /// The recorded part of the log does not show it.
    Unknown,
}

/// Whether, and where, the log contains each client command.
#[derive(Clone, Debug, Default)]
pub struct LogMatches {
    by_op: BTreeMap<u64, LogMatch>,
    /// The number of the client operation for each command in the log.
    pub owner: BTreeMap<usize, u64>,
    /// For each index in a reply: the earliest line with a reply from this index or a later one.
    answered_by: BTreeMap<u64, usize>,
}

/// Machine, principal and payload. Commands that are equal in these cannot be told apart.
type Identity<'a> = (&'a str, &'a str, &'a [u8]);

fn of_command(command: &LogCommand) -> Option<Identity<'_>> {
    match &command.command {
        Command::Machine { machine, principal, payload, .. } => {
            Some((machine.as_str(), principal.as_str(), payload.as_ref()))
        }
        _ => None,
    }
}

fn of_invoke(invoke: &Invoke) -> Identity<'_> {
    (&invoke.machine, &invoke.principal, &invoke.payload)
}

impl LogMatches {
    /// Matches the client commands with the log. `replayed` supplies the outcomes that `log` lacks.
    pub fn of(
        history: &History,
        operations: &Operations<'_>,
        log: &Log<'_>,
        replayed: &[Vec<Reply>],
    ) -> LogMatches {
        let answered_by = answered_by(operations);
        let mut matches = LogMatches { answered_by, ..LogMatches::default() };
        if log.entries.is_empty() {
            for operation in operations.iter().filter(|operation| operation.is_command()) {
                matches.by_op.insert(operation.op(), LogMatch::Unknown);
            }
            return matches;
        }
        for operation in operations.iter().filter(|operation| operation.is_command()) {
            if let Some(done) = operation.done() {
                matches.match_acknowledged(operation, done.index, log, replayed);
            }
        }
        // Failed commands are matched last, because the log should not contain them.
        matches.match_unanswered(operations, log, |operation| operation.is_unknown());
        matches.match_unanswered(operations, log, |operation| operation.is_failed());
        let is_complete = log.whole && has_ended(history);
        let rest = if is_complete { LogMatch::Absent } else { LogMatch::Unknown };
        for operation in operations.iter().filter(|operation| operation.is_command()) {
            matches.by_op.entry(operation.op()).or_insert(rest);
        }
        matches
    }

    /// Whether, and where, the log contains a command. For queries, which are never in the log, the
    /// result is `Unknown`.
    pub fn get(&self, op: u64) -> LogMatch {
        self.by_op.get(&op).copied().unwrap_or(LogMatch::Unknown)
    }

    /// Matches an acknowledged command with the entry that its reply names. If that entry contains
    /// a repetition, the command's first occurrence is used.
    fn match_acknowledged(
        &mut self,
        operation: &Operation<'_>,
        index: u64,
        log: &Log<'_>,
        replayed: &[Vec<Reply>],
    ) {
        let identity = of_invoke(operation.invoke);
        let reply = operation.done().map(|done| &done.reply);
        let may_be_refused = !pgraft_host::is_built_in(identity.0)
            && matches!(reply, Some(Reply::Rejected { code, .. }) if is_caused_by_module(*code));
        let has_reply = |command: &LogCommand| {
            let computed = || {
                replayed.get(usize::try_from(command.index).ok()?)?.get(command.position as usize)
            };
            command.outcome.as_ref().or_else(computed).map(|outcome| Some(outcome) == reply)
        };
        let mut candidates: Vec<(usize, &LogCommand)> = log
            .commands_at(index)
            .filter(|(_, command)| of_command(command) == Some(identity))
            .map(|(number, command)| match command.status {
                CommandStatus::Repetition(first) => (first, &log.commands[first]),
                CommandStatus::Applied | CommandStatus::Refused => (number, command),
            })
            .filter(|(number, _)| !self.owner.contains_key(number))
            .filter(|(_, command)| {
                // An equal command of another client can be at this index.
                !may_be_refused || has_reply(command) != Some(false)
            })
            .collect();
        candidates.sort_by_key(|(_, command)| has_reply(command) != Some(true));
        let found = match candidates.first() {
            Some((number, _)) => {
                self.owner.insert(*number, operation.op());
                LogMatch::Found(*number)
            }
            None if log.whole && index <= log.last() => match may_be_refused {
                true => LogMatch::Refused,
                false => LogMatch::Absent,
            },
            None => LogMatch::Unknown,
        };
        self.by_op.insert(operation.op(), found);
    }

    /// Matches commands without a reply with the remaining commands of the log, both in order.
    fn match_unanswered(
        &mut self,
        operations: &Operations<'_>,
        log: &Log<'_>,
        which: impl Fn(&Operation<'_>) -> bool,
    ) {
        let mut waiting: BTreeMap<Identity<'_>, Vec<(usize, u64)>> = BTreeMap::new();
        for operation in operations.iter().filter(|o| o.is_command() && which(o)) {
            let calls = waiting.entry(of_invoke(operation.invoke)).or_default();
            calls.push((operation.called, operation.op()));
        }
        for (number, command) in log.commands.iter().enumerate() {
            let Some(identity) = of_command(command) else { continue };
            if command.status != CommandStatus::Applied || self.owner.contains_key(&number) {
                continue;
            }
            let Some(calls) = waiting.get_mut(&identity) else { continue };
            if calls.first().is_some_and(|(called, _)| *called < command.line) {
                let (_, op) = calls.remove(0);
                self.owner.insert(number, op);
                self.by_op.insert(op, LogMatch::Found(number));
            }
        }
    }

    /// A line by which the entry at `index` had certainly been applied, because a reply from a
    /// later index was received there.
    pub fn happened_by(&self, index: u64) -> Option<usize> {
        self.answered_by.range(index + 1..).next().map(|(_, line)| *line)
    }
}

/// For each index in a reply: the earliest line with a reply from this index or a later one.
fn answered_by(operations: &Operations<'_>) -> BTreeMap<u64, usize> {
    let mut lines: BTreeMap<u64, usize> = BTreeMap::new();
    let answers = operations.iter().filter_map(|o| Some((o.done()?.index, o.returned()?)));
    for (index, line) in answers {
        let earliest = lines.entry(index).or_insert(line);
        *earliest = line.min(*earliest);
    }
    let mut earliest = usize::MAX;
    for line in lines.values_mut().rev() {
        earliest = earliest.min(*line);
        *line = earliest;
    }
    lines
}

/// Whether the run reached the phase `end`, after which nothing is committed.
fn has_ended(history: &History) -> bool {
    let mut phases = history.events.iter().rev().filter_map(|event| match &event.kind {
        EventKind::Phase(phase) => Some(phase),
        _ => None,
    });
    phases.next().is_some_and(|phase| phase.name == "end")
}
