//! Computes for the cluster's status whether it would survive the loss of any one server, of each
//! zone and of each site, and which servers are not ready yet. To survive is to keep a majority of
//! the Raft nodes, and to take commits without an operator and without losing an acknowledged one.
//!
//! The *voters* are the primary and its synchronous standbys. A *copy* is an asynchronous standby,
//! and a *witness* is a Raft node without PostgreSQL.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, Place, QuorumRule, ServerId, VOTERS_MAX};

use crate::votes::RaftMember;

/// For each kind of loss: its name, and whether it is survived on top of the present failures.
/// `working` are the servers that have caught up. A node that has not named its site or zone counts
/// as lost with each one.
pub fn survived_losses(
    cluster: &Cluster,
    nodes: &[RaftMember],
    working: &BTreeSet<ServerId>,
) -> Vec<(String, bool)> {
    let survives = |is_lost: &dyn Fn(ServerId) -> bool| survives(cluster, nodes, working, is_lost);
    let survives_any_server = nodes.iter().all(|node| survives(&|id| id == node.id));
    let places = &cluster.sites.places;
    let site = |place: &Place| Place { site: place.site.clone(), zone: String::new() };
    let sites =
        BTreeSet::from_iter(places.values().filter(|place| !place.site.is_empty()).map(site));
    let zones =
        BTreeSet::from_iter(places.values().filter(|place| !place.zone.is_empty()).cloned());
    let verdict = |lost: &Place| {
        // An empty `own` is unknown, and an empty `lost` stands for any site or zone.
        let may_be = |own: &str, lost: &str| own.is_empty() || lost.is_empty() || own == lost;
        let may_be_there =
            |place: &Place| may_be(&place.site, &lost.site) && may_be(&place.zone, &lost.zone);
        // A whole site has no zone. A zone is named with its site if several sites have that zone.
        let name = match zones.iter().filter(|it| it.zone == lost.zone).count() {
            0 => format!("site {}", lost.site),
            1 => format!("zone {}", lost.zone),
            _ => format!("zone {} of {}", lost.zone, lost.site),
        };
        (name, survives(&|id| places.get(&id).is_none_or(may_be_there)))
    };
    let all = zones.iter().chain(&sites).map(verdict);
    [("any server".to_owned(), survives_any_server)].into_iter().chain(all).collect()
}

/// The nodes and servers that do not have their roles yet, or do not work.
pub fn unready_nodes(
    cluster: &Cluster,
    nodes: &[RaftMember],
    working: &BTreeSet<ServerId>,
) -> Vec<ServerId> {
    let QuorumRule { voters, standbys } = &cluster.rule;
    let is_ready = |node: &RaftMember| {
        let id = node.id;
        if !cluster.members.contains_key(&id) {
            // This is a witness, or a server that has not registered yet. Beside a single server
            // it is taken for the latter, because a single server needs no witness.
            node.is_reached && cluster.members.len() > 1
        } else if !node.is_reached || !working.contains(&id) {
            false
        } else if voters.contains(&id) {
            // `standbys` is how many standbys a commit needs. With 0, the primary commits alone.
            id == cluster.primary || *standbys > 0
        } else {
            // Any other server has yet to become a voter, if there is room.
            cluster.is_async_standby(id) || voters.len() >= VOTERS_MAX
        }
    };
    nodes.iter().filter(|node| !is_ready(node)).map(|node| node.id).collect()
}

/// Whether Raft and the commits go on without the servers for which `is_lost` is true.
fn survives(
    cluster: &Cluster,
    nodes: &[RaftMember],
    working: &BTreeSet<ServerId>,
    is_lost: &dyn Fn(ServerId) -> bool,
) -> bool {
    let voting = nodes.iter().filter(|it| it.has_vote);
    let nodes_left = voting.clone().filter(|it| it.is_reached && !is_lost(it.id)).count();
    let QuorumRule { voters, standbys } = &cluster.rule;
    let voters_left = voters.iter().filter(|id| working.contains(id) && !is_lost(**id)).count();
    let has_raft_majority = 2 * nodes_left > voting.count();
    // Each commit is on `standbys + 1` voters, so any `voters - standbys` include one of them.
    let can_fail_over =
        || *standbys > 0 && voters_left >= voters.len() - standbys && !cluster.paused;
    let has_primary = !is_lost(cluster.primary) || can_fail_over();
    // The primary of two voters continues alone.
    let can_commit = voters_left > *standbys || voters.len() == 2;
    has_raft_majority && has_primary && can_commit
}
