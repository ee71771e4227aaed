//! SQL functions that return keys, or their history, as rows.

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_kv::{Event, EventKind, HistoryReply, HistoryRequest, KeyValue};

use crate::kv_client;
use crate::pages::{Shows, View, with_prefix};
use crate::role::User;
use crate::settings;
use crate::sql::access::reads::check_read;
use crate::sql::access::{Access, Privilege};
use crate::sql::kv::{key_of, value_of};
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
/// Without `since`, begins with the oldest change that is not deleted. Ends with the revision that
/// contains the change number `max`. To continue, call the function again with the last returned
/// revision plus one.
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
            None => kv_client::oldest_revision(settings::reads_stale())?,
        };
        history(&prefix.0, since, limit(max)?)
    });
    let changes = changes.unwrap_or_else(|error| error.raise());
    TableIterator::new(changes.map(change))
}

fn range(
    prefix: Option<Text>,
    start: Option<Text>,
    stop: Option<Text>,
    revision: Option<i64>,
    max: Option<i32>,
) -> Result<impl Iterator<Item = Pair>, SqlError> {
    let Text(prefix) = prefix.ok_or_else(|| SqlError::null_argument("prefix"))?;
    let revision = revision.ok_or_else(|| SqlError::null_argument("revision"))?;
    if revision < 0 {
        return Err(SqlError::invalid(format!("revision must not be negative, but is {revision}")));
    }
    let max = limit(max)?;
    let bytes = |Text(text)| String::into_bytes(text);
    let between = Span { start: start.map(bytes).unwrap_or_default(), end: stop.map(bytes) };
    let span = with_prefix(&prefix).intersection(&between);
    let access = Access::new(Privilege::Read);
    if span.is_none() || max == 0 {
        access.check(span.as_ref().unwrap_or(&with_prefix(&prefix)))?;
    }
    let shows = if revision == 0 { Shows::FirstOrNewer } else { Shows::Revision(revision) };
    let view = View::of_session(shows);
    let pages = access.pages(view, span.into_iter().collect(), false)?;
    Ok(pages.rows().take(max).map(|pair| row(&pair)))
}

fn row(pair: &KeyValue) -> Pair {
    let KeyValue { version, create_revision, mod_revision, lease, .. } = *pair;
    (Text(key_of(pair)), value_of(pair), version, create_revision, mod_revision, lease)
}

/// Reads the changes of all keys that begin with `prefix`, from revision `since` on. Only the
/// first part is read at once.
///
/// # Errors
/// If the role may not read these keys, or if this part of the history was deleted.
pub(crate) fn history(
    prefix: &str,
    since: i64,
    max: usize,
) -> Result<impl Iterator<Item = Event> + use<>, SqlError> {
    if since < 1 {
        return Err(SqlError::invalid(format!("since must be at least 1, but is {since}")));
    }
    Access::new(Privilege::Read).check_early(&with_prefix(prefix))?;
    let (user, prefix, stale) = (User::current(), prefix.to_owned(), settings::reads_stale());
    let read = move |since| {
        let reply = page(&prefix, since, stale)?;
        check_read(user, None, &[with_prefix(&prefix)], reply.revision).map(|_| reply)
    };
    let HistoryReply { revision: newest, events, next_revision: mut next } = read(since)?;
    let later = std::iter::from_fn(move || {
        crate::user_code::check_for_interrupts();
        let reply = (next <= newest).then(|| read(next))?;
        let reply = reply.unwrap_or_else(|error| error.raise());
        next = reply.next_revision;
        Some(reply.events)
    });
    let (mut parts, mut left) = ([events].into_iter().chain(later), max);
    // A part never ends within a revision.
    let limited = std::iter::from_fn(move || {
        let mut part = (left > 0).then(|| parts.next())??;
        if let Some(last) = part.get(left - 1).map(|event| event.kv.mod_revision) {
            part.retain(|event| event.kv.mod_revision <= last);
        }
        left = left.saturating_sub(part.len());
        Some(part)
    });
    Ok(limited.flatten())
}

/// Reads a part of the history, without a check of privileges. It begins with revision `since`.
///
/// # Errors
/// If this part of the history was deleted, or if there is no reply.
pub(crate) fn page(prefix: &str, since: i64, stale: bool) -> Result<HistoryReply, SqlError> {
    let Span { start: key, end } = with_prefix(prefix);
    let range_end = end.unwrap_or(vec![0]);
    kv_client::history(HistoryRequest { key, range_end, start_revision: since }, stale)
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
