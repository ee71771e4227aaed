//! A second, minimal implementation of client sessions (Raft thesis, section 6.3). The host's
//! implementation is not used, because the replay checks it.

use std::collections::BTreeMap;

use pgraft_host::limits::{
    KEPT_REPLY_BYTES_MAX, SESSION_IDLE_MS_MAX, SESSION_REPLIES_MAX, SESSIONS_BYTES_MAX,
    SESSIONS_MAX,
};
use pgraft_host::{HostCode, Outcome, Rejection};

/// Bytes that the host counts for each stored reply in addition to its content.
const FRAME_BYTES: usize = 17;

/// What a session knows about a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SessionLookup {
    /// The command is new and must be applied.
    New,
    /// The command must not be applied, and this is its outcome: the stored reply of its first
    /// occurrence, or a refusal.
    Answered(Outcome),
}

#[derive(Clone, Debug, Default)]
struct Session {
    used_ms: u64,
    acked_below: u64,
    replies: BTreeMap<u64, Outcome>,
    /// Total size of the stored replies.
    bytes: usize,
}

/// The open sessions, by id.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions(BTreeMap<u64, Session>);

impl Sessions {
    /// Closes the sessions that have been idle for too long.
    pub(super) fn close_idle(&mut self, now_ms: u64) {
        self.0.retain(|_, session| session.used_ms + SESSION_IDLE_MS_MAX >= now_ms);
    }

    pub(super) fn open(&mut self, id: u64, now_ms: u64) {
        if self.0.len() >= SESSIONS_MAX {
            self.close_oldest();
        }
        self.0.insert(id, Session { used_ms: now_ms, ..Session::default() });
    }

    /// Looks up command `seq` of a session. The client has received all replies below
    /// `acked_below`, so they are deleted.
    pub(super) fn look_up(
        &mut self,
        id: u64,
        seq: u64,
        acked_below: u64,
        now_ms: u64,
    ) -> SessionLookup {
        let refused = |code| SessionLookup::Answered(Err(Rejection::host(code)));
        let Some(session) = self.0.get_mut(&id) else { return refused(HostCode::SessionExpired) };
        session.used_ms = now_ms;
        session.acked_below = session.acked_below.max(acked_below);
        session.replies.retain(|seq, _| *seq >= session.acked_below);
        session.bytes = session.replies.values().map(bytes_of).sum();
        if seq < session.acked_below {
            return refused(HostCode::SessionExpired);
        }
        match session.replies.get(&seq) {
            Some(outcome) => SessionLookup::Answered(outcome.clone()),
            None if session.replies.len() >= SESSION_REPLIES_MAX => {
                self.0.remove(&id);
                refused(HostCode::SessionExpired)
            }
            None => SessionLookup::New,
        }
    }

    /// Stores the outcome of command `seq`.
    pub(super) fn store_reply(&mut self, id: u64, seq: u64, outcome: &Outcome) {
        let Some(session) = self.0.get_mut(&id) else { return };
        if seq < session.acked_below {
            return;
        }
        let is_kept = outcome.as_ref().map_or(0, Vec::len) <= KEPT_REPLY_BYTES_MAX;
        let not_kept = || Err(Rejection::host(HostCode::ReplyNotKept));
        let outcome = if is_kept { outcome.clone() } else { not_kept() };
        session.bytes += bytes_of(&outcome);
        session.replies.insert(seq, outcome);
        while self.0.values().map(|session| session.bytes).sum::<usize>() > SESSIONS_BYTES_MAX {
            self.close_oldest();
        }
    }

    fn close_oldest(&mut self) {
        let oldest = self.0.iter().min_by_key(|(id, session)| (session.used_ms, **id));
        let id = *oldest.expect("there are sessions to close").0;
        self.0.remove(&id);
    }
}

fn bytes_of(outcome: &Outcome) -> usize {
    FRAME_BYTES
        + match outcome {
            Ok(reply) => reply.len(),
            Err(rejection) => rejection.message.len(),
        }
}
