//! Accounts whose total balance never changes. A transfer succeeds only if both accounts still have
//! the values that the client read. Each value contains a unique number besides the balance, so
//! that no two values are equal.

use std::collections::BTreeMap;

use pgraft_judge::history::Fact;
use pgraft_kv::{Command, CompareTarget, Query, RangeRequest, Reply as KvReply, Txn};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Number of accounts.
const ACCOUNTS: u64 = 6;
/// Balance of each account at the start.
const BALANCE: i64 = 100;
/// All accounts share one key, so the checker judges them together.
const KEY: &str = "b";

/// The accounts by key, with their values.
type Accounts = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Bank {
    values: u64,
    /// Whether the accounts exist.
    is_open: bool,
    /// The accounts as each client last read them.
    read: BTreeMap<u64, Accounts>,
}

impl Bank {
    fn value(&mut self, balance: i64) -> String {
        self.values += 1;
        format!("{balance} #{}", self.values)
    }

    fn open(&mut self) -> Operation {
        let keys: Vec<String> = (0..ACCOUNTS).map(account).collect();
        let open = Txn {
            compare: vec![kv::compare(&keys[0], CompareTarget::Version(0))],
            success: keys.iter().map(|key| kv::put_op(key, &self.value(BALANCE))).collect(),
            failure: keys.iter().map(|key| kv::get_op(key)).collect(),
        };
        let operation = kv::command(Name::Bank, Some(KEY), &Command::Txn(open));
        Operation { says: "open the accounts".to_owned(), ..operation }
    }

    fn total(&self, stale: bool) -> Operation {
        let prefix = format!("{KEY}/");
        let all = Query::Range(RangeRequest::prefix(prefix.as_bytes()));
        kv::query(Name::Bank, Some(KEY), &all, stale)
    }

    fn transfer(&mut self, accounts: &Accounts, rng: &mut Rng) -> Operation {
        let mut keys: Vec<&String> = accounts.keys().collect();
        rng.shuffle(&mut keys);
        let (from, to) = (keys[0], keys[1]);
        let (has, gets) = (balance(&accounts[from]), balance(&accounts[to]));
        let amount = rng.between(0, has.clamp(0, 20) as u64) as i64;
        let unchanged =
            |key: &str| kv::compare(key, CompareTarget::Value(accounts[key].as_bytes().to_vec()));
        let move_money = Txn {
            compare: vec![unchanged(from), unchanged(to)],
            success: vec![
                kv::put_op(from, &self.value(has - amount)),
                kv::put_op(to, &self.value(gets + amount)),
            ],
            failure: vec![kv::get_op(from), kv::get_op(to)],
        };
        let operation = kv::command(Name::Bank, Some(KEY), &Command::Txn(move_money));
        Operation { says: format!("transfer {amount} from {from} to {to}"), ..operation }
    }
}

impl Workload for Bank {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        if !self.is_open {
            return Some(self.open());
        }
        match self.read.remove(&client) {
            Some(accounts) if rng.permille(850) => Some(self.transfer(&accounts, rng)),
            _ => Some(self.total(rng.permille(100))),
        }
    }

    fn on_end(&mut self, client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        let mut observed = kv::observe(operation, end);
        let Some(answer) = kv::answer(end) else { return observed };
        self.is_open |= matches!(answer, KvReply::Txn(_));
        if let KvReply::Range(range) = answer {
            let pair = |kv: &pgraft_kv::KeyValue| (kv::text(&kv.key), kv::text(&kv.value));
            let accounts: Accounts = range.kvs.iter().map(pair).collect();
            if accounts.len() as u64 >= 2 {
                self.read.insert(client, accounts.clone());
            }
            // A stale read can show the time before the accounts were created.
            if !accounts.is_empty() {
                let balances: Vec<i64> = accounts.values().map(|value| balance(value)).collect();
                observed.says = format!("{balances:?}, {} in all", balances.iter().sum::<i64>());
                let total = ACCOUNTS as i64 * BALANCE;
                observed.facts.push(Fact::Balances { balances, total });
            }
        }
        observed
    }
}

fn account(number: u64) -> String {
    format!("{KEY}/{number}")
}

/// The balance in a value. A value that this workload did not write counts as 0, so the total is
/// wrong and the checker notices it.
fn balance(value: &str) -> i64 {
    value.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or(0)
}
