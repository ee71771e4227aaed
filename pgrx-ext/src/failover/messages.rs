//! The messages to a client that can be old although no statement has started: the login, the
//! description of a prepared statement, and an error such as "relation does not exist".

use std::ffi::c_int;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pgrx::prelude::*;

use super::fresh::{self, HINT, MESSAGE};

type Held = Option<Vec<(u8, Vec<u8>)>>;

/// The classes of errors that say nothing about the data.
const NEUTRAL: [&[u8]; 5] = [b"C08", b"C25", b"C40", b"C53", b"C57"];

fn held() -> MutexGuard<'static, Held> {
    static HELD: Mutex<Held> = Mutex::new(None);
    HELD.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_stale() -> bool {
    fresh::demand().is_some_and(|fence| !fence.is_fresh_since(u64::MAX))
}

/// libpq tries the next host only before it has heard of a successful login. But the settings of
/// the role and of the connection, which can allow old data, are read later. So that message waits.
pub(crate) fn hold_login() {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    *held() = (is_stale() && !unsafe { pg_sys::am_walsender }).then(Vec::new);
}

/// Whether a message of this kind must pass [`send`].
pub(crate) fn matters(kind: u8) -> bool {
    matches!(kind, b'R' | b'N' | b'S' | b't' | b'E')
}

/// An error exits this function with `longjmp`, at places where it has no destructors.
pub(crate) fn send(kind: u8, body: &[u8], put: impl Fn(u8, &[u8]) -> c_int) -> c_int {
    let is_login = held().is_some();
    match kind {
        b'R' | b'N' if is_login => {
            held().get_or_insert_default().push((kind, body.to_vec()));
            return 0;
        }
        // The settings are reported when the session is ready.
        b'S' if is_login && is_stale() => fresh::refuse(),
        b'S' if is_login => {
            let messages = held().take();
            messages.iter().flatten().for_each(|(kind, body)| _ = put(*kind, body));
        }
        // SAFETY: a plain variable of PostgreSQL. It is false if the statement reads nothing.
        b't' if unsafe { pg_sys::FirstSnapshotSet } => fresh::check(std::ptr::null_mut()),
        b'E' if may_be_old(body) => {
            return put(
                kind,
                format!("SERROR\0VERROR\0C57P03\0M{MESSAGE}\0H{HINT}\0\0").as_bytes(),
            );
        }
        _ => {}
    }
    put(kind, body)
}

fn may_be_old(error: &[u8]) -> bool {
    let has = |start: &[u8]| error.split(|byte| *byte == 0).any(|field| field.starts_with(start));
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    (!unsafe { pg_sys::am_walsender })
        && fresh::demand().is_some_and(|fence| !fresh::is_current(fence))
        && has(b"VERROR")
        && !NEUTRAL.into_iter().any(has)
}
