//! Checks foundings against what has really happened, and not against the files of the servers.

use super::state::{STEP_MS, State};
use crate::outcome::Property;

impl State<'_> {
    /// Whether a server reaches another cluster that has a database, and has it as a member.
    pub(super) fn is_contacted(&self, id: usize) -> bool {
        let own = self.cluster_of(id);
        self.reached(id).filter_map(|(_, it)| it.cluster).any(|number| {
            let other = &self.clusters[number];
            Some(number) != own && other.primary.is_some() && other.members.contains_key(&id)
        })
    }

    pub(super) fn check_founding(&mut self, id: usize, number: usize) {
        let is_announced = std::mem::take(&mut self.servers[id].is_announced)
            || self.clusters[number].genesis.snapshot.is_some();
        self.clusters[number].is_announced = is_announced;
        let (server, first) = (&self.servers[id], &self.clusters[number].genesis.members);
        let process = server.process.unwrap_or_default();
        let was_reached =
            u64::from(process.contacts) * STEP_MS >= process.age_ms.min(pgraft_founding::LISTEN_MS);
        if !is_announced && (was_reached || server.pgdata.iter().any(|it| it.was_shared)) {
            let how = format!("server {id} could know of its cluster, and founds another");
            self.world.violate(Property::OneCluster, &how);
        }
        let Some(own) = &server.pgdata else { return };
        let Some(all) = own.cluster.and_then(|it| self.clusters[it].acknowledged) else { return };
        // Of two recoveries by hand, the operator chooses one.
        let has_all = |id: &usize| {
            self.servers[*id].pgdata.iter().any(|it| it.files.is_marked && it.data.contains(all))
        };
        if !own.data.contains(all) && first.iter().any(has_all) {
            let how = format!("server {id} founds without {:?}, which a member has", all.end);
            self.world.violate(Property::NoLoss, &how);
        }
    }

    pub(super) fn check_commit(&mut self, id: usize, number: usize) {
        let (cluster, process) = (&self.clusters[number], self.servers[id].process);
        // A process that has just started may not have been called yet.
        let was_called =
            process.is_some_and(|it| it.contacts > 0 && it.age_ms >= pgraft_founding::LISTEN_MS);
        if was_called && !cluster.is_announced && cluster.members.len() == 1 {
            let how = format!("server {id} commits after a contact with its former cluster");
            self.world.violate(Property::OneCluster, &how);
        }
    }

    pub(super) fn check_closing(&mut self, id: usize) {
        let cluster = self.cluster_of(id).map(|it| &self.clusters[it]);
        if cluster.is_some_and(|it| it.members.len() > 1 || it.genesis.snapshot.is_some()) {
            self.world.violate(Property::Progress, &format!("a call has closed server {id}"));
        }
    }
}
