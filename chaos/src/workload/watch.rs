//! Half of the clients write keys with one prefix. The other half request all changes since their
//! last request. The client protocol has no request for pushed events yet; in the simulation,
//! `raft_checker` writes these events into the history when replicas apply entries.

use std::collections::BTreeMap;

use pgraft_kv::{Command, DeleteRange, HistoryRequest, Put, Query, Reply as KvReply};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Number of keys.
const KEYS: u64 = 12;

/// The workload with writers and readers of changes.
#[derive(Default)]
pub(super) struct Watch {
    values: u64,
    /// The newest revision in an answer.
    revision: i64,
    /// The revision from which each reader continues.
    next: BTreeMap<u64, i64>,
}

impl Workload for Watch {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        let name = Name::Watch;
        let follows = client.is_multiple_of(2);
        if follows && rng.permille(900) {
            let (key, range_end) = pgraft_kv::prefix_range(b"w/");
            let start_revision = *self.next.entry(client).or_insert(1);
            let request = HistoryRequest { key, range_end, start_revision };
            return Some(kv::query(name, None, &Query::History(request), rng.permille(300)));
        }
        let key = format!("w/{}", rng.below(KEYS));
        self.values += 1;
        let command = match rng.permille(200) {
            true => Command::DeleteRange(DeleteRange::key(key.as_str())),
            false => Command::Put(Put::new(key.as_str(), self.values.to_string())),
        };
        Some(kv::command(name, Some(&key), &command))
    }

    fn on_end(&mut self, client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        let observed = kv::observe(operation, end);
        let answer = kv::answer(end);
        self.revision = self.revision.max(answer.as_ref().and_then(kv::revision).unwrap_or(0));
        match answer {
            Some(KvReply::History(history)) => {
                self.next.insert(client, history.next_revision);
            }
            Some(_) => {}
            // The requested changes were removed by a compaction, so continue with the newest
            // revision.
            None if matches!(end, End::Ok { .. }) && self.next.contains_key(&client) => {
                self.next.insert(client, self.revision.max(1));
            }
            None => {}
        }
        observed
    }
}
