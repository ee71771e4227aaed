//! Remembers how many keys the ranges have that clients read in pages.
//!
//! Each reply says how many keys the rest of its range has. To count them again for each page would
//! make the time for all pages grow with the square of the keys.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pgraft_kv as kv;

/// Number of remembered ranges.
const RESTS_MAX: usize = 256;

/// The rests of the ranges that clients have last read a part of.
#[derive(Default)]
pub(crate) struct Counts(Mutex<VecDeque<Rest>>);

struct Rest {
    key: Vec<u8>,
    range_end: Vec<u8>,
    revision: i64,
    count: i64,
}

pub(crate) fn revision_of(request: &kv::RangeRequest, current: i64) -> i64 {
    if request.revision > 0 { request.revision } else { current }
}

impl Counts {
    pub(crate) fn remember(&self, request: &kv::RangeRequest, reply: &kv::RangeReply) {
        let Some(last) = reply.kvs.last().filter(|_| reply.more) else { return };
        let mut rests = self.lock();
        rests.truncate(RESTS_MAX - 1);
        rests.push_front(Rest {
            key: [&last.key[..], &[0]].concat(),
            range_end: request.range_end.clone(),
            revision: revision_of(request, reply.revision),
            count: reply.count - reply.kvs.len() as i64,
        });
    }

    /// The revision and the number of keys.
    pub(crate) fn find(&self, request: &kv::RangeRequest) -> Option<(i64, i64)> {
        let is_it = |rest: &&Rest| {
            (&rest.key, &rest.range_end) == (&request.key, &request.range_end)
                && rest.revision == revision_of(request, rest.revision)
        };
        self.lock().iter().find(is_it).map(|rest| (rest.revision, rest.count))
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Rest>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
