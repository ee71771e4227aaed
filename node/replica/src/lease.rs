//! The leader's lease: the time until which no other node can have been elected. The driver passes
//! all messages through [`Lease`], together with the time of its clock.
//!
//! A follower that receives a heartbeat *promises* to take no part in an election for some time,
//! and states this time in its answer. The lease starts when the heartbeat was *sent*, because the
//! answer may have been delayed. Each heartbeat therefore contains the time at which it was sent,
//! by the leader's clock, and the follower returns this time.
//!
//! A promise does not depend on the replica's timers, so no way of starting an election early can
//! break it. Only the leader can release the followers, by a transfer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, BytesMut};

use crate::limits::{PROMISE_MS_MAX, TICK_MS};
use crate::{Index, Message, MessageKind, NodeId, Replica, Term};

/// The lease ends this many ticks before an election is possible, because followers count whole
/// ticks.
const MARGIN_TICKS: u64 = 5;
/// Size of the timestamp at the end of a heartbeat's context.
const TIME_BYTES: usize = 8;
/// A millisecond in nanoseconds.
const MS: u64 = 1_000_000;

/// Until `until_ns`, a state that contains the entry `index` is current. The leader replaces this
/// value before anybody learns of a later commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReadLease {
    /// The commit index.
    pub index: Index,
    /// Nanoseconds of the leader's clock.
    pub until_ns: u64,
}

/// An answer in a node's cache, and what another process has read about the node after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CachedAnswer {
    /// The answer is that of the state after this entry.
    pub index: Index,
    /// The last applied entry that can have changed the answer.
    pub written: Index,
    /// The last applied entry.
    pub applied: Index,
    /// Its end is 0 if the node has no lease.
    pub lease: ReadLease,
    /// A sole voter that starts again can commit entries before its old lease has ended.
    pub is_node_running: bool,
}

impl CachedAnswer {
    /// Whether a read may return the answer. `now_ns` is the node's time after the read has begun.
    pub fn is_hit(&self, now_ns: u64, may_be_stale: bool) -> bool {
        // A follower can show a committed entry before the leader has applied it.
        let is_state_current = now_ns < self.lease.until_ns && self.applied >= self.lease.index;
        self.is_node_running && self.written <= self.index && (may_be_stale || is_state_current)
    }
}

/// The promises that a node has given and received. Times are nanoseconds of its own clock.
#[derive(Clone, Debug, Hash)]
pub struct Lease {
    /// For this time after a heartbeat, a node with the same settings starts no election.
    quiet_ms: u64,
    /// The end of this node's promise.
    promised_ns: u64,
    /// For each peer: when the newest heartbeat that it has answered in this term was sent.
    sent_ns: BTreeMap<NodeId, u64>,
    /// For each peer: until when this leader relies on its promise.
    trusted_ns: BTreeMap<NodeId, u64>,
    /// This leader has asked another node to take over.
    is_given_up: bool,
}

impl Lease {
    /// The state at the start of a node whose stored term is `term`. Its last run may have given a
    /// promise, with any settings.
    pub fn new(election_timeout_ms: u64, term: Term, now_ns: u64) -> Lease {
        Lease {
            quiet_ms: (election_timeout_ms / 2).saturating_sub(MARGIN_TICKS * TICK_MS),
            promised_ns: if term == Term(0) { 0 } else { now_ns + PROMISE_MS_MAX * MS },
            sent_ns: BTreeMap::new(),
            trusted_ns: BTreeMap::new(),
            is_given_up: false,
        }
    }

    fn promise_ms(&self) -> u64 {
        self.quiet_ms.min(PROMISE_MS_MAX)
    }

    /// Call this for each message that is about to be sent.
    pub fn stamp(&mut self, message: &mut Message, now_ns: u64) {
        match message.kind {
            MessageKind::Heartbeat => {
                let mut context = BytesMut::with_capacity(message.context.len() + TIME_BYTES);
                context.put_slice(&message.context);
                context.put_u64_le(now_ns);
                message.context = context.freeze();
            }
            // Older releases ignore this field, and send 0.
            MessageKind::HeartbeatResponse => message.reject_hint = Index(self.promise_ms()),
            MessageKind::TimeoutNow => self.is_given_up = true,
            _ => {}
        }
    }

    /// Whether a replica in `term` may get this message. A heartbeat renews the promise.
    pub fn admits(&mut self, message: &Message, term: Term, now_ns: u64) -> bool {
        match message.kind {
            MessageKind::Heartbeat if message.term >= term => {
                self.promised_ns = self.promised_ns.max(now_ns + self.promise_ms() * MS);
                true
            }
            // The context marks an election that the leader has asked for.
            MessageKind::Vote if !message.context.is_empty() => true,
            // Without answers to its pre-vote, this node does not vote for itself either.
            MessageKind::Vote | MessageKind::PreVote | MessageKind::PreVoteResponse => {
                now_ns >= self.promised_ns
            }
            _ => true,
        }
    }

    /// Removes timestamp and promise from the answer to a heartbeat. They are stored if
    /// `is_own_term`, that is, if the answer belongs to the term in which this node leads.
    pub fn answered(&mut self, message: &mut Message, is_own_term: bool) {
        if message.kind != MessageKind::HeartbeatResponse {
            return;
        }
        let Some((context, time)) = message.context.split_last_chunk::<TIME_BYTES>() else {
            return;
        };
        let sent_ns = u64::from_le_bytes(*time);
        message.context.truncate(context.len());
        let promise_ms = std::mem::replace(&mut message.reject_hint, Index::ZERO).0;
        if is_own_term {
            let newest = self.sent_ns.entry(message.from).or_default();
            *newest = sent_ns.max(*newest);
            let trusted = self.trusted_ns.entry(message.from).or_default();
            *trusted = trusted_until(sent_ns, promise_ms).max(*trusted);
        }
    }

    /// Forgets all answers. Called when the term or the role changes.
    pub fn clear(&mut self) {
        self.sent_ns.clear();
        self.trusted_ns.clear();
        self.is_given_up = false;
    }

    /// The lease for reads, if `replica` is a leader that has the promises of a majority.
    pub fn for_reads(&self, replica: &Replica, now_ns: u64) -> Option<ReadLease> {
        let (own, voters, index) = replica.read_basis().filter(|_| !self.is_given_up)?;
        let until_ns = of_majority(voters, |id| match id == own {
            // A leader ends its lease before it votes, or else it restarts first.
            true => trusted_until(now_ns, PROMISE_MS_MAX),
            false => self.trusted_ns.get(&id).copied().unwrap_or(0),
        });
        (now_ns < until_ns).then_some(ReadLease { index, until_ns })
    }

    /// Until when the node `own` may call itself the leader; 0 if a majority of `voters` has not
    /// answered yet. This needs no promises, so it also works with followers of older releases.
    pub fn until_ns(&self, own: NodeId, voters: &BTreeSet<NodeId>, now_ns: u64) -> u64 {
        let sent_ns = of_majority(voters, |id| match id == own {
            true => now_ns,
            false => self.sent_ns.get(&id).copied().unwrap_or(0).min(now_ns),
        });
        if sent_ns == 0 { 0 } else { sent_ns + self.quiet_ms * MS }
    }
}

/// A leader relies on four fifths of a promise, because the follower's clock may be faster.
fn trusted_until(sent_ns: u64, promise_ms: u64) -> u64 {
    sent_ns.saturating_add(promise_ms.min(PROMISE_MS_MAX) * MS / 5 * 4)
}

/// The latest time that a majority of the voters reaches.
fn of_majority(voters: &BTreeSet<NodeId>, time_of: impl Fn(NodeId) -> u64) -> u64 {
    let times = || voters.iter().map(|id| time_of(*id));
    let is_reached = |time: &u64| times().filter(|other| other >= time).count() > voters.len() / 2;
    times().filter(is_reached).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn node(id: u64) -> NodeId {
        NodeId::new(id).unwrap()
    }

    /// Node 2's answer, as raft-rs creates it, to a heartbeat of node 1 that contains a read
    /// context.
    fn exchange(sent_ns: u64) -> Message {
        let mut heartbeat = Message::new(MessageKind::Heartbeat, node(1), node(2), Term(3));
        heartbeat.context = Bytes::from_static(b"a read context..");
        Lease::new(1_000, Term(0), 0).stamp(&mut heartbeat, sent_ns);
        let mut answer = Message::new(MessageKind::HeartbeatResponse, node(2), node(1), Term(3));
        answer.context = heartbeat.context;
        answer
    }

    #[test]
    fn the_lease_begins_when_the_heartbeat_was_sent_not_when_the_answer_came() {
        let voters = [1, 2, 3].map(node).into();
        let mut lease = Lease::new(1_000, Term(0), 0);
        assert_eq!(lease.until_ns(node(1), &voters, 500 * MS), 0);
        let mut answer = exchange(1_000 * MS);
        lease.answered(&mut answer, true);
        assert_eq!(&answer.context[..], b"a read context..", "the replica gets its own context");
        // The answer took 800 ms. The two followers may have elected another leader by now.
        let now_ns = 1_800 * MS;
        let until_ns = lease.until_ns(node(1), &voters, now_ns);
        assert_eq!(until_ns, 1_450 * MS);
        assert!(until_ns < now_ns);
    }

    #[test]
    fn answers_of_another_term_and_late_ones_do_not_change_the_lease() {
        let voters = [1, 2].map(node).into();
        let mut lease = Lease::new(1_000, Term(0), 0);
        lease.answered(&mut exchange(5 * MS), false);
        assert_eq!(lease.until_ns(node(1), &voters, 9 * MS), 0);
        lease.answered(&mut exchange(7 * MS), true);
        lease.answered(&mut exchange(6 * MS), true);
        assert_eq!(lease.until_ns(node(1), &voters, 9 * MS), 457 * MS);
    }

    #[test]
    fn the_follower_decides_how_long_it_is_trusted() {
        // An older release promises nothing.
        for (timeout_ms, trusted_ms) in [(None, 0), (Some(200), 40), (Some(60_000), 360)] {
            let (mut leader, mut answer) = (Lease::new(1_000, Term(0), 0), exchange(7 * MS));
            timeout_ms.inspect(|ms| Lease::new(*ms, Term(0), 0).stamp(&mut answer, 0));
            leader.answered(&mut answer, true);
            assert_eq!(leader.trusted_ns[&node(2)], (7 + trusted_ms) * MS);
        }
    }

    #[test]
    fn a_restart_with_a_shorter_timeout_keeps_the_longest_promise() {
        let mut lease = Lease::new(200, Term(3), 0);
        let mut admits = |kind, term, ms| {
            lease.admits(&Message::new(kind, node(1), node(2), Term(term)), Term(3), ms * MS)
        };
        assert!(admits(MessageKind::Heartbeat, 3, 1));
        assert!(!admits(MessageKind::Vote, 4, PROMISE_MS_MAX - 1));
        assert!(admits(MessageKind::Heartbeat, 2, PROMISE_MS_MAX));
        assert!(admits(MessageKind::Vote, 4, PROMISE_MS_MAX), "a former leader gets no promise");
    }
}
