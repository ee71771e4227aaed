//! The state of the simulation of foundings (bootstraps): the servers with their settings and
//! folders, and the clusters that they have begun. Both are identified by their indexes.
//!
//! The *checker* requires that a server which could know of its earlier cluster founds no second
//! one, unless the operator has *announced* that, by `abandon` or by restoring a Raft snapshot.

use std::collections::BTreeMap;

use pgraft_failover::Timeline;
use pgraft_founding::{Call, Files, Origin};
use pgraft_model_postgres::{Data, Prefix};

use crate::world::World;

pub(super) const SERVERS: usize = 5;
/// Each node connects to its missing members once in a step.
pub(super) const STEP_MS: u64 = 500;
/// Stands for the incarnation of a member that has never run.
pub(super) const NEVER_RAN: u64 = 0;

/// The first state of a Raft cluster. Only nodes with the same genesis elect a leader together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Genesis {
    pub(super) members: Vec<usize>,
    /// A random id of the Raft snapshot, if an operator has restored one.
    pub(super) snapshot: Option<u64>,
}

/// A Raft log.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) genesis: Genesis,
    /// A random number that tells these files from earlier ones of the same member.
    pub(super) incarnation: u64,
    /// What has begun the cluster: `Settings` alone, an `Operator`, or `Unknown` to this node.
    pub(super) origin: Origin,
    /// `None` before the first election.
    pub(super) cluster: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct Pgdata {
    /// The system identifier and the WAL.
    pub(super) data: Data,
    /// The marker files, which show whether it is a backup, was in a cluster, or was abandoned.
    pub(super) files: Files,
    /// For the checker: the last cluster that has used this data directory.
    pub(super) cluster: Option<usize>,
    /// For the checker: whether a cluster with several members has ever used it.
    pub(super) was_shared: bool,
}

#[derive(Debug, Default)]
pub(super) struct Server {
    /// `initial_cluster`; empty with `initial_cluster_state = existing`.
    pub(super) first_members: Vec<usize>,
    pub(super) node: Option<Node>,
    /// Whether the server takes no part in any cluster until it joins anew.
    pub(super) is_excluded: bool,
    pub(super) pgdata: Option<Pgdata>,
    pub(super) process: Option<Process>,
    /// The side of a cut in the network.
    pub(super) side: bool,
    /// For the checker: whether the operator has announced its next founding.
    pub(super) is_announced: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Process {
    pub(super) age_ms: u64,
    /// The strongest sign of an earlier cluster that another node's connection has given.
    /// From weak to strong: a first member awaits its election, a cluster expects this server, one
    /// with another genesis lists it, its own cluster knows it with files that it has lost.
    pub(super) call: Option<Call>,
    /// For the checker: the steps in which an earlier cluster of this server has reached it.
    pub(super) contacts: u32,
}

#[derive(Debug, Default)]
pub(super) struct Cluster {
    pub(super) genesis: Genesis,
    /// The incarnation of each member, or [`NEVER_RAN`].
    pub(super) members: BTreeMap<usize, u64>,
    pub(super) primary: Option<usize>,
    pub(super) timeline: Timeline,
    /// The WAL up to the last acknowledged commit.
    pub(super) acknowledged: Option<Prefix>,
    /// For the checker: whether the operator has announced it.
    pub(super) is_announced: bool,
}

pub(super) struct State<'a> {
    /// Only for random numbers, the planted bug and the outcome.
    pub(super) world: &'a mut World,
    pub(super) servers: [Server; SERVERS],
    pub(super) clusters: Vec<Cluster>,
    pub(super) backup: Option<Pgdata>,
}

impl<'a> State<'a> {
    pub(super) fn new(world: &'a mut World) -> State<'a> {
        let first = Vec::from_iter(0..world.pick(&[1, 1, 2, 3]));
        // They are "other" than the servers of the failover's simulation in `world`.
        world.trace(format_args!("other servers begin with the first members {first:?}"));
        let servers = std::array::from_fn(|id| Server {
            first_members: if first.contains(&id) { first.clone() } else { Vec::new() },
            process: Some(Process::default()),
            ..Server::default()
        });
        State { world, servers, clusters: Vec::new(), backup: None }
    }

    /// A random number other than [`NEVER_RAN`].
    pub(super) fn random(&mut self) -> u64 {
        self.world.draw(1..=u64::MAX)
    }

    /// The node of a server, while it runs and is not excluded.
    pub(super) fn node(&self, id: usize) -> Option<&Node> {
        let server = &self.servers[id];
        if server.process.is_some() && !server.is_excluded { server.node.as_ref() } else { None }
    }

    pub(super) fn cluster_of(&self, id: usize) -> Option<usize> {
        self.node(id)?.cluster
    }

    /// The nodes that a server reaches, including its own.
    pub(super) fn reachable_nodes(&self, own: usize) -> impl Iterator<Item = (usize, &Node)> {
        let near = (0..SERVERS).filter(move |id| self.servers[*id].side == self.servers[own].side);
        near.filter_map(|id| Some((id, self.node(id)?)))
    }

    /// The members of a cluster that a server reaches, if they are a majority.
    pub(super) fn majority(&self, own: usize, cluster: usize) -> Option<Vec<usize>> {
        let members = self.reachable_nodes(own).filter(|(_, it)| it.cluster == Some(cluster));
        let members = Vec::from_iter(members.map(|(id, _)| id));
        (2 * members.len() > self.clusters[cluster].members.len()).then_some(members)
    }

    pub(super) fn create_node(&mut self, id: usize, genesis: Genesis, origin: Origin) {
        let node = Node { genesis, incarnation: self.random(), origin, cluster: None };
        self.servers[id].node = Some(node);
        self.servers[id].is_excluded = false;
    }

    pub(super) fn enter_cluster(&mut self, id: usize, cluster: usize) {
        let node = self.servers[id].node.as_mut().expect("it was created");
        node.cluster = Some(cluster);
        self.clusters[cluster].members.insert(id, node.incarnation);
    }

    pub(super) fn join(&mut self, id: usize, cluster: usize) {
        let genesis = self.clusters[cluster].genesis.clone();
        // A joining node has not seen the founding, but only an operator restores a snapshot.
        let origin = if genesis.snapshot.is_some() { Origin::Operator } else { Origin::Unknown };
        self.create_node(id, genesis, origin);
        self.enter_cluster(id, cluster);
    }
}
