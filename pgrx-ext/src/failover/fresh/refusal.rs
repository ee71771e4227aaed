//! The errors of fresh reads.

use pgrx::prelude::*;

use pgraft_fresh_session::Refusal;

use crate::sql_error::SqlError;

fn describe(refusal: Refusal) -> (PgSqlErrorCode, &'static str, &'static str) {
    let repeat = "Repeat the transaction. To accept old data, set pgraft.old_reads to allow.";
    let waited = "The statement was waiting for this standby to replay acknowledged commits.";
    match refusal {
        // With this SQLSTATE, libpq tries the next host of its list.
        Refusal::Behind => (
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "this standby may lack acknowledged commits",
            "Try again, or use another server. To accept old data, set pgraft.old_reads to allow.",
        ),
        Refusal::BlocksReplay => (
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "this transaction blocks the replay of commits that it must see",
            repeat,
        ),
        Refusal::Outdated => (
            PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            "this transaction may lack acknowledged commits",
            repeat,
        ),
        Refusal::Canceled => (
            PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
            "canceling statement due to user request",
            waited,
        ),
        Refusal::Timeout => (
            PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
            "canceling statement due to statement timeout",
            waited,
        ),
    }
}

/// Does not return.
#[pg_guard]
pub(super) extern "C-unwind" fn raise(refusal: &Refusal) {
    let (code, message, hint) = describe(*refusal);
    let level = if *refusal == Refusal::Behind { PgLogLevel::FATAL } else { PgLogLevel::ERROR };
    SqlError::new(code, message).hint(hint).log(level);
}

/// The body of an ErrorResponse that replaces another one.
pub(crate) fn message(refusal: Refusal, is_fatal: bool) -> String {
    let (code, message, hint) = describe(refusal);
    // PostgreSQL packs each character into six bits.
    let character = |at: u32| char::from(b'0' + ((code as u32 >> (6 * at)) & 0x3f) as u8);
    let code: String = (0..5).map(character).collect();
    let level = if is_fatal { "FATAL" } else { "ERROR" };
    format!("S{level}\0V{level}\0C{code}\0M{message}\0H{hint}\0\0")
}
