//! The committed log of a history: every command, its position, and whether it was applied or
//! answered from its session.

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use pgraft_host::{Command, HostCode};
use pgraft_replica::body::Body;

use crate::history::{Committed, EventKind, History, Reply};

/// A command in the log.
#[derive(Clone, Debug)]
pub struct LogCommand {
    /// Index of its entry.
    pub index: u64,
    /// Its position in the entry, from 0.
    pub position: u32,
    /// Term of its entry.
    pub term: u64,
    /// Log time of its entry, in milliseconds.
    pub time_ms: u64,
    /// The random number that the leader put into its entry.
    pub entropy: u64,
    /// Position of the entry's line among the events of the history.
    pub line: usize,
    /// The command.
    pub command: Command,
    /// Its outcome. `None`: every replica that had applied it crashed before the outcome was
    /// recorded.
    pub outcome: Option<Reply>,
    /// Whether it was applied.
    pub status: CommandStatus,
}

/// Whether a command in the log was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandStatus {
    /// Applied at this position. This includes commands that the machine rejected.
    Applied,
    /// A repetition of the command with this number in [`Log::commands`]. It was answered from the
    /// session and not applied again.
    Repetition(usize),
    /// Not applied, because the host refused it.
    Refused,
}

/// The committed log.
#[derive(Clone, Debug, Default)]
pub struct Log<'a> {
    /// Entries by index.
    pub entries: BTreeMap<u64, &'a Committed>,
    /// All commands, in log order.
    pub commands: Vec<LogCommand>,
    /// For each entry, the number of its first command in `commands`.
    first: BTreeMap<u64, usize>,
    /// Whether the history contains every entry from index 1 to the last one.
    pub whole: bool,
}

/// Why the log of a history cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The body of an entry cannot be decoded.
    #[error("committed entry {index}: {why}")]
    Body {
        /// Index of the entry.
        index: u64,
        /// The decoder's error.
        why: String,
    },
    /// The number of outcomes differs from the number of commands.
    #[error("committed entry {index}: {commands} commands and {outcomes} outcomes")]
    Outcomes {
        /// Index of the entry.
        index: u64,
        /// Number of commands in the body.
        commands: usize,
        /// Number of recorded outcomes.
        outcomes: usize,
    },
}

impl<'a> Log<'a> {
    /// Reads the committed entries of a history. If an index is recorded twice, the first entry is
    /// used; the checker `divergence` checks that both are equal.
    ///
    /// # Errors
    /// When the body of an entry cannot be decoded.
    pub fn of(history: &'a History) -> Result<Log<'a>, LogError> {
        let mut log = Log { whole: true, ..Log::default() };
        let mut seen = BTreeMap::new();
        for (line, event) in history.events.iter().enumerate() {
            let EventKind::Committed(entry) = &event.kind else { continue };
            if log.entries.contains_key(&entry.index) {
                continue;
            }
            let last = log.entries.last_key_value().map_or(0, |(index, _)| *index);
            log.whole &= entry.index == last + 1;
            log.entries.insert(entry.index, entry);
            log.first.insert(entry.index, log.commands.len());
            for command in commands(entry, line)? {
                log.add(command, &mut seen);
            }
        }
        log.whole &= !log.entries.is_empty();
        Ok(log)
    }

    fn add(&mut self, mut command: LogCommand, seen: &mut BTreeMap<(u64, u64), usize>) {
        if let Command::Machine { session, seq, .. } = command.command
            && session != 0
        {
            let refused = command.outcome.as_ref().is_some_and(is_refusal);
            command.status = match seen.get(&(session, seq)) {
                _ if refused => CommandStatus::Refused,
                Some(first) => CommandStatus::Repetition(*first),
                None => CommandStatus::Applied,
            };
            if command.status == CommandStatus::Applied {
                seen.insert((session, seq), self.commands.len());
            }
        }
        self.commands.push(command);
    }

    /// The commands of an entry, with their numbers in [`Log::commands`].
    pub fn commands_at(&self, index: u64) -> impl Iterator<Item = (usize, &LogCommand)> {
        let first = self.first.get(&index).copied().unwrap_or(self.commands.len());
        let all = self.commands.iter().enumerate().skip(first);
        all.take_while(move |(_, command)| command.index == index)
    }

    /// Index of the last recorded entry.
    pub fn last(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// Log time after the entry at `index` was applied, in milliseconds.
    pub fn time_ms(&self, index: u64) -> Option<u64> {
        self.entries.range(..=index).next_back().map(|(_, entry)| entry.time_ms)
    }

    /// Term of the entry at `index`.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.entries.range(..=index).next_back().map(|(_, entry)| entry.term)
    }
}

/// Whether a reply means that the host refused the command, so that it had no effect: its session
/// had expired, its machine was being migrated or had used up its share of fuel, or a quota was
/// exceeded. If a machine exceeds a quota while it applies the command, its changes are undone.
pub(crate) fn is_refusal(reply: &Reply) -> bool {
    let refusals =
        [HostCode::SessionExpired, HostCode::Quota, HostCode::Migrating, HostCode::Throttled];
    let Reply::Rejected { code, .. } = reply else { return false };
    refusals.iter().any(|refusal| *refusal as u32 == *code)
}

fn commands(entry: &Committed, line: usize) -> Result<Vec<LogCommand>, LogError> {
    if entry.body.is_empty() {
        return Ok(Vec::new());
    }
    let index = entry.index;
    let body = Body::decode(Bytes::copy_from_slice(&entry.body))
        .map_err(|why| LogError::Body { index, why: why.to_string() })?;
    let (commands, outcomes) = (body.commands.len(), entry.outcomes.len());
    if commands != outcomes && !entry.has_lost_outcomes() {
        return Err(LogError::Outcomes { index, commands, outcomes });
    }
    let outcomes = entry.outcomes.iter().cloned().map(Some).chain(iter::repeat(None));
    let pairs = body.commands.iter().zip(outcomes).zip(0..);
    pairs
        .map(|((bytes, outcome), position)| {
            let command = Command::decode(bytes).map_err(|why| LogError::Body {
                index,
                why: format!("command {position}: {why}"),
            })?;
            let (term, time_ms, entropy) = (entry.term, entry.time_ms, body.entropy);
            let status = CommandStatus::Applied;
            Ok(LogCommand {
                index,
                position,
                term,
                time_ms,
                entropy,
                line,
                command,
                outcome,
                status,
            })
        })
        .collect()
}
