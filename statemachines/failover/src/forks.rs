//! Records in the failover state machine where each timeline has forked from its parent. A timeline
//! history file has no checksum, so the servers report what their files say, and repair them from
//! the forks that are known here.

use pgraft_sdk::typed::Table;
use serde::{Deserialize, Serialize};

use crate::api::{Cluster, ForkReport, Position, ServerId};
use crate::numbers::{Era, Timeline};

/// The most forks in one command, and in one answer.
pub const FORKS_MAX: usize = 100;

/// The key includes the era (the database, which each restore or upgrade replaces), because a
/// restored backup can have other timelines with the same numbers.
const FORKS: Table<(Era, Timeline), Fork> = Table::new(7);

/// What the cluster knows about the beginning of one timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fork {
    /// These servers have each reported an end of the parent, and no two of them agree.
    Claimed(Vec<(ServerId, Position)>),
    /// The parent ends here. This never changes.
    Known(Position),
}

impl Default for Fork {
    fn default() -> Fork {
        Fork::Claimed(Vec::new())
    }
}

impl Fork {
    /// Adds a server's claim that the parent of `timeline` ends at `end`. One claim is enough from
    /// the primary that has begun the timeline or is the only voter. Otherwise two must agree.
    pub fn claim(
        &mut self,
        cluster: &Cluster,
        from: ServerId,
        (timeline, end): (Timeline, Position),
    ) {
        let Fork::Claimed(claims) = self else { return };
        claims.retain(|(id, _)| *id != from && cluster.members.contains_key(id));
        let is_source = from == cluster.primary
            && (timeline == cluster.timeline || cluster.rule.voters.len() == 1);
        if is_source || claims.iter().any(|(_, other)| *other == end) {
            *self = Fork::Known(end);
        } else {
            claims.push((from, end));
        }
    }

    /// The last lines of the history of a timeline, as far as they are known, oldest first.
    pub fn history(timeline: Timeline, get: impl Fn(Timeline) -> Option<Fork>) -> Vec<Position> {
        let parent = |timeline| match get(timeline)? {
            Fork::Known(end) => Some(end),
            Fork::Claimed(_) => None,
        };
        let ends = std::iter::successors(parent(timeline), |end| parent(end.timeline));
        let mut ends = Vec::from_iter(ends.take(FORKS_MAX));
        ends.reverse();
        ends
    }
}

/// Stores the claims of a report, except those of another era or with impossible timelines.
pub(crate) fn record(cluster: &Cluster, ForkReport { from, era, forks }: &ForkReport) {
    let is_possible = |(timeline, end): &(Timeline, Position)| {
        *era == cluster.eras.current.number
            && *timeline <= cluster.timeline
            && (Timeline(1)..*timeline).contains(&end.timeline)
    };
    for claim @ (timeline, _) in forks.iter().copied().take(FORKS_MAX).filter(is_possible) {
        let mut fork = FORKS.get((*era, timeline)).unwrap_or_default();
        fork.claim(cluster, *from, claim);
        FORKS.put((*era, timeline), &fork);
    }
}

/// Reads [`Fork::history`] from the stored forks of an era.
pub(crate) fn history(era: Era, timeline: Timeline) -> Vec<Position> {
    Fork::history(timeline, |timeline| FORKS.get((era, timeline)))
}
