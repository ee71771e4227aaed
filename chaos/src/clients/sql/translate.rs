//! Turns the operations of the workloads `register` and `bank` into SQL statements, and the results
//! into replies of `kv`. Their keys and values contain no quotation marks.

use pgraft_judge::history::Call;
use pgraft_kv::{
    Command, Compare, CompareTarget, KeyValue, Op, Query, RangeReply, RangeRequest, Reply, Txn,
    TxnReply,
};
use pgraft_servers::Output;
use serde::Deserialize;
use serde_json::{Value, json};

use super::session;
use super::{ROLE, TABLE};
use crate::seed::Rng;
use crate::workload::Operation;

/// The columns of a row that a read returns.
const COLUMNS: &str = "key, value, version, create_revision, mod_revision";
/// Pause between the two parts of a read of several keys, in seconds.
const PAUSE: &str = "0.02";

/// How an operation is written in SQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// With a function. A command reaches the log unchanged.
    Function,
    /// With the table `pgraft.kv`.
    Table,
}

impl Way {
    /// Chooses a way, and adds it to the description. The table has no statement for a put or a
    /// delete without a condition. A stale read becomes a linearizable one, because without an
    /// index almost any answer would be right.
    pub(crate) fn choose(operation: &mut Operation, rng: &mut Rng) -> Way {
        if operation.call == Call::StaleQuery {
            operation.call = Call::Query;
            operation.says = operation.says.replacen("stale ", "", 1);
        }
        let is_possible = operation.call != Call::Command
            || matches!(Command::decode(&operation.payload), Ok(Command::Txn(_)));
        if !is_possible || rng.coin() {
            return Way::Function;
        }
        operation.says += &format!(" in {TABLE}");
        Way::Table
    }

    /// The sender of the operation in the history.
    pub(crate) fn principal(self) -> &'static str {
        match self {
            Way::Function => ROLE,
            Way::Table => TABLE,
        }
    }
}

/// A statement for an operation.
pub(super) struct Statement {
    pub(super) text: String,
    returns: Returns,
}

enum Returns {
    /// Nothing that the reply contains.
    Always(Reply),
    /// A JSON array of rows.
    Rows,
    /// The result of `pgraft_kv_txn`.
    Txn,
    /// The number of changed rows, which is 0 or this number.
    Changed(u64),
}

/// A key with the columns that the statement returns.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Row {
    key: String,
    value: String,
    version: i64,
    create_revision: i64,
    mod_revision: i64,
}

#[derive(Deserialize)]
struct TxnResult {
    succeeded: bool,
    revision: i64,
    results: Vec<Value>,
}

pub(super) fn statement(operation: &Operation, way: Way) -> Statement {
    if operation.call != Call::Command {
        let Ok(Query::Range(range)) = Query::decode(&operation.payload) else {
            unreachable!("these workloads only read keys")
        };
        let text = format!("SELECT coalesce(json_agg(r), '[]') FROM ({}) r", read(&range, way));
        return Statement { text, returns: Returns::Rows };
    }
    let (text, returns) = match Command::decode(&operation.payload) {
        Ok(Command::Put(put)) => (
            format!("SELECT pgraft_kv_put('{}', '{}')", text(&put.key), text(&put.value)),
            Returns::Always(Reply::Put { revision: 0, prev_kv: None }),
        ),
        Ok(Command::DeleteRange(delete)) => (
            format!("SELECT pgraft_kv_delete('{}')", text(&delete.key)),
            Returns::Always(Reply::DeleteRange { revision: 0, deleted: 0, prev_kvs: Vec::new() }),
        ),
        Ok(Command::Txn(txn)) if way == Way::Table => {
            (change_rows(&txn), Returns::Changed(txn.success.len() as u64))
        }
        Ok(Command::Txn(txn)) => (call_txn(&txn), Returns::Txn),
        other => unreachable!("these workloads do not send {other:?}"),
    };
    Statement { text, returns }
}

fn read(range: &RangeRequest, way: Way) -> String {
    let key = text(&range.key);
    match (range.range_end.is_empty(), way) {
        (true, Way::Function) => format!(
            "SELECT '{key}' AS key, value FROM pgraft_kv_get('{key}') value WHERE value IS NOT NULL"
        ),
        (true, Way::Table) => format!("SELECT {COLUMNS} FROM pgraft.kv WHERE key = '{key}'"),
        (false, Way::Function) => format!("SELECT {COLUMNS} FROM pgraft_kv_range('{key}')"),
        // Two scans, between which other clients have time to change keys.
        (false, Way::Table) => {
            let scan = format!("SELECT {COLUMNS} FROM pgraft.kv WHERE key ^@ '{key}' AND key");
            let pause = format!("(SELECT count(*) FROM pg_sleep({PAUSE})) = 1");
            format!("{scan} < '{key}3' UNION ALL {scan} >= '{key}3' AND {pause}")
        }
    }
}

/// An INSERT if the keys must not exist, otherwise an UPDATE of all keys or none.
fn change_rows(txn: &Txn) -> String {
    let puts = txn.success.iter().map(|op| match op {
        Op::Put(put) => (text(&put.key), text(&put.value)),
        other => unreachable!("these workloads do not send {other:?}"),
    });
    let has_value = |compare: &Compare| match &compare.target {
        CompareTarget::Value(value) => {
            Some(format!("(key = '{}' AND value = '{}')", text(&compare.key), text(value)))
        }
        _ => None,
    };
    let conditions: Vec<String> = txn.compare.iter().filter_map(has_value).collect();
    if conditions.is_empty() {
        let rows: Vec<String> = puts.map(|(key, value)| format!("('{key}', '{value}')")).collect();
        return format!("INSERT INTO pgraft.kv (key, value) VALUES {}", rows.join(", "));
    }
    let (keys, values): (Vec<String>, Vec<String>) = puts
        .map(|(key, value)| (format!("'{key}'"), format!("WHEN '{key}' THEN '{value}'")))
        .unzip();
    let unchanged = match &conditions[..] {
        [one] => one.clone(),
        all => {
            format!("(SELECT count(*) FROM pgraft.kv WHERE {}) = {}", all.join(" OR "), all.len())
        }
    };
    let (keys, values) = (keys.join(", "), values.join(" "));
    format!(
        "UPDATE pgraft.kv SET value = CASE key {values} END WHERE key IN ({keys}) AND {unchanged}"
    )
}

fn call_txn(txn: &Txn) -> String {
    let condition = |compare: &Compare| match &compare.target {
        CompareTarget::Value(value) => json!({ "key": text(&compare.key), "value": text(value) }),
        CompareTarget::Version(version) => json!({ "key": text(&compare.key), "version": version }),
        other => unreachable!("these workloads do not compare {other:?}"),
    };
    let operation = |op: &Op| match op {
        Op::Put(put) => json!({ "put": { "key": text(&put.key), "value": text(&put.value) } }),
        Op::Range(range) => json!({ "get": { "key": text(&range.key) } }),
        other => unreachable!("these workloads do not send {other:?}"),
    };
    let compare: Value = txn.compare.iter().map(condition).collect();
    let success: Value = txn.success.iter().map(operation).collect();
    let failure: Value = txn.failure.iter().map(operation).collect();
    format!("SELECT pgraft_kv_txn('{compare}', '{success}', '{failure}')")
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("these workloads write text")
}

impl Statement {
    /// The reply, with 0 for every number that the result does not contain. `None`: the statement
    /// has changed no row.
    ///
    /// # Errors
    /// If the statement cannot have this result.
    pub(super) fn reply(&self, output: &Output) -> Result<Option<Reply>, String> {
        Ok(Some(match &self.returns {
            Returns::Always(reply) => reply.clone(),
            Returns::Rows => range(session::json(output)?),
            Returns::Txn => {
                let TxnResult { succeeded, revision, results } = session::json(output)?;
                let response = |result| match serde_json::from_value(result) {
                    Ok(rows) => range(rows),
                    Err(_no_array) => Reply::Put { revision, prev_kv: None },
                };
                let responses = results.into_iter().map(response).collect();
                Reply::Txn(TxnReply { revision, succeeded, responses })
            }
            Returns::Changed(_) if output.rows == 0 => return Ok(None),
            Returns::Changed(all) if output.rows == *all => {
                Reply::Txn(TxnReply { succeeded: true, ..TxnReply::default() })
            }
            Returns::Changed(all) => return Err(format!("{} of {all} rows changed", output.rows)),
        }))
    }
}

fn range(rows: Vec<Row>) -> Reply {
    let pair = |Row { key, value, version, create_revision, mod_revision }| {
        let (key, value) = (key.into_bytes(), value.into_bytes());
        KeyValue { key, create_revision, mod_revision, version, lease: 0, value }
    };
    let kvs: Vec<KeyValue> = rows.into_iter().map(pair).collect();
    Reply::Range(RangeReply { count: kvs.len() as i64, kvs, ..RangeReply::default() })
}
