//! The errors that a client gets if a standby with fresh reads cannot make sure that an answer
//! includes all acknowledged commits. A [`ReadRefusal`] is either raised as an ordinary error, or
//! encoded as a protocol message, to replace an error that PostgreSQL is already sending.

use pgrx::prelude::*;

use pgraft_fresh_session::ReadRefusal;

use crate::sql_error::SqlError;

struct Description {
    code: PgSqlErrorCode,
    message: &'static str,
    hint: &'static str,
}

fn describe(refusal: ReadRefusal) -> Description {
    let repeat = "Repeat the transaction. To accept old data, set pgraft.old_reads to allow.";
    let try_again =
        "Try again, or use another server. To accept old data, set pgraft.old_reads to allow.";
    let waited = "The statement was waiting for this standby to replay acknowledged commits.";
    match refusal {
        // With this SQLSTATE, libpq tries the next host of its list.
        ReadRefusal::Behind => Description {
            code: PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            message: "this standby may lack acknowledged commits",
            hint: try_again,
        },
        ReadRefusal::BlocksReplay => Description {
            code: PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            message: "this transaction blocks the replay of commits that it must see",
            hint: repeat,
        },
        ReadRefusal::Outdated => Description {
            code: PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
            message: "this transaction may lack acknowledged commits",
            hint: repeat,
        },
        ReadRefusal::Canceled => Description {
            code: PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
            message: "canceling statement due to user request",
            hint: waited,
        },
        ReadRefusal::Timeout => Description {
            code: PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
            message: "canceling statement due to statement timeout",
            hint: waited,
        },
    }
}

/// Raises the error, and does not return. If the standby stays behind, the session ends.
#[pg_guard]
pub(super) extern "C-unwind" fn raise(refusal: &ReadRefusal) {
    let Description { code, message, hint } = describe(*refusal);
    let level = if *refusal == ReadRefusal::Behind { PgLogLevel::FATAL } else { PgLogLevel::ERROR };
    SqlError::new(code, message).hint(hint).log(level);
}

/// The body of an ErrorResponse that replaces another one.
pub(crate) fn error_response(refusal: ReadRefusal, is_fatal: bool) -> String {
    let Description { code, message, hint } = describe(refusal);
    // PostgreSQL packs each character into six bits.
    let character = |at: u32| char::from(b'0' + ((code as u32 >> (6 * at)) & 0x3f) as u8);
    let code: String = (0..5).map(character).collect();
    let level = if is_fatal { "FATAL" } else { "ERROR" };
    // The fields are the severity (S and V), the SQLSTATE, the message and the hint.
    format!("S{level}\0V{level}\0C{code}\0M{message}\0H{hint}\0\0")
}
