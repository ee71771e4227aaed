//! Transactions that read and write several keys, with compares on revisions, range reads, reads of
//! older revisions, and a few compactions. Revisions belong to the whole store, so these operations
//! have no key and are judged as one object. The workloads `bank` and `append` check invariants
//! over several keys.

use std::collections::BTreeMap;

use pgraft_judge::history::Fact;
use pgraft_kv::{Command, CompareTarget, DeleteRange, Op, Put, Query, RangeRequest, Txn};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Number of keys.
const KEYS: u64 = 8;
/// Maximum number of keys in a transaction.
const KEYS_PER_TXN_MAX: u64 = 3;
/// Number of revisions that a compaction keeps.
const REVISIONS_KEPT: i64 = 50;

#[derive(Default)]
pub(super) struct Transactions {
    values: u64,
    /// The newest revision in an answer.
    revision: i64,
    /// The last known revision at which each key changed.
    changed: BTreeMap<String, i64>,
}

impl Transactions {
    fn keys(&self, rng: &mut Rng) -> Vec<String> {
        let mut numbers: Vec<u64> = (0..KEYS).collect();
        rng.shuffle(&mut numbers);
        numbers.truncate(rng.between(1, KEYS_PER_TXN_MAX) as usize);
        numbers.iter().map(|number| format!("t/{number}")).collect()
    }

    fn value(&mut self) -> String {
        self.values += 1;
        self.values.to_string()
    }

    /// Reads some keys in one transaction.
    fn read(&self, rng: &mut Rng) -> Command {
        let success = self.keys(rng).iter().map(|key| kv::get_op(key)).collect();
        Command::Txn(Txn { success, ..Txn::default() })
    }

    /// Writes some keys if none has changed since the last known revision. Otherwise it reads them.
    fn write(&mut self, rng: &mut Rng) -> Command {
        let keys = self.keys(rng);
        let seen = |key: &String| *self.changed.get(key).unwrap_or(&0);
        let compare = |key: &String| kv::compare(key, CompareTarget::Mod(seen(key)));
        let is_blind = rng.permille(200);
        let guards: &[String] = if is_blind { &[] } else { &keys };
        let compare = guards.iter().map(compare).collect();
        let failure = guards.iter().map(|key| kv::get_op(key)).collect();
        let mut success: Vec<Op> = Vec::new();
        for key in &keys {
            success.push(match rng.permille(150) {
                true => Op::DeleteRange(DeleteRange::key(key.as_str())),
                false => Op::Put(Put::new(key.as_str(), self.value())),
            });
        }
        Command::Txn(Txn { compare, success, failure })
    }

    fn older(&self, rng: &mut Rng) -> RangeRequest {
        let back = rng.scaled(0, 2 * REVISIONS_KEPT as u64) as i64;
        RangeRequest { revision: (self.revision - back).max(1), ..RangeRequest::prefix(b"t/") }
    }
}

impl Workload for Transactions {
    fn next(&mut self, _client: u64, rng: &mut Rng) -> Option<Operation> {
        let name = Name::Transactions;
        let command = match rng.weighted(&[5, 8, 4, 3, 1]) {
            0 => self.read(rng),
            1 => self.write(rng),
            2 => {
                let all = Query::Range(RangeRequest::prefix(b"t/"));
                return Some(kv::query(name, None, &all, rng.permille(100)));
            }
            3 => return Some(kv::query(name, None, &Query::Range(self.older(rng)), false)),
            _ => Command::Compact { revision: (self.revision - REVISIONS_KEPT).max(1) },
        };
        Some(kv::command(name, None, &command))
    }

    fn on_end(&mut self, _client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        let observed = kv::observe(operation, end);
        let answer = kv::answer(end);
        let Some(revision) = answer.as_ref().and_then(kv::revision) else { return observed };
        self.revision = self.revision.max(revision);
        if !observed.facts.contains(&Fact::Skipped) {
            for fact in &operation.facts {
                match fact {
                    Fact::Put { key, .. } => self.changed.insert(key.clone(), revision),
                    Fact::Delete { key } => self.changed.insert(key.clone(), 0),
                    _ => None,
                };
            }
        }
        for fact in &observed.facts {
            if let Fact::Got { key, revision, .. } = fact {
                self.changed.insert(key.clone(), *revision as i64);
            }
        }
        observed
    }
}
