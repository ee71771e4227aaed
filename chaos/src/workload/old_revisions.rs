//! Reads of older revisions from any node, without asking the leader. All nodes must give the same
//! answer. The keys are those of the workload `transactions`.

use pgraft_kv::{Query, RangeRequest};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Maximum age of a revision that is read.
const AGE_MAX: u64 = 100;

#[derive(Default)]
pub(super) struct OldRevisions {
    /// The newest revision in an answer.
    newest: i64,
}

impl Workload for OldRevisions {
    fn next(&mut self, _client: u64, rng: &mut Rng) -> Option<Operation> {
        let age = rng.scaled(0, AGE_MAX) as i64;
        let revision = (self.newest - age).max(0);
        let request = RangeRequest { revision, ..RangeRequest::prefix(b"t/") };
        Some(kv::query(Name::OldRevisions, None, &Query::Range(request), true))
    }

    fn on_end(&mut self, _client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        let revision = kv::answer(end).as_ref().and_then(kv::revision);
        self.newest = self.newest.max(revision.unwrap_or(0));
        kv::observe(operation, end)
    }
}
