//! Prefers the servers that can serve all that the last primary has served.
//!
//! A *defect* is something that a server lacks, for example a library. A server has *drifted* if it
//! has a defect that the last serving primary did not have. It then lets the others try first. If
//! it is appointed nevertheless, it stays closed, and hands over to a voter that has not drifted.
//! A server that waits for the copy of a `reinit`, or lacks the accepted rules, does the same.
//! Each wait has a limit, and no rule of the protocol depends on any of this.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Command, Epoch, Lsn, ServerId};

use super::Keeper;
use super::events::DriftEvent;
use super::job::{Job, StopMode};
use super::persistent_state::PendingRequest;
use crate::supervisor::RESEND_MS;

/// How long a primary that could take commits waits for an intact voter to fetch its WAL.
const DETOUR_MS: u32 = 20_000;
/// How long the standbys get to prove new rules, before a primary that lacks them hands over.
const RULES_MS: u64 = 5_000;
/// How many appointments in a row a server tries to pass on.
const DETOURS_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Drift {
    own: BTreeSet<u32>,
    has_checked_all: bool,
    /// Whether that was ever so in this process. Until then, the server may have any defect.
    is_known: bool,
    /// The defects of the last primary that has served.
    usual: Option<BTreeSet<u32>>,
    /// For each standby: whether it is intact, and when it has said so.
    standbys: BTreeMap<ServerId, (bool, u64)>,
    /// The epoch that a switchover to this server, or its planned restart, is about to end.
    chosen_in: Option<Epoch>,
    /// While it passes its appointment on: how long it has waited.
    detour_ms: Option<u32>,
    /// The number of such appointments since a server has taken commits.
    pub(super) detours: u32,
    next_request_ms: u64,
    /// While PostgreSQL has old rules for clients: when a primary is to hand over.
    hand_over_ms: Option<u64>,
}

/// A summary of defects that fits into the notes. Rarely, two defects share a bit.
fn summary(defects: &BTreeSet<u32>) -> u64 {
    defects.iter().fold(0, |bits, defect| bits | 1 << (defect % u64::BITS))
}

impl Keeper {
    /// Whether this server is known to have a defect that the last primary did not have.
    pub fn has_drifted(&self) -> bool {
        let is_known = self.drift.usual.is_some() || self.rollout.lacks_rules();
        is_known && self.is_impaired() && !self.takes_commits()
    }

    fn is_impaired(&self) -> bool {
        let has_more = match &self.drift.usual {
            Some(usual) => !self.drift.own.is_subset(usual),
            None => summary(&self.drift.own) & !self.persistent.latest.usual_defects != 0,
        };
        has_more || self.rollout.lacks_rules()
    }

    /// Whether it stays closed because of outdated rules. A primary does not: all could have them.
    pub fn shuts_clients_out(&self) -> bool {
        self.rollout.lacks_rules() && !self.gate_leads() && self.final_phase.is_none()
    }

    /// For the answers of a standby: whether nothing speaks against it as the primary, if it knows.
    pub fn is_intact(&self) -> Option<bool> {
        let is_intact =
            !self.is_impaired() && !self.awaits_reinit() && !self.health_problems().cannot_lead;
        (self.drift.is_known || !is_intact).then_some(is_intact)
    }

    /// For the pulses: the defects of this primary, if it serves and knows all of them.
    pub fn served_defects(&self) -> Option<BTreeSet<u32>> {
        (self.takes_commits() && self.drift.has_checked_all).then(|| self.drift.own.clone())
    }

    /// Whether this server is appointed, but stays closed to hand over to an intact one.
    pub fn passes_appointment_on(&self) -> bool {
        self.run.is_appointed && self.drift.detour_ms.is_some()
    }

    pub(super) fn on_drift(&mut self, news: DriftEvent) {
        let drift = &mut self.drift;
        match news {
            DriftEvent::Own(defects, all) => {
                (drift.own, drift.has_checked_all) = (defects, all);
                drift.is_known |= all;
            }
            DriftEvent::OldRules(are_old) => {
                drift.hand_over_ms =
                    are_old.then(|| drift.hand_over_ms.unwrap_or(self.now_ms + RULES_MS))
            }
            DriftEvent::Primary(defects) => drift.usual = Some(defects),
            DriftEvent::Standby(id, is_intact) => {
                drift.standbys.insert(id, (is_intact, self.now_ms));
            }
        }
    }

    /// Whether its defects are a reason to let the others try first.
    pub(super) fn stands_back(&self) -> bool {
        self.awaits_reinit() || (self.is_impaired() && self.drift.chosen_in != Some(self.epoch()))
    }

    /// Whether the operator has called its data directory damaged.
    pub fn awaits_reinit(&self) -> bool {
        self.persistent.latest.pending_request == Some(PendingRequest::Reinit)
    }

    pub(super) fn note_choice(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let is_chosen = cluster.successor == self.id || self.tenure.returns;
        self.drift.chosen_in = is_chosen.then_some(cluster.epoch);
    }

    /// On the primary: what a standby has recently said about itself.
    pub(super) fn says_intact(&self, id: ServerId) -> Option<bool> {
        let (is_intact, at_ms) = *self.drift.standbys.get(&id)?;
        (self.now_ms < at_ms + u64::from(self.failover_after_ms())).then_some(is_intact)
    }

    /// A new primary that can send no WAL starts again, also if no other server could replace it.
    pub(super) fn on_lack_of_slots(&mut self) {
        if self.gate_leads()
            && self.commit_lsn() == Lsn::INVALID
            && self.tenure_ms() > self.failover_after_ms().into()
        {
            self.warn("PostgreSQL must start again, with more replication slots");
            self.start_again(StopMode::Immediate);
        }
    }

    /// Whether this standby has a defect, and another voter had none when it last answered.
    pub(super) fn is_second_best(&self, id: ServerId) -> bool {
        let mut voters = self.drift.standbys.iter().filter(|(id, _)| self.is_voter(**id));
        self.says_intact(id) == Some(false) && voters.any(|(_, (is_intact, _))| *is_intact)
    }

    /// This server has just been appointed.
    pub(super) fn consider_detour(&mut self) {
        let has_choice = self.cluster.iter().any(|it| it.rule.standbys > 0 && !it.paused);
        let is_impaired = self.is_impaired() || !self.drift.is_known;
        let (awaits_reinit, drift) = (self.awaits_reinit(), &mut self.drift);
        let begins = has_choice
            && (awaits_reinit || (is_impaired && drift.chosen_in.is_none()))
            && drift.detours < DETOURS_MAX;
        drift.detour_ms = begins.then_some(0);
        drift.detours += u32::from(begins);
        drift.standbys.clear();
    }

    /// The voter that could take over at once, and has no defect.
    fn intact_voter(&self) -> Option<ServerId> {
        let cluster = self.cluster.as_ref()?;
        let ready = cluster.rule.voters.iter().copied().filter(|id| {
            Some(*id) != self.id
                && self.says_intact(*id) == Some(true)
                && self.is_nearly_caught_up(*id)
        });
        ready.min_by_key(|id| (Some(*id) != self.preferred(), self.backlog_of(*id)))
    }

    fn hand_over_for_rules(&mut self) {
        let is_due = self.drift.hand_over_ms.is_some_and(|it| it <= self.now_ms)
            && self.rollout.lacks_rules()
            && self.takes_commits();
        let is_free = self.settings.task.is_none()
            && self.cluster.iter().all(|it| !it.paused && it.successor.is_none());
        if let Some(to) = self.intact_voter().filter(|_| is_due && is_free) {
            self.warn("this primary hands over, because it lacks the accepted rules for clients");
            self.drift.hand_over_ms = Some(self.now_ms + 6 * RULES_MS);
            self.orders.commands.push(Command::Switch { epoch: self.epoch(), to: Some(to) });
        }
    }

    pub(super) fn check_drift(&mut self, ms: u32) {
        self.hand_over_for_rules();
        if let Some(defects) = self.served_defects() {
            self.drift.usual = Some(defects);
        }
        if let Some(usual) = &self.drift.usual {
            self.persistent.latest.usual_defects = summary(usual);
        }
        let has_reason = self.is_impaired() || self.awaits_reinit();
        self.drift.detour_ms.take_if(|_| self.drift.is_known && !has_reason);
        let (Some(waited_ms), Some(cluster)) = (self.drift.detour_ms, &self.cluster) else {
            return;
        };
        // Without a lease it is closed anyway, and the steps of a switchover have their own limits.
        if self.run.effects.lease_ms == 0
            || self.job() == Some(Job::PrepareShutdown)
            || self.is_draining()
        {
            return;
        }
        let others = || cluster.rule.voters.iter().copied().filter(|id| Some(*id) != self.id);
        let has_hope = |id| self.says_intact(id).unwrap_or(waited_ms < cluster.failover_after_ms);
        if waited_ms > DETOUR_MS || !others().any(has_hope) {
            self.drift.detour_ms = None;
            return self.warn(
                "this server opens although it may have defects, because no intact one is ready",
            );
        }
        let to = self.intact_voter();
        self.drift.detour_ms = Some(waited_ms + ms);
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
