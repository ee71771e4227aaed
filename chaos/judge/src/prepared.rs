//! A history prepared for the checkers: each call with its result, the committed log, and the log
//! command that belongs to each call.

pub mod log;
pub mod log_matches;
pub mod operations;

use self::log::{Log, LogCommand, LogError};
use self::log_matches::{LogMatch, LogMatches};
use self::operations::{Operations, PairError};
use crate::history::{Call, Done, EventKind, Fact, History, HistoryEvent, Reply};

pub use self::operations::{CallResult, Operation};

/// A history, prepared for the checkers.
#[derive(Clone, Debug)]
pub struct PreparedHistory<'a> {
    /// All events of the history.
    pub events: &'a [HistoryEvent],
    /// Calls with their results.
    pub operations: Operations<'a>,
    /// The part of the committed log that the history contains.
    pub log: Log<'a>,
    /// Whether, and where, each client command is in the log.
    pub log_matches: LogMatches,
}

/// Why a history cannot be checked. The program that wrote it has a bug.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrepareError {
    /// Calls and results are inconsistent.
    #[error(transparent)]
    Pair(#[from] PairError),
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] LogError),
}

impl<'a> PreparedHistory<'a> {
    /// Prepares a history. `replayed` is empty, or has the outcomes of each entry by its index.
    ///
    /// # Errors
    /// When the history is inconsistent.
    pub fn of(
        history: &'a History,
        replayed: &[Vec<Reply>],
    ) -> Result<PreparedHistory<'a>, PrepareError> {
        let operations = Operations::of(history)?;
        let log = Log::of(history)?;
        let log_matches = LogMatches::of(history, &operations, &log, replayed);
        Ok(PreparedHistory { events: &history.events, operations, log, log_matches })
    }

    /// Whether a mark has occurred.
    pub fn has_mark(&self, name: &str) -> bool {
        self.events.iter().any(|it| matches!(&it.kind, EventKind::Mark(mark) if mark.name == name))
    }

    /// The command in the log that applied this operation, if it is known.
    pub fn log_command(&self, operation: &Operation<'_>) -> Option<&LogCommand> {
        match self.log_matches.get(operation.op()) {
            LogMatch::Found(number) => Some(&self.log.commands[number]),
            LogMatch::Absent | LogMatch::Refused | LogMatch::Unknown => None,
        }
    }

    /// Log index of an operation, and its position in that entry. A read comes after all commands
    /// of the entry. If the log does not contain an acknowledged command, this is the index that
    /// the client received.
    pub fn place(&self, operation: &Operation<'_>) -> Option<(u64, u32)> {
        match operation.invoke.call {
            Call::Command => match self.log_command(operation) {
                Some(command) => Some((command.index, command.position)),
                None => operation.done().map(|done| (done.index, 0)),
            },
            Call::Query | Call::StaleQuery => operation.done().map(|done| (done.index, u32::MAX)),
        }
    }

    /// Whether an operation changed the state. A command that was rejected, or whose condition did
    /// not hold, did not.
    pub fn state_changed(&self, operation: &Operation<'_>) -> StateChanged {
        let skipped = |done: &Done| {
            matches!(done.reply, Reply::Rejected { .. }) || done.facts.contains(&Fact::Skipped)
        };
        match operation.done() {
            Some(done) if skipped(done) => StateChanged::No,
            Some(_) => StateChanged::Yes,
            None if operation.is_failed() => StateChanged::No,
            None => match self.log_matches.get(operation.op()) {
                // The command was applied or may have been, but no client learned whether its
                // condition held.
                LogMatch::Found(_) | LogMatch::Unknown => StateChanged::Unknown,
                LogMatch::Absent | LogMatch::Refused => StateChanged::No,
            },
        }
    }
}

/// Whether an operation changed the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateChanged {
    /// It did.
    Yes,
    /// It did not.
    No,
    /// It is not known.
    Unknown,
}
