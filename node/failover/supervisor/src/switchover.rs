//! A planned change of the primary. The primary stops with a fast shutdown, which sends all its WAL
//! to the standbys. They then leave at once, the successor first, which wins the tie.

use pgraft_failover::{Cluster, Position, ServerId};

use crate::interface::Task;
use crate::primary::Primary;

/// How long the primary goes on working while all standbys fetch the WAL of its checkpoint.
const LAST_WAL_MS: u32 = 300;
/// How long the successor may need for it. A segment can have a gigabyte.
const SUCCESSOR_MS: u32 = 30_000;
/// The same in a planned move, in which several servers share a line.
const FAR_SUCCESSOR_MS: u32 = 300_000;
/// A far successor has caught up if it has needed less time for the last piece of WAL.
const FAR_LAG_MS: u32 = 500;
/// How long the old primary lets the others elect, before it starts again and takes part.
const ELECTION_MS: u32 = 200;

/// The steps on the primary. The numbers are the milliseconds since a step began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Switchover {
    #[default]
    Unasked,
    Asked(u32),
    Preparing,
    Sending(Position, u32),
    Draining,
    Drained,
    Stopping,
}

impl Switchover {
    pub(crate) fn on_elapsed(&mut self, ms: u32) {
        if let Switchover::Asked(age_ms) | Switchover::Sending(_, age_ms) = self {
            *age_ms = age_ms.saturating_add(ms);
        }
    }

    pub(crate) fn advance(&mut self, primary: &Primary, cluster: &Cluster) -> Option<Task> {
        use Switchover::{Asked, Drained, Draining, Preparing, Sending, Stopping, Unasked};
        let ready = cluster.successor.filter(|id| primary.can_succeed(cluster, *id));
        let own = Some(cluster.primary).filter(|_| primary.renews && cluster.successor.is_none());
        let task;
        (*self, task) = match (*self, cluster.successor.or(own), ready.or(own)) {
            // The preparation may have replaced the checkpoint after the promotion.
            (Sending(..), None, _) if !primary.pulse.checkpointed => {
                (Unasked, Some(Task::Checkpoint))
            }
            (Asked(_) | Sending(..), None, _) => (Unasked, None),
            (Unasked | Asked(_), _, Some(_)) => (Preparing, Some(Task::Prepare)),
            (Unasked, Some(_), None) => (Asked(0), None),
            // Writers would otherwise wait while up to 64 MB cross the line.
            (Sending(end, ms), _, Some(to)) if cluster.sites.moving.is_some() => {
                match (primary.has(to, end), ms <= FAR_LAG_MS) {
                    (false, _) => (*self, None),
                    (true, false) => (Sending(primary.pulse.wal.end(), 0), None),
                    (true, true) => (Draining, Some(Task::Drain)),
                }
            }
            (Sending(end, ms), _, Some(_))
                if ms >= LAST_WAL_MS || primary.all_have(cluster, end) =>
            {
                (Draining, Some(Task::Drain))
            }
            (Drained, _, Some(to)) => (Stopping, Some(Task::HandOver(to))),
            // The clients have waited already, so the request is withdrawn at once.
            (Drained, ..) => (Sending(Position::default(), u32::MAX), None),
            (same, ..) => (same, None),
        };
        task
    }

    /// Whether the request must be withdrawn, because the successor is not ready.
    pub(crate) fn has_failed(self, primary: &Primary, cluster: &Cluster) -> bool {
        let voter = cluster.successor.filter(|id| cluster.rule.voters.contains(id));
        let answers = || voter.is_some_and(|id| primary.answers(cluster, id));
        let limit_ms = if cluster.sites.moving.is_some() { FAR_SUCCESSOR_MS } else { SUCCESSOR_MS };
        match self {
            Switchover::Sending(_, ms) if answers() => ms > limit_ms,
            Switchover::Asked(ms) | Switchover::Sending(_, ms) => ms > cluster.failover_after_ms,
            _ => false,
        }
    }
}

/// A primary that has stopped for a switchover. If it started again at once, it could win.
#[derive(Clone, Copy, Debug)]
pub struct HandedOver {
    epoch: u64,
    to: ServerId,
    /// When the successor was seen to have left.
    left_ms: Option<u32>,
}

impl HandedOver {
    /// [`Task::HandOver`] has stopped PostgreSQL.
    pub fn new(epoch: u64, to: ServerId) -> HandedOver {
        HandedOver { epoch, to, left_ms: None }
    }

    /// Whether it may start again, this long after the stop.
    pub fn may_start(&mut self, cluster: &Cluster, age_ms: u32) -> bool {
        self.left_ms = self.left_ms.or(cluster.left(self.to).map(|_| age_ms));
        let limit_ms = self.left_ms.unwrap_or(cluster.failover_after_ms) + ELECTION_MS;
        cluster.epoch != self.epoch || age_ms >= limit_ms
    }
}

#[cfg(test)]
mod tests {
    use pgraft_failover::{Command, Rule, decide};

    use super::*;
    use crate::Wal;

    #[test]
    fn a_successor_that_is_no_voter_any_more_is_not_awaited() {
        let found = Command::Found {
            founder: 0,
            run: 1,
            system: 1,
            timeline: 1,
            wanted_voters: [0].into(),
            failover_after_ms: 1_000,
        };
        let mut cluster = Cluster { successor: Some(1), ..decide(None, found).unwrap() };
        let end = Position { timeline: cluster.timeline, lsn: 1 };
        let mut primary = Primary::new(&cluster, Wal(vec![end]));
        primary.on_answer(&cluster, 1, 0, true);
        let waiting = Switchover::Sending(end, 1_001);
        assert!(waiting.has_failed(&primary, &cluster));
        cluster.rule = Rule::majority([0, 1].into());
        assert!(!waiting.has_failed(&primary, &cluster));
    }
}
