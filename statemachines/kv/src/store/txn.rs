//! Requests that write: put, delete and transactions.
//!
//! A transaction has three steps:
//! 1. [`validate`] checks everything that does not depend on stored data.
//! 2. The conditions select the operations to run. All conditions are checked against the state
//!    before the transaction. The selected operations are checked too.
//! 3. The operations are run. If one of them still fails (a delete of too many keys), the SDK
//!    undoes the whole command.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::range::{Found, Span, change_value, existing, pairs_of, walk};
use super::{Store, current, current_pair, readable};
use crate::api::{
    Compare, CompareResult, CompareTarget, DeleteRange, Op, Put, RangeRequest, Reply, Txn, TxnReply,
};
use crate::limits::{KEY_BYTES_MAX, TXN_OPS_CEILING, VALUE_BYTES_MAX};
use crate::rejection::Rejection;
use crate::rows::Current;

/// Checks everything in a put that does not depend on stored data.
pub(crate) fn check_put(put: &Put) -> Result<(), Rejection> {
    check_key(&put.key, &[])?;
    if put.value.len() > VALUE_BYTES_MAX {
        return Err(Rejection::ValueTooLarge(put.value.len()));
    }
    if put.ignore_value && !put.value.is_empty() {
        return Err(Rejection::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(Rejection::LeaseProvided);
    }
    Ok(())
}

/// Checks the two ends of a range. They may be one byte longer than a key, because the successor of
/// the longest key is one byte longer.
pub(crate) fn check_key(key: &[u8], range_end: &[u8]) -> Result<(), Rejection> {
    if key.is_empty() {
        return Err(Rejection::EmptyKey);
    }
    let longest = key.len().max(range_end.len());
    if longest > KEY_BYTES_MAX + usize::from(!range_end.is_empty()) {
        return Err(Rejection::KeyTooLarge(longest));
    }
    Ok(())
}

/// Checks everything in a transaction that does not depend on stored data, in all branches.
pub(crate) fn validate(txn: &Txn) -> Result<(), Rejection> {
    validate_ops(txn, TXN_OPS_CEILING)?;
    written_keys(&txn.success)?;
    written_keys(&txn.failure)?;
    Ok(())
}

fn validate_ops(txn: &Txn, ops_max: usize) -> Result<(), Rejection> {
    let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let left = ops_max.checked_sub(ops).ok_or(Rejection::TooManyOps)?;
    for compare in &txn.compare {
        check_key(&compare.key, &compare.range_end)?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(range) => check_key(&range.key, &range.range_end)?,
            Op::Put(put) => check_put(put)?,
            Op::DeleteRange(delete) => check_key(&delete.key, &delete.range_end)?,
            Op::Txn(txn) => validate_ops(txn, left)?,
        }
    }
    Ok(())
}

/// Returns the keys that a list of operations can put, and the ranges that it can delete. A key
/// must not be put twice, or put and deleted. Only the two branches of one transaction may put the
/// same key, because only one of them is run.
fn written_keys(ops: &[Op]) -> Result<(BTreeSet<&[u8]>, Vec<Span>), Rejection> {
    let (mut put, mut deleted) = (BTreeSet::new(), Vec::new());
    // The puts of this list, and each nested transaction, must avoid the deletes of all others.
    let mut writers = Vec::new();
    for op in ops {
        let (keys, spans) = match op {
            Op::Range(_) => continue,
            Op::Put(one) => (BTreeSet::from([&one.key[..]]), Vec::new()),
            Op::DeleteRange(it) => (BTreeSet::new(), vec![Span::new(&it.key, &it.range_end)]),
            Op::Txn(txn) => {
                let (mut keys, mut spans) = written_keys(&txn.success)?;
                let (other_keys, other_spans) = written_keys(&txn.failure)?;
                keys.extend(other_keys);
                spans.extend(other_spans);
                (keys, spans)
            }
        };
        if !keys.iter().all(|key| put.insert(*key)) {
            return Err(Rejection::DuplicateKey);
        }
        if !spans.is_empty() {
            writers.push((keys, spans));
        }
    }
    for (own, spans) in writers {
        for span in &spans {
            let (Span::One(first) | Span::Many(first, _)) = span;
            let from = (Bound::Included(&first[..]), Bound::Unbounded);
            let mut inside = put.range::<[u8], _>(from).take_while(|key| span.contains(key));
            if inside.any(|key| !own.contains(key)) {
                return Err(Rejection::DuplicateKey);
            }
        }
        deleted.extend(spans);
    }
    Ok((put, deleted))
}

/// The operations selected by the conditions.
struct SelectedOps<'t> {
    succeeded: bool,
    ops: &'t [Op],
    /// The selections for the nested transactions in `ops`, in the same order.
    nested: Vec<SelectedOps<'t>>,
}

impl Store<'_> {
    /// Writes one key.
    pub(crate) fn put_request(&mut self, put: &Put) -> Result<Reply, Rejection> {
        let old = current(&put.key);
        check_put_against_store(put, old)?;
        self.do_put(put, old)
    }

    /// Deletes a key or a range of keys.
    pub(crate) fn delete_request(&mut self, delete: &DeleteRange) -> Result<Reply, Rejection> {
        let span = Span::new(&delete.key, &delete.range_end);
        let found = match &span {
            Span::One(key) => {
                let state = current(key).filter(Current::exists);
                state.map(|state| Found { key: key.clone(), state }).into_iter().collect()
            }
            Span::Many(..) => existing(&span)?,
        };
        self.check_change_limits(found.iter().map(|found| &found.key[..]))?;
        let prev_kvs = if delete.prev_kv { pairs_of(&found) } else { Vec::new() };
        for Found { key, state } in &found {
            self.delete(key, *state);
        }
        let deleted = found.len() as i64;
        Ok(Reply::DeleteRange { revision: self.header(), deleted, prev_kvs })
    }

    /// Runs a transaction that [`validate`] has accepted.
    pub(crate) fn txn_request(&mut self, txn: &Txn) -> Result<TxnReply, Rejection> {
        let selected = select_ops(txn);
        self.check_selected(&selected)?;
        self.run_selected(&selected)
    }

    fn check_selected(&mut self, selected: &SelectedOps<'_>) -> Result<(), Rejection> {
        for op in selected.ops {
            match op {
                Op::Range(RangeRequest { revision, .. }) => {
                    // Earlier operations can increase the revision, but a read must not ask for the
                    // new revision.
                    readable(*revision, self.revision_before())?;
                }
                Op::Put(put) => check_put_against_store(put, current(&put.key))?,
                Op::DeleteRange(_) | Op::Txn(_) => {}
            }
        }
        selected.nested.iter().try_for_each(|nested| self.check_selected(nested))
    }

    fn run_selected(&mut self, selected: &SelectedOps<'_>) -> Result<TxnReply, Rejection> {
        let mut nested = selected.nested.iter();
        let mut responses = Vec::with_capacity(selected.ops.len());
        for op in selected.ops {
            responses.push(match op {
                Op::Range(range) => Reply::Range(self.range(range)?),
                Op::Put(put) => self.do_put(put, current(&put.key))?,
                Op::DeleteRange(delete) => self.delete_request(delete)?,
                Op::Txn(_) => {
                    let selected = nested.next().expect("one selection per nested transaction");
                    Reply::Txn(self.run_selected(selected)?)
                }
            });
        }
        Ok(TxnReply { revision: self.header(), succeeded: selected.succeeded, responses })
    }

    fn do_put(&mut self, put: &Put, old: Option<Current>) -> Result<Reply, Rejection> {
        let existing = old.filter(Current::exists);
        let prev_kv = existing.filter(|_| put.prev_kv).map(current_pair);
        let lease = match existing {
            Some(existing) if put.ignore_lease => existing.lease,
            _ => put.lease,
        };
        match existing {
            Some(existing) if put.ignore_value => {
                self.put(&put.key, &change_value(existing.change), lease, old);
            }
            _ => self.put(&put.key, &put.value, lease, old),
        }
        // With `ignore_value`, a short request can write long values.
        self.check_change_limits(std::iter::empty())?;
        Ok(Reply::Put { revision: self.header(), prev_kv })
    }
}

/// Checks everything in a put that depends on stored data.
fn check_put_against_store(put: &Put, old: Option<Current>) -> Result<(), Rejection> {
    if put.lease != 0 && !super::lease::is_alive(put.lease) {
        return Err(Rejection::LeaseNotFound);
    }
    let exists = old.is_some_and(|old| old.exists());
    if (put.ignore_value || put.ignore_lease) && !exists {
        return Err(Rejection::KeyNotFound);
    }
    Ok(())
}

fn select_ops(txn: &Txn) -> SelectedOps<'_> {
    let succeeded = txn.compare.iter().all(holds);
    let ops = if succeeded { &txn.success } else { &txn.failure };
    let nested = ops
        .iter()
        .filter_map(|op| match op {
            Op::Txn(txn) => Some(select_ops(txn)),
            _ => None,
        })
        .collect();
    SelectedOps { succeeded, ops, nested }
}

fn holds(compare: &Compare) -> bool {
    let mut any = false;
    let mut all = true;
    let mut check = |state: Current| {
        any = true;
        all = all && holds_for(compare, Some(state));
    };
    match Span::new(&compare.key, &compare.range_end) {
        Span::One(key) => current(&key).filter(Current::exists).into_iter().for_each(&mut check),
        span @ Span::Many(..) => walk(&span, u64::MAX, |_, state| check(state)),
    }
    if any { all } else { holds_for(compare, None) }
}

/// For a missing key, all numbers count as 0, and comparisons of the value are false.
fn holds_for(compare: &Compare, state: Option<Current>) -> bool {
    let number = |of: fn(&Current) -> i64| state.as_ref().map_or(0, of);
    let order = match &compare.target {
        CompareTarget::Version(given) => number(|state| state.version as i64).cmp(given),
        CompareTarget::Create(given) => number(|state| state.create as i64).cmp(given),
        CompareTarget::Mod(given) => number(|state| state.change.main as i64).cmp(given),
        CompareTarget::Lease(given) => number(|state| state.lease).cmp(given),
        CompareTarget::Value(given) => match state {
            None => return false,
            Some(state) => change_value(state.change).as_slice().cmp(given),
        },
    };
    match compare.result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::NotEqual => order.is_ne(),
    }
}
