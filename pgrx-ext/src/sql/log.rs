//! The SQL function that shows the entries of this node's Raft log.

use pgrx::datum::TimestampWithTimeZone;
use pgrx::prelude::*;
use serde_json::{Value, json};

use pgraft_core::rpc::{Answer, Op};
use pgraft_host::from_hex;
use pgraft_host::system::FAILOVER;
use pgraft_kv::Command;

use crate::client::call_node;
use crate::sql::machine_data::time_of;
use crate::sql::types::{Json, Text};
use crate::sql_error::SqlError;

/// The commands in this node's log, from entry `start` on. Old entries are deleted from the log. An
/// entry without a command has one row. `kind` is `command`, `members`, `empty` (the first entry of
/// a leader) or the kind of an internal command.
#[pg_extern(volatile, parallel_restricted)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_get_log(
    start: default!(Option<i64>, 1),
    max: default!(Option<i32>, 100),
) -> TableIterator<
    'static,
    (
        name!(index, i64),
        name!(term, i64),
        name!(kind, Text),
        name!(logged_at, Option<TimestampWithTimeZone>),
        name!(machine, Option<Text>),
        name!(sender, Option<Text>),
        name!(bytes, Option<i32>),
        name!(command, Option<Json>),
    ),
> {
    let entries = start.ok_or_else(|| SqlError::null_argument("start")).and_then(|start| {
        let max = max.ok_or_else(|| SqlError::null_argument("max"))?;
        entries(start, max)
    });
    let entries = entries.unwrap_or_else(|error| error.raise());
    TableIterator::new(entries.into_iter().flat_map(|entry| {
        let number = |field: &str| entry[field].as_i64();
        let (index, term) = (number("index").unwrap_or(0), number("term").unwrap_or(0));
        let (kind, time_ms) = (entry["kind"].clone(), number("time_ms"));
        let commands = match entry["commands"].as_array() {
            Some(commands) => commands.clone(),
            None => vec![json!({ "kind": kind })],
        };
        commands.into_iter().map(move |command| {
            let text = |field: &str| command[field].as_str().map(|text| Text(text.to_owned()));
            let bytes = command["bytes"].as_i64().and_then(|bytes| i32::try_from(bytes).ok());
            let kind = text("kind").unwrap_or(Text(String::new()));
            let logged_at = time_ms.and_then(time_of);
            let shown = show(&command);
            (index, term, kind, logged_at, text("machine"), text("sender"), bytes, shown)
        })
    }))
}

fn entries(start: i64, max: i32) -> Result<Vec<Value>, SqlError> {
    let wrong = |name: &str, value: i64| {
        SqlError::invalid(format!("{name} must not be negative, but is {value}"))
    };
    let mut from = u64::try_from(start).map_err(|_| wrong("start", start))?;
    let max = usize::try_from(max).map_err(|_| wrong("max", i64::from(max)))?;
    let mut entries: Vec<Value> = Vec::new();
    while entries.len() < max {
        let limit = u32::try_from(max - entries.len()).unwrap_or(u32::MAX);
        let Answer::Json(page) = call_node(Op::Log { from, limit })? else {
            return Err(SqlError::protocol("no log entries"));
        };
        let page: Vec<Value> = serde_json::from_str(&page).map_err(SqlError::protocol)?;
        let Some(last) = page.last().and_then(|entry| entry["index"].as_u64()) else { break };
        from = last + 1;
        entries.extend(page);
    }
    Ok(entries)
}

/// The command of the key-value store or of a machine with JSON commands. `None` if it is too large
/// or in another format.
fn show(command: &Value) -> Option<Json> {
    let payload = from_hex(command["payload"].as_str()?)?;
    if command["machine"] != "kv" {
        let text = String::from_utf8(payload).ok()?;
        let value: Value = serde_json::from_str(&text).ok()?;
        let has_secrets = command["machine"] == FAILOVER && value.get("order").is_some();
        if has_secrets && !crate::role::is_superuser() {
            return None;
        }
        // The text keeps all digits of numbers.
        return Some(if text.contains(r"\u") { Json::of(&value) } else { Json::shown(&text) });
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let shown = match Command::decode(&payload).ok()? {
        Command::Put(put) => json!({ "put": { "key": text(&put.key), "value": text(&put.value) } }),
        Command::DeleteRange(delete) => json!({ "delete": { "key": text(&delete.key) } }),
        Command::Txn(_) => json!({ "txn": {} }),
        Command::Compact { revision } => json!({ "compact": revision }),
        Command::LeaseGrant { ttl, .. } => json!({ "lease_grant": { "ttl": ttl } }),
        Command::LeaseRevoke { id } => json!({ "lease_revoke": id }),
        Command::LeaseKeepAlive { id } => json!({ "lease_keep_alive": id }),
    };
    Some(Json::of(&shown))
}
