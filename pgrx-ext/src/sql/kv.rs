//! SQL functions for the replicated key-value store, the machine `kv`. They work on every node.
//!
//! They are not transactional: when a put returns, it is durable on a majority of the nodes, and a
//! ROLLBACK does not undo it. `access` decides which roles may use which keys.

use std::fmt::Write as _;

use pgrx::prelude::*;

use pgraft_host::{HostCode, Rejection};
use pgraft_kv::{
    Command, DeleteRange, KEY_BYTES_MAX, KeyValue, Put, Query, RangeReply, RangeRequest,
    Rejection as Refused, Reply, VALUE_BYTES_MAX, prefix_range,
};
use pgraft_node::rpc::Op;

use crate::client::call_machine;
use crate::settings;
use crate::shared_status::{Call, shared_status};
use crate::sql::access::{self, Privilege};
use crate::sql::types::{Json, Text};
use crate::sql_error::SqlError;

/// Name of the machine.
const MACHINE: &str = "kv";
/// Maximum number of keys per request: without values, and with values. 1000 keys together have at
/// most 1 MiB.
const PAGE_KEYS: i64 = 1000;
const PAGE_PAIRS: i64 = 128;

/// Writes a key. Returns true when the write is durable on a majority of the nodes.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_kv_put(key: Option<Text>, value: Option<Text>) -> bool {
    let value = value.map(|Text(value)| value.into_bytes());
    put(key, value, 0).unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_kv_put(text, text)`. The key is deleted when the lease ends.
#[pg_extern(volatile, parallel_unsafe, name = "pgraft_kv_put")]
fn pgraft_kv_put_leased(key: Option<Text>, value: Option<Text>, lease: Option<i64>) -> bool {
    let value = value.map(|Text(value)| value.into_bytes());
    let written = lease
        .ok_or_else(|| SqlError::null_argument("lease"))
        .and_then(|lease| put(key, value, lease));
    written.unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_kv_put(text, text)`, for a binary value.
#[pg_extern(volatile, parallel_unsafe, name = "pgraft_kv_put")]
fn pgraft_kv_put_bytea(key: Option<Text>, value: Option<&[u8]>) -> bool {
    put(key, value.map(<[u8]>::to_vec), 0).unwrap_or_else(|error| error.raise())
}

/// Returns the value of a key, or NULL if the key does not exist.
#[pg_extern(volatile, strict, parallel_restricted)]
fn pgraft_kv_get(key: Text) -> Option<Text> {
    let pair = get(&key.0).unwrap_or_else(|error| error.raise())?;
    Some(value_of(&pair).unwrap_or_else(|| {
        let message = format!("the value of key \"{}\" is not a text", key.0);
        let code = PgSqlErrorCode::ERRCODE_CHARACTER_NOT_IN_REPERTOIRE;
        SqlError::new(code, message).hint("Read it with pgraft_kv_get_bytea().").raise()
    }))
}

/// Returns the value of a key as bytes, or NULL if the key does not exist.
#[pg_extern(volatile, strict, parallel_restricted)]
fn pgraft_kv_get_bytea(key: Text) -> Option<Vec<u8>> {
    get(&key.0).unwrap_or_else(|error| error.raise()).map(|pair| pair.value)
}

/// Deletes a key. Returns true when the deletion is durable on a majority of the nodes, even if the
/// key did not exist.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_kv_delete(key: Option<Text>) -> bool {
    delete(key).unwrap_or_else(|error| error.raise())
}

/// Whether a key exists.
#[pg_extern(volatile, strict, parallel_restricted)]
fn pgraft_kv_exists(key: Text) -> bool {
    exists(&key.0).unwrap_or_else(|error| error.raise())
}

/// Returns all keys in order as a JSON array: `[ "a", "b" ]`.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_kv_list_keys() -> Text {
    list_keys().unwrap_or_else(|error| error.raise())
}

/// Returns the current revision of the store.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_kv_revision() -> i64 {
    revision().unwrap_or_else(|error| error.raise())
}

/// Deletes the history before the given revision.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_kv_compact(revision: Option<i64>) -> bool {
    let compacted = revision.ok_or_else(|| SqlError::null_argument("revision")).and_then(|to| {
        access::check_prefix(Privilege::Write, "")?;
        command(&Command::Compact { revision: to })
    });
    compacted.unwrap_or_else(|error| error.raise());
    true
}

/// Deletes all keys on all servers.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_kv_reset() -> bool {
    reset().unwrap_or_else(|error| error.raise());
    true
}

/// Statistics about the store, as JSON. Reads every key.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_kv_info() -> Json {
    status().unwrap_or_else(|error| error.raise())
}

fn put(key: Option<Text>, value: Option<Vec<u8>>, lease: i64) -> Result<bool, SqlError> {
    let Text(key) = key.ok_or_else(|| SqlError::null_argument("key"))?;
    let value = value.ok_or_else(|| {
        SqlError::null_argument("value").hint("Use pgraft_kv_delete to remove a key.")
    })?;
    check_pair(&key, &value)?;
    access::check_key(Privilege::Write, &key)?;
    shared_status()?.count(Call::Put);
    match command(&Command::Put(Put { lease, ..Put::new(key, value) }))? {
        Reply::Put { .. } => Ok(true),
        other => Err(unexpected(&other)),
    }
}

fn delete(key: Option<Text>) -> Result<bool, SqlError> {
    let Text(key) = key.ok_or_else(|| SqlError::null_argument("key"))?;
    check_key(&key)?;
    access::check_key(Privilege::Write, &key)?;
    shared_status()?.count(Call::Delete);
    deleted(&Command::DeleteRange(DeleteRange::key(key)))?;
    Ok(true)
}

fn get(key: &str) -> Result<Option<KeyValue>, SqlError> {
    check_key(key)?;
    access::check_key(Privilege::Read, key)?;
    shared_status()?.count(Call::Get);
    Ok(range(RangeRequest::key(key))?.kvs.pop())
}

fn exists(key: &str) -> Result<bool, SqlError> {
    check_key(key)?;
    access::check_key(Privilege::Read, key)?;
    let request = RangeRequest { count_only: true, ..RangeRequest::key(key) };
    Ok(range(request)?.count > 0)
}

/// The current revision of the store.
///
/// # Errors
/// If there is no reply.
pub(crate) fn revision() -> Result<i64, SqlError> {
    let request = RangeRequest { count_only: true, ..RangeRequest::key("revision") };
    Ok(range(request)?.revision)
}

fn list_keys() -> Result<Text, SqlError> {
    access::check_prefix(Privilege::Read, "")?;
    let mut list = String::from("[");
    let mut pages = Pages::new(RangeRequest { keys_only: true, ..with_prefix("") });
    while let Some(page) = pages.next()? {
        for pair in &page {
            let separator = if list.len() > 1 { "," } else { "" };
            let key = serde_json::Value::from(key_of(pair));
            write!(list, "{separator} {key}").expect("writing to a String cannot fail");
        }
    }
    list.push_str(" ]");
    Ok(Text(list))
}

fn reset() -> Result<(), SqlError> {
    access::check_prefix(Privilege::Write, "")?;
    let mut pages = Pages::new(RangeRequest { keys_only: true, ..with_prefix("") });
    while let Some(page) = pages.next()? {
        let (Some(first), Some(last)) = (page.first(), page.last()) else { break };
        let (key, range_end) = (first.key.clone(), after(&last.key));
        deleted(&Command::DeleteRange(DeleteRange { key, range_end, prev_kv: false }))?;
    }
    Ok(())
}

fn status() -> Result<Json, SqlError> {
    let calls = shared_status()?.calls();
    let Reply::Status(status) = query(&Query::Status, settings::reads_stale(), refused)? else {
        return Err(SqlError::protocol("no status of the store"));
    };
    Ok(Json::of(&serde_json::json!({
        "revision": status.revision,
        "compact_revision": status.compact_revision,
        "compacting": status.compacting,
        "keys": status.keys,
        "deleted_keys": status.tombstones,
        "changes": status.changes,
        "leases": status.leases,
        "puts": calls[Call::Put as usize],
        "deletes": calls[Call::Delete as usize],
        "gets": calls[Call::Get as usize],
    })))
}

/// Reads ranges in parts, all at the revision of the first part. If this revision is compacted
/// meanwhile, the remaining parts are read at the current revision, unless the caller has asked for
/// a specific revision.
pub(crate) struct Pages {
    stale: bool,
    /// The revision that the caller has asked for; 0 for the current one.
    wanted: i64,
    /// The revision of the parts; 0 before the first one.
    revision: i64,
    /// The next request. `None` after the last part.
    request: Option<RangeRequest>,
}

impl Pages {
    pub(crate) fn new(request: RangeRequest) -> Pages {
        let (stale, revision) = (settings::reads_stale(), request.revision);
        let mut pages = Pages { stale, wanted: revision, revision, request: None };
        pages.start(request);
        pages
    }

    /// Continues with another range.
    pub(crate) fn start(&mut self, request: RangeRequest) {
        let limit = if request.keys_only { PAGE_KEYS } else { PAGE_PAIRS };
        self.request = Some(RangeRequest { limit, ..request });
    }

    /// Reads the current data, whatever `pgraft.read_consistency` is.
    pub(crate) fn current(self) -> Pages {
        Pages { stale: false, ..self }
    }

    /// Returns the next part, or `None` after the last one of a range.
    ///
    /// # Errors
    /// As for [`range`].
    pub(crate) fn next(&mut self) -> Result<Option<Vec<KeyValue>>, SqlError> {
        let Some(mut request) = self.request.take() else { return Ok(None) };
        let reply = loop {
            request.revision = self.revision;
            match try_range(request.clone(), self.stale)? {
                Ok(reply) => break reply,
                // The values do not fit into one reply.
                Err(rejection) if is_resource_limit(&rejection) && request.limit > 1 => {
                    request.limit /= 8;
                    request.limit = request.limit.max(1);
                }
                // A large UPDATE can take longer than the history is kept.
                Err(rejection)
                    if rejection.code == Refused::Compacted.code()
                        && self.revision != self.wanted =>
                {
                    self.revision = self.wanted;
                }
                Err(rejection) => return Err(refused(&rejection)),
            }
        };
        if self.revision == 0 {
            self.revision = reply.revision;
        }
        let Some(last) = reply.kvs.last() else { return Ok(None) };
        if reply.more {
            request.key = after(&last.key);
            self.request = Some(request);
            pgrx::check_for_interrupts!();
        }
        Ok(Some(reply.kvs))
    }

    /// Returns all parts.
    ///
    /// # Errors
    /// As for [`range`].
    pub(crate) fn all(mut self) -> Result<Vec<KeyValue>, SqlError> {
        let mut pairs = Vec::new();
        while let Some(page) = self.next()? {
            pairs.extend(page);
        }
        Ok(pairs)
    }
}

/// The oldest revision whose changes can be read. With `stale`, as far as this server knows.
///
/// # Errors
/// If the store does not reply.
pub(crate) fn oldest_revision(stale: bool) -> Result<i64, SqlError> {
    match query(&Query::Status, stale, refused)? {
        // 0 if there was no compaction.
        Reply::Status(status) => Ok(status.compact_revision.max(1)),
        other => Err(unexpected(&other)),
    }
}

/// The smallest key after `key`.
fn after(key: &[u8]) -> Vec<u8> {
    [key, b"\0"].concat()
}

/// A request for all keys that begin with `prefix`. Keys that begin with a zero byte contain
/// pgraft's own data, such as locks and grants; they are left out.
pub(crate) fn with_prefix(prefix: &str) -> RangeRequest {
    let (key, range_end) = prefix_range(prefix.as_bytes());
    let key = if prefix.is_empty() { vec![1] } else { key };
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

/// The key as text.
pub(crate) fn key_of(pair: &KeyValue) -> String {
    String::from_utf8_lossy(&pair.key).replace('\0', "\u{fffd}")
}

/// The value as text. `None` if it is not UTF-8, or contains a zero byte, which PostgreSQL does not
/// allow in a text.
pub(crate) fn value_of(pair: &KeyValue) -> Option<Text> {
    let value = std::str::from_utf8(&pair.value).ok()?;
    (!value.contains('\0')).then(|| Text(value.to_owned()))
}

/// Checks the length of a key.
///
/// # Errors
/// If the key is empty or too long.
pub(crate) fn check_key(key: &str) -> Result<(), SqlError> {
    if key.is_empty() {
        return Err(SqlError::invalid("key must not be empty"));
    }
    if key.len() > KEY_BYTES_MAX {
        return Err(SqlError::too_long("key", key.len(), KEY_BYTES_MAX));
    }
    Ok(())
}

/// Checks the lengths of a key and its value.
///
/// # Errors
/// If the key is empty, or if one of them is too long.
pub(crate) fn check_pair(key: &str, value: &[u8]) -> Result<(), SqlError> {
    check_key(key)?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(SqlError::too_long("value", value.len(), VALUE_BYTES_MAX));
    }
    Ok(())
}

/// Sends a command to the store.
///
/// # Errors
/// If it is refused, or if there is no reply.
pub(crate) fn command(command: &Command) -> Result<Reply, SqlError> {
    let (machine, payload) = (MACHINE.to_owned(), command.encode());
    decode(&call_machine(Op::Command { machine, payload }, refused)?)
}

/// Sends a command that deletes keys. Returns the number of deleted keys.
///
/// # Errors
/// As for [`command`].
pub(crate) fn deleted(delete: &Command) -> Result<i64, SqlError> {
    match command(delete)? {
        Reply::DeleteRange { deleted, .. } => Ok(deleted),
        other => Err(unexpected(&other)),
    }
}

/// Reads a range that fits into one reply.
///
/// # Errors
/// If the request is refused, or if there is no reply.
pub(crate) fn range(request: RangeRequest) -> Result<RangeReply, SqlError> {
    try_range(request, settings::reads_stale())?.map_err(|rejection| refused(&rejection))
}

/// Like [`range`], but always asks the cluster.
///
/// # Errors
/// As for [`range`].
pub(crate) fn current_range(request: RangeRequest) -> Result<RangeReply, SqlError> {
    try_range(request, false)?.map_err(|rejection| refused(&rejection))
}

fn try_range(
    request: RangeRequest,
    stale: bool,
) -> Result<Result<RangeReply, Rejection>, SqlError> {
    let mut rejected = None;
    let reply = query(&Query::Range(request), stale, |rejection| {
        rejected = Some(rejection.clone());
        refused(rejection)
    });
    match (reply, rejected) {
        (Ok(Reply::Range(reply)), _) => Ok(Ok(reply)),
        (Ok(other), _) => Err(unexpected(&other)),
        (Err(_), Some(rejection)) => Ok(Err(rejection)),
        (Err(error), None) => Err(error),
    }
}

/// Sends a query to the store. With `stale`, this node answers from its own state, which may be
/// old.
///
/// # Errors
/// If it is refused, or if there is no reply.
pub(crate) fn query(
    query: &Query,
    stale: bool,
    refused: impl FnOnce(&Rejection) -> SqlError,
) -> Result<Reply, SqlError> {
    let (machine, payload) = (MACHINE.to_owned(), query.encode());
    let query = Op::Query { machine, payload, stale };
    decode(&call_machine(query, refused)?)
}

fn is_resource_limit(rejection: &Rejection) -> bool {
    let limit_codes = [HostCode::Quota, HostCode::OutOfMemory, HostCode::OutOfFuel];
    rejection.host_code().is_some_and(|code| limit_codes.contains(&code))
}

fn decode(reply: &[u8]) -> Result<Reply, SqlError> {
    Reply::decode(reply).map_err(SqlError::protocol)
}

/// The error for a reply of the wrong type.
pub(crate) fn unexpected(reply: &Reply) -> SqlError {
    SqlError::protocol(format!("{reply:?} does not answer the request"))
}

/// Converts rejections by the store to SQLSTATEs.
pub(crate) fn refused(rejection: &Rejection) -> SqlError {
    let error = SqlError::rejection(rejection);
    let is = |refused: Refused| refused.code() == rejection.code;
    if is(Refused::LeaseNotFound) {
        error
            .with_code(PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT)
            .hint("The lease has ended, or it never existed.")
    } else if is(Refused::Compacted) {
        error.with_code(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE).hint(
            "This part of the history was deleted. pgraft_kv_history() without a revision \
                 shows what is left.",
        )
    } else {
        error
    }
}
