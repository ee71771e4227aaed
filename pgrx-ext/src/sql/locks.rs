//! SQL functions for locks and elections.

use pgrx::prelude::*;

use pgraft_client::pages::Span;

use crate::locks::held::{self, Until};
use crate::locks::queue::{self, Entry};
use crate::locks::{self, Wish};
use crate::sql::access::{Access, Privilege};
use crate::sql::types::Text;
use crate::sql_error::SqlError;
use crate::{monitoring, role};

/// Waits until this session holds the lock, and returns the fencing token. If the server of the
/// session fails, the lock ends after `ttl` seconds.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_lock(name: Option<Text>, ttl: default!(Option<i32>, 10)) -> Option<i64> {
    acquire(name, None, ttl, true, Until::Unlock).unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_lock`, but the lock ends with the transaction.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_xact_lock(name: Option<Text>, ttl: default!(Option<i32>, 10)) -> Option<i64> {
    acquire(name, None, ttl, true, Until::EndOfTransaction).unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_lock`, but returns NULL at once if another session holds the lock.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_try_lock(name: Option<Text>, ttl: default!(Option<i32>, 10)) -> Option<i64> {
    acquire(name, None, ttl, false, Until::Unlock).unwrap_or_else(|error| error.raise())
}

/// Releases a lock, or resigns from an election. Returns whether this session held it.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_unlock(name: Option<Text>) -> bool {
    let name = name.ok_or_else(|| SqlError::null_argument("name"));
    name.and_then(|Text(name)| held::unlock(&name)).unwrap_or_else(|error| error.raise())
}

/// Takes a lock away from its holder. With a `token`, removes that holder or waiter only. Returns
/// whether there was one.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_break_lock(name: Option<Text>, token: default!(Option<i64>, NULL)) -> bool {
    let broken = name.ok_or_else(|| SqlError::null_argument("name")).and_then(|Text(name)| {
        locks::check_name(&name)?;
        let mut queue = queue::read(Some(&name), false)?.into_iter();
        let entry = queue.find(|entry| token.is_none_or(|token| entry.token == token));
        entry.map_or(Ok(false), Entry::remove)
    });
    broken.unwrap_or_else(|error| error.raise())
}

/// Waits until this session is elected, and returns the fencing token. `pgraft_elected` shows
/// `value` to all sessions. The elected session can call this again with another value.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_elect(
    name: Option<Text>,
    value: default!(Option<Text>, "''"),
    ttl: default!(Option<i32>, 10),
) -> Option<i64> {
    let elected = value
        .ok_or_else(|| SqlError::null_argument("value"))
        .and_then(|Text(value)| acquire(name, Some(&value), ttl, true, Until::Unlock));
    elected.unwrap_or_else(|error| error.raise())
}

/// Returns the value of the elected session, or NULL if there is none.
#[pg_extern(volatile, strict, parallel_restricted)]
fn pgraft_elected(name: Text) -> Option<Text> {
    let check = || Access::current(Privilege::Read).check(&Span::key(name.0.as_bytes()));
    let elected = queue::holder(&name.0).and_then(|holder| check().map(|()| holder));
    elected.unwrap_or_else(|error| error.raise()).map(|entry| Text(entry.session.value))
}

/// One row per session that holds a lock or waits for it, in the order of the queue.
#[pg_extern(volatile, parallel_restricted)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_get_locks() -> TableIterator<
    'static,
    (
        name!(name, Text),
        name!(token, i64),
        name!(is_held, bool),
        name!(server, Option<Text>),
        name!(pid, Option<i32>),
        name!(role, Option<Text>),
        name!(value, Option<Text>),
    ),
> {
    let access = Access::new(Privilege::Read);
    let entries = monitoring::newest(|stale| queue::read(None, stale));
    let entries = entries.and_then(|entries| match role::is_member(c"pg_monitor") {
        true => Ok(entries),
        false => access.check(&crate::pages::with_prefix("")).map(|()| entries),
    });
    let entries = entries.unwrap_or_else(|error| error.raise());
    // The value of an election is as secret as that of the key with its name.
    let shows_values = access.is_unlimited() || !role::is_member(c"pg_monitor");
    let mut last = None;
    TableIterator::new(entries.into_iter().map(move |Entry { name, token, session, .. }| {
        let is_held = last.replace(name.clone()).as_ref() != Some(&name);
        let (server, role) = (Some(Text(session.server)), Some(Text(session.role)));
        let value = shows_values.then_some(Text(session.value));
        (Text(name), token, is_held, server, Some(session.pid), role, value)
    }))
}

fn acquire(
    name: Option<Text>,
    value: Option<&str>,
    ttl: Option<i32>,
    waits: bool,
    until: Until,
) -> Result<Option<i64>, SqlError> {
    let Text(name) = name.ok_or_else(|| SqlError::null_argument("name"))?;
    let ttl = ttl.ok_or_else(|| SqlError::null_argument("ttl"))?;
    locks::acquire(&Wish { name: &name, value, ttl, waits, until })
}
