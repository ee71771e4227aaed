//! SQL functions that return keys, or their history, as rows.

use pgrx::prelude::*;

use pgraft_kv::{
    Event, EventKind, HistoryReply, HistoryRequest, KeyValue, Query, RangeRequest, Reply,
};

use crate::settings;
use crate::sql::access::{self, Privilege};
use crate::sql::kv::{self, Pages, key_of, value_of, with_prefix};
use crate::sql::types::Text;
use crate::sql_error::SqlError;

type Pair = (Text, Option<Text>, i64, i64, i64, i64);

/// The keys that begin with `prefix`, in the order of their bytes. `start` and `stop` limit the
/// range: `start` is included, `stop` is not. With a `revision`, returns the state at that
/// revision. A value that is not UTF-8 is NULL.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_kv_range(
    prefix: default!(Option<Text>, "''"),
    start: default!(Option<Text>, NULL),
    stop: default!(Option<Text>, NULL),
    revision: default!(Option<i64>, 0),
    max: default!(Option<i32>, NULL),
) -> TableIterator<
    'static,
    (
        name!(key, Text),
        name!(value, Option<Text>),
        name!(version, i64),
        name!(create_revision, i64),
        name!(mod_revision, i64),
        name!(lease, i64),
    ),
> {
    let rows = range(prefix, start, stop, revision, max).unwrap_or_else(|error| error.raise());
    TableIterator::new(rows)
}

/// The changes of all keys that begin with `prefix`, oldest first, from revision `since` on.
/// Without `since`, begins with the oldest change that is not deleted. To continue, call the
/// function again with the last returned revision plus one.
#[pg_extern(volatile, parallel_restricted)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_kv_history(
    prefix: default!(Option<Text>, "''"),
    since: default!(Option<i64>, NULL),
    max: default!(Option<i32>, NULL),
) -> TableIterator<
    'static,
    (
        name!(revision, i64),
        name!(operation, &'static str),
        name!(key, Text),
        name!(value, Option<Text>),
        name!(version, i64),
        name!(create_revision, i64),
        name!(previous_revision, i64),
        name!(lease, i64),
    ),
> {
    let changes = prefix.ok_or_else(|| SqlError::null_argument("prefix")).and_then(|prefix| {
        let since = match since {
            Some(since) => since,
            None => kv::oldest_revision(settings::reads_stale())?,
        };
        history(&prefix.0, since, limit(max)?)
    });
    let changes = changes.unwrap_or_else(|error| error.raise());
    TableIterator::new(changes.into_iter().map(change))
}

fn range(
    prefix: Option<Text>,
    start: Option<Text>,
    stop: Option<Text>,
    revision: Option<i64>,
    max: Option<i32>,
) -> Result<Vec<Pair>, SqlError> {
    let Text(prefix) = prefix.ok_or_else(|| SqlError::null_argument("prefix"))?;
    let revision = revision.ok_or_else(|| SqlError::null_argument("revision"))?;
    if revision < 0 {
        return Err(SqlError::invalid(format!("revision must not be negative, but is {revision}")));
    }
    let max = limit(max)?;
    access::check_prefix(Privilege::Read, &prefix)?;
    let mut request = RangeRequest { revision, ..with_prefix(&prefix) };
    if let Some(Text(start)) = start {
        request.key = request.key.max(start.into_bytes());
    }
    if let Some(Text(stop)) = stop {
        let stop = stop.into_bytes();
        // If `range_end` is a single zero byte, the range has no upper limit.
        if request.range_end == [0] || stop < request.range_end {
            request.range_end = stop;
        }
        if request.range_end <= request.key {
            return Ok(Vec::new());
        }
    }
    let (mut pages, mut rows) = (Pages::new(request), Vec::new());
    while rows.len() < max {
        let Some(page) = pages.next()? else { break };
        for pair in page.iter().take(max - rows.len()) {
            rows.push(row(pair));
        }
    }
    Ok(rows)
}

fn row(pair: &KeyValue) -> Pair {
    let KeyValue { version, create_revision, mod_revision, lease, .. } = *pair;
    (Text(key_of(pair)), value_of(pair), version, create_revision, mod_revision, lease)
}

/// Reads the changes of all keys that begin with `prefix`, from revision `since` on.
///
/// # Errors
/// If the role may not read these keys, or if this part of the history was deleted.
pub(crate) fn history(prefix: &str, since: i64, max: usize) -> Result<Vec<Event>, SqlError> {
    if since < 1 {
        return Err(SqlError::invalid(format!("since must be at least 1, but is {since}")));
    }
    access::check_prefix(Privilege::Read, prefix)?;
    let (mut changes, mut next) = (Vec::new(), since);
    while changes.len() < max {
        let reply = page(prefix, next, settings::reads_stale())?;
        changes.extend(reply.events);
        next = reply.next_revision;
        if next > reply.revision {
            break;
        }
        pgrx::check_for_interrupts!();
    }
    changes.truncate(max);
    Ok(changes)
}

/// Reads a part of the history, without a check of privileges. It begins with revision `since`.
///
/// # Errors
/// If this part of the history was deleted, or if there is no reply.
pub(crate) fn page(prefix: &str, since: i64, stale: bool) -> Result<HistoryReply, SqlError> {
    let RangeRequest { key, range_end, .. } = with_prefix(prefix);
    let query = Query::History(HistoryRequest { key, range_end, start_revision: since });
    match kv::query(&query, stale, kv::refused)? {
        Reply::History(reply) => Ok(reply),
        other => Err(kv::unexpected(&other)),
    }
}

type Change = (i64, &'static str, Text, Option<Text>, i64, i64, i64, i64);

fn change(event: Event) -> Change {
    let Event { kind, kv: pair, prev_revision } = event;
    let (operation, value) = match kind {
        EventKind::Put => ("put", value_of(&pair)),
        EventKind::Delete => ("delete", None),
    };
    let KeyValue { version, create_revision, mod_revision, lease, .. } = pair;
    let key = Text(key_of(&pair));
    (mod_revision, operation, key, value, version, create_revision, prev_revision, lease)
}

/// The maximum number of rows; NULL means no limit.
fn limit(max: Option<i32>) -> Result<usize, SqlError> {
    let Some(max) = max else { return Ok(usize::MAX) };
    usize::try_from(max)
        .map_err(|_| SqlError::invalid(format!("max must not be negative, but is {max}")))
}
