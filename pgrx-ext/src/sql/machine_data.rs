//! SQL functions that list the machines, and the rows of one.

use std::collections::VecDeque;
use std::io::BufRead as _;

use pgrx::datum::TimestampWithTimeZone;
use pgrx::prelude::*;
use serde_json::Value;
use serde_json::value::RawValue;

use pgraft_core::rpc::{Answer, Op};

use crate::client::{Answers, call_node, outcome};
use crate::settings;
use crate::sql::types::{Json, Text, parse};
use crate::sql_error::SqlError;

/// Milliseconds between the epoch of Unix (1970) and the epoch of PostgreSQL (2000).
pub(crate) const EPOCH_MS: i64 = 946_684_800_000;

/// Lists all machines. The view `pgraft.machines` shows the same rows.
#[pg_extern(volatile, parallel_restricted)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_get_machines() -> TableIterator<
    'static,
    (
        name!(name, Text),
        name!(module, Option<Text>),
        name!(version, Option<Text>),
        name!(state, Option<Text>),
        name!(schema, Option<i64>),
        name!(rows, Option<i64>),
        name!(bytes, Option<i64>),
        name!(limits, Json),
        name!(sha256, Option<Text>),
        name!(previous_sha256, Option<Text>),
        name!(has_copy, Option<bool>),
        name!(migrating_to, Option<Text>),
        name!(migration_step, Option<i64>),
        name!(keyed, Option<bool>),
        name!(api, Option<Text>),
        name!(changed_index, Option<i64>),
        name!(changed_at, Option<TimestampWithTimeZone>),
        name!(changed_by, Option<Text>),
        name!(last_failure, Option<Text>),
    ),
> {
    let machines = crate::monitoring::newest(list).unwrap_or_else(|error| error.raise());
    TableIterator::new(machines.into_iter().map(|machine| {
        let text = |field: &str| machine[field].as_str().map(|text| Text(text.to_owned()));
        let number = |field: &str| machine[field].as_i64();
        let boolean = |field: &str| machine[field].as_bool();
        (
            text("name").unwrap_or(Text(String::new())),
            text("module"),
            text("version"),
            text("state"),
            number("schema"),
            number("rows"),
            number("bytes"),
            Json::of(&machine["limits"]),
            text("sha256"),
            text("previous_sha256"),
            boolean("has_copy"),
            text("migrating_to"),
            number("migration_step"),
            boolean("keyed"),
            text("api"),
            number("changed_index"),
            number("changed_ms").and_then(time_of),
            text("changed_by"),
            text("last_failure"),
        )
    }))
}

/// The other columns of `pgraft.machines`. It needs the privilege for `pgraft_get_machines`, so
/// that the view needs no further grant.
#[pg_extern(volatile, parallel_restricted)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_get_machine_details() -> TableIterator<
    'static,
    (
        name!(name, Option<Text>),
        name!(tables, Option<Json>),
        name!(copy_bytes, Option<i64>),
        name!(timer_at, Option<TimestampWithTimeZone>),
        name!(timer_failed_at, Option<TimestampWithTimeZone>),
        name!(timer_failure, Option<Text>),
    ),
> {
    // The SQL script gives this function a fixed search path.
    const ALLOWED: &str = "SELECT bool_or(has_function_privilege(oid, 'EXECUTE')) FROM pg_proc
        WHERE proname = 'pgraft_get_machines' AND probin IS NOT NULL";
    if Spi::connect(|spi| spi.select(ALLOWED, None, &[])?.first().get_one()) != Ok(Some(true)) {
        denied("permission denied for function pgraft_get_machines".to_owned()).raise();
    }
    let machines = list(true).unwrap_or_else(|error| error.raise());
    TableIterator::new(machines.into_iter().map(|machine| {
        let text = |field: &str| machine[field].as_str().map(|text| Text(text.to_owned()));
        let time = |field: &str| machine[field].as_i64().and_then(time_of);
        (
            text("name"),
            Some(&machine["tables"]).filter(|tables| !tables.is_null()).map(Json::of),
            machine["copy_bytes"].as_i64(),
            time("timer_ms"),
            time("timer_failed_ms"),
            text("timer_failure"),
        )
    }))
}

/// The rows of a table of a machine, or all its rows, from one linearizable snapshot.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_machine_rows(
    machine: Option<Text>,
    table_name: default!(Option<Text>, NULL),
) -> TableIterator<'static, (name!(key, Json), name!(value, Json))> {
    let mut rows = Rows::open(machine, table_name).unwrap_or_else(|error| error.raise());
    TableIterator::new(std::iter::from_fn(move || rows.next().unwrap_or_else(|it| it.raise())))
}

struct Rows {
    machine: String,
    answers: Answers,
    /// The unread part of the last chunk.
    text: VecDeque<u8>,
    has_warned: bool,
}

#[derive(serde::Deserialize)]
struct Line<'a> {
    #[serde(borrow)]
    key: &'a RawValue,
    value: &'a RawValue,
    error: Option<String>,
}

impl Rows {
    fn open(machine: Option<Text>, table: Option<Text>) -> Result<Rows, SqlError> {
        let Text(machine) = machine.ok_or_else(|| SqlError::null_argument("machine"))?;
        pgraft_host::check_listed(&machine).map_err(denied)?;
        let op = Op::Rows { machine: machine.clone(), table: table.map(|Text(table)| table) };
        let answers = Answers::to(op, settings::request_timeout())?;
        Ok(Rows { machine, answers, text: VecDeque::new(), has_warned: false })
    }

    fn next(&mut self) -> Result<Option<(Json, Json)>, SqlError> {
        let mut line = Vec::new();
        while self.text.read_until(b'\n', &mut line).is_ok() && !line.ends_with(b"\n") {
            match self.answers.next()? {
                Answer::Chunk(text) => self.text = text.into(),
                Answer::Done => return Ok(None),
                other => {
                    outcome(other, |why| SqlError::machine_rejection(&self.machine, why))?;
                    return Err(SqlError::protocol("no rows"));
                }
            }
        }
        let Line { key, value, mut error } =
            serde_json::from_slice(&line).map_err(SqlError::protocol)?;
        let [shown_key, shown_value] = [key, value].map(|raw| {
            let json = Json::shown(raw.get());
            let Err(why) = parse(pg_sys::jsonb_in, &json.0) else { return json };
            error = Some(why);
            Json(format!(r#"{{"hex":"{}"}}"#, pgraft_host::hex(raw.get().as_bytes())))
        });
        if let Some(why) = error.filter(|_| !std::mem::replace(&mut self.has_warned, true)) {
            let message = "rows that do not fit their table are shown as bytes";
            let warning = SqlError::new(PgSqlErrorCode::ERRCODE_WARNING, message);
            warning.detail(format!("The first has the key {key}: {why}.")).log(PgLogLevel::WARNING);
        }
        Ok(Some((shown_key, shown_value)))
    }
}

pub(crate) fn denied(message: String) -> SqlError {
    SqlError::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, message)
}

pub(super) fn list(stale: bool) -> Result<Vec<Value>, SqlError> {
    match call_node(Op::Machines { stale })? {
        Answer::Json(text) => serde_json::from_str(&text).map_err(SqlError::protocol),
        _ => Err(SqlError::protocol("no list of machines")),
    }
}

/// Converts a machine's time to PostgreSQL's type. `None` if it is out of range, or 0, which means
/// that a built-in machine was never changed.
pub(crate) fn time_of(ms: i64) -> Option<TimestampWithTimeZone> {
    if ms == 0 {
        return None;
    }
    let us = ms.checked_sub(EPOCH_MS)?.checked_mul(1000)?;
    TimestampWithTimeZone::try_from(us).ok()
}
