//! The part of a server's status on which the plans of commands depend.

use pgraft_failover::{Lsn, Position};
use pgraft_run_types::status::{EraStatus, HealthStatus, Role, ServerStatus, WalStatus};

use super::Keeper;
use crate::interface::Contents;
use crate::phase::Phase;

impl Keeper {
    /// The name of the phase in the status.
    pub fn role(&self) -> Role {
        match self.phase() {
            Phase::Waiting => Role::Waiting,
            Phase::Standby => Role::Standby,
            Phase::Promoting => Role::Promoting,
            Phase::Primary => Role::Primary,
            Phase::Stopping => Role::Stopping,
            Phase::Rewinding => Role::Rewinding,
            Phase::Copying => Role::Copying,
            Phase::Abandoned => Role::Abandoned,
            Phase::Released => Role::Released,
        }
    }

    /// Whether this server can lack WAL that it has confirmed.
    pub fn is_blank(&self) -> bool {
        self.contents() == Contents::Blank || self.wal_damage().is_some()
    }

    /// Whether this standby stores no WAL.
    pub fn is_stuck(&self) -> bool {
        let ailments = self.health_problems();
        (ailments.stores_nothing || ailments.hangs) && self.phase() == Phase::Standby
    }

    /// Why waiting does not make this running server fit, with the failures that it has seen.
    pub fn unfit_reason(&self) -> Option<String> {
        let stuck =
            self.is_stuck().then(|| self.failed_probe().unwrap_or("the server stores no WAL"));
        let why = self.promotion_obstacle().or(stuck)?;
        Some(Vec::from_iter([why].into_iter().chain(self.failures())).join("; "))
    }

    /// Whether this standby could not confirm a new commit soon. No commit waits for a copy, so a
    /// copy must only have caught up once.
    fn lacks_wal(&self) -> bool {
        let is_copy = self.cluster().zip(self.id).is_some_and(|(it, id)| it.is_copy(id));
        let is_late = self.lag_ms(self.flushed().lsn) > self.failover_after_ms().into();
        !self.has_caught_up() || (is_late && !is_copy)
    }

    /// Completes what the driver has `seen` of PostgreSQL.
    pub fn status(&self, seen: ServerStatus) -> ServerStatus {
        let (role, contents) = (self.role(), self.contents());
        let flushed = Some(self.flushed()).filter(|it| *it != Position::default());
        let is_member =
            !self.is_in_other_era() && !matches!(role, Role::Abandoned | Role::Released);
        let complete = contents == Contents::Complete && self.wal_damage().is_none() && is_member;
        let is_able = complete
            && !self.health_problems().cannot_lead
            && !self.is_stuck()
            && !self.awaits_reinit();
        let lag = |end: Position| end.lsn.bytes_since(self.replayed());
        let failing = self.failures().next().is_some();
        let is_well = !failing
            && self.promotion_obstacle().or(self.failed_probe()).is_none()
            && !self.passes_appointment_on();
        ServerStatus {
            id: self.id.unwrap_or_default(),
            name: self.setup.name.clone(),
            role,
            wal: WalStatus {
                timeline: flushed.map(|it| it.timeline),
                flush_lsn: flushed.map(|it| it.lsn),
                lag_bytes: if self.gate_leads() {
                    Some(0)
                } else {
                    flushed.and(self.primary_end()).map(lag)
                },
                catches_up: self.awaits_reinit()
                    || (role == Role::Standby && self.delay_ms().is_none() && self.lacks_wal()),
                ..seen.wal
            },
            health: HealthStatus {
                blank: self.is_blank(),
                fit: is_able && !self.has_drifted() && !self.has_stalled_for_long(),
                drifted: is_able && self.has_drifted(),
                complete,
                consistent: seen.running
                    && self.run.wal.end().lsn > Lsn::INVALID
                    && !self.changes_database()
                    && (seen.health.consistent || complete || self.run.is_consistent),
                lacks_standbys: role == Role::Primary && !seen.open && is_well,
                failing,
                failures: self.failures.count,
                last_failure: self.failures.last.clone(),
                ..seen.health
            },
            eras: EraStatus {
                current: Some(self.persistent.latest.era),
                left_behind: self.is_in_other_era() && !self.changes_database(),
                ..seen.eras
            },
            ..seen
        }
    }
}
