//! Encodes operations of `kv`, and describes requests and answers as text and as [`Fact`]s. All
//! workloads on `kv` use this module.

mod describe;

use pgraft_judge::history::{Call, Fact, Reply};
use pgraft_judge::lin::spec::MachineRequest;
use pgraft_kv::{
    Command, Compare, CompareResult, CompareTarget, DeleteRange, Op, Put, Query, RangeRequest,
    Reply as KvReply,
};

use super::{End, Name, Observation, Operation};

/// Name of the state machine.
const MACHINE: &str = "kv";

/// Creates an operation from a command.
pub(super) fn command(workload: Name, key: Option<&str>, command: &Command) -> Operation {
    Operation {
        workload,
        machine: MACHINE.to_owned(),
        call: Call::Command,
        payload: command.encode(),
        key: key.map(str::to_owned),
        says: describe::command(command),
        facts: asked(command),
    }
}

/// Creates an operation from a query.
pub(super) fn query(workload: Name, key: Option<&str>, query: &Query, stale: bool) -> Operation {
    let says = describe::query(query);
    Operation {
        workload,
        machine: MACHINE.to_owned(),
        call: if stale { Call::StaleQuery } else { Call::Query },
        payload: query.encode(),
        key: key.map(str::to_owned),
        says: if stale { format!("stale {says}") } else { says },
        facts: Vec::new(),
    }
}

/// Reads one key.
pub(super) fn get(workload: Name, key: &str, stale: bool) -> Operation {
    query(workload, Some(key), &Query::Range(RangeRequest::key(key)), stale)
}

/// The decoded answer. `None` if there is no answer, or an error, or if the bytes do not decode.
/// The checkers find the last case, because the specification gives another answer.
pub(super) fn answer(end: &End) -> Option<KvReply> {
    let End::Ok { reply: Reply::Accepted(bytes), .. } = end else { return None };
    KvReply::decode(bytes).ok()
}

/// The interpretation of an answer that all workloads on `kv` share.
pub(super) fn observe(operation: &Operation, end: &End) -> Observation {
    let End::Ok { reply, .. } = end else { return Observation::default() };
    let Some(answer) = answer(end) else {
        return Observation { says: refusal(reply), facts: Vec::new() };
    };
    let says = describe::answer(&answer);
    let mut facts = Vec::new();
    match operation.call {
        Call::Command => {
            let command = Command::decode(&operation.payload).expect("encoded by this file");
            found_by_command(&command, &answer, &mut facts);
        }
        Call::Query | Call::StaleQuery => {
            let query = Query::decode(&operation.payload).expect("encoded by this file");
            if let Query::Range(range) = query {
                found_in_range(&range, &answer, &mut facts);
            }
        }
    }
    if let Some(revision) = revision(&answer) {
        facts.push(Fact::Revision { revision: revision as u64 });
    }
    Observation { says, facts }
}

/// Describes an error or an answer that does not decode.
pub(super) fn refusal(reply: &Reply) -> String {
    match reply {
        Reply::Rejected { code, message } => format!("refused ({code}): {message}"),
        Reply::Accepted(bytes) => format!("{} bytes that do not decode", bytes.len()),
    }
}

/// A condition of a transaction: the key has this version, revision or value.
pub(super) fn compare(key: &str, target: CompareTarget) -> Compare {
    let result = CompareResult::Equal;
    Compare { key: key.as_bytes().to_vec(), range_end: Vec::new(), result, target }
}

/// A put in a transaction.
pub(super) fn put_op(key: &str, value: &str) -> Op {
    Op::Put(Put::new(key, value))
}

/// A read in a transaction.
pub(super) fn get_op(key: &str) -> Op {
    Op::Range(RangeRequest::key(key))
}

/// Bytes as text, in facts and descriptions.
pub(super) fn text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        // Most large values consist of digits. Copying them without escaping is much faster.
        Ok(digits) if bytes.iter().all(u8::is_ascii_alphanumeric) => digits.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// The effects of a command, if it is carried out and its condition holds.
fn asked(command: &Command) -> Vec<Fact> {
    match command {
        Command::Put(put) => vec![put_fact(put)],
        Command::DeleteRange(delete) => delete_fact(delete).into_iter().collect(),
        Command::Txn(txn) => {
            let writes = |op: &Op| matches!(op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_));
            assert!(!txn.failure.iter().any(writes), "a write in the other branch has no fact");
            txn.success.iter().filter_map(op_fact).collect()
        }
        Command::LeaseKeepAlive { id } => vec![Fact::LeaseKeep { lease: *id }],
        Command::LeaseRevoke { id } => vec![Fact::LeaseRevoke { lease: *id }],
        Command::Compact { .. } | Command::LeaseGrant { .. } => Vec::new(),
    }
}

fn op_fact(op: &Op) -> Option<Fact> {
    match op {
        Op::Put(put) => Some(put_fact(put)),
        Op::DeleteRange(delete) => delete_fact(delete),
        Op::Range(_) => None,
        Op::Txn(_) => unreachable!("no workload nests transactions"),
    }
}

fn put_fact(put: &Put) -> Fact {
    let lease = (put.lease != 0).then_some(put.lease);
    Fact::Put { key: text(&put.key), value: text(&put.value), lease }
}

/// Supports one key only, because the effect of deleting a range is not known before the answer.
fn delete_fact(delete: &DeleteRange) -> Option<Fact> {
    assert!(delete.range_end.is_empty(), "no workload deletes ranges");
    Some(Fact::Delete { key: text(&delete.key) })
}

fn found_by_command(command: &Command, answer: &KvReply, facts: &mut Vec<Fact>) {
    match (command, answer) {
        (Command::Txn(txn), KvReply::Txn(done)) => {
            if !done.succeeded && !asked(command).is_empty() {
                facts.push(Fact::Skipped);
            }
            let ops = if done.succeeded { &txn.success } else { &txn.failure };
            for (op, response) in ops.iter().zip(&done.responses) {
                // Skips keys that the same transaction writes: their values are not from before the
                // transaction.
                if let Op::Range(range) = op
                    && !is_written(ops, range)
                {
                    found_in_range(range, response, facts);
                }
            }
        }
        (_, KvReply::LeaseGrant { id, ttl, .. }) => {
            facts.push(Fact::LeaseGranted { lease: *id, ttl_ms: milliseconds(*ttl) });
        }
        (_, KvReply::LeaseKeepAlive { id, ttl, .. }) => {
            facts.push(Fact::LeaseKept { lease: *id, ttl_ms: milliseconds(*ttl) });
        }
        _ => {}
    }
}

fn is_written(ops: &[Op], range: &RangeRequest) -> bool {
    ops.iter().any(|op| match op {
        Op::Put(put) => put.key == range.key,
        Op::DeleteRange(delete) => delete.key == range.key,
        Op::Range(_) | Op::Txn(_) => false,
    })
}

fn milliseconds(seconds: i64) -> u64 {
    u64::try_from(seconds).expect("kv has no negative time to live") * 1000
}

/// The current values in an answer. Reads of an older revision say nothing about the current
/// values.
fn found_in_range(range: &RangeRequest, answer: &KvReply, facts: &mut Vec<Fact>) {
    let KvReply::Range(found) = answer else { return };
    if range.revision > 0 {
        return;
    }
    for kv in &found.kvs {
        facts.push(Fact::Got {
            key: text(&kv.key),
            value: Some(text(&kv.value)),
            revision: kv.mod_revision as u64,
        });
    }
    if range.range_end.is_empty() && found.kvs.is_empty() {
        facts.push(Fact::Got { key: text(&range.key), value: None, revision: 0 });
    }
}

/// The revision of the store in an answer.
pub(super) fn revision(answer: &KvReply) -> Option<i64> {
    match answer {
        KvReply::Put { revision, .. }
        | KvReply::DeleteRange { revision, .. }
        | KvReply::Compact { revision }
        | KvReply::LeaseGrant { revision, .. }
        | KvReply::LeaseRevoke { revision }
        | KvReply::LeaseKeepAlive { revision, .. }
        | KvReply::LeaseTimeToLive { revision, .. }
        | KvReply::Leases { revision, .. } => Some(*revision),
        KvReply::Range(range) => Some(range.revision),
        KvReply::Txn(txn) => Some(txn.revision),
        KvReply::Status(status) => Some(status.revision),
        KvReply::History(history) => Some(history.revision),
        KvReply::Page(page) => Some(page.revision),
    }
}

/// A command that writes a key which no workload uses.
pub(crate) fn put_of_an_unused_key() -> Vec<u8> {
    Command::Put(Put::new("unused", "")).encode()
}

/// The query for all current keys. The checker uses it to compare two states when it judges each
/// key separately.
pub(crate) fn all_keys_query() -> Vec<u8> {
    Query::Range(RangeRequest::prefix(b"")).encode()
}

/// Prefixes of the keys that an earlier run can have left, with a query for each.
pub(crate) fn leftover_key_queries() -> [(&'static str, Vec<u8>); 2] {
    ["r/", "b/"]
        .map(|prefix| (prefix, Query::Range(RangeRequest::prefix(prefix.as_bytes())).encode()))
}

/// Whether an answer contains no keys.
pub(crate) fn is_empty(reply: &[u8]) -> bool {
    matches!(KvReply::decode(reply), Ok(KvReply::Range(range)) if range.kvs.is_empty())
}

/// Removes everything that depends on other keys from an answer of `kv`, so that each key can be
/// judged separately (`MachineSpec::with_view` in pgraft-judge). Answers that do not decode stay
/// unchanged.
pub(crate) fn without_revisions(_asked: &MachineRequest, reply: &Reply) -> Reply {
    let Reply::Accepted(bytes) = reply else { return reply.clone() };
    match KvReply::decode(bytes) {
        Ok(mut answer) => {
            describe::forget_revisions(&mut answer);
            Reply::Accepted(answer.encode())
        }
        Err(_) => reply.clone(),
    }
}
