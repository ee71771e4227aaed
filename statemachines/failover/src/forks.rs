//! Where each timeline has left its parent. The servers check their history files against this.

use pgraft_sdk::typed::Table;
use serde::{Deserialize, Serialize};

use crate::api::{Cluster, ForkReport, Position, ServerId};
use crate::numbers::{Era, Timeline};

/// The most forks in one command, and in one answer.
pub const FORKS_MAX: usize = 100;

/// By era and timeline. The backup of a restore can have other timelines with the same numbers.
const FORKS: Table<(Era, Timeline), Fork> = Table::new(7);

/// What the cluster knows about the beginning of one timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fork {
    /// No two of these servers agree.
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
    /// Adds the word of a server. That is enough if the server has just begun the timeline, or if
    /// it is the only voter. Otherwise a second server must say the same.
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

pub(crate) fn note(cluster: &Cluster, ForkReport { from, era, forks }: &ForkReport) {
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

pub(crate) fn history(era: Era, timeline: Timeline) -> Vec<Position> {
    Fork::history(timeline, |timeline| FORKS.get((era, timeline)))
}
