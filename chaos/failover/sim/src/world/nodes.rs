//! In runs with an operator: which servers reach each other, which nodes vote, and take-overs. A
//! server has the log only while it reaches a majority of the votes.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Generation, ServerId, SiteChange};
use pgraft_supervisor::votes::Node;

use super::World;
use crate::network::LOG;

/// A node without a server. It has no site, and never fails.
pub(crate) const WITNESS: ServerId = 8;

#[derive(Debug, Default)]
pub(crate) struct Nodes {
    /// The members, and whether each has a vote.
    pub(crate) votes: BTreeMap<ServerId, bool>,
    /// The node whose removal has begun, and when it ends.
    pub(crate) leaving: Option<(ServerId, u64)>,
    pub(crate) removed: BTreeSet<ServerId>,
    /// The links with a fault, and when the line between the sites is repaired.
    pub(crate) cuts: BTreeSet<(ServerId, ServerId)>,
    pub(crate) line_ms: u64,
}

/// The part of a server in a take-over, until its node is in the new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    Closed,
    Joining,
    Founding(SiteChange),
}

impl World {
    pub(crate) fn runs(&self, id: ServerId) -> bool {
        id == WITNESS
            || !(self.server(id).is_off || self.server(id).is_down || self.frozen.contains(&id))
    }

    pub(crate) fn is_line_cut(&self, a: ServerId, b: ServerId) -> bool {
        self.now_ms < self.nodes.line_ms && self.server(a).site != self.server(b).site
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
        server.transition.as_ref().map(|it| &it.0).or(known).unwrap_or(&FIRST)
    }

    pub(crate) fn rank(&self) -> (usize, u64) {
        self.cluster().map(|it| it.sites.generation.rank()).unwrap_or_default()
    }

    /// Whether a node is in the cluster of the log, or is about to join it.
    fn belongs(&self, id: ServerId) -> bool {
        if id == WITNESS {
            return self.rank().0 == 0;
        }
        let is_closed = matches!(self.server(id).transition, Some((_, Transition::Closed)));
        self.server(id).node.index == 0 || (!is_closed && self.generation(id).rank() == self.rank())
    }

    pub(crate) fn nodes_of(&self, own: ServerId) -> impl Iterator<Item = Node> + Clone {
        self.nodes.votes.iter().map(move |(&id, &votes)| Node {
            id,
            votes,
            is_reached: self.reaches(own, id) && self.belongs(id),
        })
    }

    pub(crate) fn has_log(&self, id: ServerId) -> bool {
        let voting = self.nodes_of(id).filter(|it| it.votes);
        let has_majority =
            || 2 * voting.clone().filter(|it| it.is_reached).count() > voting.count();
        !self.has_operator
            || (self.belongs(id) && !self.nodes.cuts.contains(&(id, LOG)) && has_majority())
    }

    /// The server never runs again.
    pub(crate) fn switch_off(&mut self, id: ServerId) {
        self.note(format_args!("server {id} is gone for good"));
        self.server_mut(id).is_off = true;
        self.stop_postgres(id);
    }
}
