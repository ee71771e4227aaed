//! The primary's steps in a switchover, or in a restart after which it stays the primary.
//!
//! The primary stops with a fast shutdown, which sends all its WAL to the standbys. They then
//! *leave* at once: each reports the end of its WAL to the failover state machine, which appoints
//! the next primary in a new *epoch*. The chosen successor leaves first, and wins the tie.

use pgraft_failover::{Cluster, Epoch, Position, ServerId};

use crate::interface::Task;
use crate::primary::Primary;

/// How long the primary goes on working while all standbys fetch the WAL of its checkpoint.
const LAST_WAL_MS: u32 = 300;
/// How long the old primary lets the others elect, before it starts again and takes part.
const ELECTION_MS: u32 = 200;

/// How far the primary has come. `age_ms` is the time since the step began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Switchover {
    /// No switchover is requested.
    #[default]
    Unasked,
    /// A switchover is requested, but the successor is not ready.
    Asked { age_ms: u32 },
    /// A checkpoint runs, so that the shutdown will be short.
    Preparing,
    /// The standbys fetch the WAL up to `end`, while the primary still serves.
    Sending { end: Position, age_ms: u32 },
    /// New transactions are held back, and the running ones may end.
    Draining,
    /// The transactions have ended, or their time is over.
    Drained,
    /// PostgreSQL shuts down.
    Stopping,
}

impl Switchover {
    pub(crate) fn on_elapsed(&mut self, ms: u32) {
        if let Switchover::Asked { age_ms } | Switchover::Sending { age_ms, .. } = self {
            *age_ms = age_ms.saturating_add(ms);
        }
    }

    /// Goes to the next step if that is possible, and returns the work that this step needs.
    pub(crate) fn advance(&mut self, primary: &Primary, cluster: &Cluster) -> Option<Task> {
        use Switchover::{Asked, Drained, Draining, Preparing, Sending, Stopping, Unasked};
        let restarts = primary.restarts_as_primary && cluster.successor.is_none();
        // A primary that only restarts is its own successor, and is always ready.
        let itself = restarts.then_some(cluster.primary);
        let requested = cluster.successor.or(itself);
        let ready = cluster.successor.filter(|id| primary.can_succeed(cluster, *id)).or(itself);
        // The caller ends `Preparing` and `Draining`, when their tasks are done.
        let (next, task) = match (*self, requested, ready) {
            // The request is withdrawn. Its preparation may have displaced the first checkpoint
            // after the promotion, which the standbys need for `pg_rewind`.
            (Sending { .. }, None, _) if !primary.pulse.checkpointed => {
                (Unasked, Some(Task::Checkpoint))
            }
            (Asked { .. } | Sending { .. }, None, _) => (Unasked, None),
            (Unasked | Asked { .. }, _, Some(_)) => (Preparing, Some(Task::PrepareShutdown)),
            (Unasked, Some(_), None) => (Asked { age_ms: 0 }, None),
            (Sending { end, age_ms }, _, Some(_))
                if age_ms >= LAST_WAL_MS || primary.all_have(cluster, end) =>
            {
                (Draining, Some(Task::Drain))
            }
            (Drained, _, Some(to)) => (Stopping, Some(Task::HandOver(to))),
            // The successor is no longer ready. The clients have waited already, so the highest age
            // makes `has_failed` withdraw the request at once.
            (Drained, ..) => (Sending { end: Position::default(), age_ms: u32::MAX }, None),
            (same, ..) => (same, None),
        };
        *self = next;
        task
    }

    /// Whether the request must be withdrawn, because the successor is not ready.
    pub(crate) fn has_failed(self, cluster: &Cluster) -> bool {
        match self {
            Switchover::Asked { age_ms } | Switchover::Sending { age_ms, .. } => {
                age_ms > cluster.failover_after_ms
            }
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
        if self.left_ms.is_none() && cluster.leave_report(self.to).is_some() {
            self.left_ms = Some(age_ms);
        }
        // A successor that does not leave is awaited for as long as a failover would take to begin.
        let limit_ms = self.left_ms.unwrap_or(cluster.failover_after_ms) + ELECTION_MS;
        cluster.epoch != self.epoch || age_ms >= limit_ms
    }
}
