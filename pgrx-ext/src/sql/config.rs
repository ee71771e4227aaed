//! SQL functions for the settings of the whole cluster. These can run shell commands and contain
//! secrets, so no grant opens them to other roles than superusers.

use pgrx::prelude::*;
use serde_json::{Map, Value};

use pgraft_run_types::config::ConfigRequest;
use pgraft_run_types::control::{self, Response};

use crate::role::{is_superuser, principal};
use crate::sql::failover::{accepted, data};
use crate::sql::types::{Json, Text};
use crate::sql_error::SqlError;

pub(super) fn require_superuser() {
    if !is_superuser() {
        let message = "only superusers can see and change the settings of the cluster";
        SqlError::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, message).raise();
    }
}

/// The source of the views `pgraft.config`, `pgraft.config_diff` and `pgraft.config_history`.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_config_get(part: Text) -> Option<Json> {
    require_superuser();
    let Text(part) = part;
    data(&control::Request::Config(match part.as_str() {
        "values" => ConfigRequest::Show,
        "diff" => ConfigRequest::Differences,
        "history" => ConfigRequest::History,
        _ => SqlError::invalid(format!(
            "part \"{part}\" is unknown: it must be values, diff or history"
        ))
        .raise(),
    }))
}

/// Changes several settings at once. A JSON null removes one.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_config_set(settings: Option<Json>) -> Text {
    let Json(text) = settings.unwrap_or_else(|| SqlError::null_argument("settings").raise());
    let wrong =
        || SqlError::invalid(format!("settings is {text}, not an object of names and values"));
    let all: Map<_, _> = serde_json::from_str(&text).unwrap_or_else(|_| wrong().raise());
    let changes = all.into_iter().map(|(name, value)| match value {
        Value::Null => (name, None),
        Value::String(text) => (name, Some(text)),
        Value::Array(_) | Value::Object(_) => wrong().raise(),
        other => (name, Some(other.to_string())),
    });
    let (changes, author) = (changes.collect(), principal());
    propose(ConfigRequest::Change { changes, base: None, is_import: false, author })
}

/// Makes a new version with the settings of an earlier one.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_config_rollback(version: default!(Option<i64>, NULL)) -> Text {
    let wrong = |it| SqlError::invalid(format!("version must not be negative, but is {it}"));
    let to = version.map(|it| u64::try_from(it).unwrap_or_else(|_| wrong(it).raise()));
    propose(ConfigRequest::Rollback { to, author: principal() })
}

fn propose(request: ConfigRequest) -> Text {
    require_superuser();
    match accepted(&control::Request::Config(request)).unwrap_or_else(|error| error.raise()) {
        Response::Done { message, .. } => Text(message),
        _ => SqlError::protocol("the outcome is missing").raise(),
    }
}
