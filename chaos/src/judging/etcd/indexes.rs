//! Finds the log index of each answer. An answer of etcd's API contains the revision of the store,
//! which most log entries do not change, and the log contains no name of the client.
//!
//! Each answer gets the first index that explains it and comes after all answers that some client
//! had received before the request. If there is an order that explains all answers, this finds one:
//! a later index would only leave fewer choices for the answers that follow. If no index explains
//! an answer, it gets one that the checkers reject.

use std::collections::BTreeMap;

use pgraft_host::Command;
use pgraft_judge::history::{Call, Done, EventKind, History, Invoke, Reply};
use pgraft_judge::machine_spec::ReplayedLog;
use pgraft_judge::prepared::log::{CommandStatus, Log};
use pgraft_kv::{Query, Reply as KvReply};

use super::changes::Changes;
use crate::clients::etcd::{PRINCIPAL, first_read};
use crate::modules::KV;

/// Maximum number of indexes that are tried for an answer. More are needed only for wrong answers.
const TRIES_MAX: usize = 200;

/// Adds the index to each answer that has none.
///
/// # Errors
/// If the log cannot be read.
pub(in crate::judging) fn found(
    history: &History,
    log: &ReplayedLog,
    changes: &Changes,
) -> Result<History, String> {
    let recorded = Log::of(history).map_err(|error| error.to_string())?;
    let mut commands: BTreeMap<&[u8], Vec<(u64, usize)>> = BTreeMap::new();
    for command in &recorded.commands {
        if let Command::Machine { machine, principal, payload, .. } = &command.command
            && (machine.as_str(), principal.as_str()) == (KV, PRINCIPAL)
            && command.status == CommandStatus::Applied
        {
            let position = (command.index, command.position as usize);
            commands.entry(payload.as_ref()).or_default().push(position);
        }
    }
    let mut finder = IndexFinder { log, changes, commands, newest: 0, reads: BTreeMap::new() };
    let mut calls: BTreeMap<u64, (Invoke, u64)> = BTreeMap::new();
    let mut events = history.events.clone();
    for event in &mut events {
        match &mut event.kind {
            EventKind::Invoke(invoke) => {
                if let Some(read) = first_read(invoke.call, &invoke.payload) {
                    (invoke.call, invoke.payload) = (Call::Query, Query::Range(read).encode());
                }
                calls.insert(invoke.op, (invoke.clone(), finder.newest));
            }
            EventKind::Ok(done) if done.index == 0 => {
                if let Some((invoke, after)) = calls.remove(&done.op) {
                    if invoke.call == Call::Query {
                        first_response(&mut done.reply);
                    }
                    done.index = finder.find(&invoke, after, done)?;
                }
            }
            _ => {}
        }
    }
    Ok(History { events, cut_short: history.cut_short })
}

struct IndexFinder<'a> {
    log: &'a ReplayedLog,
    changes: &'a Changes,
    /// Index and position of the commands that no answer has used, by payload, in log order.
    commands: BTreeMap<&'a [u8], Vec<(u64, usize)>>,
    /// The newest index of all answers so far.
    newest: u64,
    /// The index of the last read of each client on each node.
    reads: BTreeMap<(u64, u64), u64>,
}

impl IndexFinder<'_> {
    /// `after` is the newest index of the answers that were received before the call.
    fn find(&mut self, invoke: &Invoke, after: u64, done: &Done) -> Result<u64, String> {
        let reader = (invoke.client, invoke.node);
        let index = match invoke.call {
            Call::Command => self.command(invoke, after, &done.reply),
            Call::Query => self.query(invoke, after, &done.reply)?,
            Call::StaleQuery => {
                let after = self.reads.get(&reader).copied().unwrap_or(0);
                self.query(invoke, after, &done.reply)?
            }
        };
        if invoke.call != Call::Command {
            self.reads.insert(reader, index);
        }
        self.newest = self.newest.max(index);
        Ok(index)
    }

    fn command(&mut self, invoke: &Invoke, after: u64, reply: &Reply) -> u64 {
        let log = self.log;
        let Some(positions) = self.commands.get_mut(&invoke.payload[..]) else { return after + 1 };
        let is_later = |(index, _): &(u64, usize)| *index > after;
        let explains = |position: &(u64, usize)| {
            is_later(position) && log.outcome(position.0, position.1) == Some(reply)
        };
        let found = positions.iter().position(explains);
        match found.or_else(|| positions.iter().position(is_later)) {
            Some(number) => positions.remove(number).0,
            None => after + 1,
        }
    }

    fn query(&self, invoke: &Invoke, after: u64, reply: &Reply) -> Result<u64, String> {
        let revisions = &self.changes.revisions;
        let Some(revision) = revision(reply) else {
            return self.first_refusing_index(invoke, after, reply);
        };
        let first = revisions.partition_point(|it| *it < revision) as u64;
        let end = revisions.partition_point(|it| *it <= revision) as u64;
        let start = first.max(after);
        // A node that restarted may have lost the newest entries that it had applied. So a stale
        // read can go back.
        let is_stale = invoke.call == Call::StaleQuery;
        let earlier = if is_stale { first..start.min(end) } else { 0..0 };
        for index in (start..end).chain(earlier).take(TRIES_MAX) {
            if self.explains(index, invoke, reply)? {
                return Ok(index);
            }
        }
        Ok(start.min(end.saturating_sub(1)))
    }

    /// The first index, from `after` on, at which the store refuses the query. A query for a
    /// compacted revision is refused at every index from the compaction on. A query for a future
    /// revision is already refused at `after`.
    fn first_refusing_index(
        &self,
        invoke: &Invoke,
        after: u64,
        reply: &Reply,
    ) -> Result<u64, String> {
        let (mut low, mut high) = (after, self.log.last());
        while low < high && !self.explains(low, invoke, reply)? {
            let middle = low + (high - low) / 2;
            match self.explains(middle, invoke, reply)? {
                true => high = middle,
                false => low = middle + 1,
            }
        }
        Ok(low)
    }

    /// Whether the module gives this reply after an entry.
    fn explains(&self, index: u64, invoke: &Invoke, reply: &Reply) -> Result<bool, String> {
        let answer = self.log.query(KV, index, &invoke.payload);
        answer.map(|answer| answer.as_ref() == Some(reply)).map_err(|why| format!("{why:?}"))
    }
}

/// Replaces the reply to a transaction by its first response.
fn first_response(reply: &mut Reply) {
    if let Reply::Accepted(bytes) = reply
        && let Ok(KvReply::Txn(txn)) = KvReply::decode(bytes)
        && let Some(first) = txn.responses.first()
    {
        *bytes = first.encode();
    }
}

/// The revision of the store in an answer.
fn revision(reply: &Reply) -> Option<i64> {
    let Reply::Accepted(bytes) = reply else { return None };
    match KvReply::decode(bytes).ok()? {
        KvReply::Range(range) => Some(range.revision),
        KvReply::LeaseTimeToLive { revision, .. } | KvReply::Leases { revision, .. } => {
            Some(revision)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_without_a_revision_are_distinguished() {
        let range = pgraft_kv::RangeReply { revision: 7, ..Default::default() };
        let reply = |answer: KvReply| Reply::Accepted(answer.encode());
        assert_eq!(revision(&reply(KvReply::Range(range))), Some(7));
        let refused = Reply::Rejected { code: 110, message: String::new() };
        assert_eq!(revision(&refused), None);
    }
}
