//! Decides which nodes vote in Raft. Once a second, the primary makes the [`next_change`] change.
//!
//! A voting node at another site makes the primary's site depend on the link between them. So the
//! node of a *copy* (an asynchronous standby), or a remote *witness* (a node without PostgreSQL),
//! is a learner if the others can do without it. The `voters` of the [`Cluster`] are something
//! else: the PostgreSQL servers that count for commits.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, ServerId, SiteMove};

/// The smallest number of voting nodes that survives the loss of one.
const VOTES_MIN: usize = 3;

/// A member of the Raft cluster: a server or a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftMember {
    /// Its id.
    pub id: ServerId,
    /// Whether it has a vote now.
    pub has_vote: bool,
    /// Whether the local node has a connection to it.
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

/// Whether a node needs no vote if enough others have one. In a cluster that names no sites, a
/// server that has become a copy keeps its vote.
fn can_be_spared(cluster: &Cluster, id: ServerId) -> bool {
    let site = cluster.site_of(id);
    if cluster.members.contains_key(&id) {
        // A new server at another site is about to become a copy.
        // `rule.voters` count for commits now, and `wanted_voters` are about to.
        let counts = cluster.wanted_voters.contains(&id) || cluster.rule.voters.contains(&id);
        let is_copy = cluster.is_async_standby(id) || (cluster.is_at_other_site(id) && !counts);
        return is_copy && (!site.is_empty() || cluster.sites.joined_as_copies.contains(&id));
    }
    // The node is no server of the cluster, so it is a witness.
    // With voters at several sites, a witness at a further one decides which of them goes on.
    let mut voters = cluster.rule.voters.iter().chain(&cluster.wanted_voters);
    cluster.is_at_other_site(id) && !voters.any(|voter| cluster.is_at_other_site(*voter))
}

/// The nodes that should vote. A learner of which the failover knows nothing is left alone.
pub fn wanted(cluster: &Cluster, nodes: &[RaftMember]) -> BTreeSet<ServerId> {
    let is_known = |id| cluster.members.contains_key(&id) || cluster.sites.places.contains_key(&id);
    let nodes = nodes.iter().filter(|it| it.has_vote || is_known(it.id));
    let (mut spare, needed): (Vec<&RaftMember>, _) =
        nodes.partition(|it| can_be_spared(cluster, it.id));
    let mut wanted = BTreeSet::from_iter(needed.iter().map(|it| it.id));
    // Spare nodes fill up to `VOTES_MIN`: local ones first, then reached ones, then voting ones.
    spare.sort_by_key(|it| (cluster.is_at_other_site(it.id), !it.is_reached, !it.has_vote));
    for RaftMember { id, .. } in spare {
        // A remote node may break a tie between two at the primary's site, but never outvote them.
        if wanted.len() == VOTES_MIN - 1
            || (wanted.len() < VOTES_MIN && !cluster.is_at_other_site(*id))
        {
            wanted.insert(*id);
        }
    }
    wanted
}

/// The next change. After each one, the nodes that are reached still are a majority.
pub fn next_change(cluster: &Cluster, nodes: &[RaftMember]) -> Option<VoteChange> {
    // No vote changes while the primary moves to another site. The successor of a failed move still
    // counts for commits for a moment, and must get no vote for that.
    let lingers = |failed_move: &SiteMove| {
        let added_voters = &failed_move.voters - &failed_move.former;
        !added_voters.is_disjoint(&cluster.rule.voters)
    };
    if cluster.sites.moving.is_some() || cluster.sites.given_up.as_ref().is_some_and(lingers) {
        return None;
    }
    let wanted = wanted(cluster, nodes);
    let is_remote = |node: &RaftMember| cluster.is_at_other_site(node.id);
    let voting = nodes.iter().filter(|node| node.has_vote);
    let votes = voting.clone().count();
    let reached_votes = voting.clone().filter(|node| node.is_reached).count();
    let local_votes = voting.clone().filter(|node| !is_remote(node)).count();

    // An unreached node loses its vote first. The primary gets one first, then its site's nodes.
    let to_demote = voting.filter(|it| !wanted.contains(&it.id)).min_by_key(|it| it.is_reached);
    let lacking =
        nodes.iter().filter(|it| wanted.contains(&it.id) && !it.has_vote && it.is_reached);
    let to_promote = lacking.min_by_key(|node| (node.id != cluster.primary, is_remote(node)));
    // If one remote node replaces another, the old one may go first. With two remote votes, the
    // primary's site would depend on the link.
    let is_exchange = to_demote.is_some_and(is_remote) && to_promote.is_some_and(is_remote);
    let can_spare_vote = is_exchange || votes > wanted.len().min(VOTES_MIN);
    let demotion = to_demote
        .filter(|node| {
            let reached_after = reached_votes - usize::from(node.is_reached);
            can_spare_vote && 2 * reached_after > votes - 1
        })
        .map(|node| VoteChange::Demote(node.id));
    // A remote copy gets a vote only if the primary's site still has the majority afterwards.
    let keeps_local_majority = 2 * local_votes > votes + 1;
    let promotion = to_promote
        .filter(|node| !cluster.is_remote_standby(node.id) || keeps_local_majority)
        .map(|node| VoteChange::Promote(node.id));
    // The two alternate, because with an even number a partition can leave no site a majority.
    if votes.is_multiple_of(2) { demotion.or(promotion) } else { promotion.or(demotion) }
}
