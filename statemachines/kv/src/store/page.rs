//! Reads the first keys of some ranges. The work for one page is limited, however many keys and
//! deleted keys the ranges contain.

use pgraft_sdk::{Rows, storage, successor};

use super::range::{Found, Span, VALUES_PER_CROSSING, fetch_values, state_at, without_value};
use super::{Store, compacted, readable};
use crate::api::{KeyValue, PageReply, PageRequest};
use crate::limits::{PAGE_BYTES_SOFT_MAX, PAGE_KEYS_MAX};
use crate::rejection::Rejection;
use crate::rows::Current;

/// Minimum and maximum number of rows, and maximum number of bytes, of one call to the host.
const SCAN_ROWS: (usize, usize) = (32, 1024);
const SCAN_BYTES_MAX: u32 = 64 << 10;

impl Store<'_> {
    /// Reads a page.
    pub(crate) fn page(&mut self, request: &PageRequest) -> Result<PageReply, Rejection> {
        let now = self.revision();
        let (found, mut next) = find(request, readable(request.revision, now)?);
        let mut located = found.into_iter().map(without_value);
        let (mut kvs, mut bytes) = (Vec::<KeyValue>::with_capacity(located.len()), 0);
        if request.keys_only {
            kvs.extend(located.by_ref().map(|(pair, _)| pair));
        }
        'values: while located.len() > 0 {
            for pair in fetch_values(located.by_ref().take(VALUES_PER_CROSSING).collect()) {
                if bytes >= PAGE_BYTES_SOFT_MAX {
                    next = Some(pair.key);
                    break 'values;
                }
                bytes += pair.key.len() + pair.value.len();
                kvs.push(pair);
            }
        }
        Ok(PageReply { revision: now as i64, compact_revision: compacted() as i64, kvs, next })
    }
}

/// The first keys that exist at `revision`, and the first key that was not examined.
fn find(request: &PageRequest, revision: u64) -> (Vec<Found>, Option<Vec<u8>>) {
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let limit = limit.unwrap_or(PAGE_KEYS_MAX).min(PAGE_KEYS_MAX);
    let (mut found, mut examined, mut bytes) = (Vec::new(), 0, 0);
    for (key, range_end) in &request.ranges {
        let (mut start, end) = Span::new(key, range_end).rows();
        loop {
            let wanted = (limit + 1 - found.len()).clamp(SCAN_ROWS.0, SCAN_ROWS.1) as u32;
            let page = storage::scan(&start, &end, wanted, SCAN_BYTES_MAX, false, false);
            let mut last: &[u8] = &[];
            for (row, state) in Rows::new(&page.rows) {
                let key = &row[1..];
                if found.len() == limit || examined == PAGE_KEYS_MAX || bytes >= PAGE_BYTES_SOFT_MAX
                {
                    return (found, Some(key.to_vec()));
                }
                (last, examined) = (row, examined + 1);
                if let Some(state) = state_at(Current::decode(state), revision) {
                    bytes += key.len();
                    found.push(Found { key: key.to_vec(), state });
                }
            }
            if !page.more {
                break;
            }
            start = successor(last);
        }
    }
    (found, None)
}
