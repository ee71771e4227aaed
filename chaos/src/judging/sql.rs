//! Judges the histories of clients that use SQL. [`places`] finds each answer in the log, and then
//! all other checkers work as usual. [`locks`], [`changes`] and [`deletes`] check what only SQL
//! clients do.

mod changes;
mod deletes;
mod locks;
pub(super) mod places;

use pgraft_host::Command as HostCommand;
use pgraft_judge::Verdict;
use pgraft_judge::history::{EventKind, History, Reply};
use pgraft_judge::judge::Options;
use pgraft_judge::machine_spec::ReplayedLog;
use pgraft_judge::prepared::PreparedHistory;
use pgraft_judge::prepared::log::{CommandStatus, Log};
use pgraft_kv::{Command, KeyValue, Op, Query, RangeRequest, Reply as KvReply};

use super::etcd::changes::{Changes, ask};
use crate::clients::sql::{ROLE, Seen, TABLE};
use crate::modules::KV;

/// The checkers that must find something to check.
const REQUIRED: [&str; 6] = ["revisions", "bank", "locks", "notifications", "history", "deletes"];

/// Whether clients of this history used SQL.
pub(super) fn is_used(history: &History) -> bool {
    history.events.iter().any(|event| match &event.kind {
        EventKind::Invoke(invoke) => [ROLE, TABLE].contains(&invoke.principal.as_str()),
        _ => false,
    })
}

/// Adds the checkers for SQL clients.
///
/// # Errors
/// If the history or the log cannot be read.
pub(super) fn add_checkers(
    options: &mut Options,
    history: &History,
    log: &ReplayedLog,
) -> Result<(), String> {
    let (seen, all) = (seen(history)?, Changes::of(log)?);
    let writes = locks::guarded_writes(&commands(history, log)?, log)?;
    let keys = with_prefix(log, log.last(), b"")?;
    let verdicts: [(&str, Option<Verdict>); 4] = [
        ("locks", locks::check(&writes, &seen)),
        ("notifications", changes::check_notifications(&seen, &all)),
        ("history", changes::check_pages(&seen, &all)),
        ("deletes", deletes::check(&seen, &keys)),
    ];
    for (name, verdict) in verdicts {
        let checker = move |_: &PreparedHistory<'_>| verdict.clone();
        options.extra_checkers.push((name.to_owned(), Box::new(checker)));
    }
    options.required = REQUIRED.map(str::to_owned).into();
    Ok(())
}

/// What the additional clients have seen, with the number of the session.
fn seen(history: &History) -> Result<Vec<(u64, Seen)>, String> {
    let mut all = Vec::new();
    for event in &history.events {
        if let EventKind::Message(message) = &event.kind {
            let seen = serde_json::from_slice(&message.payload);
            all.push((message.stream, seen.map_err(|error| format!("a message: {error}"))?));
        }
    }
    Ok(all)
}

/// A command of `kv` that an SQL session has sent, and that was applied.
struct Applied {
    index: u64,
    payload: Vec<u8>,
    outcome: Reply,
}

impl Applied {
    /// If this is a transaction whose conditions held: the keys and values that it wrote.
    fn puts(&self) -> Option<Puts> {
        let is_done = matches!(decoded(&self.outcome)?, KvReply::Txn(txn) if txn.succeeded);
        is_done.then(|| puts(&self.payload))
    }
}

/// Keys with their values, in the order of the keys.
type Puts = Vec<(Vec<u8>, Vec<u8>)>;

/// What a transaction writes if its conditions hold.
fn puts(payload: &[u8]) -> Puts {
    let Ok(Command::Txn(txn)) = Command::decode(payload) else { return Vec::new() };
    let pair = |op| if let Op::Put(put) = op { Some((put.key, put.value)) } else { None };
    let mut puts: Puts = txn.success.into_iter().filter_map(pair).collect();
    puts.sort();
    puts
}

/// The commands of SQL sessions, in the order of the log.
fn commands(history: &History, log: &ReplayedLog) -> Result<Vec<Applied>, String> {
    let mut all = Vec::new();
    for command in Log::of(history).map_err(|error| error.to_string())?.commands {
        if let HostCommand::Machine { machine, principal, payload, .. } = &command.command
            && (machine.as_str(), principal.as_str()) == (KV, ROLE)
            && command.status == CommandStatus::Applied
            && let Some(outcome) = log.outcome(command.index, command.position as usize)
        {
            let (index, payload) = (command.index, payload.to_vec());
            all.push(Applied { index, payload, outcome: outcome.clone() });
        }
    }
    Ok(all)
}

fn decoded(reply: &Reply) -> Option<KvReply> {
    let Reply::Accepted(bytes) = reply else { return None };
    KvReply::decode(bytes).ok()
}

/// The keys with a prefix, after an entry of the log.
fn with_prefix(log: &ReplayedLog, index: u64, prefix: &[u8]) -> Result<Vec<KeyValue>, String> {
    match ask(log, index, &Query::Range(RangeRequest::prefix(prefix)))? {
        KvReply::Range(range) => Ok(range.kvs),
        other => Err(format!("index {index}: {other:?}")),
    }
}
