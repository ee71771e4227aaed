//! What the primary knows about its standbys before a planned change.

use pgraft_failover::{Lsn, ServerId};

use super::Keeper;
use crate::operator::BACKLOG_BYTES;
use crate::restart::why_needed;
use crate::slots::SwitchoverReason;

impl Keeper {
    /// Why this primary would hand over now. `None` if it stays closed for that, so that no
    /// successor can be awaited.
    pub fn switchover_reason(&self) -> Option<SwitchoverReason> {
        match self.shutdown {
            _ if self.passes_appointment_on() => None,
            Some(_) => Some(SwitchoverReason::Stop),
            None if self.rollout.lacks_rules() => Some(SwitchoverReason::Rules),
            None => Some(SwitchoverReason::Command),
        }
    }

    /// The voters to which it could hand over.
    pub fn able_successors(&self) -> Vec<ServerId> {
        let voters = self.cluster.iter().flat_map(|it| &it.rule.voters).copied();
        voters.filter(|id| self.supervisor().is_some_and(|it| it.can_succeed(*id))).collect()
    }

    /// The WAL that a standby has yet to replay.
    pub(super) fn backlog_of(&self, id: ServerId) -> u64 {
        let applied = self.run.successor.applied.get(&id).copied().unwrap_or(Lsn::INVALID);
        self.run.flushed.lsn.bytes_since(applied)
    }

    /// The preferred server, unless another one could take over much sooner.
    pub(super) fn preferred(&self) -> Option<ServerId> {
        let least = self.able_successors().into_iter().map(|id| self.backlog_of(id)).min()?;
        self.cluster.as_ref()?.preferred.filter(|id| self.backlog_of(*id) < least + BACKLOG_BYTES)
    }

    /// Why a copy of this standby would stop the commits.
    pub(super) fn why_needed(&self, id: ServerId) -> Option<String> {
        let confirms = |id| self.supervisor().is_some_and(|it| it.answers(id));
        why_needed(self.cluster.as_ref()?, id, confirms)
    }
}
