//! The part of the failover state machine's state that records what the cluster has left behind:
//! commits that an operator has discarded, for example by a forced promotion; the end of the WAL of
//! each earlier era; and timelines that other programs have used in the WAL archive.
//!
//! An *era* is the time in which the cluster uses one database. A restore or a major upgrade begins
//! the next, and the servers keep the old database beside their data directories.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Position, QuorumRule, ServerId};
use crate::numbers::{Epoch, Era, Lsn, Timeline};

/// The record of discarded commits, ended eras and foreign timelines.
///
/// A subscriber or a publisher can have seen discarded commits. Logical replication would continue
/// after them without an error, so the servers use this record to stop it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Discards {
    /// The first timeline after the last discard. Each server drops the logical slots that it has
    /// had before.
    pub timeline: Timeline,
    /// The eras whose primary has yet to disable its subscriptions.
    pub unsettled: BTreeSet<Era>,
    /// The number of the restore that need not wait for the primary to stop, because the operator
    /// vouches that the primary does not run.
    pub deposing: Era,
    /// The databases that the cluster has left, by their last timeline.
    #[serde(rename = "endings")]
    pub era_ends: BTreeMap<Timeline, EraEnd>,
    /// The last timeline that another program has begun in the archive.
    #[serde(rename = "taken")]
    pub last_foreign_timeline: Timeline,
    /// Whether an unplanned change of the primary skips a timeline. Another program can have used
    /// the next one since the last search of the archive, and no failover waits for a new search.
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
    /// The archive has the WAL before this LSN. `None` without an archive, or if this is unknown.
    pub archived: Option<Lsn>,
    /// In a server's report: whether the server has every commit that it has confirmed. In an
    /// [`EraEnd`]: whether `end` is certain to include every acknowledged commit.
    pub is_whole: bool,
}

/// Where the WAL of an earlier era ends, as far as the servers have reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EraEnd {
    /// The era.
    pub era: Era,
    /// Its last primary.
    pub primary: ServerId,
    /// The rule that all its commits satisfy.
    pub rule: QuorumRule,
    /// The voters that have reported with [`WalTail::is_whole`].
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
    /// From a server: where its WAL ends in the kept database that has this last timeline.
    Kept(ServerId, Timeline, WalTail),
    /// Raises [`Discards::last_foreign_timeline`], and sets [`Discards::skips_one`].
    Archive(Timeline, bool),
}
