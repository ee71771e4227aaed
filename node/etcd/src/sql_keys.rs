//! Hides the grants and locks of SQL from clients of etcd.
//!
//! The extension stores them in the state machine `kv`, as keys with one of two prefixes. A request
//! that names only such keys is refused. A range that also contains other keys is split into the
//! parts around the prefixes, and the replies for the parts are joined. All parts of a change are
//! in one transaction, so it still has one revision.

use pgraft_kv::{self as kv, LOCKS};
use tonic::Status;

use crate::sort::sort;

/// All prefixes, in ascending order.
const PREFIXES: [&[u8]; 2] = [b"\0grant/", LOCKS];

/// The fields `key` and `range_end` of a request.
type Span = (Vec<u8>, Vec<u8>);

/// Whether the extension uses this key for a grant or a lock.
pub fn is_sql_key(key: &[u8]) -> bool {
    PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Whether a range that begins with this key can contain keys of SQL.
fn begins_low(key: &[u8]) -> bool {
    key.first() == Some(&0)
}

/// The parts of a range without the keys of SQL, in ascending order. `None`: the range contains no
/// such keys.
///
/// # Errors
/// When it contains no other keys.
fn parts(key: &[u8], range_end: &[u8]) -> Result<Option<Vec<Span>>, Status> {
    let denied = || {
        Status::permission_denied(
            "etcdserver: permission denied: keys that begin with \\0grant/ or \\0lock/ belong to \
             SQL",
        )
    };
    let is_before_end = |key: &[u8]| range_end == [0] || key < range_end;
    if range_end.is_empty() && is_sql_key(key) {
        return Err(denied());
    }
    if !begins_low(key) || !is_before_end(key) {
        return Ok(None);
    }
    let (mut parts, mut next) = (Vec::new(), key.to_vec());
    for (first, end) in PREFIXES.map(kv::prefix_range) {
        if next < end && is_before_end(&first) {
            let before = std::mem::replace(&mut next, end);
            if before < first {
                parts.push((before, first));
            }
        }
    }
    if next == key {
        return Ok(None);
    }
    if is_before_end(&next) {
        parts.push((next, range_end.to_vec()));
    }
    if parts.is_empty() { Err(denied()) } else { Ok(Some(parts)) }
}

/// The command that replaces this one, so that no key of SQL is read or changed. `None`: it needs
/// no replacement.
///
/// # Errors
/// When the command, or one of its operations, names only keys of SQL.
pub(crate) fn split(command: &kv::Command) -> Result<Option<kv::Command>, Status> {
    let txn = match command {
        kv::Command::Put(put) => parts(&put.key, &[]).map(|_| None)?,
        kv::Command::DeleteRange(delete) => split_delete(delete)?,
        kv::Command::Txn(txn) if has_low_keys(txn) => Some(split_txn(txn)?),
        _ => None,
    };
    Ok(txn.map(kv::Command::Txn))
}

/// The reply to `command`, made from the reply to its replacement.
pub(crate) fn join(command: &kv::Command, reply: kv::Reply) -> kv::Reply {
    match (command, reply) {
        (kv::Command::DeleteRange(_), kv::Reply::Txn(reply)) => join_deletes(reply),
        (kv::Command::Txn(txn), kv::Reply::Txn(reply)) => join_txn(txn, reply),
        (_, reply) => reply,
    }
}

fn has_low_keys(txn: &kv::Txn) -> bool {
    txn.compare.iter().any(|compare| begins_low(&compare.key))
        || txn.success.iter().chain(&txn.failure).any(|op| match op {
            kv::Op::Range(kv::RangeRequest { key, .. })
            | kv::Op::Put(kv::Put { key, .. })
            | kv::Op::DeleteRange(kv::DeleteRange { key, .. }) => begins_low(key),
            kv::Op::Txn(nested) => has_low_keys(nested),
        })
}

fn split_txn(txn: &kv::Txn) -> Result<kv::Txn, Status> {
    let mut compare = Vec::new();
    for condition in &txn.compare {
        compare.extend(split_condition(condition)?);
    }
    let ops = |ops: &[kv::Op]| ops.iter().map(split_op).collect::<Result<Vec<_>, Status>>();
    Ok(kv::Txn { compare, success: ops(&txn.success)?, failure: ops(&txn.failure)? })
}

/// An operation that is split becomes a nested transaction, so it still has one reply.
fn split_op(op: &kv::Op) -> Result<kv::Op, Status> {
    let nested = match op {
        kv::Op::Range(range) => split_range(range)?.map(|parts| all_of(parts, kv::Op::Range)),
        kv::Op::Put(put) => parts(&put.key, &[]).map(|_| None)?,
        kv::Op::DeleteRange(delete) => split_delete(delete)?,
        kv::Op::Txn(nested) => Some(split_txn(nested)?),
    };
    Ok(nested.map_or_else(|| op.clone(), kv::Op::Txn))
}

fn all_of<T>(parts: Vec<T>, op: impl Fn(T) -> kv::Op) -> kv::Txn {
    kv::Txn { success: parts.into_iter().map(op).collect(), ..kv::Txn::default() }
}

fn split_delete(delete: &kv::DeleteRange) -> Result<Option<kv::Txn>, Status> {
    let prev_kv = delete.prev_kv;
    let op = |(key, range_end)| kv::Op::DeleteRange(kv::DeleteRange { key, range_end, prev_kv });
    Ok(parts(&delete.key, &delete.range_end)?.map(|parts| all_of(parts, op)))
}

pub(crate) fn split_range(
    range: &kv::RangeRequest,
) -> Result<Option<Vec<kv::RangeRequest>>, Status> {
    // Without values, the joined pairs could not be sorted by them.
    let keys_only = range.keys_only && range.sort_target != kv::SortTarget::Value;
    let part = |(key, range_end)| kv::RangeRequest { key, range_end, keys_only, ..range.clone() };
    Ok(parts(&range.key, &range.range_end)?.map(|parts| parts.into_iter().map(part).collect()))
}

/// A range without keys is compared like a missing key. If the condition is false for a missing
/// key, one empty part would make it false for the whole range. Such a condition is not split: it
/// also applies to the keys of SQL between its first and its last part.
fn split_condition(condition: &kv::Compare) -> Result<Vec<kv::Compare>, Status> {
    let Some(mut parts) = parts(&condition.key, &condition.range_end)? else {
        return Ok(vec![condition.clone()]);
    };
    if !holds_for_missing_key(condition) {
        parts = vec![(parts[0].0.clone(), parts[parts.len() - 1].1.clone())];
    }
    let part = |(key, range_end)| kv::Compare { key, range_end, ..condition.clone() };
    Ok(parts.into_iter().map(part).collect())
}

fn holds_for_missing_key(condition: &kv::Compare) -> bool {
    use kv::CompareTarget::{Create, Lease, Mod, Value, Version};
    let given = match condition.target {
        Version(given) | Create(given) | Mod(given) | Lease(given) => given,
        Value(_) => return false,
    };
    match condition.result {
        kv::CompareResult::Equal => given == 0,
        kv::CompareResult::Greater => given < 0,
        kv::CompareResult::Less => given > 0,
        kv::CompareResult::NotEqual => given != 0,
    }
}

fn join_txn(txn: &kv::Txn, reply: kv::TxnReply) -> kv::Reply {
    let ops = if reply.succeeded { &txn.success } else { &txn.failure };
    let responses = ops.iter().zip(reply.responses).map(|answered| match answered {
        (kv::Op::Range(range), kv::Reply::Txn(nested)) => {
            let parts = nested.responses.into_iter().filter_map(|part| match part {
                kv::Reply::Range(part) => Some(part),
                _ => None,
            });
            kv::Reply::Range(join_ranges(range, nested.revision, parts))
        }
        (kv::Op::DeleteRange(_), kv::Reply::Txn(nested)) => join_deletes(nested),
        (kv::Op::Txn(txn), kv::Reply::Txn(nested)) => join_txn(txn, nested),
        (_, reply) => reply,
    });
    kv::Reply::Txn(kv::TxnReply { responses: responses.collect(), ..reply })
}

fn join_deletes(reply: kv::TxnReply) -> kv::Reply {
    let (mut count, mut pairs) = (0, Vec::new());
    for part in reply.responses {
        if let kv::Reply::DeleteRange { deleted, prev_kvs, .. } = part {
            count += deleted;
            pairs.extend(prev_kvs);
        }
    }
    kv::Reply::DeleteRange { revision: reply.revision, deleted: count, prev_kvs: pairs }
}

/// The reply to `range`, made from the replies for its parts.
pub(crate) fn join_ranges(
    range: &kv::RangeRequest,
    revision: i64,
    parts: impl IntoIterator<Item = kv::RangeReply>,
) -> kv::RangeReply {
    let mut whole = kv::RangeReply { revision, ..kv::RangeReply::default() };
    for part in parts {
        whole.count += part.count;
        whole.more |= part.more;
        whole.kvs.extend(part.kvs);
    }
    sort(&mut whole.kvs, range.sort_target, range.sort_order);
    if let Ok(limit @ 1..) = usize::try_from(range.limit) {
        whole.more |= whole.kvs.len() > limit;
        whole.kvs.truncate(limit);
    }
    if range.keys_only {
        whole.kvs.iter_mut().for_each(|pair| pair.value.clear());
    }
    whole
}

#[cfg(test)]
mod tests;
