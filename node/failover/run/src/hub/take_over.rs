//! What this server knows of take-overs, and how it reacts when it learns of one.
//!
//! In a *take-over*, the operator lets the surviving servers form a new Raft cluster without the
//! lost majority. A cluster's *generation* lists its take-overs. A server that learns of a later
//! generation either joins the new cluster or closes. Until its Raft node has joined, a
//! [`TakeOverRecord`] stands in for the failover state machine, for example as the list of members.

use std::collections::BTreeMap;

use pgraft_failover::{Cluster, Generation, Member, ServerId};
use pgraft_supervisor::keeper::Observation;
use pgraft_supervisor::take_over::{Reaction, predates_bootstrap, react};

use super::Hub;
use crate::generation::{TakeOverRecord, TakeOverStage};

/// The servers that may connect to this server's replication proxy.
#[derive(Default)]
pub(crate) struct KnownMembers {
    /// PostgreSQL's system identifier.
    pub(crate) system: u64,
    pub(crate) members: BTreeMap<ServerId, Member>,
}

impl Hub {
    pub(crate) fn take_over_record(&self) -> Option<TakeOverRecord> {
        self.take_over.borrow().clone()
    }

    /// The state of a server whose node is not in the cluster of the last take-over.
    pub(crate) fn take_over_text(&self) -> Option<String> {
        self.take_over.borrow().as_ref().map(TakeOverRecord::text)
    }

    /// Whether this server's tasks and its Raft node must start again, because the record has
    /// changed.
    pub(crate) fn must_restart(&self) -> bool {
        self.must_restart.get()
    }

    pub(crate) fn generation(&self) -> Generation {
        let recorded = self.take_over.borrow().as_ref().map(|it| it.generation.clone());
        // The keeper, this server's decision logic, has the last state that was read from Raft.
        let known = || self.keeper().cluster().map(|it| it.sites.generation.clone());
        recorded.or_else(known).unwrap_or_default()
    }

    /// The members according to the record of a take-over, or else to the cluster's state.
    pub(crate) fn known_members(&self) -> Option<KnownMembers> {
        let recorded = self
            .take_over
            .borrow()
            .as_ref()
            .map(|it| KnownMembers { system: it.system, members: it.members.clone() });
        recorded.or_else(|| {
            self.keeper()
                .cluster()
                .map(|it| KnownMembers { system: it.system_id, members: it.members.clone() })
        })
    }

    /// The state of the machine, also while this server has no node.
    pub(crate) fn last_cluster(&self) -> Option<Cluster> {
        self.take_over_record().map(|it| it.cluster()).or_else(|| self.keeper().cluster().cloned())
    }

    pub(crate) fn member(&self, id: ServerId) -> Option<Member> {
        self.known_members()?.members.remove(&id)
    }

    /// Handles the generation that another server has sent. If it replaces this server's own,
    /// replication and the service of clients stop within this call.
    pub(crate) fn on_generation(&self, heard: &Generation) {
        // Take-overs from before this cluster's first timeline belong to an earlier cluster of the
        // same database, of which a server may still run.
        if self.last_cluster().is_some_and(|it| predates_bootstrap(heard, &it)) {
            return;
        }
        let is_closed =
            self.take_over.borrow().as_ref().is_some_and(|it| it.stage == TakeOverStage::Closed);
        // A server that has left its cluster for good ignores take-overs.
        if self.keeper().final_phase().is_some() {
            return;
        }
        let Some(id) = self.keeper().id() else { return };
        let stage = match react(id, &self.generation(), is_closed, heard) {
            Some(Reaction::Close) => TakeOverStage::Closed,
            Some(Reaction::Join) => TakeOverStage::Joining,
            None => return,
        };
        if let Some(record) = self.new_take_over_record(heard.clone(), stage) {
            self.set_take_over_record(record);
        }
    }

    /// Builds a record from the previous one, or else from the state machine. `None` if this server
    /// does not know its cluster yet.
    pub(crate) fn new_take_over_record(
        &self,
        generation: Generation,
        stage: TakeOverStage,
    ) -> Option<TakeOverRecord> {
        // `former` is the last generation in which this server has taken part, so a further
        // take-over does not change it. It later helps to decide whether a base backup is needed.
        let former = self.take_over_record().map_or_else(|| self.generation(), |it| it.former);
        let KnownMembers { system, members } = self.known_members()?;
        let id = self.keeper().id()?;
        // The encoding of `Cluster` skips these three fields, to stay that of an earlier version.
        // So the record's file has them beside it, and `TakeOverRecord::cluster` puts them back.
        let machine_state = |it: &Cluster| {
            (it.clone(), it.eras.clone(), it.sites.clone(), it.discards.is_unsupported)
        };
        let machine = self
            .take_over_record()
            .map_or_else(|| self.keeper().cluster().map(machine_state), |it| it.machine);
        Some(TakeOverRecord { generation, stage, former, id, system, members, machine })
    }

    /// Ends this server's part in its old cluster, whatever the record's stage is. Another task
    /// writes the record to disk, and then causes the restart.
    pub(crate) fn set_take_over_record(&self, record: TakeOverRecord) {
        tracing::warn!("{}", record.text());
        self.take_over.replace(Some(record));
        self.must_restart.set(true);
        self.observe(Observation::ClusterReplaced);
    }

    /// Whether this server may act on a state that it has read from its node. With a record, the
    /// state must have reached the record's generation; the first such state removes the record.
    pub(crate) fn accept_cluster_state(&self, cluster: Option<&Cluster>) -> bool {
        let mut take_over = self.take_over.borrow_mut();
        let Some(record) = take_over.as_ref() else { return true };
        // The rank orders generations by their number of take-overs, and then by the time of the
        // last.
        let has_reached_record =
            cluster.is_some_and(|it| it.sites.generation.rank() >= record.generation.rank());
        // Before the restart, the record must stay, because it says how the node starts.
        let has_joined = has_reached_record && !self.must_restart();
        if has_joined {
            *take_over = None;
        }
        has_joined
    }
}
