//! The quota for the data and the alarm NOSPACE, as in etcd.
//!
//! Before a node writes a change of keys to the log, it compares the size of its data with its
//! setting `quota_backend_bytes`. If the data are too large, it activates the alarm. Until somebody
//! ends the alarm, all nodes refuse the changes for which [`needs_space`] returns true.
//!
//! The alarm is active while a state machine with the name [`NO_SPACE`] exists. So the log and the
//! snapshots contain it, and every node finds it in its own state. The machine gets no commands. It
//! runs the module of the machine `kv`, because all nodes have loaded this module.

use std::sync::Arc;

use pgraft_etcd::needs_space;
use pgraft_host::{Change, HostCode, Listed, Outcome, Rejection};
use pgraft_replica::Index;
use tokio::time::timeout_at;

use super::changes::ChangeOptions;
use super::{Gateway, in_time, stopping};
use crate::consensus::DriverRequest;
use crate::machines::{KV, NO_SPACE};
use crate::rpc::{Answer, Failure, FailureKind};
use crate::state::Space;

/// etcd's message for a refused change.
const REFUSED: &str = "etcdserver: mvcc: database space exceeded";
/// Prefix of the principal with which a member activates the alarm. The id of the member follows.
const MEMBER_PREFIX: &str = "sys:member-";

/// The quota of this node.
pub(super) struct Quota {
    /// 0: there is no limit.
    bytes_max: u64,
    space: Arc<Space>,
    /// Held while this node activates the alarm.
    activating: tokio::sync::Mutex<()>,
}

impl Quota {
    pub(super) fn new(bytes_max: u64, space: Arc<Space>) -> Quota {
        if bytes_max != 0 {
            space.enable_quota();
        }
        Quota { bytes_max, space, activating: tokio::sync::Mutex::default() }
    }

    fn is_exceeded(&self, more: usize) -> bool {
        self.bytes_max != 0 && self.space.used_bytes() + more as u64 > self.bytes_max
    }
}

impl Gateway {
    /// Refuses a command that needs more space than there is. The first such command activates the
    /// alarm.
    pub(super) async fn check_space(&self, machine: &str, payload: &[u8]) -> Option<Rejection> {
        let quota = &self.shared.quota;
        let has_space = !quota.space.has_alarm() && !quota.is_exceeded(payload.len());
        if machine != KV || has_space || !needs_space(payload) {
            return None;
        }
        // The other requests do not wait for the one that activates the alarm: this can take long.
        // The box keeps the future of a normal write small.
        if !quota.space.has_alarm()
            && let Ok(_only_one) = quota.activating.try_lock()
            && let Err(failure) = Box::pin(self.report_no_space()).await
        {
            tracing::warn!(%failure, "the alarm NOSPACE could not be activated");
        }
        Some(Rejection::with_message(HostCode::Quota, REFUSED))
    }

    async fn report_no_space(&self) -> Result<(), Failure> {
        let (used_bytes, quota_backend_bytes) = self.used_and_quota();
        tracing::warn!(
            used_bytes,
            quota_backend_bytes,
            "the data are too large; all nodes refuse to write keys until space is free and the \
             alarm NOSPACE is ended"
        );
        let voters = self.ask(|reply| DriverRequest::Voters { reply }).await;
        let (own, _) = voters.ok_or_else(stopping)?;
        self.activate_alarm(own.get()).await
    }

    /// The size of this node's data in bytes, and the quota; 0 for no quota.
    pub(crate) fn used_and_quota(&self) -> (u64, u64) {
        (self.shared.quota.space.used_bytes(), self.shared.quota.bytes_max)
    }

    /// Whether the alarm NOSPACE is active, as far as this node knows.
    pub(crate) fn has_alarm(&self) -> bool {
        self.shared.quota.space.has_alarm()
    }

    /// The member that has activated the alarm NOSPACE, as far as this node knows; `None` while the
    /// alarm is not active.
    pub(crate) async fn alarm(&self) -> Result<Option<u64>, Failure> {
        if !self.has_alarm() {
            return Ok(None);
        }
        Ok(self.machine(NO_SPACE).await?.map(|alarm| {
            let id = alarm.row.changed_by.strip_prefix(MEMBER_PREFIX);
            id.and_then(|id| id.parse().ok()).unwrap_or(0)
        }))
    }

    /// Activates the alarm for a member.
    pub(crate) async fn activate_alarm(&self, member: u64) -> Result<(), Failure> {
        let Some(kv) = self.machine(KV).await? else {
            return Err(Failure::new(FailureKind::Internal, "there is no state machine \"kv\""));
        };
        let (machine, sha256) = (NO_SPACE.to_owned(), kv.row.sha256);
        let install = Change::Install { machine, sha256, config: Vec::new(), limits: Vec::new() };
        self.change_alarm(&format!("{MEMBER_PREFIX}{member}"), install).await
    }

    /// Ends the alarm. It begins again at the next write if the data are still too large.
    pub(crate) async fn end_alarm(&self) -> Result<(), Failure> {
        let Some(alarm) = self.machine(NO_SPACE).await? else { return Ok(()) };
        let (machine, expect) = (NO_SPACE.to_owned(), alarm.row.sha256);
        self.change_alarm("", Change::Remove { machine, expect }).await
    }

    /// Installs or removes the machine [`NO_SPACE`], and waits until this node has applied this.
    async fn change_alarm(&self, principal: &str, change: Change) -> Result<(), Failure> {
        let deadline = self.deadline(0);
        // All nodes run the module already, so a node that is down need not be asked.
        let options = ChangeOptions { dry_run: false, force: true, anyway: false, progress: None };
        let (index, outcome): (u64, Outcome) =
            match self.change(principal, change, options, deadline).await? {
                Answer::Outcome { index, outcome } => (index, outcome),
                _ => unreachable!("a change that is not a dry run has an outcome"),
            };
        let _only_later = timeout_at(deadline, self.readers.wait_until_applied(Index(index))).await;
        match outcome {
            // A conflict is no error: another node has made the same change first.
            Err(why) if !matches!(why.host_code(), Some(HostCode::Conflict)) => {
                Err(Failure::new(FailureKind::Internal, why.message))
            }
            _ => Ok(()),
        }
    }

    async fn machine(&self, name: &str) -> Result<Option<Listed>, Failure> {
        let machines = in_time(self.deadline(0), self.readers().machines()).await?;
        Ok(machines.into_iter().find(|machine| machine.name == name))
    }
}
