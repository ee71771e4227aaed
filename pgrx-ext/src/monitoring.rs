//! Lets the functions for monitoring answer while there is no majority. They are needed most then.

use pgrx::prelude::*;

use crate::settings;
use crate::shared_status::shared_status;
use crate::sql_error::SqlError;

/// Reads the current state if the cluster answers, and otherwise that of this node, with a warning.
/// The argument of `read` says whether it must read the state of this node.
///
/// # Errors
/// If this node does not answer either.
pub(crate) fn newest<T>(read: impl Fn(bool) -> Result<T, SqlError>) -> Result<T, SqlError> {
    if settings::reads_stale() {
        return read(true);
    }
    let status = shared_status()?.fresh();
    if status.is_none_or(|status| status.leader_id != 0 || status.applied == 0) {
        match read(false) {
            Err(error) if error.is_unavailable() && status.is_some() => {}
            answer => return answer,
        }
    }
    let own = read(true)?;
    let message = "this server reaches no majority, so the result can be out of date";
    SqlError::new(PgSqlErrorCode::ERRCODE_WARNING, message).log(PgLogLevel::WARNING);
    Ok(own)
}
