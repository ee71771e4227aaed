//! A numbered session with one server.

use pgraft_servers::{Connection, Output, SqlFailure};
use serde::Deserialize;

pub(super) struct Session {
    /// The number of the session in the run.
    pub(super) number: u64,
    /// The place of the server.
    pub(super) node: u64,
    pub(super) connection: Connection,
}

/// The only returned value, which is JSON.
pub(super) fn json<T: for<'a> Deserialize<'a>>(output: &Output) -> Result<T, String> {
    serde_json::from_str(&output.text).map_err(|error| format!("{:?}: {error}", output.text))
}

/// Whether a statement has failed with one of these SQLSTATEs, and its session goes on.
pub(super) fn is_one_of(failure: &SqlFailure, codes: &[&str]) -> bool {
    failure.keeps_session && codes.contains(&failure.code.as_str())
}
