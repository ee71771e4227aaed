//! Deletions and transactions whose replies are too large for the state machine.
//!
//! The machine refuses such a command, and changes nothing. It then gets the command without the
//! wishes for pairs, and these are read from the revisions before and after it.

use pgraft_kv::{Command, Op, RangeReply, RangeRequest, Reply, SortOrder, SortTarget, Txn};
use tonic::{Code, Status};

use crate::api::{Api, Way};
use crate::sort::sort;
use crate::status::{TOO_MUCH, refused};

/// The fields `key` and `range_end` of an operation that writes.
type Written<'a> = (&'a [u8], &'a [u8]);

impl Api {
    /// Carries out a command, however large its reply is.
    pub(crate) async fn carry_out(
        &self,
        user: &str,
        command: &Command,
        way: Way,
    ) -> Result<Reply, Status> {
        let refusal = match self.send(user, command, way).await? {
            Ok(reply) => return Ok(reply),
            Err(refusal) => refusal,
        };
        let op = match command {
            Command::DeleteRange(delete) => Op::DeleteRange(delete.clone()),
            Command::Txn(txn) => Op::Txn(txn.clone()),
            _ => return Err(refused(refusal)),
        };
        let light = match without_pairs(&op) {
            light if light == op || !TOO_MUCH.contains(&refusal.code) => {
                return Err(refused(refusal));
            }
            Op::Txn(txn) => Command::Txn(txn),
            Op::DeleteRange(delete) => Command::DeleteRange(delete),
            Op::Range(_) | Op::Put(_) => return Err(refused(refusal)),
        };
        let mut reply = self.send(user, &light, way).await?.map_err(refused)?;
        // Any other error would tell the client that nothing has changed.
        self.add_pairs(user, &op, &mut reply).await.map_err(|status| {
            let why = status.message();
            Status::new(
                Code::Unavailable,
                format!("the request is done, but its reply is lost: {why}"),
            )
        })?;
        Ok(reply)
    }

    async fn add_pairs(&self, user: &str, op: &Op, reply: &mut Reply) -> Result<(), Status> {
        let after = match reply {
            Reply::Txn(txn) => txn.revision,
            Reply::DeleteRange { revision, .. } => *revision,
            _ => return Ok(()),
        };
        let mut steps = Vec::new();
        flatten(op, reply, &mut steps);
        let changes = |reply: &Reply| {
            matches!(reply, Reply::Put { .. } | Reply::DeleteRange { deleted: 1.., .. })
        };
        let before = after - i64::from(steps.iter().any(|(_, reply)| changes(reply)));
        let old = |(key, end): Written<'_>| {
            let range = RangeRequest { range_end: end.to_vec(), ..RangeRequest::key(key) };
            self.read(user, RangeRequest { revision: before, ..range }, true)
        };
        let mut written: Vec<Written<'_>> = Vec::new();
        for step in steps {
            match step {
                (Op::Put(put), Reply::Put { prev_kv, .. }) => {
                    if put.prev_kv {
                        *prev_kv = old((&put.key, &[])).await?.kvs.pop();
                    }
                    written.push((&put.key, &[]));
                }
                (Op::DeleteRange(delete), Reply::DeleteRange { prev_kvs, .. }) => {
                    if delete.prev_kv {
                        *prev_kvs = old((&delete.key, &delete.range_end)).await?.kvs;
                        prev_kvs.retain(|pair| !contains(&written, &pair.key));
                    }
                    written.push((&delete.key, &delete.range_end));
                }
                (Op::Range(range), Reply::Range(reply)) if !range.count_only => {
                    let read = self.read_between(user, range, &written, [before, after]).await?;
                    (reply.kvs, reply.more) = (read.kvs, read.more);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads a range as it was when the request had `written` some keys. No key changes twice.
    async fn read_between(
        &self,
        user: &str,
        range: &RangeRequest,
        written: &[Written<'_>],
        [before, after]: [i64; 2],
    ) -> Result<RangeReply, Status> {
        if range.revision > 0 || written.is_empty() {
            let revision = if range.revision > 0 { range.revision } else { before };
            return self.read(user, RangeRequest { revision, ..range.clone() }, true).await;
        }
        let mut reply = RangeReply::default();
        for revision in [before, after] {
            let (sort_order, sort_target) = (SortOrder::None, SortTarget::Key);
            let keys_only = range.keys_only && range.sort_target != SortTarget::Value;
            let all = RangeRequest {
                revision,
                limit: 0,
                sort_order,
                sort_target,
                keys_only,
                ..range.clone()
            };
            let pairs = self.read(user, all, true).await?.kvs.into_iter();
            let is_first = reply.revision == 0;
            reply.kvs.extend(pairs.filter(|pair| contains(written, &pair.key) != is_first));
            reply.revision = revision;
        }
        reply.kvs.sort_by(|one, other| one.key.cmp(&other.key));
        sort(&mut reply.kvs, range.sort_target, range.sort_order);
        if let Ok(limit @ 1..) = usize::try_from(range.limit) {
            reply.more = reply.kvs.len() > limit;
            reply.kvs.truncate(limit);
        }
        if range.keys_only {
            reply.kvs.iter_mut().for_each(|pair| pair.value.clear());
        }
        Ok(reply)
    }
}

fn without_pairs(op: &Op) -> Op {
    let mut op = op.clone();
    match &mut op {
        Op::Range(range) => range.count_only = true,
        Op::Put(put) => put.prev_kv = false,
        Op::DeleteRange(delete) => delete.prev_kv = false,
        Op::Txn(Txn { success, failure, .. }) => {
            success.iter_mut().chain(failure).for_each(|op| *op = without_pairs(op));
        }
    }
    op
}

/// Lists the operations that were carried out, each with its reply.
fn flatten<'a>(op: &'a Op, reply: &'a mut Reply, steps: &mut Vec<(&'a Op, &'a mut Reply)>) {
    match (op, reply) {
        (Op::Txn(txn), Reply::Txn(reply)) => {
            let ops = if reply.succeeded { &txn.success } else { &txn.failure };
            ops.iter().zip(&mut reply.responses).for_each(|(op, reply)| flatten(op, reply, steps));
        }
        step => steps.push(step),
    }
}

fn contains(written: &[Written<'_>], key: &[u8]) -> bool {
    written.iter().any(|&(first, end)| match end {
        [] => key == first,
        [0] => key >= first,
        end => key >= first && key < end,
    })
}
