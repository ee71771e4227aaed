//! Finds the log index of each answer of SQL, and adds the numbers that SQL does not show.
//!
//! As for etcd's API, each answer gets the first index that explains it and comes after all answers
//! that some client had received before the request. It is then replaced by the module's reply at
//! this index. If no index explains an answer, it stays as it is, and the checkers reject it.
//!
//! For a change of the table, the extension chooses the command. All written values are unique, so
//! it is the transaction that wrote exactly these values. The operation is replaced by it.

use std::collections::BTreeMap;

use pgraft_judge::history::{Call, Done, EventKind, Fact, History, Invoke, Reply};
use pgraft_judge::machine_spec::ReplayedLog;
use pgraft_kv::{KeyValue, Reply as KvReply};

use super::{Applied, Puts, commands, decoded, puts};
use crate::clients::sql::{ROLE, TABLE};
use crate::modules::KV;

/// Maximum number of indexes that are tried for a read after one read had no explanation. The run
/// has failed then, and trying all indexes for each wrong read takes long.
const TRIES_AFTER_FAILURE: usize = 50;

/// Adds the index to each answer.
///
/// # Errors
/// If the log cannot be read.
pub(in crate::judging) fn found(history: &History, log: &ReplayedLog) -> Result<History, String> {
    let applied = commands(history, log)?;
    let mut finder = Finder::new(&applied, log);
    let mut calls: BTreeMap<u64, (Invoke, u64)> = BTreeMap::new();
    let (mut events, mut newest) = (history.events.clone(), 0);
    for event in &mut events {
        match &mut event.kind {
            EventKind::Invoke(invoke) => {
                finder.replace_by_command(invoke);
                calls.insert(invoke.op, (invoke.clone(), newest));
            }
            EventKind::Ok(done) => {
                let Some((invoke, after)) = calls.remove(&done.op) else { continue };
                finder.place(&invoke, after, done)?;
                newest = done.index.max(newest);
            }
            _ => {}
        }
    }
    Ok(History { events, cut_short: history.cut_short })
}

struct Finder<'a> {
    log: &'a ReplayedLog,
    /// The commands that no answer has used, by payload, in the order of the log.
    unused: BTreeMap<&'a [u8], Vec<&'a Applied>>,
    /// The payloads of the successful transactions, by what they wrote.
    writers: BTreeMap<Puts, &'a [u8]>,
    tries: usize,
}

impl<'a> Finder<'a> {
    fn new(applied: &'a [Applied], log: &'a ReplayedLog) -> Finder<'a> {
        let (unused, writers) = (BTreeMap::new(), BTreeMap::new());
        let mut finder = Finder { log, unused, writers, tries: usize::MAX };
        for command in applied {
            finder.unused.entry(&command.payload).or_default().push(command);
            finder.writers.extend(command.puts().map(|puts| (puts, &command.payload[..])));
        }
        finder
    }

    fn replace_by_command(&self, invoke: &mut Invoke) {
        if (invoke.call, invoke.principal.as_str()) == (Call::Command, TABLE)
            && let Some(payload) = self.writers.get(&puts(&invoke.payload))
        {
            (invoke.principal, invoke.payload) = (ROLE.to_owned(), payload.to_vec());
        }
    }

    /// `after` is the newest index of the answers that were received before the call.
    fn place(&mut self, invoke: &Invoke, after: u64, done: &mut Done) -> Result<(), String> {
        let found = match invoke.call {
            Call::Command => self.command(invoke, after, &done.reply),
            Call::Query | Call::StaleQuery => self.query(invoke, after, &done.reply)?,
        };
        let unexplained = || (after + u64::from(invoke.call == Call::Command), done.reply.clone());
        (done.index, done.reply) = found.unwrap_or_else(unexplained);
        done.facts.retain(|fact| !matches!(fact, Fact::Revision { revision: 0 }));
        Ok(())
    }

    fn command(&mut self, invoke: &Invoke, after: u64, shown: &Reply) -> Option<(u64, Reply)> {
        let unused = self.unused.get_mut(&invoke.payload[..])?;
        let command = unused.remove(unused.iter().position(|command| command.index > after)?);
        let reply = if explains(&command.outcome, shown) { &command.outcome } else { shown };
        Some((command.index, reply.clone()))
    }

    fn query(
        &mut self,
        invoke: &Invoke,
        after: u64,
        shown: &Reply,
    ) -> Result<Option<(u64, Reply)>, String> {
        for index in (after..=self.log.last()).take(self.tries) {
            let reply = self.log.query(KV, index, &invoke.payload);
            let reply = reply.map_err(|why| format!("{why:?}"))?;
            if let Some(reply) = reply.filter(|reply| explains(reply, shown)) {
                return Ok(Some((index, reply)));
            }
        }
        self.tries = TRIES_AFTER_FAILURE;
        Ok(None)
    }
}

/// Whether the module's reply has everything that SQL has shown.
fn explains(reply: &Reply, shown: &Reply) -> bool {
    decoded(reply).zip(decoded(shown)).is_some_and(|(reply, shown)| agrees(&reply, &shown))
}

fn agrees(reply: &KvReply, shown: &KvReply) -> bool {
    match (reply, shown) {
        (KvReply::Put { revision, .. }, KvReply::Put { revision: shown, .. }) => {
            fits(*revision, *shown)
        }
        (KvReply::DeleteRange { .. }, KvReply::DeleteRange { .. }) => true,
        (KvReply::Range(range), KvReply::Range(shown)) => all(&range.kvs, &shown.kvs, is_pair),
        (KvReply::Txn(txn), KvReply::Txn(shown)) => {
            txn.succeeded == shown.succeeded
                && fits(txn.revision, shown.revision)
                && (shown.responses.is_empty() || all(&txn.responses, &shown.responses, agrees))
        }
        _ => false,
    }
}

fn is_pair(pair: &KeyValue, shown: &KeyValue) -> bool {
    (&pair.key, &pair.value) == (&shown.key, &shown.value)
        && fits(pair.version, shown.version)
        && fits(pair.create_revision, shown.create_revision)
        && fits(pair.mod_revision, shown.mod_revision)
}

/// 0 stands for a number that SQL has not shown.
fn fits(number: i64, shown: i64) -> bool {
    shown == 0 || shown == number
}

fn all<T>(right: &[T], shown: &[T], agree: impl Fn(&T, &T) -> bool) -> bool {
    right.len() == shown.len() && right.iter().zip(shown).all(|(one, other)| agree(one, other))
}

#[cfg(test)]
mod tests {
    use pgraft_kv::{RangeReply, TxnReply};

    use super::*;

    fn read(pairs: &[(&str, i64)]) -> KvReply {
        let pair = |(value, mod_revision): &(&str, i64)| {
            let (value, mod_revision) = (value.as_bytes().to_vec(), *mod_revision);
            KeyValue { value, mod_revision, ..KeyValue::default() }
        };
        KvReply::Range(RangeReply { kvs: pairs.iter().map(pair).collect(), ..Default::default() })
    }

    #[test]
    fn canary_only_what_sql_does_not_show_is_added() {
        let right = read(&[("a", 7)]);
        assert!(agrees(&right, &read(&[("a", 7)])) && agrees(&right, &read(&[("a", 0)])));
        for wrong in [&[("b", 0)][..], &[("a", 6)], &[], &[("a", 7), ("a", 7)]] {
            assert!(!agrees(&right, &read(wrong)), "{wrong:?}");
        }
        let txn =
            |succeeded, responses| KvReply::Txn(TxnReply { revision: 0, succeeded, responses });
        assert!(agrees(&txn(true, vec![right.clone()]), &txn(true, vec![])));
        assert!(!agrees(&txn(false, vec![]), &txn(true, vec![])));
        assert!(!agrees(&txn(false, vec![right]), &txn(false, vec![read(&[])])));
    }
}
