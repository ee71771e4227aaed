//! Prefers as the primary a server that can serve everything that the last primary has served.
//!
//! A *defect* is something that a server lacks, for example a library. A server has *drifted* if it
//! has a defect that the last serving primary did not have; otherwise it is *intact*. In a
//! failover, a drifted server lets the others try first. If it is appointed (chosen as the primary)
//! nevertheless, it *passes the appointment on*: it stays closed to clients, and makes a switchover
//! to an intact voter. A server does the same while a `reinit` is pending, or if it could not load
//! the cluster's *rules* for clients (`pg_hba.conf`).
//!
//! A *voter* is a server that counts for commits and can be promoted. `reinit` is the operator's
//! request to replace a data directory. Each appointment begins a new *epoch*. Each wait in this
//! file has a limit, and the safety of commits does not depend on this file.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Command, Epoch, Lsn, ServerId};

use super::events::DriftEvent;
use super::job::{Job, StopMode};
use super::persistent_state::PendingRequest;
use super::{Keeper, Timestamped};
use crate::supervisor::RESEND_MS;

/// How long a primary that could take commits waits for an intact voter to fetch its WAL.
const PASS_ON_WAIT_MS: u32 = 20_000;
/// How long the standbys get to verify new rules, before a primary that lacks them hands over.
const RULES_WAIT_MS: u64 = 5_000;
/// The time until that primary asks for the switchover again.
const RULES_RETRY_MS: u64 = 6 * RULES_WAIT_MS;
/// How many appointments in a row a server tries to pass on.
const PASS_ON_ATTEMPTS_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Drift {
    /// This server's defects. A defect has the same number on all servers.
    own_defects: BTreeSet<u32>,
    /// Whether the last check for defects has covered all databases.
    has_checked_all: bool,
    /// Whether any check in this process has covered all databases. Until then, the server may have
    /// defects that are not in `own_defects`.
    is_known: bool,
    /// The defects of the last primary that has served.
    primary_defects: Option<BTreeSet<u32>>,
    /// On the primary: whether each standby has last called itself intact.
    standbys: BTreeMap<ServerId, Timestamped<bool>>,
    /// Set while this server is chosen on purpose as the next primary, by a switchover or by its
    /// own planned restart. The value is the epoch that this change ends.
    chosen_in: Option<Epoch>,
    /// While this server passes its appointment on: how long it has waited for an intact voter.
    pass_on_wait_ms: Option<u32>,
    /// How many appointments it has tried to pass on since any server has taken commits.
    pub(super) pass_on_attempts: u32,
    /// The earliest time at which it repeats its request for that switchover.
    next_request_ms: u64,
    /// While PostgreSQL has old rules for clients: when a primary is to hand over.
    hand_over_at_ms: Option<u64>,
}

/// Folds defects into a bit mask for the persistent state. Rarely, two defects share a bit.
fn defect_mask(defects: &BTreeSet<u32>) -> u64 {
    defects.iter().fold(0, |bits, defect| bits | 1 << (defect % u64::BITS))
}

impl Keeper {
    /// Whether this server is shown as drifted. This is stricter than `is_impaired`: a defect
    /// counts only once this process knows the primary's defects, and not by the stored bit mask.
    pub fn has_drifted(&self) -> bool {
        let is_known = self.drift.primary_defects.is_some() || self.rollout.lacks_auth_rules();
        // A primary that takes commits is itself the measure for the others.
        is_known && self.is_impaired() && !self.takes_commits()
    }

    /// Whether this server has a defect that the last serving primary did not have, or lacks the
    /// rules for clients. Until this process has learned that primary's defects, it compares with
    /// the bit mask that an earlier process has stored.
    fn is_impaired(&self) -> bool {
        let has_new_defect = match &self.drift.primary_defects {
            Some(primary_defects) => !self.drift.own_defects.is_subset(primary_defects),
            None => {
                let own_mask = defect_mask(&self.drift.own_defects);
                own_mask & !self.persistent.latest.primary_defect_mask != 0
            }
        };
        has_new_defect || self.rollout.lacks_auth_rules()
    }

    /// Whether this standby refuses clients because its rules for them are outdated. A primary
    /// stays open, because all servers could have the same problem.
    pub fn is_closed_for_outdated_rules(&self) -> bool {
        let is_standby_in_cluster = !self.gate_leads() && self.final_phase.is_none();
        self.rollout.lacks_auth_rules() && is_standby_in_cluster
    }

    /// What a standby answers to heartbeats: whether nothing speaks against it as the primary.
    /// Returns `None` while it has found nothing, but has not checked all databases.
    pub fn is_intact(&self) -> Option<bool> {
        let is_intact =
            !self.is_impaired() && !self.awaits_reinit() && !self.health_problems().cannot_lead;
        (self.drift.is_known || !is_intact).then_some(is_intact)
    }

    /// What a primary sends in its heartbeats: its defects, if it serves and knows all of them.
    pub fn served_defects(&self) -> Option<BTreeSet<u32>> {
        (self.takes_commits() && self.drift.has_checked_all).then(|| self.drift.own_defects.clone())
    }

    /// Whether this server is appointed, but stays closed to hand over to an intact one.
    pub fn passes_appointment_on(&self) -> bool {
        self.run.is_appointed && self.drift.pass_on_wait_ms.is_some()
    }

    pub(super) fn on_drift(&mut self, event: DriftEvent) {
        let drift = &mut self.drift;
        match event {
            DriftEvent::OwnDefects { defects, has_checked_all } => {
                drift.own_defects = defects;
                drift.has_checked_all = has_checked_all;
                drift.is_known |= has_checked_all;
            }
            DriftEvent::OldRules(true) => {
                drift.hand_over_at_ms.get_or_insert(self.now_ms + RULES_WAIT_MS);
            }
            DriftEvent::OldRules(false) => drift.hand_over_at_ms = None,
            DriftEvent::PrimaryDefects(defects) => drift.primary_defects = Some(defects),
            DriftEvent::StandbyIntact { from: id, is_intact } => {
                drift.standbys.insert(id, Timestamped { value: is_intact, at_ms: self.now_ms });
            }
        }
    }

    /// Whether a pending `reinit` or a defect is a reason to let the others try first. Defects do
    /// not count if this server was chosen on purpose.
    pub(super) fn has_reason_to_defer(&self) -> bool {
        self.awaits_reinit() || (self.is_impaired() && self.drift.chosen_in != Some(self.epoch()))
    }

    /// Whether the operator has asked to replace the data directory, which may be damaged.
    pub fn awaits_reinit(&self) -> bool {
        self.persistent.latest.pending_request == Some(PendingRequest::Reinit)
    }

    /// Records whether a switchover or a planned restart is to make this server the primary.
    pub(super) fn note_planned_appointment(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let restarts_as_primary = self.tenure.keeps_standbys_waiting;
        let is_chosen = cluster.successor == self.id || restarts_as_primary;
        self.drift.chosen_in = is_chosen.then_some(cluster.epoch);
    }

    /// On the primary: what a standby has recently said about itself.
    pub(super) fn says_intact(&self, id: ServerId) -> Option<bool> {
        let Timestamped { value: is_intact, at_ms } = *self.drift.standbys.get(&id)?;
        (self.now_ms < at_ms + u64::from(self.failover_after_ms())).then_some(is_intact)
    }

    /// Called when PostgreSQL has too few replication slots for a primary; its next start will have
    /// enough. Restarts a primary for which no quorum has confirmed any WAL within `failover_after`
    /// of its appointment. It does so even if no other server could replace it.
    pub(super) fn on_lack_of_slots(&mut self) {
        if self.gate_leads()
            && self.commit_lsn() == Lsn::INVALID
            && self.tenure_ms() > self.failover_after_ms().into()
        {
            self.log_warning("PostgreSQL must start again, with more replication slots");
            self.start_again(StopMode::Immediate);
        }
    }

    /// On the primary: whether the standby `id` has recently said that it is not intact, while
    /// another voter was intact in its last answer, however old that is.
    pub(super) fn has_intact_alternative(&self, id: ServerId) -> bool {
        let mut voters = self.drift.standbys.iter().filter(|(id, _)| self.is_voter(**id));
        self.says_intact(id) == Some(false) && voters.any(|(_, is_intact)| is_intact.value)
    }

    /// Decides whether this server passes on the appointment that it has just got.
    pub(super) fn decide_on_passing_on(&mut self) {
        // `rule.standbys` is the number of standbys that must confirm a commit. `paused` means that
        // the operator has turned automatic failovers off.
        let can_fail_over =
            self.cluster.as_ref().is_some_and(|it| it.rule.standbys > 0 && !it.paused);
        let may_be_impaired = self.is_impaired() || !self.drift.is_known;
        let awaits_reinit = self.awaits_reinit();
        let drift = &mut self.drift;
        let passes_on = can_fail_over
            && (awaits_reinit || (may_be_impaired && drift.chosen_in.is_none()))
            && drift.pass_on_attempts < PASS_ON_ATTEMPTS_MAX;
        drift.pass_on_wait_ms = passes_on.then_some(0);
        drift.pass_on_attempts += u32::from(passes_on);
        drift.standbys.clear();
    }

    /// The best intact voter that could take over at once: the operator's preferred one, or else
    /// the one with the least WAL to replay.
    fn intact_voter(&self) -> Option<ServerId> {
        let cluster = self.cluster.as_ref()?;
        let ready = cluster.rule.voters.iter().copied().filter(|id| {
            Some(*id) != self.id
                && self.says_intact(*id) == Some(true)
                && self.is_nearly_caught_up(*id)
        });
        ready.min_by_key(|id| {
            (Some(*id) != self.preferred_successor(), self.replay_backlog_bytes(*id))
        })
    }

    /// Asks for a switchover if this serving primary could not load new rules for clients.
    fn hand_over_for_rules(&mut self) {
        let is_due = self.drift.hand_over_at_ms.is_some_and(|it| it <= self.now_ms)
            && self.rollout.lacks_auth_rules()
            && self.takes_commits();
        // It does not disturb a restart or a trial of settings, a pause, or another switchover.
        let may_switch = self.settings.task.is_none()
            && self.cluster.as_ref().is_none_or(|it| !it.paused && it.successor.is_none());
        if is_due
            && may_switch
            && let Some(to) = self.intact_voter()
        {
            self.log_warning(
                "this primary hands over, because it lacks the accepted rules for clients",
            );
            self.drift.hand_over_at_ms = Some(self.now_ms + RULES_RETRY_MS);
            self.orders.commands.push(Command::Switch { epoch: self.epoch(), to: Some(to) });
        }
    }

    /// Called at each tick. Records the primary's defects, and asks for any switchover that is due.
    pub(super) fn check_drift(&mut self, elapsed_ms: u32) {
        self.hand_over_for_rules();
        if let Some(defects) = self.served_defects() {
            self.drift.primary_defects = Some(defects);
        }
        if let Some(primary_defects) = &self.drift.primary_defects {
            self.persistent.latest.primary_defect_mask = defect_mask(primary_defects);
        }
        self.advance_passing_on(elapsed_ms);
    }

    /// Asks for the switchover to an intact voter. The server opens instead if it turns out to be
    /// intact itself, or if no voter becomes ready in time.
    fn advance_passing_on(&mut self, elapsed_ms: u32) {
        let has_reason = self.is_impaired() || self.awaits_reinit();
        if self.drift.is_known && !has_reason {
            self.drift.pass_on_wait_ms = None;
        }
        let (Some(waited_ms), Some(cluster)) = (self.drift.pass_on_wait_ms, &self.cluster) else {
            return;
        };
        // The wait counts only the time in which this server could serve instead. It could not
        // without a lease, which it has while a quorum answers its heartbeats. Nor does the wait
        // count the checkpoint and the draining of a switchover, which have their own limits.
        if self.run.effects.lease_ms == 0
            || self.running_job() == Some(Job::PrepareShutdown)
            || self.is_draining()
        {
            return;
        }
        let others = || cluster.rule.voters.iter().copied().filter(|id| Some(*id) != self.id);
        // A voter that has not answered yet gets `failover_after` to do so.
        let may_be_intact =
            |id| self.says_intact(id).unwrap_or(waited_ms < cluster.failover_after_ms);
        if waited_ms > PASS_ON_WAIT_MS || !others().any(may_be_intact) {
            self.drift.pass_on_wait_ms = None;
            return self.log_warning(
                "this server opens although it may have defects, because no intact one is ready",
            );
        }
        let to = self.intact_voter();
        self.drift.pass_on_wait_ms = Some(waited_ms + elapsed_ms);
        // If `has_reason` is false here, the server's own check for defects has not ended. It then
        // stays closed, but asks for no switchover.
        if has_reason
            && to.is_some()
            && cluster.successor.is_none()
            && self.drift.next_request_ms <= self.now_ms
        {
            self.drift.next_request_ms = self.now_ms + u64::from(RESEND_MS);
            self.orders.commands.push(Command::Switch { epoch: cluster.epoch, to });
        }
    }
}
