//! The part of the state that describes discarded commits and the ends of kept databases.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Position, QuorumRule, ServerId};
use crate::numbers::{Epoch, Era, Lsn, Timeline};

/// A subscriber or a publisher can have seen discarded commits. Logical replication would go on
/// behind them without an error, so it is stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Discards {
    /// The first timeline after the last discard. Each server drops the logical slots that it has
    /// had before.
    pub timeline: Timeline,
    /// The eras whose primary has yet to disable its subscriptions.
    pub unsettled: BTreeSet<Era>,
    /// The restore for which the operator vouches that the primary does not run.
    pub deposing: Era,
    /// The databases that the cluster has left, by their last timeline.
    #[serde(rename = "endings")]
    pub era_ends: BTreeMap<Timeline, EraEnd>,
    /// The last timeline that another program has begun in the archive.
    #[serde(rename = "taken")]
    pub last_foreign_timeline: Timeline,
    /// Whether an unplanned appointment skips a number. Another program can have taken the next
    /// one since the last look at the archive, and no failover waits for a new look.
    pub skips_one: bool,
    /// Set by a reader if the machine is older than version 1.3, and cannot store any of this.
    #[serde(skip)]
    pub is_unsupported: bool,
}

/// The end of the WAL of a kept database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WalTail {
    /// No commit lies after this position.
    pub end: Position,
    /// The archive has the WAL before this position. `None` if there is none, or this is unknown.
    pub archived: Option<Lsn>,
    /// Whether no acknowledged commit is missing: on one server none that it has confirmed, and in
    /// an [`EraEnd`] none at all.
    pub is_whole: bool,
}

/// How an era has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EraEnd {
    /// The era.
    pub era: Era,
    /// Its last primary.
    pub primary: ServerId,
    /// The rule that all its commits satisfy.
    pub rule: QuorumRule,
    /// The voters that have reported a whole tail.
    pub reporters: BTreeSet<ServerId>,
    /// The furthest of all reports.
    pub tail: WalTail,
}

/// A change of the [`Discards`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiscardChange {
    /// From the primary of this epoch: a quorum has the commit that disables its subscriptions.
    Settled(Epoch),
    /// Sets [`Discards::deposing`] to the running operation, which has this number.
    Depose(Era),
    /// From a server: what it keeps of the ending with this timeline.
    Kept(ServerId, Timeline, WalTail),
    /// Raises [`Discards::last_foreign_timeline`], and sets [`Discards::skips_one`].
    Archive(Timeline, bool),
}
