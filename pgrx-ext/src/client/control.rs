//! Sends a request to `pgraft run`. Unlike `pgraft_run_types::control::ask`, it can be canceled.

use std::path::Path;
use std::time::Duration;

use pgrx::prelude::*;

use pgraft_run_types::control::{Request, Response, socket_in};

use super::exchange::{ExchangeError, exchange_line};
use super::socket;
use crate::sql_error::SqlError;
use crate::{settings, socket_place};

/// A trial of settings can restart a standby. `pgraft run` ends it before this time.
const TRIAL_TIME: Duration = Duration::from_mins(25);

/// Waits at most `pgraft.request_timeout` for the response, unless it is about settings.
///
/// # Errors
/// If `pgraft run` does not answer.
pub(crate) fn ask(request: &Request) -> Result<Response, SqlError> {
    crate::failover::check_rights_are_current()?;
    let path = socket_in(socket_place::path().parent().unwrap_or(Path::new("/")));
    let stream = socket::connect(&path).map_err(|why| {
        SqlError::new(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, "pgraft run cannot be reached")
            .detail(format!("Connecting to {} failed: {why}.", path.display()))
            .hint("Nothing was changed. Try again, or see the server's log.")
    })?;
    let line = serde_json::to_string(request).map_err(SqlError::protocol)? + "\n";
    let (writes, timeout) = match request {
        Request::Config(_) => (request.changes(), TRIAL_TIME),
        _ => (request.changes(), settings::request_timeout()),
    };
    let message = match exchange_line(stream, &line, writes, timeout) {
        Ok(line) => return serde_json::from_str(&line).map_err(SqlError::protocol),
        Err(ExchangeError::TimedOut) => {
            format!("no answer from pgraft run within {} ms", timeout.as_millis())
        }
        Err(ExchangeError::Canceled) => {
            "the statement was canceled before pgraft run answered".to_owned()
        }
        Err(_) => "pgraft run closed the connection".to_owned(),
    };
    Err(match writes {
        true => SqlError::unknown(message),
        false => SqlError::new(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, message)
            .hint("Try again, or raise pgraft.request_timeout."),
    })
}
