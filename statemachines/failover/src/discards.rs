//! What the machine records when an operator gives up commits, or a whole database, and the
//! numbers of timelines that it must leave out.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::api::{Cluster, Position, Rule, ServerId};
use crate::refusal::Refusal;

/// The number of endings that are kept.
const ENDINGS_MAX: usize = 32;
/// The most timelines of other programs that one appointment skips. Each needs a file.
const GAP_MAX: u32 = 200;

/// A subscriber or a publisher can have seen discarded commits. Logical replication would go on
/// behind them without an error, so it is stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Discards {
    /// The first timeline after the last discard. Each server drops the logical slots that it has
    /// had before.
    pub timeline: u32,
    /// The eras whose primary has yet to disable its subscriptions.
    pub unsettled: BTreeSet<u64>,
    /// The restore for which the operator vouches that the primary does not run.
    pub deposing: u64,
    /// The databases that the cluster has left, by their last timeline.
    pub endings: BTreeMap<u32, Ending>,
    /// The last timeline that another program has begun in the archive.
    pub taken: u32,
    /// Whether an unplanned appointment skips a number. Another program can have taken the next
    /// one since the last look at the archive, and no failover waits for a new look.
    pub skips_one: bool,
    /// Set by a reader if the machine is older than version 1.3, and cannot store any of this.
    #[serde(skip)]
    pub is_missing: bool,
}

/// The end of the WAL of a kept database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Tail {
    /// No commit lies after this position.
    pub end: Position,
    /// The archive has the WAL before this position. `None` if there is none, or this is unknown.
    pub archived: Option<u64>,
    /// Whether no acknowledged commit is missing: on one server none that it has confirmed, and in
    /// an [`Ending`] none at all.
    pub is_whole: bool,
}

/// How an era has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ending {
    /// The era.
    pub era: u64,
    /// Its last primary.
    pub primary: ServerId,
    /// The rule that all its commits satisfy.
    pub rule: Rule,
    /// The voters that have reported a whole tail.
    pub reporters: BTreeSet<ServerId>,
    /// The furthest of all reports.
    pub tail: Tail,
}

/// A change of the [`Discards`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiscardChange {
    /// From the primary of this epoch: a quorum has the commit that disables its subscriptions.
    Settled(u64),
    /// Sets [`Discards::deposing`] to the running operation, which has this number.
    Depose(u64),
    /// From a server: what it keeps of the ending with this timeline.
    Kept(ServerId, u32, Tail),
    /// Raises [`Discards::taken`], and sets [`Discards::skips_one`].
    Archive(u32, bool),
}

impl Ending {
    /// Adds the report of a server.
    pub fn add(&mut self, from: ServerId, new: Tail) {
        let (Rule { voters, standbys }, old) = (&self.rule, self.tail);
        self.reporters.extend((new.is_whole && voters.contains(&from)).then_some(from));
        let [near, far] = if old.end < new.end { [old, new] } else { [new, old] };
        // On another timeline, the same position has other WAL.
        let archived = match near.end.timeline == far.end.timeline {
            true => far.archived.max(near.archived),
            false => far.archived.or(near.archived),
        };
        let is_whole = match standbys {
            0 => self.reporters.contains(&self.primary),
            _ => self.reporters.len() + standbys >= voters.len(),
        };
        self.tail = Tail { end: far.end, archived, is_whole };
    }
}

impl Discards {
    /// The last ending of an era, after its timeline.
    pub fn ending_of(&self, era: u64) -> Option<(u32, &Ending)> {
        self.endings.iter().rfind(|(_, it)| it.era == era).map(|(timeline, it)| (*timeline, it))
    }
}

impl Cluster {
    /// Whether the primary has yet to disable its subscriptions.
    pub fn is_unsettled(&self) -> bool {
        self.discards.unsettled.contains(&self.eras.current.number)
    }
}

/// The epoch that has just begun can lack acknowledged commits.
pub(crate) fn note_loss(cluster: &mut Cluster) {
    cluster.discards.timeline = cluster.timeline;
    cluster.discards.unsettled.insert(cluster.eras.current.number);
}

/// The cluster is about to leave its database, which the servers keep.
pub(crate) fn note_ending(cluster: &mut Cluster) {
    let Cluster { eras, discards, primary, rule, timeline, .. } = cluster;
    let (era, primary, rule) = (eras.current.number, *primary, rule.clone());
    eras.kept.insert(era);
    discards.unsettled.retain(|era| !eras.is_over(*era));
    discards.endings.insert(*timeline, Ending { era, primary, rule, ..Ending::default() });
    if discards.endings.len() > ENDINGS_MAX {
        discards.endings.pop_first();
    }
}

pub(crate) fn change(cluster: &mut Cluster, change: &DiscardChange) -> Result<(), Refusal> {
    let Cluster { eras, discards, epoch, timeline, .. } = cluster;
    match *change {
        DiscardChange::Settled(of) if of != *epoch => return Err(Refusal::PrimaryChanged),
        DiscardChange::Settled(_) => _ = discards.unsettled.remove(&eras.current.number),
        DiscardChange::Depose(number) if number != eras.last => return Err(Refusal::Busy),
        DiscardChange::Depose(number) => discards.deposing = number,
        DiscardChange::Archive(taken, skips_one) => {
            discards.taken = taken.min(timeline.saturating_add(GAP_MAX)).max(discards.taken);
            discards.skips_one = skips_one;
        }
        DiscardChange::Kept(from, timeline, tail) => {
            discards.endings.entry(timeline).and_modify(|it| it.add(from, tail));
        }
    }
    Ok(())
}
