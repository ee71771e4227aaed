//! The state and the actions of a model with two sites. The *line* is the network between them. In
//! a *move*, the primary and the voters go to the other site as planned. In a *take-over*, one site
//! continues without the other, which goes on as a second [`World`].

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, ServerId};

use super::{Action, World};

/// What the operator of two sites may do.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::failover) struct Sites {
    pub(in crate::failover) moves: bool,
    pub(in crate::failover) takes_over: bool,
    /// Whether the replaced site uses more timelines than the take-over has skipped.
    pub(in crate::failover) exceeds_gap: bool,
    /// Whether faults are so rare that a walk completes several moves.
    pub(in crate::failover) is_calm: bool,
    /// Whether the model begins with a cut line, and a commit that the second site lacks.
    pub(in crate::failover) begins_cut: bool,
}

/// Which state of the failover state machine the servers know when the line is cut.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::failover) enum Knowledge {
    Newest,
    /// Each server keeps the state that it has seen last.
    Unchanged,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::failover) enum SiteAction {
    /// The line fails or is repaired.
    Line,
    /// The primary gives a node a vote, or takes it away.
    Vote,
    /// The operator begins a move, with this server as the next primary.
    Move(ServerId),
    /// The operator cancels the move.
    Withdraw,
    /// The operator runs the command on this server.
    TakeOver(ServerId),
    /// Something happens at the replaced site.
    Old(Box<Action>),
    /// A server of the replaced site joins the new cluster.
    Rejoin(ServerId),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::failover) struct Line {
    /// The first server of the second site; 0 without sites.
    pub(in crate::failover) first_far: ServerId,
    /// The servers whose Raft nodes vote.
    pub(in crate::failover) votes: BTreeSet<ServerId>,
    /// While the line is cut: the last state of the machine that has crossed it.
    pub(in crate::failover) cut: Option<Box<Cluster>>,
    /// The servers that are in the other world.
    pub(in crate::failover) gone: BTreeSet<ServerId>,
    /// After a take-over: the world of the replaced site.
    pub(in crate::failover) old: Option<Box<World>>,
    /// Whether a move has begun at the second site.
    pub(in crate::failover) has_begun_move_back: bool,
}

impl Line {
    /// Whether the server is at the second site. Without sites, this holds for all servers.
    pub(in crate::failover) fn is_far(&self, id: ServerId) -> bool {
        id >= self.first_far
    }

    pub(in crate::failover) fn connects(&self, one: ServerId, other: ServerId) -> bool {
        !self.gone.contains(&one)
            && !self.gone.contains(&other)
            && (self.cut.is_none() || self.is_far(one) == self.is_far(other))
    }

    /// Whether the site of this server has a majority of the Raft votes.
    pub(in crate::failover) fn has_majority(&self, id: ServerId) -> bool {
        let near = self.votes.iter().filter(|it| self.is_far(**it) == self.is_far(id));
        2 * near.count() > self.votes.len()
    }

    /// Whether the server can read and write the Raft log of this world.
    pub(in crate::failover) fn reaches_log(&self, id: ServerId) -> bool {
        !self.gone.contains(&id) && (self.cut.is_none() || self.has_majority(id))
    }
}
