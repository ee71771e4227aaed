//! Proposes and applies configuration changes, and leaves joint configurations.
//!
//! A leader never removes itself: raft-rs 0.7 does not step down in that case (raft-rs #584). The
//! membership machine decides which nodes are members.

use crate::conf::codec;
use crate::replica::Replica;
use crate::{ConfChange, ConfState, Effects, EntryKind, Index, Refusal, Stop, Ticket};

impl Replica {
    /// Proposes a configuration change if it can be applied to the current configuration.
    ///
    /// A change that removes this leader from the voters is refused, and leadership is transferred
    /// to the best follower instead. The new leader finds the request in the outbox of the
    /// membership machine and proposes the change again.
    pub(crate) fn propose_conf(
        &mut self,
        ticket: Ticket,
        change: ConfChange,
        effects: &mut Effects,
    ) {
        if let Err(refusal) = self.try_propose_conf(ticket, &change) {
            effects.refused.push((ticket, refusal));
        }
    }

    fn try_propose_conf(&mut self, ticket: Ticket, change: &ConfChange) -> Result<(), Refusal> {
        if let Some(refusal) = self.refusal_of_proposals() {
            return Err(refusal);
        }
        if self.raft.has_pending_conf() {
            return Err(Refusal::Busy);
        }
        let next = match self.conf.changed_by(change) {
            Ok(next) => next,
            // The replica will leave the joint configuration by itself, so the caller can try
            // again.
            Err(crate::ConfError::Joint) => return Err(Refusal::Busy),
            Err(error) => return Err(Refusal::ConfChange(error)),
        };
        if !next.voters.contains(&self.config.id) {
            return Err(self.hand_over_before_leaving());
        }
        self.append_conf(change, vec![ticket]).ok_or(Refusal::Busy)
    }

    fn hand_over_before_leaving(&mut self) -> Refusal {
        Refusal::Transfer(match self.start_transfer(None) {
            Ok(to) => format!(
                "the leader cannot remove itself; leadership is being transferred to node {to}, \
                 try again afterwards"
            ),
            Err(why) => format!(
                "the leader cannot remove itself, and leadership cannot be transferred: {why}"
            ),
        })
    }

    /// Appends a change to the log; returns `None` when raft-rs refuses it.
    fn append_conf(&mut self, change: &ConfChange, tickets: Vec<Ticket>) -> Option<()> {
        let body = codec::encode(change);
        let index = self.raft.propose(vec![(EntryKind::ConfChange, body)])?;
        self.proposals.track(index, self.raft.term(), EntryKind::ConfChange, tickets);
        Some(())
    }

    /// Proposes to leave a joint configuration. The automatic way of raft-rs does not send the
    /// entry to the followers before the next heartbeat (etcd #14538), and may never create it
    /// after a change of leader (etcd #12136).
    pub(crate) fn leave_joint(&mut self) {
        let may = self.raft.is_leader() && self.conf.is_joint() && !self.raft.has_pending_conf();
        if !may || self.raft.transfer_target().is_some() {
            return;
        }
        if self.conf.voters.contains(&self.config.id) {
            // Fails only when too much data is uncommitted; the next tick tries again.
            let _ = self.append_conf(&ConfChange::default(), Vec::new());
        } else {
            // Leaving would remove this leader, so another node must become leader first and then
            // leave the joint configuration. If no node can take over, the next tick tries again.
            let _ = self.start_transfer(None);
        }
    }

    /// Applies the configuration changes up to `index` to raft-rs.
    ///
    /// They are not passed to raft-rs while a received snapshot waits to be installed. raft-rs
    /// already uses the configuration of the snapshot then. That configuration contains these
    /// changes, and applying them again would be wrong (TiKV's test
    /// `test_redundant_conf_change_by_snapshot`).
    pub(crate) fn apply_conf_changes(&mut self, index: Index) {
        while self.unapplied_confs.front().is_some_and(|(at, _)| *at <= index) {
            let (_, change) = self.unapplied_confs.pop_front().expect("the queue is not empty");
            let computed = self.conf.changed_by(&change).ok();
            if !self.raft.has_pending_snapshot() {
                let actual = self.raft.apply_conf_change(&change).ok();
                // The configuration that the host stores must equal the one by which raft-rs counts
                // votes.
                assert_eq!(computed, actual, "raft-rs applied {change:?} to {:?}", self.conf);
            }
            if let Some(next) = computed {
                self.switch_to(next);
            }
        }
    }

    fn switch_to(&mut self, next: ConfState) {
        for id in election_members(&next).filter(|id| !self.conf.contains(*id)) {
            self.last_contact.record(id, self.now);
        }
        let was_member = self.conf.contains(self.config.id);
        self.conf = next;
        if was_member && !self.conf.contains(self.config.id) {
            // raft-rs would stay leader after its own removal (raft-rs #584) and panic at the next
            // write.
            self.stopped = Some(Stop::Removed);
        }
    }
}

fn election_members(conf: &ConfState) -> impl Iterator<Item = crate::NodeId> + '_ {
    conf.voters.iter().chain(&conf.learners).copied()
}
