//! Large replies: transactions that read up to a megabyte and write a small value.

use pgraft_judge::history::Fact;
use pgraft_kv::{Command, Op, Put, Txn};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Number of keys with large values.
const KEYS: u64 = 16;

/// Clients write large values and read many of them at once.
#[derive(Default)]
pub(super) struct Large {
    writes: u64,
}

impl Workload for Large {
    fn next(&mut self, _client: u64, rng: &mut Rng) -> Option<Operation> {
        self.writes += 1;
        let value = self.writes;
        let command = if rng.permille(300) {
            let bytes = rng.between(16 << 10, 64 << 10) as usize;
            Command::Put(Put::new(key(rng.below(KEYS)), format!("{value:0>bytes$}")))
        } else {
            let reads = rng.scaled(1, KEYS);
            let mut success: Vec<Op> = (0..reads).map(|one| kv::get_op(&key(one))).collect();
            success.push(kv::put_op("large/count", &value.to_string()));
            Command::Txn(Txn { success, ..Txn::default() })
        };
        let operation = kv::command(Name::Large, None, &command);
        Some(Operation { facts: short(operation.facts), ..operation })
    }

    fn on_end(&mut self, _client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        let observed = kv::observe(operation, end);
        Observation { facts: short(observed.facts), ..observed }
    }
}

fn key(number: u64) -> String {
    format!("large/{number}")
}

/// Removes the leading zeros of the values. The values stay different from each other.
fn short(mut facts: Vec<Fact>) -> Vec<Fact> {
    for fact in &mut facts {
        if let Fact::Put { value, .. } | Fact::Got { value: Some(value), .. } = fact {
            *value = value.trim_start_matches('0').to_owned();
        }
    }
    facts
}
