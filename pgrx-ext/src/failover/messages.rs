//! What the messages to a client mean for fresh reads. Some end a proof. Others can be old although
//! no statement has started: the login, the description of a prepared statement, and an error such
//! as "relation does not exist".

use std::ffi::c_int;

use super::fresh::{arrival, check, login, refusal, state};

/// The classes of errors that say nothing about the data.
const NEUTRAL: [&[u8]; 5] = [b"C08", b"C25", b"C40", b"C53", b"C57"];

/// Whether a message of this kind must pass [`send`]. Rows need not.
pub(crate) fn matters(kind: u8) -> bool {
    !matches!(kind, b'D' | b'd') && (login::is_held() || state::fence().is_some())
}

/// An error exits this function with `longjmp`, at places where it has no destructors.
pub(crate) fn send(kind: u8, body: &[u8], put: impl Fn(u8, &[u8]) -> c_int) -> c_int {
    let has = |start: &[u8]| body.split(|byte| *byte == 0).any(|field| field.starts_with(start));
    match kind {
        b'R' | b'N' if login::is_held() => {
            login::hold(kind, body);
            return 0;
        }
        // The settings are reported when the session is ready.
        b'S' if login::is_held() => {
            login::finish().iter().for_each(|(kind, body)| _ = put(*kind, body));
        }
        b'1' | b't' => check::description(),
        b'E' if has(b"VERROR") && !NEUTRAL.into_iter().any(has) && arrival::hold_error(body) => {
            return 0;
        }
        b'E' => {
            let is_fatal = !has(b"VERROR");
            let doubt = if is_fatal { login::doubt() } else { check::doubt() };
            arrival::on_error();
            if let Some(why) = doubt.filter(|_| !NEUTRAL.into_iter().any(has)) {
                return put(kind, refusal::message(why, is_fatal).as_bytes());
            }
        }
        _ => {}
    }
    let result = put(kind, body);
    arrival::on_sent(kind);
    result
}
