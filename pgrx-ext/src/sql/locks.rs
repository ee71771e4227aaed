//! SQL functions for locks and elections.
//!
//! A session that wants a lock writes a key into the queue of the lock. The key that was created
//! first holds the lock, and its create revision is the fencing token: each holder has a higher one
//! than all holders before. The key has a lease, which the worker renews for the session
//! (`held_leases`). So the lock survives a change of leader, and ends with the session.

use std::time::{Duration, Instant};

use pgrx::prelude::*;
use serde_json::{Value, json};

use pgraft_kv::{
    Compare, CompareResult, CompareTarget, KEY_BYTES_MAX, KeyValue, Op, Put, RangeRequest,
    SortTarget, prefix_range,
};
use pgraft_node::rpc;

use crate::client::{call_node_within, outcome};
use crate::held_leases::HeldLease;
use crate::role::principal;
use crate::settings;
use crate::sql::access::{self, Privilege};
use crate::sql::held_locks::{self, Unlocked, Until};
use crate::sql::types::Text;
use crate::sql::{kv, leases, transactions};
use crate::sql_error::SqlError;

/// Prefix of the keys of all queues. The name of the lock follows, then a zero byte, and the id of
/// the lease in hexadecimal digits.
const LOCKS: &[u8] = b"\0lock/";
const LEASE_DIGITS: usize = 16;
const NAME_BYTES_MAX: usize = KEY_BYTES_MAX - LOCKS.len() - 1 - LEASE_DIGITS;
/// Time between two reads of the queue while other keys change.
const PAUSE: Duration = Duration::from_millis(20);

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
    let released = name.ok_or_else(|| SqlError::null_argument("name")).and_then(release);
    released.unwrap_or_else(|error| error.raise())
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
        .and_then(|Text(value)| acquire(name, Some(value), ttl, true, Until::Unlock));
    elected.unwrap_or_else(|error| error.raise())
}

/// Returns the value of the elected session, or NULL if there is none.
#[pg_extern(volatile, strict, parallel_restricted)]
fn pgraft_elected(name: Text) -> Option<Text> {
    let elected = access::check_key(Privilege::Read, &name.0).and_then(|()| queue(&name.0));
    let elected = elected.unwrap_or_else(|error| error.raise()).into_iter().next()?;
    let entry = Entry::of(&elected)?;
    entry.value["value"].as_str().map(|value| Text(value.to_owned()))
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
    let pairs = access::check_prefix(Privilege::Read, "").and_then(|()| read(LOCKS));
    let (mut rows, mut last) = (Vec::new(), None);
    let mut pairs = pairs.unwrap_or_else(|error| error.raise());
    pairs.sort_by_key(|pair| (Entry::of(pair).map(|entry| entry.name), pair.create_revision));
    for entry in pairs.iter().filter_map(Entry::of) {
        let text = |field: &str| entry.value[field].as_str().map(|text| Text(text.to_owned()));
        let pid = entry.value["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok());
        let is_held = last.as_ref() != Some(&entry.name);
        last = Some(entry.name.clone());
        let (server, role, value) = (text("server"), text("role"), text("value"));
        rows.push((Text(entry.name), entry.token, is_held, server, pid, role, value));
    }
    TableIterator::new(rows)
}

/// A session in the queue of a lock.
struct Entry {
    name: String,
    token: i64,
    value: Value,
}

impl Entry {
    fn of(pair: &KeyValue) -> Option<Entry> {
        let rest = pair.key.strip_prefix(LOCKS)?;
        let name = rest.get(..rest.len().checked_sub(LEASE_DIGITS + 1)?)?;
        Some(Entry {
            name: String::from_utf8_lossy(name).into_owned(),
            token: pair.create_revision,
            value: serde_json::from_slice(&pair.value).ok()?,
        })
    }
}

fn acquire(
    name: Option<Text>,
    value: Option<String>,
    ttl: Option<i32>,
    wait: bool,
    until: Until,
) -> Result<Option<i64>, SqlError> {
    let Text(name) = name.ok_or_else(|| SqlError::null_argument("name"))?;
    let ttl = ttl.ok_or_else(|| SqlError::null_argument("ttl"))?;
    if name.is_empty() {
        return Err(SqlError::invalid("the name of a lock must not be empty"));
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(SqlError::too_long("the name of the lock", name.len(), NAME_BYTES_MAX));
    }
    access::check_key(Privilege::Write, &name)?;
    if let Some(token) = held(&name, value.as_deref())? {
        held_locks::keep(&name, until);
        return Ok(Some(token));
    }
    // Checks the queue before it creates a lease. Programs call `pgraft_try_lock` repeatedly, and
    // the worker would have to end a lease for each failed call.
    if !wait && !queue(&name)?.is_empty() {
        return Ok(None);
    }
    let id = leases::grant(ttl)?;
    // From here on, the worker ends the lease if this function fails.
    let lease = HeldLease::new(id, ttl)?;
    let key = key_of(&name, id);
    let Some(token) = enqueue(&name, &key, &value.unwrap_or_default(), id, wait)? else {
        return Ok(None);
    };
    if wait {
        wait_for_turn(&name, &key, ttl)?;
    }
    held_locks::add(&name, token, lease, until);
    Ok(Some(token))
}

/// The token of a lock that this session holds. If there is a `value`, shows it to all sessions.
fn held(name: &str, value: Option<&str>) -> Result<Option<i64>, SqlError> {
    if let Some((token, _)) = held_locks::find(name)
        && confirm(name, token, value)?
    {
        return Ok(Some(token));
    }
    held_locks::remove(name);
    Ok(None)
}

/// Asks the cluster whether it has ended the lock. The worker does not know this while the server
/// has no connection.
fn confirm(name: &str, token: i64, value: Option<&str>) -> Result<bool, SqlError> {
    let holder = queue(name)?.into_iter().next();
    let Some(holder) = holder.filter(|holder| holder.create_revision == token) else {
        return Ok(false);
    };
    let has_value = |value| Entry::of(&holder).is_some_and(|entry| entry.value["value"] == value);
    let Some(value) = value.filter(|value| !has_value(*value)) else { return Ok(true) };
    let is_held = has_token(holder.key.clone(), token);
    let put = Put { lease: holder.lease, ..Put::new(holder.key, description(value)?) };
    Ok(transactions::run(vec![is_held], vec![Op::Put(put)], Vec::new())?.succeeded)
}

/// Writes the key of this session into the queue, and returns its create revision. Without `wait`,
/// this succeeds only if the queue is empty.
fn enqueue(
    name: &str,
    key: &[u8],
    value: &str,
    lease: i64,
    wait: bool,
) -> Result<Option<i64>, SqlError> {
    let (first, range_end) = prefix_range(&prefix(name));
    let (result, target) = (CompareResult::Equal, CompareTarget::Create(0));
    let is_empty = Compare { key: first, range_end, result, target };
    let put = Op::Put(Put { lease, ..Put::new(key, description(value)?) });
    let compare = if wait { Vec::new() } else { vec![is_empty] };
    let reply = transactions::run(compare, vec![put], Vec::new())?;
    Ok(reply.succeeded.then_some(reply.revision))
}

/// Describes this session in the queue.
fn description(value: &str) -> Result<String, SqlError> {
    let server = match settings::is_attached() {
        true => crate::attached::node_name()?,
        false => settings::for_node().name,
    };
    let holder = json!({
        "server": server,
        "pid": std::process::id(),
        "role": principal(),
        "value": value,
    });
    Ok(holder.to_string())
}

/// Waits until `key` is the first one of the queue, at most `lock_timeout`. A change of leader only
/// delays this.
fn wait_for_turn(name: &str, key: &[u8], ttl: i32) -> Result<(), SqlError> {
    let lease_time = Duration::from_secs(u64::from(ttl.unsigned_abs()));
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread. 0 means no limit.
    let wait_max = match unsafe { pg_sys::LockTimeout } {
        0 => Duration::MAX,
        milliseconds => Duration::from_millis(u64::from(milliseconds.unsigned_abs())),
    };
    let started = Instant::now();
    let (mut applied, mut answered) = (0, started);
    loop {
        let left = wait_max.saturating_sub(started.elapsed());
        // Reads the index before the queue, so that it cannot miss a later change of the queue.
        let current = next_change(applied, left).and_then(|index| Ok((index, queue(name)?)));
        match current {
            Ok((index, queue)) => {
                (applied, answered) = (index, Instant::now());
                if queue.first().is_some_and(|first| first.key == key) {
                    return Ok(());
                }
                if !queue.iter().any(|pair| pair.key == key) {
                    return Err(SqlError::new(
                        PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                        format!("the lease ended while the session waited for lock \"{name}\""),
                    )
                    .hint("Try again, with a longer ttl."));
                }
            }
            Err(error) if answered.elapsed() > lease_time => return Err(error),
            Err(_) => {}
        }
        if started.elapsed() >= wait_max {
            return Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                "canceling statement due to lock timeout",
            ));
        }
        pause();
    }
}

/// Waits until the node has applied an entry above `applied`, at most `pgraft.request_timeout` or
/// `wait_max`. Returns the applied index.
fn next_change(applied: u64, wait_max: Duration) -> Result<u64, SqlError> {
    let timeout = wait_max.min(settings::request_timeout());
    Ok(outcome(call_node_within(rpc::Op::Wait { above: applied }, timeout)?, kv::refused)?.0)
}

fn pause() {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
    let events = i32::try_from(events).expect("a few low bits");
    let pause_ms = PAUSE.as_millis().try_into().expect("some milliseconds");
    // SAFETY: called on the backend's thread inside a statement.
    unsafe {
        pg_sys::WaitLatch(pg_sys::MyLatch, events, pause_ms, pg_sys::PG_WAIT_EXTENSION);
        pg_sys::ResetLatch(pg_sys::MyLatch);
    }
    pgrx::check_for_interrupts!();
}

fn release(Text(name): Text) -> Result<bool, SqlError> {
    match held_locks::unlock(&name) {
        Unlocked::Nothing => Ok(false),
        Unlocked::Kept => Ok(true),
        Unlocked::Lease(lease) => {
            // If this fails, the worker ends the lease.
            leases::revoke(lease.lease())?;
            lease.forget();
            Ok(true)
        }
    }
}

/// A condition for a transaction of the store: true if this session holds the lock `name`.
pub(super) fn held_condition(name: &str) -> Compare {
    match held_locks::find(name) {
        Some((token, lease)) => has_token(key_of(name, lease), token),
        // Always false, because tokens are positive.
        None => has_token(LOCKS.to_vec(), -1),
    }
}

/// The condition that the queue still contains the key with this token.
fn has_token(key: Vec<u8>, token: i64) -> Compare {
    let (result, target) = (CompareResult::Equal, CompareTarget::Create(token));
    Compare { key, range_end: Vec::new(), result, target }
}

/// The key of a session in the queue of a lock.
fn key_of(name: &str, lease: i64) -> Vec<u8> {
    [&prefix(name)[..], format!("{lease:016x}").as_bytes()].concat()
}

fn prefix(name: &str) -> Vec<u8> {
    [LOCKS, name.as_bytes(), b"\0"].concat()
}

/// The queue of a lock, beginning with its holder.
fn queue(name: &str) -> Result<Vec<KeyValue>, SqlError> {
    read(&prefix(name))
}

fn read(prefix: &[u8]) -> Result<Vec<KeyValue>, SqlError> {
    let (key, range_end) = prefix_range(prefix);
    let sort_target = SortTarget::Create;
    let request = RangeRequest { key, range_end, sort_target, ..RangeRequest::default() };
    Ok(kv::current_range(request)?.kvs)
}
