//! Answers the primary's questions before a planned change. For a switchover: why it hands over,
//! which voters (synchronous standbys) could succeed it, and which one is preferred. For a new base
//! backup of a standby: whether commits can do without that standby meanwhile.

use pgraft_failover::{Lsn, ServerId};

use super::Keeper;
use crate::operator::BACKLOG_BYTES;
use crate::restart::why_needed;
use crate::slots::SwitchoverReason;

impl Keeper {
    /// Why this primary would hand over now: its process ends, it could not load the cluster's
    /// `pg_hba.conf` rules, or an operator asks. Returns `None` for a new primary that refuses
    /// clients until it has handed over, because it cannot wait for a successor to get ready.
    pub fn switchover_reason(&self) -> Option<SwitchoverReason> {
        if self.passes_appointment_on() {
            None
        } else if self.shutdown.is_some() {
            Some(SwitchoverReason::Stop)
        } else if self.rollout.lacks_auth_rules() {
            Some(SwitchoverReason::AuthRules)
        } else {
            Some(SwitchoverReason::Command)
        }
    }

    /// The voters to which this primary could hand over.
    pub fn able_successors(&self) -> Vec<ServerId> {
        let voters = self.cluster.iter().flat_map(|it| &it.rule.voters).copied();
        voters.filter(|id| self.supervisor().is_some_and(|it| it.can_succeed(*id))).collect()
    }

    /// How many bytes of this primary's WAL a standby has yet to replay.
    pub(super) fn replay_backlog_bytes(&self, id: ServerId) -> u64 {
        // A standby that has not reported counts as having replayed nothing.
        let replayed = self.run.successor.replay_lsns.get(&id).copied().unwrap_or(Lsn::INVALID);
        self.run.flushed.lsn.bytes_since(replayed)
    }

    /// The server that the operator prefers as the primary, unless it has much more WAL to replay
    /// than another possible successor.
    pub(super) fn preferred_successor(&self) -> Option<ServerId> {
        let least_backlog =
            self.able_successors().into_iter().map(|id| self.replay_backlog_bytes(id)).min()?;
        self.cluster
            .as_ref()?
            .preferred
            .filter(|id| self.replay_backlog_bytes(*id) < least_backlog + BACKLOG_BYTES)
    }

    /// Why commits would stop while this standby takes a base backup; `None` if they would not.
    pub(super) fn why_needed(&self, id: ServerId) -> Option<String> {
        let confirms = |id| self.supervisor().is_some_and(|it| it.answers(id));
        why_needed(self.cluster.as_ref()?, id, confirms)
    }
}
