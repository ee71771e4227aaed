//! What this server knows of take-overs, and of the other servers while it has no node.

use std::collections::BTreeMap;

use pgraft_failover::{Cluster, Generation, Member, ServerId};
use pgraft_supervisor::keeper::Observation;
use pgraft_supervisor::take_over::{Reaction, predates, react};

use super::Hub;
use crate::generation::{TakeOverRecord, TakeOverStage};

impl Hub {
    pub(crate) fn take_over_record(&self) -> Option<TakeOverRecord> {
        self.record.borrow().clone()
    }

    /// The state of a server whose node is not in the cluster of the last take-over.
    pub(crate) fn take_over_state(&self) -> Option<String> {
        self.record.borrow().as_ref().map(TakeOverRecord::text)
    }

    /// Whether the driver and the node must start again, because the record has changed.
    pub(crate) fn must_restart(&self) -> bool {
        self.must_restart.get()
    }

    pub(crate) fn generation(&self) -> Generation {
        let recorded = self.record.borrow().as_ref().map(|it| it.generation.clone());
        let known = || self.keeper().cluster().map(|it| it.sites.generation.clone());
        recorded.or_else(known).unwrap_or_default()
    }

    /// The system identifier, and the servers that may use the gate.
    pub(crate) fn known_members(&self) -> Option<(u64, BTreeMap<ServerId, Member>)> {
        let recorded = self.record.borrow().as_ref().map(|it| (it.system, it.members.clone()));
        recorded.or_else(|| self.keeper().cluster().map(|it| (it.system_id, it.members.clone())))
    }

    /// The state of the machine, also while this server has no node.
    pub(crate) fn last_cluster(&self) -> Option<Cluster> {
        self.take_over_record().map(|it| it.cluster()).or_else(|| self.keeper().cluster().cloned())
    }

    pub(crate) fn member(&self, id: ServerId) -> Option<Member> {
        self.known_members()?.1.remove(&id)
    }

    /// A member has told of this generation. If it is news, gate and fence close in this call.
    pub(crate) fn on_generation(&self, heard: &Generation) {
        if self.last_cluster().is_some_and(|it| predates(heard, &it)) {
            return;
        }
        let is_closed =
            self.record.borrow().as_ref().is_some_and(|it| it.stage == TakeOverStage::Closed);
        let id = self.keeper().id().filter(|_| self.keeper().final_phase().is_none());
        let stage = match id.and_then(|id| react(id, &self.generation(), is_closed, heard)) {
            Some(Reaction::Close) => TakeOverStage::Closed,
            Some(Reaction::Join) => TakeOverStage::Joining,
            None => return,
        };
        if let Some(record) = self.new_take_over_record(heard.clone(), stage) {
            self.set_take_over_record(record);
        }
    }

    pub(crate) fn new_take_over_record(
        &self,
        generation: Generation,
        stage: TakeOverStage,
    ) -> Option<TakeOverRecord> {
        let former = self.take_over_record().map_or_else(|| self.generation(), |it| it.former);
        let ((system, members), id) = (self.known_members()?, self.keeper().id()?);
        let parts = |it: &Cluster| {
            (it.clone(), it.eras.clone(), it.sites.clone(), it.discards.is_unsupported)
        };
        let machine = self
            .take_over_record()
            .map_or_else(|| self.keeper().cluster().map(parts), |it| it.machine);
        Some(TakeOverRecord { generation, stage, former, id, system, members, machine })
    }

    pub(crate) fn set_take_over_record(&self, record: TakeOverRecord) {
        tracing::warn!("{}", record.text());
        self.record.replace(Some(record));
        self.must_restart.set(true);
        self.observe(Observation::Replaced);
    }

    /// Whether the keeper may see this state of the node's machine. The first such state ends the
    /// record.
    pub(crate) fn accepts(&self, cluster: Option<&Cluster>) -> bool {
        let rank = cluster.map(|it| it.sites.generation.rank());
        let is_done =
            |it: &mut TakeOverRecord| rank >= Some(it.generation.rank()) && !self.must_restart();
        self.record.borrow_mut().take_if(is_done);
        self.record.borrow().is_none()
    }
}
