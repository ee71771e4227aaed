//! Clients that take turns with a lock of etcd's service `Lock`. Only clients of etcd's API can use
//! it (`clients::etcd`).
//!
//! A client gets a lease, waits for the lock, changes a value a few times, and releases the lock.
//! Some clients never release it, so the lock becomes free when their lease ends. Each change is a
//! transaction that compares the create revision of the client's key, as a fencing token, and reads
//! the keys of all clients that came before. `judging::etcd::locks` checks that there are none.

use std::collections::BTreeMap;

use pgraft_judge::history::{Call, Fact};
use pgraft_kv::{
    Command, CompareTarget, DeleteRange, Op, Put, RangeRequest, Reply as KvReply, Txn, TxnReply,
};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Name of the lock.
pub(crate) const LOCK: &str = "lock";
/// Prefix of the keys that the service writes.
const PREFIX: &[u8] = b"lock/";
/// The key whose value the lock protects.
const GUARDED: &str = "guarded";
/// The leases have ids above this number, and those of other workloads are lower.
const LEASES: i64 = 1 << 32;
/// Time to live of the leases, in seconds.
const TTL: i64 = 3;
/// Maximum number of changes while a client has the lock.
const CHANGES_MAX: u64 = 4;

#[derive(Default)]
pub(super) struct Locks {
    leases: i64,
    values: u64,
    /// The lease of each client, and what it does next.
    clients: BTreeMap<u64, (i64, NextStep)>,
}

/// The next step of a client with a lease.
#[derive(Clone, Copy)]
enum NextStep {
    Lock,
    /// It has the lock. The token is the create revision of its key.
    Change {
        token: i64,
        left: u64,
    },
}

impl Locks {
    fn change(&mut self, lease: i64, token: i64) -> Operation {
        self.values += 1;
        let before = RangeRequest { max_create_revision: token, ..RangeRequest::prefix(PREFIX) };
        let command = Command::Txn(Txn {
            compare: vec![kv::compare(&key(lease), CompareTarget::Create(token))],
            success: vec![kv::put_op(GUARDED, &self.values.to_string()), Op::Range(before)],
            failure: vec![kv::get_op(&key(lease))],
        });
        operation(&command, format!("guarded put {} with token {token}", self.values))
    }
}

impl Workload for Locks {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        Some(match self.clients.get(&client).copied() {
            None => {
                self.leases += 1;
                let id = LEASES + self.leases;
                operation(&Command::LeaseGrant { id, ttl: TTL }, format!("lease {id} for a lock"))
            }
            Some((lease, NextStep::Lock)) => operation(&request(lease), format!("lock as {lease}")),
            Some((lease, NextStep::Change { token, left: 1.. })) => self.change(lease, token),
            Some((lease, NextStep::Change { left: 0, .. })) if rng.permille(800) => {
                let command = Command::DeleteRange(DeleteRange::key(key(lease)));
                operation(&command, format!("unlock as {lease}"))
            }
            Some((_, NextStep::Change { left: 0, .. })) => {
                // This client never releases the lock.
                self.clients.remove(&client);
                return None;
            }
        })
    }

    fn on_end(&mut self, client: u64, op: u64, operation: &Operation, end: &End) -> Observation {
        let mut observed = kv::observe(operation, end);
        observed.facts.retain(|fact| matches!(fact, Fact::Revision { .. }));
        let next = match (kv::answer(end), self.clients.get(&client).copied()) {
            (Some(KvReply::LeaseGrant { id, .. }), _) => Some((id, NextStep::Lock)),
            (
                Some(KvReply::Txn(TxnReply { revision, succeeded: true, .. })),
                Some((lease, next)),
            ) => {
                let next = match next {
                    NextStep::Lock => {
                        NextStep::Change { token: revision, left: op % CHANGES_MAX + 1 }
                    }
                    NextStep::Change { token, left } => NextStep::Change { token, left: left - 1 },
                };
                Some((lease, next))
            }
            // The request was not carried out.
            (None, before) if matches!(end, End::Fail(_)) => before,
            _ => None,
        };
        match next {
            Some(next) => drop(self.clients.insert(client, next)),
            None => drop(self.clients.remove(&client)),
        }
        observed
    }
}

/// The command with which the service `Lock` writes the key of a client.
fn request(lease: i64) -> Command {
    let put = Put { lease, ..Put::new(key(lease), "") };
    Command::Txn(Txn {
        compare: vec![kv::compare(&key(lease), CompareTarget::Create(0))],
        success: vec![Op::Put(put)],
        failure: vec![kv::get_op(&key(lease))],
    })
}

/// The key of a client, as the service names it.
fn key(lease: i64) -> String {
    format!("{LOCK}/{lease:x}")
}

/// Creates an operation without facts. With facts, some checkers would expect every renewal of the
/// lease in the history, but the renewals of a waiting client are not recorded.
fn operation(command: &Command, says: String) -> Operation {
    Operation { says, facts: Vec::new(), ..kv::command(Name::Locks, None, command) }
}

/// The lease with which an operation requests the lock. `None`: it is another operation.
pub(crate) fn lock_lease(operation: &Operation) -> Option<i64> {
    if operation.workload != Name::Locks || operation.call != Call::Command {
        return None;
    }
    match Command::decode(&operation.payload) {
        Ok(Command::Txn(txn)) => match &txn.success[..] {
            [Op::Put(put)] if put.lease >= LEASES => Some(put.lease),
            _ => None,
        },
        _ => None,
    }
}

/// Whether the service `Lock` wrote this key.
pub(crate) fn is_lock_key(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

/// Whether a command may come from the service `Lock`, or from a client that renews its lease while
/// it waits for the lock. Such commands are not in the history.
pub(crate) fn is_of_lock_service(payload: &[u8]) -> bool {
    match Command::decode(payload) {
        Ok(Command::LeaseKeepAlive { id }) => id >= LEASES,
        Ok(Command::DeleteRange(delete)) => is_lock_key(&delete.key),
        Ok(Command::Txn(txn)) => {
            matches!(&txn.success[..], [Op::DeleteRange(delete)] if is_lock_key(&delete.key))
        }
        _ => false,
    }
}

/// The clients' keys that a transaction read when it changed the guarded value: the key of its own
/// client, and those of earlier clients. `None`: the command is no such transaction, or had no
/// effect.
pub(crate) fn holders(payload: &[u8], reply: &[u8]) -> Option<Vec<String>> {
    let (Ok(Command::Txn(txn)), Ok(KvReply::Txn(done))) =
        (Command::decode(payload), KvReply::decode(reply))
    else {
        return None;
    };
    let [Op::Put(put), Op::Range(_)] = &txn.success[..] else { return None };
    let [_, KvReply::Range(found)] = &done.responses[..] else { return None };
    let is_change = put.key == GUARDED.as_bytes() && done.succeeded;
    is_change.then(|| found.kvs.iter().map(|pair| kv::text(&pair.key)).collect())
}
