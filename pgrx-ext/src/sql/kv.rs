//! SQL functions for the replicated key-value store, the machine `kv`. They work on every node.
//!
//! They are not transactional: when a put returns, it is durable on a majority of the nodes, and a
//! ROLLBACK does not undo it. `access` decides which roles may use which keys.

use std::fmt::Write as _;

use pgrx::prelude::*;

use pgraft_kv::{
    Command, DeleteRange, KEY_BYTES_MAX, KeyValue, Put, Query, RangeRequest, Reply, VALUE_BYTES_MAX,
};

use crate::kv_client::{command, query, revision, unexpected};
use crate::pages::{Pages, Shows, View, with_prefix};
use crate::shared_status::{Call, shared_status};
use crate::sql::access::commands::Privileges;
use crate::sql::access::reads::read_key;
use crate::sql::access::{self, Access, Privilege};
use crate::sql::types::{Json, Text};
use crate::sql_error::SqlError;
use crate::{encoding, monitoring};

/// Number of keys that `pgraft_kv_reset` deletes with one command.
const DELETED_KEYS_MAX: usize = 1000;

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
        if std::str::from_utf8(&pair.value).is_ok_and(|text| !text.contains('\0')) {
            let key = &key.0;
            SqlError::new(
                PgSqlErrorCode::ERRCODE_UNTRANSLATABLE_CHARACTER,
                format!("the value of key \"{key}\" has characters that this database lacks"),
            )
            .hint("Read it with pgraft_kv_get_bytea(), or in a database with the encoding UTF8.")
            .raise();
        }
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
    let privileges = Privileges::to_write((lease == 0).then_some("pgraft_kv_put"), &key)?;
    shared_status()?.count(Call::Put);
    match privileges.command(&Command::Put(Put { lease, ..Put::new(key, value) }))? {
        Reply::Put { .. } => Ok(true),
        other => Err(unexpected(&other)),
    }
}

fn delete(key: Option<Text>) -> Result<bool, SqlError> {
    let Text(key) = key.ok_or_else(|| SqlError::null_argument("key"))?;
    check_key(&key)?;
    let privileges = Privileges::to_write(Some("pgraft_kv_delete"), &key)?;
    shared_status()?.count(Call::Delete);
    privileges.command(&Command::DeleteRange(DeleteRange::key(key)))?;
    Ok(true)
}

fn get(key: &str) -> Result<Option<KeyValue>, SqlError> {
    check_key(key)?;
    shared_status()?.count(Call::Get);
    Ok(read_key("pgraft_kv_get", &RangeRequest::key(key))?.kvs.pop())
}

fn exists(key: &str) -> Result<bool, SqlError> {
    check_key(key)?;
    let request = RangeRequest { count_only: true, ..RangeRequest::key(key) };
    Ok(read_key("pgraft_kv_exists", &request)?.count > 0)
}

fn list_keys() -> Result<Text, SqlError> {
    let access = Access::new(Privilege::Read).in_function(Some("pgraft_kv_list_keys"));
    let mut list = String::from("[");
    for pair in all_keys(&access)?.rows() {
        let separator = if list.len() > 1 { "," } else { "" };
        let key = serde_json::Value::from(key_of(&pair));
        write!(list, "{separator} {key}").expect("writing to a String cannot fail");
    }
    list.push_str(" ]");
    // PostgreSQL could not parse JSON's own escape for a character that the database lacks.
    Ok(Text(if encoding::is_utf8() { list } else { encoding::escaped(&list, r"\\").into_owned() }))
}

fn all_keys(access: &Access) -> Result<Pages, SqlError> {
    access.pages(View::of_session(Shows::FirstOrNewer), vec![with_prefix("")], true)
}

fn reset() -> Result<(), SqlError> {
    let mut privileges = Privileges::new(None);
    privileges.require(Privilege::Write, with_prefix(""))?;
    privileges.confirm()?;
    let mut pages = all_keys(&Access::new(Privilege::Read))?;
    while let Some(page) = pages.next()? {
        for part in page.chunks(DELETED_KEYS_MAX) {
            let (key, range_end) = (part[0].key.clone(), after(&part[part.len() - 1].key));
            let delete = DeleteRange { key, range_end, prev_kv: false };
            privileges.command(&Command::DeleteRange(delete))?;
        }
    }
    Ok(())
}

fn status() -> Result<Json, SqlError> {
    let calls = shared_status()?.calls();
    let Reply::Status(status) = monitoring::newest(|stale| query(&Query::Status, stale))? else {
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

/// The smallest key after `key`.
fn after(key: &[u8]) -> Vec<u8> {
    [key, b"\0"].concat()
}

/// The key as text.
pub(crate) fn key_of(pair: &KeyValue) -> String {
    String::from_utf8_lossy(&pair.key).replace('\0', "\u{fffd}")
}

/// The value as text. `None` if it is not UTF-8, or contains a zero byte or a character that the
/// encoding of the database lacks.
pub(crate) fn value_of(pair: &KeyValue) -> Option<Text> {
    let value = std::str::from_utf8(&pair.value).ok()?;
    (!value.contains('\0') && encoding::exact(value).is_some()).then(|| Text(value.to_owned()))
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
    check_value(value)
}

/// Checks the length of a value.
///
/// # Errors
/// If it is too long.
pub(crate) fn check_value(value: &[u8]) -> Result<(), SqlError> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(SqlError::too_long("value", value.len(), VALUE_BYTES_MAX));
    }
    Ok(())
}
