//! The decisions of one PostgreSQL session on a standby with *fresh reads*: each statement must see
//! all commits that the primary had acknowledged before the statement began. This crate has no I/O;
//! `pgrx-ext/src/failover/fresh` reports the events to a [`Session`], and obeys its answers.
//!
//! When a request arrives, and before it holds a lock or a snapshot, the session waits until the
//! standby has all acknowledged commits. The result is a *proof*. It holds for the messages that
//! had arrived by then, and ends when a statement begins to run.
//!
//! For example, if Parse, Bind and Execute arrive together, only Parse waits. If Bind arrives
//! later, it waits again, because the client may have learned of another commit in between.
//!
//! A snapshot that is taken during a proof gets a [`Mark`]. Each later use of this snapshot is
//! fresh, too: a cursor, a `STABLE` function, a `REPEATABLE READ` transaction. A snapshot without a
//! mark, for example in a procedure, needs a proof of its own.
//!
//! While the standby has a *read lease*, commits wait for its replay, so its sessions need not
//! wait.
#![warn(missing_docs)]

pub mod preview;
pub mod protocol;

use preview::{Objects, Preview};
use protocol::frontend::{
    BIND, CLOSE, DESCRIBE, EXECUTE, FLUSH, FUNCTION_CALL, PARSE, QUERY, SYNC,
};

/// Why a statement gets no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadRefusal {
    /// The standby stays behind. Only this refusal ends the session.
    Behind,
    /// The replay waits for this transaction.
    BlocksReplay,
    /// The transaction has used a snapshot or a catalog that can be old.
    Outdated,
    /// The client has canceled the wait.
    Canceled,
    /// `statement_timeout` has ended the wait.
    Timeout,
}

/// What is known about a snapshot that has been used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// It has all commits that were acknowledged before its statement began.
    Fresh,
    /// It may lack some, as when the session allowed old reads. It has been used, so it cannot be
    /// brought up to date any more.
    Old,
}

/// What must happen before a statement uses a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The statement can use the snapshot as it is.
    Fresh,
    /// The session waits for a proof, and brings the snapshot up to date.
    Renew,
    /// Like `Renew`, but the statement fails if the catalog has changed since it was planned.
    RenewAndCheckCatalog,
    /// The statement fails.
    Refuse(ReadRefusal),
}

/// Whether the present message has a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proof {
    /// The session has not waited for this message.
    Missing,
    /// The message should read nothing new. If it takes a snapshot anyway, that is checked.
    Needless,
    /// The wait has succeeded, so a snapshot that is taken now is fresh.
    Held,
    /// The statement runs, so a new snapshot is not covered.
    Used,
    /// The wait has failed, so a statement that reads gets this refusal.
    Failed(ReadRefusal),
}

/// The state of a session.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    proof: Proof,
    /// The type of the message that PostgreSQL handles, if its arrival was seen.
    message: Option<u8>,
    /// Knows how many of the next messages read neither data nor the catalog, and so need no proof.
    preview: Preview,
}

impl Session {
    /// A session that knows nothing about its messages. After an error, every session is like this,
    /// because PostgreSQL then skips messages.
    pub const UNKNOWN: Session =
        Session { proof: Proof::Missing, message: None, preview: Preview::NONE };

    /// These bytes, which begin with a message, are the next that PostgreSQL will read.
    pub fn on_preview(&mut self, bytes: &[u8], objects: &impl Objects) {
        self.preview.scan(bytes, objects);
    }

    /// PostgreSQL is about to read a message of the type `kind`. `is_new` is false if it had
    /// arrived together with the previous one. Returns whether the session must wait for a proof.
    pub fn on_message(&mut self, kind: u8, is_new: bool) -> bool {
        self.message = Some(kind);
        let can_read = matches!(kind, QUERY | PARSE | BIND | DESCRIBE | EXECUTE | FUNCTION_CALL);
        // The preview has counted the messages that read nothing, such as COMMIT. Each message must
        // be taken off that count, whatever its type.
        let reads = !self.preview.pop_is_harmless(kind) && can_read;
        // The result of a wait also covers the messages that had arrived before it.
        let is_covered = !is_new && matches!(self.proof, Proof::Held | Proof::Failed(_));
        // Sync, Flush and Close read nothing, but are ordinary parts of a request.
        if !can_read && !matches!(kind, SYNC | FLUSH | CLOSE) {
            // Any other message, such as CopyData outside of a COPY. PostgreSQL ignores that
            // without an answer, so the session would not see where the next message begins.
            *self = Session::UNKNOWN;
        } else if !is_covered {
            self.proof = if reads { Proof::Missing } else { Proof::Needless };
        }
        reads && self.proof == Proof::Missing
    }

    /// The next statement will take no new snapshot.
    pub fn on_needless(&mut self) {
        self.proof = Proof::Needless;
    }

    /// The wait for a proof is over.
    pub fn on_waited(&mut self, result: Result<(), ReadRefusal>) {
        self.proof = match result {
            Ok(()) => Proof::Held,
            Err(refusal) => Proof::Failed(refusal),
        };
    }

    /// A statement whose snapshot was checked begins to run, or goes on.
    ///
    /// # Errors
    /// If it was canceled while it waited.
    pub fn on_run(&mut self) -> Result<(), ReadRefusal> {
        match std::mem::replace(&mut self.proof, Proof::Used) {
            Proof::Failed(refusal @ (ReadRefusal::Canceled | ReadRefusal::Timeout)) => Err(refusal),
            _ => Ok(()),
        }
    }

    /// A statement is complete or suspended, or the session is ready for the next request.
    pub fn on_end(&mut self) {
        self.proof = Proof::Missing;
    }

    /// Whether the message is a simple query, which can have several statements.
    pub fn is_simple_query(&self) -> bool {
        matches!(self.message, Some(QUERY))
    }

    /// Whether PostgreSQL will certainly read the next message without sending ReadyForQuery.
    pub fn reads_next_message(&self) -> bool {
        matches!(self.message, Some(PARSE | BIND | DESCRIBE | EXECUTE | CLOSE | FLUSH))
    }

    /// Decides whether a statement may use a snapshot with this mark. `is_leased` says whether a
    /// read lease has lasted since before the snapshot was taken.
    pub fn judge(&self, mark: Option<Mark>, is_leased: impl FnOnce() -> bool) -> Verdict {
        match (mark, self.proof) {
            (Some(Mark::Fresh), _) | (None, Proof::Held) => Verdict::Fresh,
            (_, Proof::Failed(refusal)) => Verdict::Refuse(refusal),
            (Some(Mark::Old), _) => Verdict::Refuse(ReadRefusal::Outdated),
            (None, _) if is_leased() => Verdict::Fresh,
            // A running statement takes a further snapshot. It was planned under a proof.
            (None, Proof::Used) => Verdict::Renew,
            // The statement was planned without a proof, so perhaps with an old catalog.
            (None, Proof::Missing | Proof::Needless) => Verdict::RenewAndCheckCatalog,
        }
    }

    /// Whether this ErrorResponse can come from a part of the catalog that no proof has covered.
    /// For example, a running function misses a table that was created after its statement's proof.
    /// The caller then holds the error back until it has a new proof.
    pub fn suspects_old_catalog(&self, body: &[u8]) -> bool {
        let has = |start: &[u8]| protocol::has_error_field(body, start);
        match self.proof {
            // The error comes from inside of a function, so it has a context (field W). It is about
            // a name or a privilege (SQLSTATE 42...), a schema (3F...), or the text of an internal
            // query (field q).
            Proof::Used => has(b"W") && (has(b"C42") || has(b"C3F") || has(b"q")),
            // A statement that has not waited, such as SET, has failed with insufficient_privilege
            // or invalid_parameter_value. The grant or the named object may not be replayed yet.
            Proof::Needless => has(b"C42501") || has(b"C22023"),
            Proof::Missing | Proof::Held | Proof::Failed(_) => false,
        }
    }

    /// The refusal that must replace an answer from the catalog, such as "no such table", because
    /// the catalog can be old. Returns `None` if the answer may be sent.
    pub fn catalog_refusal(&self, is_leased: impl FnOnce() -> bool) -> Option<ReadRefusal> {
        match self.proof {
            Proof::Held | Proof::Needless | Proof::Used => None,
            Proof::Missing => (!is_leased()).then_some(ReadRefusal::Behind),
            Proof::Failed(refusal) => Some(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the messages that wait. A space separates messages that arrive at different times.
    /// The letters are the protocol's: Parse, Bind, Describe, Execute, Close, Sync, Query, `H` for
    /// Flush, and `d` for CopyData.
    fn waits(messages: &str) -> String {
        let (mut session, mut waited) = (Session::UNKNOWN, String::new());
        for (at, kind) in messages.split(' ').flat_map(|packet| packet.bytes().enumerate()) {
            if session.on_message(kind, at == 0) {
                assert_eq!(session.judge(None, || false), Verdict::RenewAndCheckCatalog);
                session.on_waited(Ok(()));
                waited.push(kind.into());
            }
            if b"QES".contains(&kind) {
                session.on_end();
            }
        }
        waited
    }

    #[test]
    fn a_proof_covers_one_statement_that_has_arrived() {
        assert_eq!(waits("PDHBDES"), "P");
        assert_eq!(waits("PDH BES"), "PB");
        assert_eq!(waits("P HBES"), "PB");
        assert_eq!(waits("CBEBES QQ"), "BBQQ");
        assert_eq!(waits("PdB"), "PB");
    }

    #[test]
    fn a_running_statement_keeps_only_its_marked_snapshot() {
        let mut session = Session::UNKNOWN;
        session.on_waited(Ok(()));
        assert_eq!(session.judge(None, || false), Verdict::Fresh);
        assert_eq!(session.judge(Some(Mark::Old), || true), Verdict::Refuse(ReadRefusal::Outdated));
        session.on_run().unwrap();
        assert_eq!(session.judge(Some(Mark::Fresh), || false), Verdict::Fresh);
        assert_eq!(session.judge(None, || false), Verdict::Renew);
        assert_eq!(session.judge(None, || true), Verdict::Fresh);
        assert_eq!(session.catalog_refusal(|| false), None);
        session.on_end();
        assert_eq!(session.catalog_refusal(|| false), Some(ReadRefusal::Behind));
    }
}
