//! The status of a node: as it is published, and as a report.
//!
//! `is_leader` is true only during the lease ([`pgraft_replica::Lease`]). It is information for
//! people and for connection routers. Do not use it as a lock.

use std::collections::BTreeMap;

use pgraft_client::report::{self, Report};
pub use pgraft_client::status::{State, Status};
use pgraft_founding::{Report as Founding, would_found_again};
use pgraft_membership::{Member, Role as MemberRole};
pub use pgraft_replica::ReadLease;
use pgraft_replica::{NodeId, Role, RoleChange, View};
use pgraft_tls::Audience;
use pgraft_transport::PeerStatus;
use serde_json::{Value, json};

use super::Driver;
use crate::node::genesis::Genesis;

const WOULD_FOUND: &str = "its settings would found a new cluster after the loss of its disks (set \
    initial_cluster_state to existing, list the members in initial_cluster, and restart it)";

/// Receives the status of a node. In PostgreSQL it is stored in shared memory; the program ignores
/// it.
pub trait StatusSink: Send + Sync {
    /// Called on the node's thread several times per second. It must not block.
    fn publish(&self, status: &Status);

    /// Called on the node's thread when the lease for reads changes, before the change can have an
    /// effect anywhere else. It must not block.
    fn publish_lease(&self, _lease: Option<ReadLease>) {}
}

/// Ignores the status.
pub struct NoStatusSink;

impl StatusSink for NoStatusSink {
    fn publish(&self, _status: &Status) {}
}

/// Counters since the node started, for monitoring.
#[derive(Debug, Default)]
pub(super) struct Counts {
    leader: Option<NodeId>,
    leader_changes: u64,
    snapshots_sent: u64,
    snapshots_failed: u64,
    pub(super) snapshots_received: u64,
}

impl Counts {
    /// Counts a change if this is another leader than the last known one.
    pub(super) fn leader_seen(&mut self, leader: Option<NodeId>) {
        if leader.is_some() && leader != self.leader {
            self.leader = leader;
            self.leader_changes += 1;
        }
    }

    pub(super) fn snapshot_sent(&mut self, delivered: bool) {
        let count = if delivered { &mut self.snapshots_sent } else { &mut self.snapshots_failed };
        *count += 1;
    }
}

impl Driver {
    /// Logs a change of the leader, and the beginning of an election. The other changes of the role
    /// are logged only at the level `debug`.
    pub(super) fn log_role(&self, change: &RoleChange) {
        let RoleChange { role, term, leader } = *change;
        let leader = leader.map(|id| self.name_of(id));
        match (role, leader) {
            (Role::Leader, _) => tracing::info!(term = %term, "this node is the leader now"),
            (_, Some(leader)) => tracing::info!(leader, term = %term, "another node is the leader"),
            (Role::PreCandidate, None) => {
                tracing::info!(term = %term, "no leader answers; asking the other nodes for votes");
            }
            (role, None) => tracing::debug!(?role, term = %term, "Raft role changed"),
        }
    }

    /// Name of a member for the log; its id if the name is not known.
    pub(super) fn name_of(&self, id: NodeId) -> String {
        let member = self.parts.members.iter().find(|member| member.id == id.get());
        // A node that is joining knows the members, but not their names.
        let member = member.filter(|member| !member.name.is_empty());
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    pub(super) fn publish(&self) {
        self.parts.status_sink.publish(&self.status());
    }

    pub(super) fn publish_lease(&mut self, lease: Option<ReadLease>) {
        if std::mem::replace(&mut self.read_lease, lease) != lease {
            self.parts.gateway.set_lease(lease);
            self.parts.status_sink.publish_lease(lease);
        }
    }

    /// When this node stops being the leader if no more heartbeats are answered. 0 if it is not the
    /// leader, is handing over leadership, or is changing the configuration.
    fn leader_until_ns(&self, view: &View) -> u64 {
        let is_handing_over = view.transferring || !self.transferring.is_empty();
        if view.role != Role::Leader || is_handing_over || view.joint {
            return 0;
        }
        let now_ns = self.parts.env.boottime_ns();
        self.lease.until_ns(view.id, &view.voters, now_ns)
    }

    fn status(&self) -> Status {
        let view = self.parts.replica.view();
        let state = match view.role {
            Role::Follower => State::Follower,
            Role::PreCandidate | Role::Candidate => State::Candidate,
            Role::Leader => State::Leader,
        };
        let leader_until_ns = self.leader_until_ns(&view);
        let is_leader = leader_until_ns > self.parts.env.boottime_ns();
        let active = view.peers.iter().filter(|peer| peer.active && peer.id != view.id);
        Status {
            node_id: view.id.get(),
            state,
            term: view.term.0,
            leader_id: view.leader.map_or(0, NodeId::get),
            is_leader,
            leader_until_ns,
            commit: view.committed.0,
            applied: view.applied.0,
            last_index: view.last_index.0,
            first_index: view.first_index.0,
            snapshot_index: view.first_index.0.saturating_sub(1),
            members: (view.voters.len() + view.learners.len()) as u64,
            voters: view.voters.len() as u64,
            messages_sent: view.messages_sent,
            heartbeats_sent: view.heartbeats_sent,
            elections_started: view.elections_started,
            replicated: active.map(|peer| peer.match_index.0).min().unwrap_or(view.committed.0),
            errors: self.parts.gateway.errors(),
            log_writes: self.parts.log.writes(),
            pid: self.pid,
        }
    }

    /// The earliest expiry in the chains for nodes and for clients.
    fn certificate_expires(&self) -> Option<i64> {
        let env = &self.parts.env;
        let both =
            [(env.encryption(), Audience::Nodes), (env.client_encryption(), Audience::Clients)];
        both.iter().filter_map(|(it, audience)| Some(it.get().tls()?.expires(*audience))).min()
    }

    /// The report about this node, the members and the connections to them.
    pub(super) fn report(&self) -> Report {
        let (status, view) = (self.status(), self.parts.replica.view());
        let connections = self.parts.transport.status();
        let encryption = self.parts.env.encryption().get();
        let members = self.parts.members.iter().map(|one| member(one, &view, &connections));
        let genesis = Genesis::decode(&self.parts.genesis);
        let cluster = genesis.map_or(0, |genesis| genesis.cluster());
        let (used_bytes, quota_bytes) = self.parts.gateway.used_and_quota();
        let (digest_index, digests) = &self.parts.report.digests;
        let digests = digests.iter().map(|(id, digest)| (id.to_string(), format!("{digest:032x}")));
        let lease_ns = status.leader_until_ns.saturating_sub(self.parts.env.boottime_ns());
        Report {
            cluster_id: format!("{cluster:016x}"),
            node_id: status.node_id,
            state: status.state,
            upgrade: self.parts.report.is_kv_old.then(|| report::UPGRADE_KV.to_owned()),
            term: status.term,
            leader_id: status.leader_id,
            lease_us: Some(lease_ns / 1000),
            commit_index: status.commit,
            applied_index: status.applied,
            last_index: status.last_index,
            first_index: status.first_index,
            snapshot_index: status.snapshot_index,
            voters: status.voters,
            joint: view.joint,
            messages_sent: status.messages_sent,
            heartbeats_sent: status.heartbeats_sent,
            elections_started: status.elections_started,
            errors: status.errors,
            log_writes: status.log_writes,
            pid: status.pid,
            encryption: encryption.name().to_owned(),
            certificate_expires: self.certificate_expires().unwrap_or(0),
            leader_changes: self.counts.leader_changes,
            snapshots_sent: self.counts.snapshots_sent,
            snapshots_failed: self.counts.snapshots_failed,
            snapshots_received: self.counts.snapshots_received,
            used_bytes,
            quota_bytes,
            no_space: self.parts.gateway.has_alarm(),
            now_ms: self.parts.env.wall_ms(),
            digest_index: digest_index.0,
            digests: digests.collect(),
            members: members.collect(),
            other: self.about_founding(),
            ..Report::default()
        }
    }

    fn about_founding(&self) -> BTreeMap<String, Value> {
        let first = &self.parts.first_members;
        let present = self.parts.members.iter().filter(|it| it.role != MemberRole::Gone);
        let unlisted = present.clone().filter(|it| !first.contains(&it.name)).count();
        let warning = would_found_again(first.len(), present.count(), unlisted);
        let warning = warning.then(|| (Founding::WARNING, json!(WOULD_FOUND)));
        let report = self.parts.founding.iter().map(|it| (Founding::FIELD, json!(*it.borrow())));
        report.chain(warning).map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

fn member(member: &Member, view: &View, connections: &[PeerStatus]) -> report::Member {
    let progress = view.peers.iter().find(|peer| peer.id.get() == member.id);
    let connection = connections.iter().find(|peer| peer.node.get() == member.id);
    let round_trip = connection.and_then(|peer| peer.round_trip);
    report::Member {
        id: member.id,
        name: member.name.clone(),
        address: member.address.clone(),
        role: format!("{:?}", member.role).to_lowercase(),
        leader: view.leader.map_or(0, NodeId::get) == member.id,
        match_index: progress.map(|peer| peer.match_index.0),
        active: progress.map(|peer| peer.active),
        connected: connection.map(|peer| peer.connected),
        encrypted: connection.map(|peer| peer.encrypted),
        sent_bytes: connection.map(|peer| peer.sent_bytes),
        received_bytes: connection.map(|peer| peer.received_bytes),
        dropped_messages: connection.map(|peer| peer.dropped_messages),
        round_trip_us: round_trip.and_then(|time| u64::try_from(time.as_micros()).ok()),
        ..report::Member::default()
    }
}
