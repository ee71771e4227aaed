//! SQL functions that change keys only under conditions.

use pgrx::prelude::*;
use serde::Deserialize;
use serde_json::{Value, json};

use pgraft_client::pages::Span;
use pgraft_kv::{
    Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, Op, Put, RangeRequest, Reply, Txn,
};

use crate::kv_client::equal;
use crate::locks;
use crate::pages::with_prefix;
use crate::sql::access::Privilege;
use crate::sql::access::commands::Privileges;
use crate::sql::kv::{check_key, check_pair, key_of, value_of};
use crate::sql::types::{Json, Text};
use crate::sql_error::SqlError;

/// A condition of `pgraft_kv_txn`: either the name of a lock that the session must have, or a key
/// and exactly one of the fields after `is`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    lock: Option<String>,
    key: Option<String>,
    is: Option<Relation>,
    value: Option<String>,
    version: Option<i64>,
    create_revision: Option<i64>,
    mod_revision: Option<i64>,
    lease: Option<i64>,
}

#[derive(Clone, Copy, Default, Deserialize)]
enum Relation {
    #[default]
    #[serde(rename = "=")]
    Equal,
    #[serde(rename = "<>", alias = "!=")]
    NotEqual,
    #[serde(rename = "<")]
    Less,
    #[serde(rename = ">")]
    Greater,
}

/// An operation of `pgraft_kv_txn`.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum Operation {
    Put {
        key: String,
        value: String,
        #[serde(default)]
        lease: i64,
    },
    Get(Keys),
    Delete(Keys),
}

/// One key, or all keys with a prefix.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Keys {
    Key(String),
    Prefix(String),
}

/// Sets a key to `value` if it has the value `expected`. NULL stands for a key that does not exist.
/// Returns whether the key was changed.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_kv_compare_and_set(
    key: Option<Text>,
    expected: Option<Text>,
    value: Option<Text>,
) -> bool {
    let changed = key.ok_or_else(|| SqlError::null_argument("key")).and_then(|Text(key)| {
        let value = value.map(|Text(value)| value.into_bytes());
        check_pair(&key, value.as_deref().unwrap_or_default())?;
        let privileges = Privileges::to_write(None, &key)?;
        let target = match expected {
            Some(Text(expected)) => CompareTarget::Value(expected.into_bytes()),
            None => CompareTarget::Version(0),
        };
        let change = match value {
            Some(value) => Op::Put(Put::new(&*key, value)),
            None => Op::DeleteRange(DeleteRange::key(&*key)),
        };
        let compare = vec![equal(key.as_bytes(), target)];
        Ok(privileges.run(Txn { compare, success: vec![change], failure: Vec::new() })?.succeeded)
    });
    changed.unwrap_or_else(|error| error.raise())
}

/// Runs the operations in `success` if all conditions in `compare` hold, otherwise those in
/// `failure`. Either all of them take effect, or none.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_kv_txn(
    compare: Option<Json>,
    success: Option<Json>,
    failure: default!(Option<Json>, "'[]'"),
) -> Json {
    let mut privileges = Privileges::new(None);
    let reply = conditions(compare, &mut privileges).and_then(|compare| {
        let mut operations = |list, name| {
            let list: Vec<Operation> = parse(list, name)?;
            list.into_iter().map(|one| operation(one, &mut privileges)).collect::<Result<_, _>>()
        };
        let (success, failure) = (operations(success, "success")?, operations(failure, "failure")?);
        privileges.run(Txn { compare, success, failure })
    });
    let reply = reply.unwrap_or_else(|error| error.raise());
    Json::of(&json!({
        "succeeded": reply.succeeded,
        "revision": reply.revision,
        "results": reply.responses.iter().map(result).collect::<Vec<Value>>(),
    }))
}

fn conditions(
    compare: Option<Json>,
    privileges: &mut Privileges,
) -> Result<Vec<Compare>, SqlError> {
    let conditions: Vec<Condition> = parse(compare, "compare")?;
    conditions.into_iter().map(|one| condition(one, privileges)).collect()
}

fn condition(condition: Condition, privileges: &mut Privileges) -> Result<Compare, SqlError> {
    let Condition { lock, key, is, value, version, create_revision, mod_revision, lease } =
        condition;
    let targets = [
        value.map(|value| CompareTarget::Value(value.into_bytes())),
        version.map(CompareTarget::Version),
        create_revision.map(CompareTarget::Create),
        mod_revision.map(CompareTarget::Mod),
        lease.map(CompareTarget::Lease),
    ];
    let mut targets = targets.into_iter().flatten();
    let (key, target) = match (lock, key, targets.next(), targets.next()) {
        (Some(name), None, None, None) if is.is_none() => return Ok(locks::held_condition(&name)),
        (None, Some(key), Some(target), None) => (key, target),
        _ => {
            return Err(SqlError::invalid(
                "a condition must have only a lock, or a key and one of value, version, \
                 create_revision, mod_revision and lease",
            ));
        }
    };
    check_key(&key)?;
    privileges.require(Privilege::Read, Span::key(key.as_bytes()))?;
    let result = match is.unwrap_or_default() {
        Relation::Equal => CompareResult::Equal,
        Relation::NotEqual => CompareResult::NotEqual,
        Relation::Less => CompareResult::Less,
        Relation::Greater => CompareResult::Greater,
    };
    Ok(Compare { key: key.into_bytes(), range_end: Vec::new(), result, target })
}

fn operation(operation: Operation, privileges: &mut Privileges) -> Result<Op, SqlError> {
    Ok(match operation {
        Operation::Put { key, value, lease } => {
            check_pair(&key, value.as_bytes())?;
            privileges.require(Privilege::Write, Span::key(key.as_bytes()))?;
            Op::Put(Put { lease, ..Put::new(key, value) })
        }
        Operation::Get(keys) => Op::Range(range(keys, Privilege::Read, privileges)?),
        Operation::Delete(keys) => {
            let RangeRequest { key, range_end, .. } = range(keys, Privilege::Write, privileges)?;
            Op::DeleteRange(DeleteRange { key, range_end, prev_kv: false })
        }
    })
}

fn range(
    keys: Keys,
    needed: Privilege,
    privileges: &mut Privileges,
) -> Result<RangeRequest, SqlError> {
    match keys {
        Keys::Key(key) => {
            check_key(&key)?;
            privileges.require(needed, Span::key(key.as_bytes()))?;
            Ok(RangeRequest::key(key))
        }
        Keys::Prefix(prefix) => {
            let span = with_prefix(&prefix);
            privileges.require(needed, span.clone())?;
            let range_end = span.end.unwrap_or(vec![0]);
            Ok(RangeRequest { range_end, ..RangeRequest::key(span.start) })
        }
    }
}

fn parse<T: for<'a> Deserialize<'a>>(json: Option<Json>, name: &str) -> Result<Vec<T>, SqlError> {
    let Json(text) = json.ok_or_else(|| SqlError::null_argument(name))?;
    serde_json::from_str(&text).map_err(|error| {
        SqlError::invalid(format!("{name} is not valid: {error}")).hint(
            "Example: pgraft_kv_txn('[{\"key\":\"a\",\"value\":\"1\"}]', \
             '[{\"put\":{\"key\":\"a\",\"value\":\"2\"}}]', '[{\"get\":{\"key\":\"a\"}}]')",
        )
    })
}

fn result(reply: &Reply) -> Value {
    match reply {
        Reply::Put { revision, .. } => json!({ "revision": revision }),
        Reply::DeleteRange { deleted, .. } => json!({ "deleted": deleted }),
        Reply::Range(range) => range.kvs.iter().map(pair).collect(),
        other => Value::String(format!("{other:?}")),
    }
}

fn pair(pair: &KeyValue) -> Value {
    json!({
        "key": key_of(pair),
        "value": value_of(pair).map(|Text(value)| value),
        "version": pair.version,
        "create_revision": pair.create_revision,
        "mod_revision": pair.mod_revision,
        "lease": pair.lease,
    })
}
