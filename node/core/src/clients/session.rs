//! The gateway's session: numbers commands so that a repeated command is applied only once (Raft
//! thesis, section 6.3; step ① of a write, see docs/INTERNALS.md).
//!
//! A node opens a session through the log before its first command, and again if it expires. Every
//! replica stores the replies to the session's commands until `acked_below` is higher than their
//! numbers. To limit the stored replies, the session accepts no new command while the number of the
//! oldest unanswered command is `SESSION_REPLIES_MAX` below the next number. The replicated part of
//! sessions is in pgraft-host's `sessions.rs`.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pgraft_host::limits::SESSION_REPLIES_MAX;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Identifies a command. All attempts to send the command use the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub(crate) session: u64,
    /// The command's number in the session, starting at 1.
    pub(crate) seq: u64,
}

/// Result of [`Session::begin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Begin {
    /// The id of the new command.
    Id(RequestId),
    /// No session is open.
    Closed,
    /// The session is full: the oldest command must be answered first.
    Full,
}

/// The session of this node's gateway.
#[derive(Default)]
pub(crate) struct Session {
    state: Mutex<State>,
    /// Notified once for each new command that the session can accept.
    room: Notify,
}

#[derive(Default)]
struct State {
    /// 0 if no session is open.
    session: u64,
    next: u64,
    outstanding: BTreeSet<u64>,
}

impl Session {
    pub(crate) fn current(&self) -> Option<u64> {
        let session = self.lock().session;
        (session != 0).then_some(session)
    }

    /// Starts a session that was opened in the log. Its command numbers start at 1.
    pub(crate) fn opened(&self, session: u64) {
        assert_ne!(session, 0, "0 means no session");
        *self.lock() = State { session, next: 1, outstanding: BTreeSet::new() };
        self.room.notify_waiters();
    }

    /// Closes the session because it has expired, unless a new session is already open.
    pub(crate) fn expired(&self, session: u64) {
        let mut state = self.lock();
        if state.session == session {
            *state = State::default();
            self.room.notify_waiters();
        }
    }

    /// Returns an id for a new command.
    pub(crate) fn begin(&self) -> Begin {
        let mut state = self.lock();
        if state.session == 0 {
            return Begin::Closed;
        }
        if state.next - state.oldest() >= SESSION_REPLIES_MAX as u64 {
            return Begin::Full;
        }
        let seq = state.next;
        state.next += 1;
        state.outstanding.insert(seq);
        Begin::Id(RequestId { session: state.session, seq })
    }

    /// Completes when the session may accept another command. Call it before [`Session::begin`], so
    /// that no notification is missed.
    pub(crate) fn room(&self) -> Notified<'_> {
        self.room.notified()
    }

    /// The value of `acked_below` for an attempt to send a command: all commands with lower numbers
    /// are answered, so replicas may delete their replies.
    pub(crate) fn acked_below(&self, id: RequestId) -> u64 {
        let state = self.lock();
        if state.session != id.session {
            return 0;
        }
        state.oldest()
    }

    /// Called when a command was answered, or when its client has given up.
    pub(crate) fn end(&self, id: RequestId) {
        let mut state = self.lock();
        if state.session == id.session {
            let before = state.oldest();
            state.outstanding.remove(&id.seq);
            (before..state.oldest()).for_each(|_| self.room.notify_one());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No method can panic between two changes of the state, so it is consistent after a panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// The lowest number without an answer, or the next number if all commands are answered.
    fn oldest(&self) -> u64 {
        self.outstanding.first().copied().unwrap_or(self.next)
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use super::*;

    fn is_ready(future: &mut Pin<Box<Notified<'_>>>) -> bool {
        future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    fn begun(session: &Session) -> RequestId {
        match session.begin() {
            Begin::Id(id) => id,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_unanswered_command_holds_later_ones_back() {
        let session = Session::default();
        session.opened(5);
        let first = begun(&session);
        for _ in 1..SESSION_REPLIES_MAX {
            session.end(begun(&session));
        }
        let mut room = Box::pin(session.room());
        assert_eq!(session.begin(), Begin::Full);
        assert!(!is_ready(&mut room));
        session.end(first);
        assert!(is_ready(&mut room));
        assert_eq!(begun(&session).seq, SESSION_REPLIES_MAX as u64 + 1);
    }

    #[test]
    fn replies_are_given_up_in_order_only() {
        let session = Session::default();
        assert_eq!(session.begin(), Begin::Closed);
        session.opened(5);
        let (first, second) = (begun(&session), begun(&session));
        session.end(second);
        assert_eq!(session.acked_below(first), 1, "the first is still outstanding");
        session.end(first);
        assert_eq!(session.acked_below(second), 3);
    }

    #[test]
    fn a_late_end_does_not_touch_the_next_session() {
        let session = Session::default();
        session.opened(5);
        let old = begun(&session);
        session.expired(5);
        session.opened(6);
        let new = begun(&session);
        session.end(old);
        assert_eq!(session.acked_below(new), 1);
        session.expired(5);
        assert_eq!(session.current(), Some(6));
    }
}
