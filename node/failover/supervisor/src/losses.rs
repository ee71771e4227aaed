//! Which losses a cluster survives: without an operator, without the loss of an acknowledged
//! commit, and with a majority of the nodes for the keys.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, Place, QuorumRule, ServerId, VOTERS_MAX};

use crate::votes::RaftMember;

/// For each kind of loss: its name, and whether it is survived on top of the present failures.
/// `working` are the servers that have caught up. A node that has not named its site or zone counts
/// as lost with each one.
pub fn judge(
    cluster: &Cluster,
    nodes: &[RaftMember],
    working: &BTreeSet<ServerId>,
) -> Vec<(String, bool)> {
    let survives = |is_lost: &dyn Fn(ServerId) -> bool| survives(cluster, nodes, working, is_lost);
    let any = nodes.iter().all(|node| survives(&|id| id == node.id));
    let places = &cluster.sites.places;
    let site = |it: &Place| Place { site: it.site.clone(), zone: String::new() };
    let sites = BTreeSet::from_iter(places.values().filter(|it| !it.site.is_empty()).map(site));
    let zones = BTreeSet::from_iter(places.values().filter(|it| !it.zone.is_empty()).cloned());
    let verdict = |lost: &Place| {
        let may_be = |own: &str, lost: &str| own.is_empty() || lost.is_empty() || own == lost;
        let may_be_there =
            |it: &Place| may_be(&it.site, &lost.site) && may_be(&it.zone, &lost.zone);
        let name = match zones.iter().filter(|it| it.zone == lost.zone).count() {
            0 => format!("site {}", lost.site),
            1 => format!("zone {}", lost.zone),
            _ => format!("zone {} of {}", lost.zone, lost.site),
        };
        (name, survives(&|id| places.get(&id).is_none_or(may_be_there)))
    };
    let all = zones.iter().chain(&sites).map(verdict);
    [("any server".to_owned(), any)].into_iter().chain(all).collect()
}

/// The nodes and servers that do not have their roles yet, or do not work.
pub fn awaited(
    cluster: &Cluster,
    nodes: &[RaftMember],
    working: &BTreeSet<ServerId>,
) -> Vec<ServerId> {
    let QuorumRule { voters, standbys } = &cluster.rule;
    let is_ready = |it: &&RaftMember| match it.id {
        // A server that has not registered looks like a witness, which a single server never needs.
        id if !cluster.members.contains_key(&id) => it.is_reached && cluster.members.len() > 1,
        id if !(it.is_reached && working.contains(&id)) => false,
        id if voters.contains(&id) => id == cluster.primary || *standbys > 0,
        id => cluster.is_copy(id) || voters.len() >= VOTERS_MAX,
    };
    nodes.iter().filter(|it| !is_ready(it)).map(|it| it.id).collect()
}

fn survives(
    cluster: &Cluster,
    nodes: &[RaftMember],
    working: &BTreeSet<ServerId>,
    is_lost: &dyn Fn(ServerId) -> bool,
) -> bool {
    let voting = nodes.iter().filter(|it| it.votes);
    let nodes_left = voting.clone().filter(|it| it.is_reached && !is_lost(it.id)).count();
    let QuorumRule { voters, standbys } = &cluster.rule;
    let left = voters.iter().filter(|id| working.contains(id) && !is_lost(**id)).count();
    let has_primary = !is_lost(cluster.primary)
        || (*standbys > 0 && left >= voters.len() - standbys && !cluster.paused);
    // The primary of two voters continues alone.
    2 * nodes_left > voting.count() && has_primary && (left > *standbys || voters.len() == 2)
}
