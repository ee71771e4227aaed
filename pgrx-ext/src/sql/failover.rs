//! SQL functions that show and control automatic failover. They work on every server.

use pgrx::prelude::*;

use pgraft_run_types::control::{Request, Response};

use crate::client::control::ask;
use crate::failover;
use crate::sql::types::{Json, Text};
use crate::sql_error::SqlError;

/// The cluster and its servers; NULL without `pgraft run`. The view `pgraft.servers` reads it.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_failover_status() -> Option<Json> {
    let status = || match accepted(&Request::Servers)? {
        Response::Servers(overview) => serde_json::to_value(overview).map_err(SqlError::protocol),
        _ => Err(SqlError::protocol("no list of servers")),
    };
    failover::is_active().then(|| Json::of(&status().unwrap_or_else(|error| error.raise())))
}

/// The changes of the primary; NULL without `pgraft run`. The view `pgraft.failover_history` reads
/// it.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_get_failover_history() -> Option<Json> {
    data(&Request::History)
}

pub(super) fn data(request: &Request) -> Option<Json> {
    failover::is_active().then(|| match accepted(request).unwrap_or_else(|error| error.raise()) {
        Response::Data(value) => Json::of(&value),
        _ => SqlError::protocol("the data are missing").raise(),
    })
}

/// Asks the primary to hand over, and returns the name of its successor. It does not wait for the
/// successor, because this session may end before.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_switchover(name: default!(Option<Text>, NULL)) -> Option<Text> {
    carry_out(&Request::Switch { to: name.map(|Text(name)| name), wait: false }).map(Text)
}

/// Makes the standbys wait for a silent primary without a limit.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_failover_pause() -> bool {
    carry_out(&Request::Pause);
    true
}

/// Ends `pgraft_failover_pause`.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_failover_resume() -> bool {
    carry_out(&Request::Resume);
    true
}

/// Makes a server a `voter` or a `copy`.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_failover_role(name: Option<Text>, role: Option<Text>) -> bool {
    let Text(name) = name.unwrap_or_else(|| SqlError::null_argument("name").raise());
    let Text(role) = role.unwrap_or_else(|| SqlError::null_argument("role").raise());
    if role != "voter" && role != "copy" {
        SqlError::invalid(format!("role \"{role}\" is unknown: it must be voter or copy")).raise();
    }
    carry_out(&Request::Role { name, is_voter: role == "voter" });
    true
}

/// Names the server that becomes the primary if several are equally far; NULL names none.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_failover_prefer(name: default!(Option<Text>, NULL)) -> bool {
    carry_out(&Request::Prefer(name.map(|Text(name)| name)));
    true
}

/// Returns the server that the request has selected or changed.
fn carry_out(request: &Request) -> Option<String> {
    match accepted(request).unwrap_or_else(|error| error.raise()) {
        Response::Done { name, .. } => name,
        _ => SqlError::protocol("the outcome is missing").raise(),
    }
}

pub(super) fn accepted(request: &Request) -> Result<Response, SqlError> {
    if !failover::is_active() {
        return Err(SqlError::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this server is not part of a failover cluster",
        )
        .hint("This function needs a server that \"pgraft run\" has started."));
    }
    match ask(request)? {
        Response::Refused(why) => {
            Err(SqlError::new(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, why))
        }
        response => Ok(response),
    }
}
