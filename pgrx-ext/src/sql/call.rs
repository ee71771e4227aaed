//! SQL functions for commands, queries and events of any machine. They work on every node.
//!
//! Commands and queries are JSON or bytes, depending on the machine. Commands are not part of the
//! transaction: a ROLLBACK does not undo them. The built-in machines have their own functions, each
//! with its own privileges. Therefore only `pgraft_admin` may use the built-in machines through the
//! functions in this file. Otherwise, EXECUTE on one of these functions would allow every change.

use pgrx::prelude::*;

use pgraft_core::rpc::{Answer, Op};

use crate::client::{call_node, outcome};
use crate::role::is_admin;
use crate::settings;
use crate::sql::machines::may_change;
use crate::sql::types::{Json, Text};
use crate::sql_error::SqlError;

/// Sends a command to a machine and returns its reply. The command is then applied, and durable on
/// a majority of the nodes.
#[pg_extern(volatile, parallel_unsafe, name = "pgraft_call")]
fn pgraft_call_jsonb(machine: Option<Text>, command: Option<Json>) -> Json {
    let command = command.map(|Json(text)| text);
    call_json(machine, command).unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_call(text, jsonb)`, for machines that do not use JSON.
#[pg_extern(volatile, parallel_unsafe, name = "pgraft_call")]
fn pgraft_call_bytea(machine: Option<Text>, command: Option<&[u8]>) -> Vec<u8> {
    let reply = required_arguments(machine, command, "command")
        .and_then(|(machine, command)| call(&machine, command.to_vec()));
    reply.unwrap_or_else(|error| error.raise()).1
}

/// `pgraft_call(text, text)` in a database that still has version 1.0 of the extension.
#[pg_extern(sql = false)]
fn pgraft_call_text(machine: Option<Text>, command: Option<Text>) -> Json {
    call_json(machine, command.map(|Text(text)| text)).unwrap_or_else(|error| error.raise())
}

/// `pgraft_query(text, text)` in a database that still has version 1.0 of the extension.
#[pg_extern(sql = false)]
fn pgraft_query_text(machine: Text, query: Text) -> Json {
    query_json(&machine.0, query.0).unwrap_or_else(|error| error.raise())
}

/// Sends a query to a machine. A query changes nothing.
#[pg_extern(volatile, strict, parallel_restricted, name = "pgraft_query")]
fn pgraft_query_jsonb(machine: Text, query: Json) -> Json {
    query_json(&machine.0, query.0).unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_query(text, jsonb)`, for machines that do not use JSON.
#[pg_extern(volatile, strict, parallel_restricted, name = "pgraft_query")]
fn pgraft_query_bytea(machine: Text, query: &[u8]) -> Vec<u8> {
    run_query(&machine.0, query.to_vec()).unwrap_or_else(|error| error.raise()).1
}

/// Stored events of a machine, oldest first, beginning with number `since`. To continue, call the
/// function again with the last returned number plus one.
#[pg_extern(volatile, strict, parallel_restricted)]
fn pgraft_events(
    machine: Text,
    since: default!(i64, 0),
    max: default!(i32, 1000),
) -> TableIterator<
    'static,
    (name!(number, i64), name!(index, i64), name!(topic, Vec<u8>), name!(payload, Vec<u8>)),
> {
    let rows = events(&machine.0, since, max).unwrap_or_else(|error| error.raise());
    TableIterator::new(rows)
}

fn call_json(machine: Option<Text>, command: Option<String>) -> Result<Json, SqlError> {
    let (machine, command) = required_arguments(machine, command, "command")?;
    let (index, reply) = call(&machine, command.into_bytes())?;
    json_of(&machine, reply).map_err(|error| {
        error.hint(format!(
            "The command was applied at index {index}. To read a reply that is not JSON, pass the \
             command as bytea."
        ))
    })
}

fn query_json(machine: &str, query: String) -> Result<Json, SqlError> {
    let (_, reply) = run_query(machine, query.into_bytes())?;
    let hint = "To read an answer that is not JSON, pass the query as bytea.";
    json_of(machine, reply).map_err(|error| error.hint(hint))
}

fn call(machine: &str, payload: Vec<u8>) -> Result<(u64, Vec<u8>), SqlError> {
    may_use(machine)?;
    may_change(machine)?;
    let answer = call_node(Op::Command { machine: machine.to_owned(), payload })?;
    outcome(answer, |rejection| SqlError::machine_rejection(machine, rejection))
}

fn run_query(machine: &str, payload: Vec<u8>) -> Result<(u64, Vec<u8>), SqlError> {
    may_use(machine)?;
    if machine == pgraft_host::system::FAILOVER && !pgraft_core::failover::is_public(&payload) {
        crate::sql::config::require_superuser();
    }
    let answer = crate::client::query(machine, payload, settings::read_consistency())?;
    outcome(answer, |rejection| SqlError::machine_rejection(machine, rejection))
}

type EventRow = (i64, i64, Vec<u8>, Vec<u8>);

/// Reads events page by page, until there are `max` or no more.
fn events(machine: &str, since: i64, max: i32) -> Result<Vec<EventRow>, SqlError> {
    may_use(machine)?;
    let wrong = |name: &str, value: i64| {
        SqlError::invalid(format!("{name} must not be negative, but is {value}"))
    };
    let mut since = u64::try_from(since).map_err(|_| wrong("since", since))?;
    let max = usize::try_from(max).map_err(|_| wrong("max", i64::from(max)))?;
    let number = |value: u64| i64::try_from(value).expect("no counter reaches 2^63");
    let mut rows = Vec::new();
    while rows.len() < max {
        let limit = u32::try_from(max - rows.len()).expect("below 2^31");
        let page = match call_node(Op::Events { machine: machine.to_owned(), since, limit })? {
            Answer::Events(page) => page,
            other => {
                outcome(other, |rejection| SqlError::machine_rejection(machine, rejection))?;
                return Err(SqlError::protocol("no events"));
            }
        };
        let Some(last) = page.last() else { break };
        since = last.number + 1;
        rows.extend(
            page.into_iter().map(|event| {
                (number(event.number), number(event.index), event.topic, event.payload)
            }),
        );
        crate::user_code::check_for_interrupts();
    }
    Ok(rows)
}

fn required_arguments<T>(
    machine: Option<Text>,
    value: Option<T>,
    what: &str,
) -> Result<(String, T), SqlError> {
    let Text(machine) = machine.ok_or_else(|| SqlError::null_argument("machine"))?;
    Ok((machine, value.ok_or_else(|| SqlError::null_argument(what))?))
}

fn json_of(machine: &str, reply: Vec<u8>) -> Result<Json, SqlError> {
    let parsed: Result<serde::de::IgnoredAny, _> = serde_json::from_slice(&reply);
    if parsed.is_ok()
        && let Ok(text) = String::from_utf8(reply)
    {
        return Ok(Json(text));
    }
    Err(SqlError::new(
        PgSqlErrorCode::ERRCODE_INVALID_TEXT_REPRESENTATION,
        format!("state machine \"{machine}\" did not answer in JSON"),
    ))
}

/// Checks whether the current role may use a machine through the general functions.
fn may_use(machine: &str) -> Result<(), SqlError> {
    if !pgraft_host::system::is_system(machine) || is_admin() {
        return Ok(());
    }
    Err(SqlError::new(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("permission denied for the built-in state machine \"{machine}\""),
    )
    .hint(
        "Use the functions for keys or members. Only members of pgraft_admin can use this state \
         machine with this function.",
    ))
}
