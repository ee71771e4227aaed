//! Models the Raft nodes in runs with an operator: which servers reach each other, and which nodes
//! vote. A server can use the Raft log only while it reaches a majority of the votes.
//!
//! In a take-over, the surviving servers found a new Raft cluster without a lost majority. A
//! *generation* lists the take-overs so far, and a later one has a higher rank. The servers that a
//! take-over has left out must learn of it, and close.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Era, Generation, Member, ServerId, SiteChange};
use pgraft_supervisor::take_over::LeftOut;
use pgraft_supervisor::votes::RaftMember;

use super::World;
use crate::network::LOG;
use crate::planted_bug::PlantedBug;

/// A node without a server. It has no site, and fails only for good.
pub(crate) const WITNESS: ServerId = 8;

#[derive(Debug, Default)]
pub(crate) struct Nodes {
    /// The members, and whether each has a vote.
    pub(crate) votes: BTreeMap<ServerId, bool>,
    /// The node whose removal has begun, and when it ends.
    pub(crate) leaving: Option<(ServerId, u64)>,
    pub(crate) removed: BTreeSet<ServerId>,
    /// The links with a fault, each with the lower id first.
    pub(crate) cuts: BTreeSet<(ServerId, ServerId)>,
    /// When the *line*, the network between the sites, is repaired.
    pub(crate) line_cut_until_ms: u64,
    pub(crate) is_witness_lost: bool,
    /// For a server that has joined again: its id before.
    pub(crate) former_ids: BTreeMap<ServerId, ServerId>,
    /// For each server: the left-out servers that it knows of, and must tell of the take-over.
    left_out: BTreeMap<ServerId, LeftOut>,
}

/// The role of a server in a take-over, until its node is in the new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TakeOverRole {
    /// The server is left out, and refuses clients.
    Closed,
    Joining,
    Founding {
        change: SiteChange,
        former_era: Option<Era>,
    },
}

impl World {
    pub(crate) fn runs(&self, id: ServerId) -> bool {
        if id == WITNESS {
            return !self.nodes.is_witness_lost;
        }
        !(self.server(id).is_off || self.server(id).is_down || self.frozen.contains(&id))
    }

    pub(crate) fn is_line_cut(&self, a: ServerId, b: ServerId) -> bool {
        self.now_ms < self.nodes.line_cut_until_ms && self.server(a).site != self.server(b).site
    }

    pub(crate) fn reaches(&self, a: ServerId, b: ServerId) -> bool {
        let is_cut = || self.is_line_cut(a, b) || self.nodes.cuts.contains(&(a.min(b), a.max(b)));
        self.runs(a) && self.runs(b) && (b == WITNESS || !is_cut())
    }

    /// The last take-over of which a server knows.
    pub(crate) fn generation(&self, id: ServerId) -> &Generation {
        static FIRST: Generation = Generation { take_overs: Vec::new(), admitted: BTreeSet::new() };
        let server = self.server(id);
        let known = server.node.cluster.as_ref().map(|it| &it.sites.generation);
        match &server.transition {
            // During a take-over, the node does not have the new generation yet.
            Some((generation, _)) => generation,
            None => known.unwrap_or(&FIRST),
        }
    }

    /// The first server that had the address of this one.
    pub(crate) fn address_of(&self, id: ServerId) -> ServerId {
        self.nodes.former_ids.get(&id).copied().unwrap_or(id)
    }

    /// The servers that this one knows.
    pub(crate) fn members_of(&self, id: ServerId) -> &BTreeMap<ServerId, Member> {
        static NONE: BTreeMap<ServerId, Member> = BTreeMap::new();
        self.server(id).node.cluster.as_ref().map_or(&NONE, |it| &it.members)
    }

    /// Whether a server learns the generation of another, because one of them calls the other.
    pub(crate) fn learns_generation(&self, id: ServerId, from: ServerId) -> bool {
        let theirs = self.members_of(from);
        let left_out = self.nodes.left_out.get(&from);
        // `from` calls its members, and the left-out servers that are no longer members. `id` calls
        // the addresses of its own members, at which a server may have a new id by now.
        let is_called = || left_out.iter().flat_map(|it| it.removed(theirs)).any(|it| it.id == id);
        let calls = self.members_of(id).contains_key(&self.address_of(from));
        let tells_removed = self.bug != Some(PlantedBug::RemovedNotTold);
        self.reaches(id, from)
            && (theirs.contains_key(&id) || (tells_removed && (calls || is_called())))
    }

    /// A server learns of left-out servers from its own take-over, and from the members that call
    /// it.
    pub(crate) fn gather_left_out(&mut self, id: ServerId) {
        let mut all = self.nodes.left_out.remove(&id).unwrap_or_default();
        if let Some((_, role)) = &self.server(id).transition
            && *role != TakeOverRole::Closed
        {
            all.merge(&LeftOut::of(self.members_of(id), self.generation(id)));
        }
        let callers = self.members_of(id).keys().filter(|from| self.reaches(id, **from));
        callers.filter_map(|from| self.nodes.left_out.get(from)).for_each(|it| all.merge(it));
        self.nodes.left_out.insert(id, all);
    }

    /// The rank of the newest generation. Its first part is the number of take-overs.
    pub(crate) fn generation_rank(&self) -> (usize, u64) {
        self.cluster().map(|it| it.sites.generation.rank()).unwrap_or_default()
    }

    /// Whether a node is in the cluster of the log, or is about to join it.
    fn is_in_newest_cluster(&self, id: ServerId) -> bool {
        if id == WITNESS {
            // The witness is only in the first cluster.
            let (take_overs, _) = self.generation_rank();
            return take_overs == 0;
        }
        let is_closed = matches!(self.server(id).transition, Some((_, TakeOverRole::Closed)));
        let has_empty_log = self.server(id).node.index == 0;
        has_empty_log || (!is_closed && self.generation(id).rank() == self.generation_rank())
    }

    /// All Raft members, as the server `own` sees them.
    pub(crate) fn nodes_of(&self, own: ServerId) -> impl Iterator<Item = RaftMember> + Clone {
        self.nodes.votes.iter().map(move |(&id, &votes)| RaftMember {
            id,
            has_vote: votes,
            is_reached: self.reaches(own, id) && self.is_in_newest_cluster(id),
        })
    }

    /// Whether a server can use the Raft log, which the simulation models as one host, `LOG`.
    pub(crate) fn reaches_log(&self, id: ServerId) -> bool {
        if self.is_busy {
            // Such a run has slow disks and links instead of an operator, and they decide.
            return self.has_working_nodes(id);
        }
        let voting = self.nodes_of(id).filter(|it| it.has_vote);
        let has_majority =
            || 2 * voting.clone().filter(|it| it.is_reached).count() > voting.count();
        // Only runs with an operator model the votes.
        !self.has_operator
            || (self.is_in_newest_cluster(id)
                && !self.nodes.removed.contains(&id)
                && !self.nodes.cuts.contains(&(id, LOG))
                && has_majority())
    }

    /// The server never runs again.
    pub(crate) fn switch_off(&mut self, id: ServerId) {
        self.trace(format_args!("server {id} is gone for good"));
        self.server_mut(id).is_off = true;
        self.stop_postgres(id);
    }
}
