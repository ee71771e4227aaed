//! The decisions of a *take-over*, without I/O: after the loss of a majority or of a site, the
//! survivors at one site form a new Raft cluster. They cannot tell lost servers from a network
//! partition, so only an operator begins a take-over, and both sides can commit until they meet
//! again. Servers that name no site count as one site.
//!
//! [`plan`] chooses the servers, and [`react`] decides what a server does when it hears of a
//! take-over. The servers tell each other their *generation*: the list of all take-overs, with the
//! servers that are *admitted* to the new cluster after the last one.
//!
//! A server's *node* is its Raft member, and its *gate* is its replication proxy. *Voters* count
//! for PostgreSQL's commits, not for Raft. An *era* is one database of the cluster; a restore or a
//! major upgrade begins the next, and an *undo* returns to the former one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{
    Cluster, Command, Era, EraChange, EraInfo, Eras, FormerEra, Generation, Lsn, Member,
    OperationKind, OperationStage, Position, SERVERS_MAX, ServerId, SiteChange, TAKE_OVER_GAP,
    TakeOver, Timeline, UndoLoss, VOTERS_MAX,
};
use serde::{Deserialize, Serialize};

use crate::archive::last_known_timeline;

/// What a surviving server could contribute to a take-over.
#[derive(Clone, Copy, Debug, Default)]
pub struct Candidate {
    /// Whether it is a primary that the take-over would not stop, or has just heard one.
    pub knows_primary: bool,
    /// Whether it is a primary, so that its WAL can still grow.
    pub is_primary: bool,
    /// The end of its WAL, if it could be promoted with this WAL.
    pub end: Option<Position>,
    /// Whether its data directory needs nothing from a primary, so that it counts in a failover.
    pub is_complete: bool,
    /// Whether nothing speaks against it as the primary.
    pub is_fit: bool,
    /// The last entry that its node has applied; 0 if the node does not answer.
    pub applied: u64,
    /// Whether its node still has the Raft state from before an unfinished take-over.
    pub is_joining: bool,
    /// Whether its node reaches a leader.
    pub has_leader: bool,
}

/// Why a site must not take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Objection {
    /// This server is a primary, or hears one.
    Primary(ServerId),
    /// Enough voters and nodes answer for an ordinary failover.
    Failover,
    /// No server of the site could become the primary.
    NoData,
    /// No node of the site answers.
    NoNode,
}

/// How a site takes over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeOverPlan {
    /// The server with the newest Raft state. Its node bootstraps the new Raft cluster.
    pub founder: ServerId,
    /// The server with the most WAL.
    pub furthest: ServerId,
    /// What the other servers are told.
    pub generation: Generation,
    /// The first command of the new cluster.
    pub change: SiteChange,
}

/// Plans the take-over with this id by the site of `own`, from the servers that answer.
///
/// # Errors
/// If the site must not take over.
pub fn plan(
    cluster: &Cluster,
    own: ServerId,
    candidates: &BTreeMap<ServerId, Candidate>,
    id: u64,
) -> Result<TakeOverPlan, Objection> {
    let site = cluster.site_of(own);
    let rule = &cluster.rule;
    if let Some((id, _)) = candidates.iter().find(|(_, it)| it.knows_primary) {
        return Err(Objection::Primary(*id));
    }
    let has_data = |id: &ServerId| candidates.get(id).is_some_and(|it| it.end.is_some());
    let counts = |id: &ServerId| has_data(id) && candidates[id].is_complete;
    // Each commit is on the primary and on `rule.standbys` other voters. So if at most
    // `rule.standbys` voters are missing, one of the rest has it, and a failover is possible.
    let can_appoint = match rule.standbys {
        0 => counts(&cluster.primary),
        _ => {
            rule.voters.iter().filter(|id| counts(id)).count() + rule.standbys >= rule.voters.len()
        }
    };
    if can_appoint && candidates.values().any(|it| it.has_leader) {
        return Err(Objection::Failover);
    }
    // Silent servers at the primary's site may still commit, so they are left out. At another site
    // they are admitted, unless they have since joined under a new id.
    let is_primary_site = site == cluster.site_of(cluster.primary);
    let mut admitted = cluster.servers_at(site);
    admitted.retain(|id| {
        candidates.contains_key(id) || !(is_primary_site || has_rejoined(&cluster.members, *id))
    });
    let survivors = || candidates.iter().filter(|(id, _)| admitted.contains(id));
    let site_voters = &cluster.voters_at(site) & &admitted;
    let able =
        survivors().filter(|(id, it)| it.end.is_some() && !cluster.sites.delays.contains_key(id));
    let furthest = able.max_by_key(|(id, it)| {
        // The latest timeline wins. On it, a primary wins whatever LSN it has reported, because its
        // WAL can have grown since. Then the LSN decides, and the rest breaks ties.
        let writer = (it.end.map(|end| end.timeline), it.is_primary);
        (writer, (it.end, it.is_fit, site_voters.contains(id), Reverse(**id)))
    });
    let (&furthest, _) = furthest.ok_or(Objection::NoData)?;
    let founder = survivors().filter(|(_, it)| it.applied > 0);
    let founder = founder.max_by_key(|(id, it)| (!it.is_joining, it.applied, **id == furthest));
    let (&founder, _) = founder.ok_or(Objection::NoNode)?;
    // The new voters are the furthest server, then those with data, then the others.
    let mut others = Vec::from_iter(site_voters.into_iter().filter(|id| *id != furthest));
    others.sort_by_key(|id| !has_data(id));
    let voters = BTreeSet::from_iter([furthest].into_iter().chain(others).take(VOTERS_MAX));
    let present = BTreeSet::from_iter(voters.iter().copied().filter(has_data));

    // The gap leaves room for the timelines that the other side may still begin.
    let timelines = candidates.values().filter_map(|it| Some(it.end?.timeline));
    let timeline = timelines.fold(last_known_timeline(cluster), Timeline::max) + TAKE_OVER_GAP;
    let mut take_overs = cluster.sites.generation.take_overs.clone();
    // All new voters with data have the WAL before this LSN.
    let lsn =
        present.iter().filter_map(|id| Some(candidates[id].end?.lsn)).min().unwrap_or(Lsn::INVALID);
    take_overs.push(TakeOver {
        id,
        site: site.to_owned(),
        system: cluster.system_id,
        timeline,
        lsn,
    });
    let generation = Generation { take_overs, admitted };
    let change = SiteChange::TakeOver { generation: generation.clone(), furthest, present, voters };
    Ok(TakeOverPlan { founder, furthest, generation, change })
}

/// The commands that the founder sends to the failover state machine before the take-over, and
/// again after a crash. They protect the database of a running restore from deletion. If the
/// survivors must use the database of `former_era`, they also return to it. No server acts on the
/// states in between.
pub fn preparing_commands(cluster: &Cluster, former_era: Option<Era>) -> Vec<Command> {
    let eras = &cluster.eras;
    // The lost servers may have accepted a running restore, and committed to its database. Only an
    // accepted database is kept, so the restore is marked as accepted here, too.
    let restore =
        eras.operation.as_ref().filter(|it| matches!(it.kind, OperationKind::Restore { .. }));
    // Passing these two stages marks the restore as accepted. The empty text is their report.
    let stages = [OperationStage::Preparing, OperationStage::Ready].into_iter();
    let stages = stages.filter(|stage| restore.is_some_and(|it| it.stage <= *stage));
    let steps = stages.map(|stage| EraChange::StageDone(stage, String::new()));
    let former = eras.former.iter().filter(|it| Some(it.era.number) == former_era);
    let steps = steps.chain(former.flat_map(|it| return_to(eras, it)));
    steps.map(|step| Command::Era(eras.last_operation, step)).collect()
}

/// The changes that end the running restore or upgrade, and begin an undo to the former era.
fn return_to(eras: &Eras, former: &FormerEra) -> Vec<EraChange> {
    let first = eras.stage().and_then(|stage| match stage {
        OperationStage::Preparing | OperationStage::Ready | OperationStage::Accepted => {
            Some(EraChange::Cancel(String::new()))
        }
        // The lost servers may have committed to the new database. Passing this stage keeps it.
        OperationStage::AwaitingQuorum => Some(EraChange::StageDone(stage, String::new())),
        OperationStage::StopPrimary | OperationStage::Open => None,
    });
    let undo = EraChange::Begin {
        // The operator's commands skip this number, so the replaced servers cannot have used it.
        era: EraInfo { number: eras.last_operation + 1, ..former.era.clone() },
        // This kind of undo may lose commits, and does not wait for the primary to stop.
        kind: OperationKind::Undo(UndoLoss::Primary),
        server: former.primary,
        is_alone: false,
        present: eras.current.clone(),
    };
    first.into_iter().chain([undo]).collect()
}

/// Whether a member with a higher id has the address of this one, as after it has joined anew. An
/// answer from that address then comes from the new member.
pub fn has_rejoined(members: &BTreeMap<ServerId, Member>, id: ServerId) -> bool {
    let Some(own) = members.get(&id) else { return false };
    members.range(id..).skip(1).any(|(_, it)| it.gate == own.gate)
}

/// A server that a take-over has not admitted. It must be told so when it returns, so that it
/// stops.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct LeftOutServer {
    /// The id with which it has registered.
    pub id: ServerId,
    /// Its name and address at that time.
    pub member: Member,
}

/// The servers that take-overs have left out, by the address of their gate. They can be a majority
/// of their old cluster, and so can commit until they are told. The state machine forgets a server
/// that the operator removes, so the servers pass this list on themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct LeftOut(BTreeMap<String, LeftOutServer>);

impl LeftOut {
    /// The members that the last take-over in `generation` has not admitted.
    pub fn of(members: &BTreeMap<ServerId, Member>, generation: &Generation) -> LeftOut {
        let all = members.iter().map(|(&id, member)| LeftOutServer { id, member: member.clone() });
        let all = all.filter(|it| !generation.admitted.contains(&it.id));
        let all = all.filter(|it| !has_rejoined(members, it.id));
        LeftOut(all.map(|it| (it.member.gate.clone(), it)).collect())
    }

    /// Adds what another server knows. The latest ids are kept, so all servers get the same list.
    pub fn merge(&mut self, other: &LeftOut) {
        for (gate, new) in &other.0 {
            if self.0.get(gate).is_none_or(|old| old.id < new.id) {
                self.0.insert(gate.clone(), new.clone());
            }
        }
        while self.0.len() > SERVERS_MAX {
            let oldest = self.0.values().map(|it| it.id).min();
            self.0.retain(|_, it| Some(it.id) != oldest);
        }
    }

    /// The servers in this list that are no longer members.
    pub fn removed(&self, members: &BTreeMap<ServerId, Member>) -> Vec<LeftOutServer> {
        let is_member =
            |it: &LeftOutServer| members.get(&it.id).is_some_and(|now| now.name == it.member.name);
        self.0.values().filter(|it| !is_member(it)).cloned().collect()
    }
}

/// What a server does when a member tells it of a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// It stops its database and its node.
    Close,
    /// It stops its database and its node, and the node then joins the new cluster.
    Join,
}

/// The timeline of the cluster's very first primary. The epoch begins at 1, and each change of the
/// primary or take-over raises it as much as the timeline. So timeline 104 in epoch 103 gives 2. A
/// separate cluster that is bootstrapped from this one's data has a later first timeline.
pub fn first_timeline(cluster: &Cluster) -> Option<Timeline> {
    let later_epochs = u32::try_from(cluster.epoch.0.checked_sub(1)?).ok()?;
    cluster.timeline.0.checked_sub(later_epochs).map(Timeline)
}

/// Whether a server with this [`first_timeline`] belongs to a separate cluster that was
/// bootstrapped from the same database. The take-overs of one cluster do not concern the other.
pub fn is_other_bootstrap(theirs: Option<Timeline>, cluster: &Cluster) -> bool {
    matches!((theirs, first_timeline(cluster)), (Some(theirs), Some(own)) if theirs != own)
}

/// Whether the first of these take-overs is older than this cluster, so that they concern an
/// earlier one. This is needed for servers of pgraft 1.2.0, which send no first timeline.
pub fn predates_bootstrap(heard: &Generation, cluster: &Cluster) -> bool {
    heard.take_overs.first().is_some_and(|it| Some(it.timeline) < first_timeline(cluster))
}

/// Decides what the server `id` of the generation `own` does when it hears of a generation. Returns
/// `None` if nothing changes. `is_closed` says that the last take-over of `own` has left the server
/// out, so that it waits to be admitted.
pub fn react(
    id: ServerId,
    own: &Generation,
    is_closed: bool,
    heard: &Generation,
) -> Option<Reaction> {
    let is_admitted = heard.admitted.contains(&id);
    // The rank is the number of take-overs, and then the time of the last: the later rival wins.
    let must_react =
        heard.rank() > own.rank() || (heard.rank() == own.rank() && is_closed && is_admitted);
    must_react.then_some(if is_admitted { Reaction::Join } else { Reaction::Close })
}

/// Whether a server of the generation `own` needs a base backup instead of a rewind to join `new`.
/// It does if its `newest` timeline has reached that of the first take-over that it has missed.
/// Both sides may then have used one number for different WAL, which no program would notice.
pub fn needs_base_backup(own: &Generation, newest: Timeline, new: &Generation) -> bool {
    new.first_after(own).is_some_and(|it| newest >= it.timeline)
}

/// The take-over that has given up the WAL of a server with this newest timeline. That WAL can
/// contain acknowledged commits, and so is saved before a rewind.
pub fn discarding_take_over(cluster: &Cluster, newest: Timeline) -> Option<&TakeOver> {
    cluster.sites.generation.take_overs.iter().find(|it| newest < it.timeline)
}
