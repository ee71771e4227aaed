//! Passes the events of the network and of the node's other parts to the code that handles them.

use pgraft_replica::{Input, Message, MessageKind, NodeId, Refusal, Term};
use pgraft_transport::NetworkEvent;
use tokio::time::Instant;

use super::{Driver, End, Waiter};
use crate::consensus::log_writer::LogJob;
use crate::consensus::{DriverEvent, DriverRequest};
use crate::state::applier::ApplyJob;
use crate::state::snapshots::ReportTo;

impl Driver {
    pub(super) fn on_network_event(&mut self, event: NetworkEvent) {
        match event {
            NetworkEvent::Received(mut message) => {
                let term = Term(self.parts.leadership.borrow().term);
                if !self.lease.admits(&message, term, self.parts.env.boottime_ns()) {
                    return;
                }
                let is_own_term = message.term == term;
                self.lease.answered(&mut message, is_own_term);
                let kind = message.kind;
                let is_for_read = !message.context.is_empty();
                self.step(Input::Received(message));
                match kind {
                    MessageKind::Heartbeat if is_own_term => {
                        self.ticker.on_heartbeat_received(Instant::now())
                    }
                    // A heartbeat response can extend the lease, so the status is published.
                    // Responses for reads are skipped, because they are too frequent.
                    MessageKind::HeartbeatResponse if is_for_read => {}
                    MessageKind::HeartbeatResponse => self.publish(),
                    _ => self.ticker.end_sleep(),
                }
            }
            NetworkEvent::Unreachable(peer) => self.step(Input::Unreachable(peer)),
            NetworkEvent::Rpc { from, body, reply } => self.on_peer_request(from, body, reply),
            NetworkEvent::SnapshotBegin { from, message, sink } => {
                let from_node = self.name_of(from);
                tracing::info!(from = from_node, "receiving snapshot");
                let _gone = sink.send(self.parts.snapshots.receive(message));
            }
            NetworkEvent::RefusedBy { peer, why } => self.on_refused_by(peer, &why),
            NetworkEvent::UnknownNode(_) => self.request_member_list(),
            NetworkEvent::Join { request, certificate, reply } => {
                self.on_join(&request, certificate.as_deref(), reply);
            }
        }
    }

    /// Handles an event from another part of this node.
    pub(super) fn on_event(&mut self, event: DriverEvent) {
        self.ticker.end_sleep();
        match event {
            DriverEvent::Request(request) => self.on_request(request),
            DriverEvent::Persisted(number) => self.step(Input::Persisted { number }),
            DriverEvent::Fetched { low, entries } => self.step(Input::Fetched { low, entries }),
            DriverEvent::Applied { applied, report } => self.on_applied(applied, report),
            DriverEvent::Durable(index) => self.step(Input::StateCheckpointed { index }),
            DriverEvent::Members { index, members, held } if index >= self.members_at => {
                self.duties.held = Some(held);
                self.members_at = index;
                self.parts.members = members;
                self.update_peers();
            }
            DriverEvent::Members { .. } => {}
            DriverEvent::Welcomed(members) => self.on_welcomed(members),
            DriverEvent::SnapshotReceived { message, generation } => {
                self.received_generation = Some(generation);
                self.step(Input::Received(message));
                // The replica may install the snapshot later, when its pending writes are done. If
                // it is not installing one, it does not need the snapshot, and the file is deleted.
                if self.received_generation.is_some() && !self.parts.replica.view().installing {
                    self.received_generation = None;
                    self.parts.snapshots.received(None);
                }
            }
            DriverEvent::SnapshotLost => self.parts.snapshots.lost(),
            DriverEvent::SnapshotProgress { to, meta } => {
                self.step(Input::SnapshotReady { to, meta });
            }
            DriverEvent::SnapshotSent { to, delivered } => {
                self.counts.snapshot_sent(delivered);
                self.step(Input::SnapshotSent { to, delivered });
            }
            DriverEvent::Installed { task, generation } => {
                self.parts.applier.submit(ApplyJob::Switch { task, generation });
            }
            DriverEvent::Switched { task, generation, report } => {
                self.on_switched(&task, generation, report);
            }
            DriverEvent::Failed(why) => self.lifecycle.end(End::Failed(why)),
            DriverEvent::Excluded(finding) => self.exclude(finding),
            DriverEvent::DiskFull => {
                // The log writer owns the ballast file, but may not have noticed the full disk.
                self.parts.log.submit(LogJob::ReleaseBallast);
                self.hand_over();
            }
            DriverEvent::Stop => self.stop(),
        }
    }

    fn on_request(&mut self, request: DriverRequest) {
        match request {
            DriverRequest::Propose { command, reply } => {
                self.propose(command, Waiter::Command(reply));
            }
            DriverRequest::ReadIndex { reply } => {
                let ticket = self.wait(Waiter::Read(reply));
                self.reads.push(ticket);
            }
            DriverRequest::LogTime { reply } => {
                let _gone = reply.send(self.log_now_ms());
            }
            DriverRequest::Transfer { to, reply } => self.transfer(to, reply),
            DriverRequest::State { to, reply } => {
                let _gone = reply.send(self.send_state_to(to));
            }
            DriverRequest::Voters { reply } => {
                let view = self.parts.replica.view();
                let _gone = reply.send((view.id, view.voters));
            }
            DriverRequest::Status { reply } => {
                let _gone = reply.send(Box::new(self.report()));
            }
            DriverRequest::Log { mut entries, reply } => {
                // Deleted entries do not count towards the number of entries that was asked for.
                let deleted = self.parts.replica.view().first_index.0.saturating_sub(entries.low.0);
                entries.low.0 += deleted;
                entries.high.0 = entries.high.0.saturating_add(deleted);
                self.parts.log.submit(LogJob::Show { entries, reply });
            }
        }
    }

    /// Sends this node's state to a member that has lost its own. The replica is not involved: for
    /// Raft, that member is only a slow follower.
    fn send_state_to(&mut self, to: NodeId) -> Result<(), Refusal> {
        let Some(meta) = self.parts.snapshots.pin(to) else { return Err(Refusal::Busy) };
        let view = self.parts.replica.view();
        let mut message = Message::new(MessageKind::Snapshot, view.id, to, view.term);
        message.snapshot = Some(meta);
        self.parts.snapshots.send(&self.parts.transport, message, ReportTo::Nobody);
        Ok(())
    }
}
