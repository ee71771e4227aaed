//! Linearizable reads by ReadIndex rounds (Raft thesis, section 6.4).
//!
//! raft-rs drops a read without notice if a message is lost, if the leader steps down, or if it has
//! not yet committed an entry of its term. So each round has a deadline and is repeated. Each
//! attempt has a new context: if a context were reused, late responses to the first round could
//! confirm the second one, and the read could return old data (etcd #20418).
//!
//! Followers ask the leader for a read index by a request of the node crate. Reads under the
//! leader's lease need no round (`lease.rs`).

use std::collections::VecDeque;

use pgraft_random::Rng;

use crate::canonical::CanonicalWriter;
use crate::limits::{READ_ROUNDS_MAX, READS_MAX};
use crate::{Index, Refusal, Ticket};

/// A waiting read, and the tick at which it is refused.
type Waiting = (Ticket, u64);

#[derive(Debug)]
struct Round {
    context: [u8; 16],
    waiting: Vec<Waiting>,
    retry_at: u64,
    attempts: u32,
}

/// The waiting reads of a leader.
#[derive(Debug)]
pub(crate) struct Reads {
    nonce: u64,
    sequence: u64,
    /// Ticks after which a round without an answer is repeated; doubled at each attempt.
    retry_ticks: u64,
    /// Ticks after which a read is refused.
    refuse_ticks: u64,
    /// Reads that are not part of a round yet.
    waiting: Vec<Waiting>,
    /// Number of failed rounds of the reads in `waiting`.
    attempts: u32,
    rounds: VecDeque<Round>,
    count: usize,
}

impl Reads {
    pub(crate) fn new(seed: u64, retry_ticks: u32, refuse_ticks: u32) -> Reads {
        Reads {
            nonce: Rng::for_purpose(seed, "read contexts").number(),
            sequence: 0,
            retry_ticks: u64::from(retry_ticks),
            refuse_ticks: u64::from(refuse_ticks),
            waiting: Vec::new(),
            attempts: 0,
            rounds: VecDeque::new(),
            count: 0,
        }
    }

    /// Adds new reads. This node must be the leader.
    pub(crate) fn add(
        &mut self,
        tickets: Vec<Ticket>,
        now: u64,
        refused: &mut Vec<(Ticket, Refusal)>,
    ) {
        for ticket in tickets {
            if self.count == READS_MAX {
                refused.push((ticket, Refusal::Busy));
            } else {
                self.count += 1;
                self.waiting.push((ticket, now + self.refuse_ticks));
            }
        }
    }

    /// Starts a round for all waiting reads and returns its context. The caller must pass it to
    /// raft-rs at once, because the round determines the read index now. Later reads need another
    /// round.
    pub(crate) fn begin(&mut self, now: u64) -> Option<[u8; 16]> {
        if self.waiting.is_empty() || self.rounds.len() >= READ_ROUNDS_MAX {
            return None;
        }
        self.sequence += 1;
        let mut context = [0; 16];
        context[..8].copy_from_slice(&self.nonce.to_le_bytes());
        context[8..].copy_from_slice(&self.sequence.to_le_bytes());
        let attempts = std::mem::take(&mut self.attempts);
        let waiting = std::mem::take(&mut self.waiting);
        let deadline = waiting.iter().map(|(_, deadline)| *deadline).min().unwrap_or(now);
        let retry_at = deadline.min(now + (self.retry_ticks << attempts.min(8)));
        self.rounds.push_back(Round { context, waiting, retry_at, attempts });
        Some(context)
    }

    /// Answers the reads of a round that a quorum has confirmed. Ignores rounds that were given up.
    pub(crate) fn confirmed(
        &mut self,
        context: &[u8],
        index: Index,
        answered: &mut Vec<(Ticket, Index)>,
    ) {
        let Some(at) = self.rounds.iter().position(|round| round.context == context) else {
            return;
        };
        let round = self.rounds.remove(at).expect("the position was found above");
        self.count -= round.waiting.len();
        answered.extend(round.waiting.into_iter().map(|(ticket, _)| (ticket, index)));
    }

    /// Gives up rounds without an answer, so that their reads join the next round, and refuses
    /// reads whose deadline has passed.
    pub(crate) fn tick(&mut self, now: u64, refused: &mut Vec<(Ticket, Refusal)>) {
        while let Some(at) = self.rounds.iter().position(|round| round.retry_at <= now) {
            let round = self.rounds.remove(at).expect("the position was found above");
            self.attempts = self.attempts.max(round.attempts + 1);
            self.waiting.extend(round.waiting);
        }
        let before = self.waiting.len();
        self.waiting.retain(|(ticket, deadline)| {
            let expired = *deadline <= now;
            if expired {
                refused.push((*ticket, Refusal::NoQuorum));
            }
            !expired
        });
        self.count -= before - self.waiting.len();
    }

    /// Refuses all reads. Called when leadership is lost, because raft-rs then drops all rounds.
    pub(crate) fn refuse_all(&mut self, why: &Refusal, refused: &mut Vec<(Ticket, Refusal)>) {
        let rounds = std::mem::take(&mut self.rounds);
        let waiting = std::mem::take(&mut self.waiting);
        let all = rounds.into_iter().flat_map(|round| round.waiting).chain(waiting);
        refused.extend(all.map(|(ticket, _)| (ticket, why.clone())));
        self.count = 0;
        self.attempts = 0;
    }

    /// Writes deadlines as remaining ticks. Omits the nonce, which follows from the configured
    /// seed.
    pub(crate) fn canonical(&self, now: u64, out: &mut CanonicalWriter<'_>) {
        out.number("read sequence", self.sequence);
        out.count("reads", self.waiting.len());
        for (ticket, deadline) in &self.waiting {
            out.number("reads", ticket.0);
            out.number("reads", deadline.saturating_sub(now));
        }
        out.number("reads", u64::from(self.attempts));
        out.count("read rounds", self.rounds.len());
        for Round { context, waiting, retry_at, attempts } in &self.rounds {
            out.bytes("read rounds", context);
            out.number("read rounds", retry_at.saturating_sub(now));
            out.number("read rounds", u64::from(*attempts));
            out.count("read rounds", waiting.len());
            for (ticket, deadline) in waiting {
                out.number("read rounds", ticket.0);
                out.number("read rounds", deadline.saturating_sub(now));
            }
        }
    }
}

#[cfg(test)]
mod tests;
