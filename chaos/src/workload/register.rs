//! Uses keys as registers: put, get, compare-and-set and delete. Each written value is unique, so
//! each read shows which write it saw.
//!
//! Most keys are used only by a few clients for 50 to 200 operations. This keeps the search for a
//! linearizable order small, however long the run is. One hot key is used during the whole run. The
//! checker first tries the order of the log indexes, which is fast also for this key.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_judge::history::Fact;
use pgraft_kv::{Command, CompareTarget, DeleteRange, Put, Txn};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Maximum number of clients of a short-lived key. A client that continues under a new number
/// counts again.
const CLIENTS_PER_KEY_MAX: usize = 5;
/// Minimum and maximum number of operations of a short-lived key.
const OPERATIONS_PER_KEY: (u64, u64) = (50, 200);
/// The key that is used during the whole run.
const HOT: &str = "r/hot";

pub(super) struct Register {
    name: Name,
    /// Share of the operations that use the hot key, per mille.
    hot_permille: u64,
    /// Short-lived keys that have operations left.
    open: BTreeMap<u64, ShortLivedKey>,
    keys: u64,
    values: u64,
    /// The last value that an answer showed for each key. `None`: the key does not exist.
    seen: BTreeMap<String, Option<String>>,
}

struct ShortLivedKey {
    clients: BTreeSet<u64>,
    left: u64,
}

impl Register {
    /// Uses mostly short-lived keys.
    pub(super) fn new() -> Register {
        Register::with(Name::Register, 100)
    }

    /// Uses mostly the hot key.
    pub(super) fn hot() -> Register {
        Register::with(Name::HotKey, 900)
    }

    fn with(name: Name, hot_permille: u64) -> Register {
        let (open, seen) = (BTreeMap::new(), BTreeMap::new());
        Register { name, hot_permille, open, keys: 0, values: 0, seen }
    }

    fn key(&mut self, client: u64, rng: &mut Rng) -> String {
        if rng.permille(self.hot_permille) {
            return HOT.to_owned();
        }
        let has_client = |(_, short): &(&u64, &ShortLivedKey)| short.clients.contains(&client);
        let room = |(_, short): &(&u64, &ShortLivedKey)| short.clients.len() < CLIENTS_PER_KEY_MAX;
        let found = self.open.iter().find(has_client).or_else(|| self.open.iter().find(room));
        let number = match found {
            Some((number, _)) => *number,
            None => {
                self.keys += 1;
                let left = rng.between(OPERATIONS_PER_KEY.0, OPERATIONS_PER_KEY.1);
                self.open.insert(self.keys, ShortLivedKey { clients: BTreeSet::new(), left });
                self.keys
            }
        };
        let short = self.open.get_mut(&number).expect("found or just inserted");
        short.clients.insert(client);
        short.left -= 1;
        if short.left == 0 {
            self.open.remove(&number);
        }
        format!("r/{number}")
    }

    fn value(&mut self) -> String {
        self.values += 1;
        self.values.to_string()
    }

    /// Compares with the last known value, so that about half of the compares succeed.
    fn compare_and_set(&mut self, key: &str) -> Command {
        let target = match self.seen.get(key) {
            Some(Some(value)) => CompareTarget::Value(value.as_bytes().to_vec()),
            Some(None) | None => CompareTarget::Version(0),
        };
        Command::Txn(Txn {
            compare: vec![kv::compare(key, target)],
            success: vec![kv::put_op(key, &self.value())],
            failure: vec![kv::get_op(key)],
        })
    }
}

impl Workload for Register {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        let key = self.key(client, rng);
        let command = match rng.weighted(&[8, 1, 6, 4, 1]) {
            kind @ (0 | 1) => return Some(kv::get(self.name, &key, kind == 1)),
            2 => Command::Put(Put::new(key.as_str(), self.value())),
            3 => self.compare_and_set(&key),
            _ => Command::DeleteRange(DeleteRange::key(key.as_str())),
        };
        Some(kv::command(self.name, Some(&key), &command))
    }

    fn on_end(&mut self, _client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        let observed = kv::observe(operation, end);
        if kv::answer(end).is_none() {
            return observed;
        }
        let skipped = observed.facts.contains(&Fact::Skipped);
        let done = operation.facts.iter().filter(|_| !skipped);
        for fact in done.chain(&observed.facts) {
            match fact {
                Fact::Put { key, value, .. } => {
                    self.seen.insert(key.clone(), Some(value.clone()));
                }
                Fact::Delete { key } => {
                    self.seen.insert(key.clone(), None);
                }
                Fact::Got { key, value, .. } => {
                    self.seen.insert(key.clone(), value.clone());
                }
                _ => {}
            }
        }
        observed
    }
}
