//! A planned change of the primary. The primary stops with a fast shutdown, which sends all its WAL
//! to the standbys. They then leave at once, the successor first, which wins the tie.

use pgraft_failover::{Cluster, Epoch, Position, ServerId};

use crate::interface::Task;
use crate::primary::Primary;

/// How long the primary goes on working while all standbys fetch the WAL of its checkpoint.
const LAST_WAL_MS: u32 = 300;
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
        let own = Some(cluster.primary)
            .filter(|_| primary.restarts_as_primary && cluster.successor.is_none());
        let task;
        (*self, task) = match (*self, cluster.successor.or(own), ready.or(own)) {
            // The preparation may have replaced the checkpoint after the promotion.
            (Sending(..), None, _) if !primary.pulse.checkpointed => {
                (Unasked, Some(Task::Checkpoint))
            }
            (Asked(_) | Sending(..), None, _) => (Unasked, None),
            (Unasked | Asked(_), _, Some(_)) => (Preparing, Some(Task::PrepareShutdown)),
            (Unasked, Some(_), None) => (Asked(0), None),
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
    pub(crate) fn has_failed(self, cluster: &Cluster) -> bool {
        match self {
            Switchover::Asked(ms) | Switchover::Sending(_, ms) => ms > cluster.failover_after_ms,
            _ => false,
        }
    }
}

/// A primary that has stopped for a switchover. If it started again at once, it could win.
#[derive(Clone, Copy, Debug)]
pub struct HandedOver {
    epoch: Epoch,
    to: ServerId,
    /// When the successor was seen to have left.
    left_ms: Option<u32>,
}

impl HandedOver {
    /// [`Task::HandOver`] has stopped PostgreSQL.
    pub fn new(epoch: Epoch, to: ServerId) -> HandedOver {
        HandedOver { epoch, to, left_ms: None }
    }

    /// Whether it may start again, this long after the stop.
    pub fn may_start(&mut self, cluster: &Cluster, age_ms: u32) -> bool {
        self.left_ms = self.left_ms.or(cluster.leave_report(self.to).map(|_| age_ms));
        let limit_ms = self.left_ms.unwrap_or(cluster.failover_after_ms) + ELECTION_MS;
        cluster.epoch != self.epoch || age_ms >= limit_ms
    }
}
