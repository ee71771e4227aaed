//! Notices that the leader has other committed entries than this node.
//!
//! Raft never lets this happen, unless nodes lose data that they have acknowledged: a node whose
//! files were rolled back can elect a leader that lacks committed entries. raft-rs does not compare
//! entries below its commit index. It would acknowledge them, and keep another state for ever.

use crate::replica::Replica;
use crate::{Index, Message, MessageKind, Term};

/// An index at which a message has another entry than this node has committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// The sender has committed its entry too, so the two histories have split.
    Committed(Index),
    /// The sender has not committed its entry. It may be a former leader that does not know yet.
    Uncommitted,
}

impl Replica {
    /// Compares the entries that a leader's message names with this node's committed entries.
    pub(crate) fn conflict_with(&self, message: &Message) -> Option<Conflict> {
        if message.term < self.raft.term() {
            return None;
        }
        if let Some(meta) = &message.snapshot {
            let differs = self.has_committed_other(meta.index, meta.term);
            return differs.then_some(Conflict::Committed(meta.index));
        }
        if message.kind != MessageKind::Append {
            return None;
        }
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        let mut named = [(message.index, message.log_term)].into_iter().chain(entries);
        let (index, _) = named.find(|(index, term)| self.has_committed_other(*index, *term))?;
        Some(match index <= message.commit {
            true => Conflict::Committed(index),
            false => Conflict::Uncommitted,
        })
    }

    /// Whether this node has certainly committed an entry of another term at `index`.
    fn has_committed_other(&self, index: Index, term: Term) -> bool {
        // While a snapshot waits to be installed, the commit index does not refer to this log.
        if index > self.raft.committed() || self.is_installing() {
            return false;
        }
        let log = self.raft.log();
        let (truncated, truncated_term) = log.truncated();
        match log.term(index) {
            Some(own) => own != term,
            // Terms never fall within a log.
            None => index < truncated && term > truncated_term,
        }
    }
}
