//! The checks of the simulation of foundings (bootstraps). A second cluster may begin only if an
//! operator's command has announced it, or if its founder could not know of the first. The checks
//! use what has really happened, and not the files of the servers.
//!
//! The nodes of a cluster keep *calling* (connecting to) their missing members, which is how a
//! server without files can learn of its cluster. `Process::contacts` counts the steps in a row in
//! which `is_contacted` was true. The *genesis* has a cluster's first members, and the Raft
//! snapshot from which an operator has restored it, if any.

use super::state::{STEP_MS, State};
use crate::outcome::Property;

impl State<'_> {
    /// Whether server `id` reaches a node of another cluster that has a database and lists `id` as
    /// a member.
    pub(super) fn is_contacted(&self, id: usize) -> bool {
        let own = self.cluster_of(id);
        self.reachable_nodes(id).filter_map(|(_, it)| it.cluster).any(|number| {
            let other = &self.clusters[number];
            Some(number) != own && other.primary.is_some() && other.members.contains_key(&id)
        })
    }

    /// Server `id` becomes the first primary of cluster `number`. It must not know of an earlier
    /// cluster, nor lack commits that another first member has.
    pub(super) fn check_founding(&mut self, id: usize, number: usize) {
        let is_announced = std::mem::take(&mut self.servers[id].is_announced)
            || self.clusters[number].genesis.snapshot.is_some();
        self.clusters[number].is_announced = is_announced;
        let server = &self.servers[id];
        let first = &self.clusters[number].genesis.members;
        let process = server.process.unwrap_or_default();
        // A founder must listen for calls for `LISTEN_MS`. So it could know of its cluster if the
        // contact has lasted that long, or for the whole life of a younger process. It could also
        // know if its database has been in a cluster with others (`was_shared`).
        let was_reached =
            u64::from(process.contacts) * STEP_MS >= process.age_ms.min(pgraft_founding::LISTEN_MS);
        if !is_announced && (was_reached || server.pgdata.iter().any(|it| it.was_shared)) {
            let how = format!("server {id} could know of its cluster, and founds another");
            self.world.violate(Property::OneCluster, &how);
        }
        let Some(own) = &server.pgdata else { return };
        // `all` is the WAL that the previous cluster of the founder's database has acknowledged.
        let Some(all) = own.cluster.and_then(|it| self.clusters[it].acknowledged) else { return };
        // Only a database that a cluster has started (`is_marked`) counts. Between databases that
        // were recovered by hand, the operator chooses.
        let has_all = |id: &usize| {
            self.servers[*id].pgdata.iter().any(|it| it.files.is_marked && it.data.contains(all))
        };
        if !own.data.contains(all) && first.iter().any(has_all) {
            let how = format!("server {id} founds without {:?}, which a member has", all.end);
            self.world.violate(Property::NoLoss, &how);
        }
    }

    /// A cluster of one that began by accident must stop committing once its former cluster calls.
    pub(super) fn check_commit(&mut self, id: usize, number: usize) {
        let cluster = &self.clusters[number];
        let process = self.servers[id].process;
        // A process that has just started may not have been called yet.
        let was_called =
            process.is_some_and(|it| it.contacts > 0 && it.age_ms >= pgraft_founding::LISTEN_MS);
        if was_called && !cluster.is_announced && cluster.members.len() == 1 {
            let how = format!("server {id} commits after a contact with its former cluster");
            self.world.violate(Property::OneCluster, &how);
        }
    }

    /// Runs when a server shuts itself out because it has learned of another cluster. That is meant
    /// for accidental foundings, so it must not hit a member of a cluster that has several members,
    /// or that an operator has restored from a snapshot.
    pub(super) fn check_closing(&mut self, id: usize) {
        let cluster = self.cluster_of(id).map(|it| &self.clusters[it]);
        if cluster.is_some_and(|it| it.members.len() > 1 || it.genesis.snapshot.is_some()) {
            self.world.violate(Property::Progress, &format!("a call has closed server {id}"));
        }
    }
}
