//! The failover state machine's state and commands for sites, such as regions: where each server
//! is, and how the primary gets to another site.
//!
//! A *planned move* is a switchover that also moves the voters. In a *take-over*, the surviving
//! servers form a new Raft cluster without the others, which can lose commits. A *copy* is an
//! asynchronous standby, and a *witness* is a Raft node without PostgreSQL.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::numbers::{Epoch, Lsn, Timeline};
use crate::{Cluster, ServerId};

/// Maximum length of the name of a site or a zone.
pub const PLACE_BYTES_MAX: usize = 64;
/// A take-over skips this many timelines and epochs, because the replaced site may use them.
pub const TAKE_OVER_GAP: u32 = 100;

/// Where a server or a witness is. An empty name is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Place {
    /// Servers at one site are near to each other.
    pub site: String,
    /// A part of a site that can fail by itself.
    pub zone: String,
}

/// A planned move. Only its successor becomes a voter beforehand, so that the old site has a quorum
/// of its own until the new site has one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SiteMove {
    /// The first primary at the new site.
    pub successor: ServerId,
    /// The voters afterwards.
    pub voters: BTreeSet<ServerId>,
    /// The voters before the move. They get their role back if it fails.
    pub former: BTreeSet<ServerId>,
}

/// One take-over: a site has bootstrapped a new Raft cluster without the others.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TakeOver {
    /// Its time in microseconds since 1970, which identifies it.
    pub id: u64,
    /// The site that has taken over.
    pub site: String,
    /// The system identifier of the database at that time.
    pub system: u64,
    /// No server of that site had this timeline or a later one before.
    pub timeline: Timeline,
    /// The site has had all WAL before this position.
    pub lsn: Lsn,
}

/// Tells a Raft cluster from those that it has replaced by take-overs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Generation {
    /// All take-overs, oldest first.
    pub take_overs: Vec<TakeOver>,
    /// The servers that may join after the last one.
    pub admitted: BTreeSet<ServerId>,
}

impl Generation {
    /// The number of take-overs, and the time of the last. A generation with a higher rank replaces
    /// one with a lower rank, so the later of two rival take-overs wins.
    pub fn rank(&self) -> (usize, u64) {
        (self.take_overs.len(), self.take_overs.last().map_or(0, |it| it.id))
    }

    /// The first take-over that `earlier` has not been part of.
    pub fn first_after(&self, earlier: &Generation) -> Option<&TakeOver> {
        self.take_overs.iter().find(|it| !earlier.take_overs.contains(it))
    }
}

/// The part of the state that concerns sites and copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Sites {
    /// The servers and witnesses that have named a site or a zone.
    pub places: BTreeMap<ServerId, Place>,
    /// The servers that have joined as copies. Their nodes need no vote in Raft.
    pub joined_as_copies: BTreeSet<ServerId>,
    /// The servers that were copies when their site had the primary, and stay so when it returns.
    pub lasting_copies: BTreeSet<ServerId>,
    /// For each delayed standby: its delay in milliseconds.
    pub delays: BTreeMap<ServerId, u64>,
    /// The planned move that runs.
    pub moving: Option<SiteMove>,
    /// The last move, if it has failed and no role has been changed since. Its successor is a voter
    /// until the rule changes, and the move goes on if a failover appoints that server.
    pub given_up: Option<SiteMove>,
    /// The take-overs.
    pub generation: Generation,
    /// From a take-over until its first appointment: the primary that it has replaced.
    pub replaced: Option<ServerId>,
    /// Set by a reader if the machine is older than version 1.2, and cannot store any of this.
    #[serde(skip)]
    pub is_unsupported: bool,
}

/// A change of the [`Sites`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SiteChange {
    /// From a server or a witness: it is at this place.
    Place(ServerId, Place),
    /// From a server without a role: it becomes a copy.
    JoinAsCopy(ServerId),
    /// Begins a planned move.
    Move {
        /// The epoch of the primary that is to hand over.
        epoch: Epoch,
        /// See [`SiteMove::successor`].
        successor: ServerId,
        /// See [`SiteMove::voters`].
        voters: BTreeSet<ServerId>,
    },
    /// The first command in the new Raft cluster. A repetition has no effect.
    TakeOver {
        /// The new generation, which ends with this take-over.
        generation: Generation,
        /// The server with the most WAL. No server with less is appointed.
        furthest: ServerId,
        /// The voters that have data, and take part in the first appointment.
        present: BTreeSet<ServerId>,
        /// All wanted voters.
        voters: BTreeSet<ServerId>,
    },
    /// Adds to [`Generation::admitted`].
    Admit(BTreeSet<ServerId>),
}

impl Cluster {
    /// The site of a server or a witness; empty if it has named none.
    pub fn site_of(&self, id: ServerId) -> &str {
        self.sites.places.get(&id).map_or("", |it| &it.site)
    }

    /// The servers at a site.
    pub fn servers_at(&self, site: &str) -> BTreeSet<ServerId> {
        self.members.keys().copied().filter(|id| self.site_of(*id) == site).collect()
    }

    /// Whether a server or a witness is known to be at another site than the primary.
    pub fn is_at_other_site(&self, id: ServerId) -> bool {
        let (own, home) = (self.site_of(id), self.site_of(self.primary));
        !own.is_empty() && !home.is_empty() && own != home
    }

    /// Whether a server has the role of a copy, and no longer counts for commits.
    pub fn is_async_standby(&self, id: ServerId) -> bool {
        self.copies.contains(&id) && !self.rule.voters.contains(&id)
    }

    /// Whether a server is a copy at another site than the primary.
    pub fn is_remote_standby(&self, id: ServerId) -> bool {
        self.is_async_standby(id) && self.is_at_other_site(id)
    }

    /// The servers of a site that become voters when it gets the primary. Delayed standbys never
    /// do, and [`Sites::lasting_copies`] only if the site has no other server.
    pub fn voters_at(&self, site: &str) -> BTreeSet<ServerId> {
        let Sites { delays, lasting_copies, .. } = &*self.sites;
        let undelayed = self.servers_at(site).into_iter().filter(|id| !delays.contains_key(id));
        let (lasting, others): (BTreeSet<_>, _) =
            undelayed.partition(|id| lasting_copies.contains(id));
        if others.is_empty() { lasting } else { others }
    }
}
