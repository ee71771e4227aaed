//! Which nodes have a vote in Raft. Each voting node that is far away makes the servers at home
//! depend on the line, and so the node of a copy is a learner if the others can do without it.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, ServerId, SiteMove};

/// So many nodes survive the loss of one.
const ENOUGH: usize = 3;

/// A member of the Raft cluster: a server or a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftMember {
    /// Its id.
    pub id: ServerId,
    /// Whether it has a vote now.
    pub votes: bool,
    /// Whether the node that looks has a connection to it.
    pub is_reached: bool,
}

/// One change of the Raft configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteChange {
    /// This learner gets a vote.
    Promote(ServerId),
    /// This node loses its vote.
    Demote(ServerId),
}

/// The copies of clusters that name no sites keep the votes that they have had before.
fn can_be_spared(cluster: &Cluster, id: ServerId) -> bool {
    let site = cluster.site_of(id);
    if cluster.members.contains_key(&id) {
        // A new server at another site is about to become a copy.
        let counts = cluster.wanted_voters.contains(&id) || cluster.rule.voters.contains(&id);
        return (cluster.is_copy(id) || (cluster.is_at_other_site(id) && !counts))
            && (!site.is_empty() || cluster.sites.joined_as_copies.contains(&id));
    }
    // With voters at several sites, a witness at a further one decides which of them goes on.
    let mut voters = cluster.rule.voters.iter().chain(&cluster.wanted_voters);
    cluster.is_at_other_site(id) && !voters.any(|voter| cluster.is_at_other_site(*voter))
}

/// The nodes that should vote. A learner of which the failover knows nothing is left alone.
pub fn wanted(cluster: &Cluster, nodes: &[RaftMember]) -> BTreeSet<ServerId> {
    let is_known = |id| cluster.members.contains_key(&id) || cluster.sites.places.contains_key(&id);
    let nodes = nodes.iter().filter(|it| it.votes || is_known(it.id));
    let (mut spare, needed): (Vec<&RaftMember>, _) =
        nodes.partition(|it| can_be_spared(cluster, it.id));
    let mut wanted = BTreeSet::from_iter(needed.iter().map(|it| it.id));
    spare.sort_by_key(|it| (cluster.is_at_other_site(it.id), !it.is_reached, !it.votes));
    for RaftMember { id, .. } in spare {
        // A far node may break a tie between two at home, but must never outvote them.
        if wanted.len() == ENOUGH - 1 || (wanted.len() < ENOUGH && !cluster.is_at_other_site(*id)) {
            wanted.insert(*id);
        }
    }
    wanted
}

/// The next change. After each one, the nodes that are reached still are a majority.
pub fn next(cluster: &Cluster, nodes: &[RaftMember]) -> Option<VoteChange> {
    // The successor of a failed move is still a voter for a moment, and must get no vote for that.
    let lingers = |it: &SiteMove| !(&it.voters - &it.former).is_disjoint(&cluster.rule.voters);
    if cluster.sites.moving.is_some() || cluster.sites.given_up.as_ref().is_some_and(lingers) {
        return None;
    }
    let (wanted, voting) = (wanted(cluster, nodes), nodes.iter().filter(|it| it.votes));
    let (count, reached) = (voting.clone().count(), voting.clone().filter(|it| it.is_reached));
    let surplus = voting.filter(|it| !wanted.contains(&it.id)).min_by_key(|it| it.is_reached);
    let lacking = nodes.iter().filter(|it| wanted.contains(&it.id) && !it.votes && it.is_reached);
    let promotion =
        lacking.min_by_key(|it| (it.id != cluster.primary, cluster.is_at_other_site(it.id)));
    // With two far votes, the primary's site would need the line.
    let is_exchange =
        [surplus, promotion].iter().all(|it| it.is_some_and(|it| cluster.is_at_other_site(it.id)));
    let demotion = surplus.filter(|it| {
        let reached = reached.count() - usize::from(it.is_reached);
        (is_exchange || count > wanted.len().min(ENOUGH)) && 2 * reached > count - 1
    });
    let near = nodes.iter().filter(|it| it.votes && !cluster.is_at_other_site(it.id)).count();
    let promotion =
        promotion.filter(|it| !cluster.is_remote_standby(it.id) || 2 * near > count + 1);
    let (demotion, promotion) = (
        demotion.map(|it| VoteChange::Demote(it.id)),
        promotion.map(|it| VoteChange::Promote(it.id)),
    );
    // They take turns, because with an even number a cut can leave neither site a majority.
    if count % 2 == 0 { demotion.or(promotion) } else { promotion.or(demotion) }
}
