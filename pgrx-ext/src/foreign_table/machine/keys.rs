//! Turns conditions on the columns of a key into ranges of stored keys.
//!
//! A condition gives spans of the values of one column: texts and bytes as they are, and integers
//! in their stored form. [`ranges`] combines the columns.

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_host::Column;

use crate::foreign_table::conditions::{Condition, Key, union};

/// Lists of values for several columns multiply. Beyond this number, the later column is ignored.
const COMBINATIONS_MAX: usize = 100_000;

/// The conditions on the first columns of the key, up to one that is not a list of values.
///
/// # Safety
/// The clauses must be expressions.
pub(super) unsafe fn conditions(keys: &[Key], clauses: *mut pg_sys::List) -> Vec<(Key, Condition)> {
    let mut found: Vec<(Key, Condition)> = Vec::new();
    while let Some(key) = keys.get(found.len())
        && found.last().is_none_or(|(_, last)| last.is_list())
        // SAFETY: see above.
        && let Some(condition) = unsafe { Condition::of_all(clauses, key) }
    {
        found.push((key.clone(), condition));
    }
    found
}

/// The stored keys that have the allowed values in their first columns, in ascending order.
pub(super) fn ranges<'a>(
    table: &[u8],
    allowed: impl Iterator<Item = (&'a Column, Vec<Span>)>,
) -> Vec<Span> {
    let (mut prefixes, mut ranges) = (vec![table.to_vec()], Vec::new());
    for (part, spans) in allowed {
        if prefixes.len() * spans.len() > COMBINATIONS_MAX.max(prefixes.len()).max(spans.len()) {
            break;
        }
        for prefix in std::mem::take(&mut prefixes) {
            let (all, stored) =
                (Span::prefix(&prefix), |it: &[u8]| [&prefix[..], &part.stored(it)].concat());
            let bound = |value: &[u8]| match part.last_before(value) {
                Some(last) => Span::prefix(&stored(last)).end,
                None => Some(stored(value)),
            };
            for span in &spans {
                if span.is_key() && !part.is_rest() && part.has_size_of(&span.start) {
                    prefixes.push(stored(&span.start));
                } else if !part.is_sorted() {
                    ranges.push(all.clone());
                } else if let Some(start) = bound(&span.start) {
                    ranges.extend(
                        Span { start, end: span.end.as_deref().and_then(bound) }.intersection(&all),
                    );
                }
            }
        }
    }
    union(prefixes.iter().map(|prefix| Span::prefix(prefix)).chain(ranges))
}
