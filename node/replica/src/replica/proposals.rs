//! Packs commands into log entries, and finds the waiting requests when the entries are committed.
//!
//! A proposal is identified by index and term. If an entry of another term is committed at its
//! index, the proposal can never be committed.

use std::collections::VecDeque;

use bytes::Bytes;
use pgraft_random::Rng;

use crate::body::Body;
use crate::canonical::CanonicalWriter;
use crate::limits::{COMMAND_BYTES_MAX, PACK_BYTES_MAX, PACK_COMMANDS_MAX};
use crate::{Entry, EntryKind, Index, Proposal, Refusal, Term, Ticket, body};

/// The encoded body of one entry, and the requests whose commands it contains.
#[derive(Debug)]
pub(crate) struct Pack {
    pub(crate) tickets: Vec<Ticket>,
    pub(crate) body: Bytes,
}

/// The requests that wait for an entry.
#[derive(Debug)]
struct Pending {
    index: Index,
    term: Term,
    kind: EntryKind,
    tickets: Vec<Ticket>,
}

/// The outcome of the proposals up to a committed entry.
#[derive(Debug, Default)]
pub(crate) struct Resolved {
    /// The requests whose commands are in this entry.
    pub(crate) tickets: Vec<Ticket>,
    pub(crate) refused: Vec<(Ticket, Refusal)>,
}

/// Packs proposals, gives them a time stamp, and tracks them until they are committed.
#[derive(Debug)]
pub(crate) struct Proposals {
    entropy: Rng,
    wall_ms: u64,
    /// The latest time stamp used by this node or seen in the log.
    stamp_ms: u64,
    /// Proposals that are not committed yet, ascending by index.
    pending: VecDeque<Pending>,
}

impl Proposals {
    pub(crate) fn new(seed: u64) -> Proposals {
        Proposals {
            entropy: Rng::for_purpose(seed, "entropy"),
            wall_ms: 0,
            stamp_ms: 0,
            pending: VecDeque::new(),
        }
    }

    /// Sets the current time, as reported by the driver.
    pub(crate) fn set_wall_ms(&mut self, wall_ms: u64) {
        self.wall_ms = wall_ms;
    }

    /// Takes the time stamp of an entry from another leader into account.
    pub(crate) fn observe(&mut self, entry: &Entry) {
        if entry.kind == EntryKind::Normal
            && let Some(time_ms) = body::time_ms(&entry.data)
        {
            self.stamp_ms = self.stamp_ms.max(time_ms);
        }
    }

    /// Packs commands in order into as few entries as the limits allow. Refuses commands that are
    /// too large.
    pub(crate) fn pack(
        &mut self,
        proposals: Vec<Proposal>,
        refused: &mut Vec<(Ticket, Refusal)>,
    ) -> Vec<Pack> {
        self.stamp_ms = self.stamp_ms.max(self.wall_ms);
        let mut packs = Vec::new();
        let mut tickets = Vec::new();
        let mut commands: Vec<Bytes> = Vec::new();
        let mut bytes = 0;
        for Proposal { ticket, command } in proposals {
            if command.len() > COMMAND_BYTES_MAX {
                refused.push((ticket, Refusal::TooLarge(command.len(), COMMAND_BYTES_MAX)));
                continue;
            }
            let is_full =
                commands.len() == PACK_COMMANDS_MAX || bytes + command.len() > PACK_BYTES_MAX;
            if is_full && !commands.is_empty() {
                packs.push(self.seal(std::mem::take(&mut tickets), std::mem::take(&mut commands)));
                bytes = 0;
            }
            bytes += command.len();
            tickets.push(ticket);
            commands.push(command);
        }
        if !commands.is_empty() {
            packs.push(self.seal(tickets, commands));
        }
        packs
    }

    fn seal(&mut self, tickets: Vec<Ticket>, commands: Vec<Bytes>) -> Pack {
        let body = Body { time_ms: self.stamp_ms, entropy: self.entropy.number(), commands };
        Pack { tickets, body: body.encode() }
    }

    /// Remembers the requests that wait for the entry at `index` and `term`.
    pub(crate) fn track(
        &mut self,
        index: Index,
        term: Term,
        kind: EntryKind,
        tickets: Vec<Ticket>,
    ) {
        // The queue may contain proposals of an earlier term at this index or later. They are no
        // longer in this node's log, but another leader may still commit them, so they stay.
        let at = self.pending.partition_point(|pending| pending.index <= index);
        self.pending.insert(at, Pending { index, term, kind, tickets });
    }

    /// Determines the outcome of all proposals up to the committed `entry`.
    pub(crate) fn resolve(&mut self, entry: &Entry) -> Resolved {
        let mut resolved = Resolved::default();
        while self.pending.front().is_some_and(|pending| pending.index <= entry.index) {
            let pending = self.pending.pop_front().expect("the queue is not empty");
            if (pending.index, pending.term) != (entry.index, entry.term) {
                let refusals = pending.tickets.into_iter();
                resolved.refused.extend(refusals.map(|ticket| (ticket, Refusal::Overwritten)));
            } else if pending.kind != entry.kind {
                // raft-rs replaces a configuration change by an empty entry when another change is
                // pending, and still reports success.
                let refusals = pending.tickets.into_iter();
                resolved.refused.extend(refusals.map(|ticket| (ticket, Refusal::Busy)));
            } else {
                resolved.tickets = pending.tickets;
            }
        }
        resolved
    }

    /// Forgets proposals up to `index` because a snapshot replaced these entries, so their outcome
    /// is unknown. The replica never answers them. When the snapshot is installed, the driver drops
    /// their waiters, and the gateway sends the commands again.
    pub(crate) fn forget_up_to(&mut self, index: Index) {
        while self.pending.front().is_some_and(|pending| pending.index <= index) {
            self.pending.pop_front();
        }
    }

    pub(crate) fn canonical(&self, out: &mut CanonicalWriter<'_>) {
        out.number("entropy", self.entropy.position());
        out.number("wall clock", self.wall_ms);
        out.number("time stamp", self.stamp_ms);
        out.count("proposals", self.pending.len());
        for Pending { index, term, kind, tickets } in &self.pending {
            out.number("proposals", index.0);
            out.number("proposals", term.0);
            out.flag("proposals", *kind == EntryKind::ConfChange);
            out.count("proposals", tickets.len());
            tickets.iter().for_each(|ticket| out.number("proposals", ticket.0));
        }
    }
}

#[cfg(test)]
mod tests;
