//! Filters the messages to a client on a standby with fresh reads, which must never answer from old
//! data. A *proof* is the knowledge that this standby has replayed all commits that were
//! acknowledged before a request began.
//!
//! Three answers can come from an old catalog although no statement has started: the result of the
//! login, the description of a prepared statement, and an error such as "relation does not exist".
//! Without a proof, they are delayed, or replaced by a *refusal*, an error that tells the client to
//! try again. Sent messages are reported to `arrival`, because a proof ends with its statement.

use std::ffi::c_int;

use pgraft_fresh_session::protocol::{backend, has_error_field};

use super::fresh::{arrival, check, login, refusal, state};

/// The SQLSTATE classes (field C) that say nothing about the data: connection exception, invalid
/// transaction state, transaction rollback, insufficient resources, and operator intervention.
const NEUTRAL_CLASSES: [&[u8]; 5] = [b"C08", b"C25", b"C40", b"C53", b"C57"];

/// Whether a message of this kind must pass [`send`]. Rows need not.
/// `state::fence` is `None` if the session needs no proofs.
pub(crate) fn needs_filter(kind: u8) -> bool {
    !matches!(kind, backend::DATA_ROW | backend::COPY_DATA)
        && (login::is_held() || state::fence().is_some())
}

/// Sends, delays or replaces one message. `put` is PostgreSQL's `pq_putmessage`, and 0 is success.
///
/// An error exits this function with `longjmp`, at places where it has no destructors.
pub(crate) fn send(kind: u8, body: &[u8], put: impl Fn(u8, &[u8]) -> c_int) -> c_int {
    let has = |start: &[u8]| has_error_field(body, start);
    let may_depend_on_data = || !NEUTRAL_CLASSES.into_iter().any(has);
    match kind {
        // A login that may have seen old roles is held until its settings say whether it accepts
        // old data. `finish` then ends the session, or returns the held messages.
        backend::AUTHENTICATION | backend::NOTICE_RESPONSE if login::is_held() => {
            login::hold(kind, body);
            return 0;
        }
        // PostgreSQL reports its parameters at the end of the login.
        backend::PARAMETER_STATUS if login::is_held() => {
            login::finish().iter().for_each(|(kind, body)| _ = put(*kind, body));
        }
        backend::PARSE_COMPLETE | backend::PARAMETER_DESCRIPTION => check::before_description(),
        backend::ERROR_RESPONSE => {
            // The field V has the severity.
            let is_fatal = !has(b"VERROR");
            if !is_fatal && may_depend_on_data() {
                // A held error comes here again, after the rollback and a wait for a proof.
                let is_held = arrival::hold_error(body);
                if is_held {
                    return 0;
                }
            }
            // A fatal error is replaced only if it ends a login that may have seen old roles.
            let refused =
                if is_fatal { login::pending_refusal() } else { check::catalog_refusal() };
            arrival::on_error();
            if let Some(why) = refused
                && may_depend_on_data()
            {
                return put(kind, refusal::error_response(why, is_fatal).as_bytes());
            }
        }
        _ => {}
    }
    let result = put(kind, body);
    arrival::on_sent(kind);
    result
}
