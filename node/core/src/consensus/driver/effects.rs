//! Gives an input to the replica, and carries out the effects that it returns.

use std::sync::Arc;

use pgraft_replica::{Effects, Input, Message, MessageKind, NodeId, Persist, Role, RoleChange};
use tokio::time::Instant;

use super::{Driver, Waiter};
use crate::clients::gateway::Leadership;
use crate::consensus::log_writer::LogJob;
use crate::state::snapshots::ReportTo;

impl Driver {
    pub(super) fn step(&mut self, input: Input) {
        let watched = self.observer.as_ref().map(|observer| (Arc::clone(observer), input.clone()));
        if let Some((observer, input)) = &watched {
            observer.stepping(input);
        }
        let mut effects = self.parts.replica.step(input);
        if let Some((observer, input)) = watched {
            observer.stepped(&input, &effects, &self.parts.replica);
        }
        let now_ns = self.parts.env.boottime_ns();
        if effects.role.is_some() {
            self.lease.clear();
        }
        let is_regular = |it: &Message| it.kind == MessageKind::Heartbeat && it.context.is_empty();
        if effects.send.iter().any(is_regular) {
            self.ticker.on_heartbeat_sent();
        }
        effects.send.iter_mut().for_each(|message| self.lease.stamp(message, now_ns));
        // This must come before the effects, which can reveal a commit or start an election.
        self.publish_lease(self.lease.for_reads(&self.parts.replica, now_ns));
        self.carry_out(effects);
    }

    fn carry_out(&mut self, effects: Effects) {
        // No `..` here: a new kind of effect must fail to compile until it is carried out.
        let Effects {
            send,
            persist,
            fetch,
            prepare_snapshot,
            apply,
            reads,
            refused,
            role,
            truncate,
            stop,
        } = effects;
        send.into_iter().for_each(|message| self.send(message));
        persist.into_iter().for_each(|task| self.persist(task));
        fetch.into_iter().for_each(|fetch| self.parts.log.submit(LogJob::Fetch(fetch)));
        self.apply(apply);
        for (ticket, index) in reads {
            self.answer_read(ticket, index);
        }
        refused.into_iter().for_each(|(ticket, why)| self.refuse(ticket, why));
        if let Some(change) = role {
            self.on_role_changed(&change);
        }
        if let Some(index) = truncate {
            self.parts.log.submit(LogJob::Truncate(index));
        }
        if let Some(why) = stop {
            self.stop_because(&why);
        }
        // This must come last, because it calls `step` again.
        prepare_snapshot.into_iter().for_each(|to| self.pin(to));
    }

    fn send(&mut self, message: Message) {
        if message.kind == MessageKind::TimeoutNow {
            // The receiver can become the leader at once. This node must not appear as the leader.
            self.publish();
        }
        if message.kind == MessageKind::Snapshot {
            self.parts.snapshots.send(&self.parts.transport, message, ReportTo::Replica);
        } else {
            if message.kind == MessageKind::Append && !message.entries.is_empty() {
                tracing::trace!(to = %message.to, "way of a write: ④ transport");
            }
            if let Some(message) = self.commit_notices.filter(message, Instant::now()) {
                self.parts.transport.send(message);
            }
        }
    }

    pub(super) fn send_commit_notices(&mut self) {
        self.commit_notices.take().into_iter().for_each(|one| self.parts.transport.send(one));
    }

    fn persist(&mut self, mut task: Persist) {
        self.stored_commit.adjust(&mut task, self.parts.env.boottime_ns());
        if task.snapshot.is_none() {
            return self.parts.log.submit(LogJob::Write(task));
        }
        let generation = self.received_generation.take();
        let generation = generation.expect("the replica persists only a snapshot that came");
        self.parts.log.submit(LogJob::Install { task, generation });
    }

    fn pin(&mut self, to: NodeId) {
        // The same step may have ended this node's leadership.
        if self.parts.replica.view().role != Role::Leader {
            return;
        }
        if let Some(meta) = self.parts.snapshots.pin(to) {
            self.step(Input::SnapshotReady { to, meta });
        }
    }

    fn on_role_changed(&mut self, change: &RoleChange) {
        let RoleChange { role, term, leader } = *change;
        self.counts.leader_seen(leader);
        self.log_role(change);
        self.parts.leadership.send_replace(Leadership::of(role, term.0, leader));
        if role != Role::Leader {
            // Another leader may carry out the duty, or a snapshot may contain its entry. In both
            // cases this node gets no answer.
            self.duties.in_flight = None;
            self.parts.snapshots.unpin();
            for ticket in std::mem::take(&mut self.transferring) {
                if let Some(Waiter::Transfer(reply)) = self.waiters.remove(&ticket) {
                    let _gone = reply.send(Ok(()));
                }
            }
        }
        self.publish();
    }
}
