//! The way of the driver from its start to its end, and the transfer of leadership.
//!
//! ```text
//!   Running ──── a leader is asked to stop ────▶ Draining
//!      │                                            │ another node leads, or the time is up
//!      └──── stopped, removed, or failed ────▶ Ended ◀┘
//! ```

use pgraft_replica::{Input, NodeId, Refusal, Stop};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::status::Status;
use super::{Driver, Waiter};
use crate::clients::gateway::Leadership;
use crate::node::finding::Finding;

/// Reason why the driver ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The node was asked to stop.
    Stopped,
    /// The node must not take part in the cluster again with these files.
    Excluded(Finding),
    /// A fault of this node. Starting it again may help.
    Failed(String),
}

/// The phase of a driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Lifecycle {
    Running,
    /// The node hands over leadership and answers its last commands, at most until this time.
    Draining {
        until: Instant,
    },
    /// The driver finishes the current turn and returns.
    Ended(End),
}

impl Lifecycle {
    /// Ends the driver. The first reason counts, but a finding replaces any other reason, because
    /// it must be stored.
    pub(super) fn end(&mut self, end: End) {
        let counts = match self {
            Lifecycle::Running | Lifecycle::Draining { .. } => true,
            Lifecycle::Ended(End::Excluded(_)) => false,
            Lifecycle::Ended(_) => matches!(end, End::Excluded(_)),
        };
        if counts {
            *self = Lifecycle::Ended(end);
        }
    }
}

impl Driver {
    /// Ends the driver, because the node must not take part any more.
    pub(super) fn exclude(&mut self, finding: Finding) {
        self.lifecycle.end(End::Excluded(finding));
    }

    /// Stops the node. A leader hands over leadership first, so that clients need not wait for an
    /// election.
    pub(super) fn stop(&mut self) {
        if self.lifecycle != Lifecycle::Running {
            return;
        }
        if !self.leads() || self.parts.members.len() < 2 {
            return self.lifecycle.end(End::Stopped);
        }
        self.lifecycle =
            Lifecycle::Draining { until: Instant::now() + self.parts.election_timeout };
        self.hand_over();
    }

    /// While the node is stopping: repeats a leadership transfer that was refused. Ends the driver
    /// when another node is the leader and no command waits for an answer, or when the time is up.
    pub(super) fn finish_stopping(&mut self) {
        let Lifecycle::Draining { until } = self.lifecycle else { return };
        let answered = !self.waiters.values().any(Waiter::is_for_command);
        let other_leads = self.parts.replica.view().leader.is_some() && !self.leads();
        if Instant::now() >= until || (other_leads && answered) {
            self.lifecycle.end(End::Stopped);
        } else if self.leads() && self.transferring.is_empty() {
            self.hand_over();
        }
    }

    /// Transfers leadership to the follower that the replica selects, if there is one.
    pub(super) fn hand_over(&mut self) {
        if !self.leads() {
            return;
        }
        let (reply, _nobody) = oneshot::channel();
        self.transfer(None, reply);
    }

    pub(super) fn transfer(
        &mut self,
        to: Option<NodeId>,
        reply: oneshot::Sender<Result<(), Refusal>>,
    ) {
        // During the transfer, the replica would refuse the collected commands.
        self.proposals.stop_waiting();
        self.flush();
        let ticket = self.wait(Waiter::Transfer(reply));
        self.transferring.push(ticket);
        // The status must stop showing this node as the leader before another one can be elected.
        self.publish();
        self.step(Input::Transfer { ticket, to });
    }

    pub(super) fn stop_because(&mut self, why: &Stop) {
        match *why {
            Stop::Removed => self.exclude(Finding::removed()),
            Stop::LogLost { commit, last } => self.exclude(Finding::log_lost(commit, last)),
            Stop::OtherHistory { index } => self.exclude(Finding::other_history(index)),
            Stop::DiskStalled { for_ms } => {
                let why = format!("the disk has not answered for {for_ms} ms");
                self.lifecycle.end(End::Failed(why));
            }
        }
    }

    pub(super) async fn close(&mut self) {
        self.publish_lease(None);
        let closed = Leadership { closed: true, ..Leadership::default() };
        self.parts.leadership.send_replace(closed);
        self.parts.status_sink.publish(&Status { pid: self.pid, ..Status::default() });
        self.parts.readers.close();
        self.parts.transport.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_is_not_lost_if_the_driver_ends_for_several_reasons() {
        let (failed, excluded) =
            (End::Failed("disk".to_owned()), End::Excluded(Finding::removed()));
        let mut lifecycle = Lifecycle::Running;
        lifecycle.end(End::Stopped);
        lifecycle.end(failed.clone());
        assert_eq!(lifecycle, Lifecycle::Ended(End::Stopped));
        lifecycle.end(excluded.clone());
        lifecycle.end(failed);
        assert_eq!(lifecycle, Lifecycle::Ended(excluded));
    }
}
