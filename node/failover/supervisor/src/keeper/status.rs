//! Fills in the fields of a server's status that need no I/O: its role, its WAL positions, and
//! whether it could become the primary. The operator's commands, such as a switchover, decide by
//! these fields. They are computed here so that the simulation uses the same code.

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

    /// Whether this standby hangs, or stores no WAL although it is behind.
    pub fn is_stuck(&self) -> bool {
        let problems = self.health_problems();
        (problems.stores_nothing || problems.hangs) && self.phase() == Phase::Standby
    }

    /// Why this running server cannot become the primary even after a wait, followed by its
    /// failures.
    pub fn unfit_reason(&self) -> Option<String> {
        let stuck =
            self.is_stuck().then(|| self.failed_probe().unwrap_or("the server stores no WAL"));
        let why = self.promotion_obstacle().or(stuck)?;
        Some(Vec::from_iter([why].into_iter().chain(self.failures())).join("; "))
    }

    /// Whether this standby could not confirm a new commit soon. No commit waits for an
    /// asynchronous standby, so such a standby must only have caught up once.
    fn lacks_wal(&self) -> bool {
        let is_async =
            self.id.is_some_and(|id| self.cluster().is_some_and(|it| it.is_async_standby(id)));
        let is_late = self.lag_ms(self.flushed().lsn) > self.failover_after_ms().into();
        !self.has_caught_up() || (is_late && !is_async)
    }

    /// Completes the status, in which the caller has set what it has `observed` of PostgreSQL.
    pub fn status(&self, observed: ServerStatus) -> ServerStatus {
        let role = self.role();
        // An era is one database of the cluster; a restore or a major upgrade begins the next.
        let is_member =
            !self.is_in_other_era() && !matches!(role, Role::Abandoned | Role::Released);
        // A complete server has every commit that it has confirmed.
        let complete =
            self.contents() == Contents::Complete && self.wal_damage().is_none() && is_member;
        let can_lead = complete
            && !self.health_problems().cannot_lead
            && !self.is_stuck()
            && !self.awaits_reinit();
        // A server has drifted if it lacks something, such as a library, that the primary had.
        let has_drifted = self.has_drifted();
        // `run.wal` is empty until the replay after this start has reached the end of the WAL.
        let has_replayed = observed.running && self.run.wal.end().lsn > Lsn::INVALID;
        let failing = self.failures().next().is_some();
        // A primary that refuses clients without a problem of its own must be lacking standbys.
        // One that passes its appointment on refuses them on purpose, to hand over to a better
        // server.
        let has_own_problem = failing
            || self.promotion_obstacle().or(self.failed_probe()).is_some()
            || self.passes_appointment_on();
        ServerStatus {
            id: self.id.unwrap_or_default(),
            name: self.setup.name.clone(),
            role,
            wal: self.wal_status(observed.wal),
            health: HealthStatus {
                blank: self.is_blank(),
                fit: can_lead && !has_drifted && !self.has_stalled_for_long(),
                drifted: can_lead && has_drifted,
                complete,
                // A consistent server could be promoted, although it may lack commits.
                consistent: has_replayed
                    && !self.must_switch_database()
                    && (observed.health.consistent || complete || self.run.is_consistent),
                lacks_standbys: role == Role::Primary && !observed.open && !has_own_problem,
                failing,
                failures: self.failures.count,
                last_failure: self.failures.last.clone(),
                ..observed.health
            },
            eras: EraStatus {
                current: Some(self.persistent.latest.era),
                // A delayed standby keeps its database when the cluster gets another one.
                left_behind: self.is_in_other_era() && !self.must_switch_database(),
                ..observed.eras
            },
            ..observed
        }
    }

    fn wal_status(&self, observed: WalStatus) -> WalStatus {
        let is_flush_known = self.flushed() != Position::default();
        let flushed = is_flush_known.then_some(self.flushed());
        let is_primary = self.gate_leads();
        let lag_bytes = if is_primary {
            Some(0)
        } else if is_flush_known {
            self.live_primary_wal_end().map(|end| end.lsn.bytes_since(self.replayed()))
        } else {
            None
        };
        let is_behind =
            self.role() == Role::Standby && self.delay_ms().is_none() && self.lacks_wal();
        WalStatus {
            timeline: flushed.map(|it| it.timeline),
            flush_lsn: flushed.map(|it| it.lsn),
            lag_bytes,
            catches_up: self.awaits_reinit() || is_behind,
            ..observed
        }
    }
}
