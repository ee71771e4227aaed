//! The leader's lease: the time until which no other node can have been elected.
//!
//! After the last heartbeat of its leader, a follower waits at least half an election timeout
//! before it asks for votes. The lease starts when the heartbeat was *sent*, because the answer may
//! have been delayed. Each heartbeat therefore contains the time at which it was sent, by the
//! leader's clock, and the follower returns this time in its answer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use pgraft_replica::{Message, MessageKind, NodeId};
use tokio::time::Duration;

/// The lease ends this many ticks before an election is possible, because followers count whole
/// ticks.
const MARGIN_TICKS: u64 = 5;
/// Size of the timestamp at the end of a heartbeat's context.
const TIME_BYTES: usize = 8;

/// For each peer, the newest heartbeat that it has answered in this term.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When the heartbeat was sent, nanoseconds of CLOCK_BOOTTIME.
    sent_ns: BTreeMap<NodeId, u64>,
}

impl Lease {
    /// Adds the current time to a heartbeat that is about to be sent.
    pub(super) fn stamp(message: &mut Message, now_ns: u64) {
        if message.kind == MessageKind::Heartbeat {
            let mut context = BytesMut::with_capacity(message.context.len() + TIME_BYTES);
            context.put_slice(&message.context);
            context.put_u64_le(now_ns);
            message.context = context.freeze();
        }
    }

    /// Removes the timestamp from the answer to a heartbeat. The timestamp is stored if
    /// `is_own_term`, that is, if the answer belongs to the term in which this node leads.
    pub(super) fn answered(&mut self, message: &mut Message, is_own_term: bool) {
        if message.kind != MessageKind::HeartbeatResponse {
            return;
        }
        let Some((context, time)) = message.context.split_last_chunk::<TIME_BYTES>() else {
            return;
        };
        let sent_ns = u64::from_le_bytes(*time);
        message.context = Bytes::copy_from_slice(context);
        if is_own_term {
            let newest = self.sent_ns.entry(message.from).or_default();
            *newest = sent_ns.max(*newest);
        }
    }

    /// Forgets all answers. Called when the term or the role changes.
    pub(super) fn clear(&mut self) {
        self.sent_ns.clear();
    }

    /// When the lease ends, nanoseconds of CLOCK_BOOTTIME; 0 if a majority of `voters` has not
    /// answered yet. `own` is the id of this node.
    pub(super) fn until_ns(
        &self,
        own: NodeId,
        voters: &BTreeSet<NodeId>,
        election_timeout: Duration,
        now_ns: u64,
    ) -> u64 {
        let sent = |id: &NodeId| {
            if *id == own { now_ns } else { self.sent_ns.get(id).copied().unwrap_or(0).min(now_ns) }
        };
        let mut sent: Vec<u64> = voters.iter().map(sent).collect();
        sent.sort_unstable_by(|one, other| other.cmp(one));
        let by_majority = sent.get(sent.len() / 2).copied().unwrap_or(0);
        let margin = Duration::from_millis(MARGIN_TICKS * pgraft_replica::limits::TICK_MS);
        let length = (election_timeout / 2).saturating_sub(margin);
        if by_majority == 0 {
            0
        } else {
            by_majority + u64::try_from(length.as_nanos()).unwrap_or(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use pgraft_replica::Term;

    use super::*;

    const MS: u64 = 1_000_000;

    fn node(id: u64) -> NodeId {
        NodeId::new(id).unwrap()
    }

    /// Node 2's answer, as raft-rs creates it, to a heartbeat of node 1 that contains a read
    /// context.
    fn exchange(sent_ns: u64) -> Message {
        let mut heartbeat = Message::new(MessageKind::Heartbeat, node(1), node(2), Term(3));
        heartbeat.context = Bytes::from_static(b"a read context..");
        Lease::stamp(&mut heartbeat, sent_ns);
        let mut answer = Message::new(MessageKind::HeartbeatResponse, node(2), node(1), Term(3));
        answer.context = heartbeat.context;
        answer
    }

    #[test]
    fn the_lease_begins_when_the_heartbeat_was_sent_not_when_the_answer_came() {
        let (voters, timeout) = ([1, 2, 3].map(node).into(), Duration::from_millis(1_000));
        let mut lease = Lease::default();
        assert_eq!(lease.until_ns(node(1), &voters, timeout, 500 * MS), 0);
        let mut answer = exchange(1_000 * MS);
        lease.answered(&mut answer, true);
        assert_eq!(&answer.context[..], b"a read context..", "the replica gets its own context");
        // The answer took 800 ms. The two followers may have elected another leader by now.
        let now_ns = 1_800 * MS;
        let until_ns = lease.until_ns(node(1), &voters, timeout, now_ns);
        assert_eq!(until_ns, 1_450 * MS);
        assert!(until_ns < now_ns);
    }

    #[test]
    fn answers_of_another_term_and_late_ones_do_not_change_the_lease() {
        let (voters, timeout) = ([1, 2].map(node).into(), Duration::from_millis(1_000));
        let mut lease = Lease::default();
        lease.answered(&mut exchange(5 * MS), false);
        assert_eq!(lease.until_ns(node(1), &voters, timeout, 9 * MS), 0);
        lease.answered(&mut exchange(7 * MS), true);
        lease.answered(&mut exchange(6 * MS), true);
        assert_eq!(lease.until_ns(node(1), &voters, timeout, 9 * MS), 457 * MS);
    }
}
