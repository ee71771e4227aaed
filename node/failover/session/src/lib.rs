//! The decisions of one PostgreSQL session on a standby with fresh reads. This crate has no I/O;
//! `pgrx-ext/src/failover/fresh` connects it to PostgreSQL.
//!
//! When a request arrives, and before it holds a lock or a snapshot, the session waits until the
//! standby has all acknowledged commits. The result is a *proof*. It holds for the messages that
//! had arrived by then, and ends when a statement begins to run.
//!
//! A snapshot that is taken during a proof gets a [`Mark`]. All that uses this snapshot later is
//! fresh, too: a cursor, a `STABLE` function, a `REPEATABLE READ` transaction. A snapshot without a
//! mark, for example in a procedure, needs a proof of its own.
#![warn(missing_docs)]

pub mod preview;

use preview::{Objects, Preview};

/// Why a statement gets no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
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
    /// It may lack some.
    Old,
}

/// What must happen before a statement uses a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing.
    Fresh,
    /// Wait for a proof, and bring the snapshot up to date.
    Renew,
    /// The same, but the statement fails if the catalog has changed since it was planned.
    RenewAndCheckCatalog,
    /// The statement fails.
    Refuse(Refusal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proof {
    Missing,
    /// The message should read nothing new. If it takes a snapshot anyway, that is checked.
    Needless,
    Held,
    /// The statement runs, so a new snapshot is not covered.
    Used,
    Failed(Refusal),
}

/// The state of a session.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    proof: Proof,
    /// The type of the message that PostgreSQL handles, if its arrival was seen.
    message: Option<u8>,
    preview: Preview,
}

impl Session {
    /// A session that knows nothing about its messages. After an error, every session is like this,
    /// because PostgreSQL then skips messages.
    pub const UNKNOWN: Session =
        Session { proof: Proof::Missing, message: None, preview: Preview::NONE };

    /// These bytes, which begin with a message, are the next that PostgreSQL will read.
    pub fn on_preview(&mut self, bytes: &[u8], objects: &impl Objects) {
        self.preview.read(bytes, objects);
    }

    /// A message is next. It `is_new` unless it had arrived together with the previous one. Returns
    /// whether it needs a proof.
    pub fn on_message(&mut self, kind: u8, is_new: bool) -> bool {
        self.message = Some(kind);
        let can_read = matches!(kind, b'Q' | b'P' | b'B' | b'D' | b'E' | b'F');
        let reads = !self.preview.take(kind) && can_read;
        // PostgreSQL ignores the messages of COPY here, so their end would not be seen.
        if !can_read && !matches!(kind, b'S' | b'H' | b'C') {
            *self = Session::UNKNOWN;
        } else if is_new || !matches!(self.proof, Proof::Held | Proof::Failed(_)) {
            self.proof = if reads { Proof::Missing } else { Proof::Needless };
        }
        reads && self.proof == Proof::Missing
    }

    /// The next statement will take no new snapshot.
    pub fn on_needless(&mut self) {
        self.proof = Proof::Needless;
    }

    /// The wait for a proof is over.
    pub fn on_waited(&mut self, result: Result<(), Refusal>) {
        self.proof = result.map_or_else(Proof::Failed, |()| Proof::Held);
    }

    /// A statement whose snapshot was checked begins to run, or goes on.
    ///
    /// # Errors
    /// If it was canceled while it waited.
    pub fn on_run(&mut self) -> Result<(), Refusal> {
        match std::mem::replace(&mut self.proof, Proof::Used) {
            Proof::Failed(refusal @ (Refusal::Canceled | Refusal::Timeout)) => Err(refusal),
            _ => Ok(()),
        }
    }

    /// A statement is complete or suspended, or the session is ready for the next request.
    pub fn on_end(&mut self) {
        self.proof = Proof::Missing;
    }

    /// Whether the message is a simple query, which can have several statements.
    pub fn is_simple_query(&self) -> bool {
        matches!(self.message, Some(b'Q'))
    }

    /// Whether PostgreSQL will certainly read the next message without sending ReadyForQuery.
    pub fn reads_on(&self) -> bool {
        matches!(self.message, Some(b'P' | b'B' | b'D' | b'E' | b'C' | b'H'))
    }

    /// Judges a snapshot. `is_leased` says whether a read lease has lasted since before it was
    /// taken.
    pub fn judge(&self, mark: Option<Mark>, is_leased: impl FnOnce() -> bool) -> Verdict {
        match (mark, self.proof) {
            (Some(Mark::Fresh), _) | (None, Proof::Held) => Verdict::Fresh,
            (_, Proof::Failed(refusal)) => Verdict::Refuse(refusal),
            (Some(Mark::Old), _) => Verdict::Refuse(Refusal::Outdated),
            _ if is_leased() => Verdict::Fresh,
            (None, Proof::Used) => Verdict::Renew,
            (None, Proof::Missing | Proof::Needless) => Verdict::RenewAndCheckCatalog,
        }
    }

    /// Whether this ErrorResponse can come from a part of the catalog that no proof has covered.
    pub fn doubts_error(&self, body: &[u8]) -> bool {
        let has = |start: &[u8]| body.split(|byte| *byte == 0).any(|it| it.starts_with(start));
        match self.proof {
            // The error has a context, and is about a name, a privilege or the text of a query.
            Proof::Used => has(b"W") && (has(b"C42") || has(b"C3F") || has(b"q")),
            // SET has refused the user or the value.
            Proof::Needless => has(b"C42501") || has(b"C22023"),
            Proof::Missing | Proof::Held | Proof::Failed(_) => false,
        }
    }

    /// Why an answer from the catalog, such as "no such table", must not be sent.
    pub fn doubt(&self, is_leased: impl FnOnce() -> bool) -> Option<Refusal> {
        match self.proof {
            Proof::Held | Proof::Needless | Proof::Used => None,
            Proof::Missing => (!is_leased()).then_some(Refusal::Behind),
            Proof::Failed(refusal) => Some(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the messages that wait. A space separates messages that arrive at different times.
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
        assert_eq!(session.judge(Some(Mark::Old), || true), Verdict::Refuse(Refusal::Outdated));
        session.on_run().unwrap();
        assert_eq!(session.judge(Some(Mark::Fresh), || false), Verdict::Fresh);
        assert_eq!(session.judge(None, || false), Verdict::Renew);
        assert_eq!(session.judge(None, || true), Verdict::Fresh);
        assert_eq!(session.doubt(|| false), None);
        session.on_end();
        assert_eq!(session.doubt(|| false), Some(Refusal::Behind));
    }
}
