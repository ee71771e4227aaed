//! The checks and steps that the plans for restores, major upgrades and undos share.
//!
//! Each of these *operations* replaces the cluster's database. The time in which the cluster uses
//! one database is an *era*, and a new era has the number of the operation that has created it. The
//! failover state machine, which Raft replicates, records the stage of the running operation.

use pgraft_failover::{self as machine, Command, Era, EraInfo, OperationKind, ServerId};
use pgraft_run_types::control::time_text;
use pgraft_run_types::status::{Role, ServerStatus};

use super::facts::{Facts, failure_reason};
use super::goal::Goal;
use super::plans::{Loss, Plan, PlanStep, Planned, listed, refuse};
use super::progress;

/// The length of a time in the form `YYYYMMDDhhmmss`.
const TIME_DIGITS: usize = 14;

/// When the new database of an operation begins to take commits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Opening {
    /// When enough standbys have that database.
    WithQuorum,
    /// At once, because the operator has given `--alone`.
    Alone,
}

impl Facts {
    /// The step that sends this change to the state machine. It names the last operation, so that
    /// it cannot affect a later one.
    pub(super) fn era_step(&self, step: machine::EraChange) -> PlanStep {
        PlanStep::Send(Command::Era(self.cluster.eras.last_operation, step))
    }

    /// The goal that the last operation ends with the database of this era.
    pub(super) fn era_goal(&self, era: Era) -> Goal {
        Goal::Era { operation: self.cluster.eras.last_operation, era }
    }

    /// The current era. If the state machine has no version of PostgreSQL for it, this server's
    /// version is used.
    pub(super) fn current_era(&self) -> EraInfo {
        let current = self.cluster.eras.current.clone();
        if current.major > 0 {
            current
        } else {
            EraInfo { major: self.major, bindir: self.bindir.clone(), ..current }
        }
    }

    /// The plan that begins an operation on `server`. The number of the operation is its time, so
    /// that people can tell the folders of the kept databases apart.
    pub(super) fn begin_operation(
        &self,
        era: EraInfo,
        kind: OperationKind,
        server: ServerId,
        opening: Opening,
    ) -> Plan {
        let time = time_text(self.now_us / 1_000);
        let digits = String::from_iter(time.chars().filter(char::is_ascii_digit).take(TIME_DIGITS));
        // The number directly after the last operation is reserved for the undo in a take-over.
        let number = digits.parse().unwrap_or(Era(0)).max(self.cluster.eras.last_operation + 2);
        let goal = match kind {
            OperationKind::Restore { .. } => Goal::Restored(number),
            OperationKind::Upgrade { .. } => Goal::Era { operation: number, era: number },
            OperationKind::Undo(_) => Goal::Era { operation: number, era: era.number },
        };
        let era = EraInfo { number, ..era };
        let present = self.current_era();
        // A state machine that cannot store sites is older than 1.2, and must be upgraded first.
        let mut steps =
            Vec::from_iter(self.cluster.sites.is_unsupported.then_some(PlanStep::UpgradeMachine));
        steps.push(self.era_step(machine::EraChange::Begin {
            era,
            kind,
            server,
            is_alone: opening == Opening::Alone,
            present,
        }));
        Plan { steps, goal, ..Plan::default() }
    }

    /// Refuses while another operation runs.
    pub(super) fn check_idle(&self) -> Planned<()> {
        if self.cluster.eras.stage().is_none() {
            return Ok(());
        }
        match progress::operation_text(self) {
            Some(text) => refuse(format!("another operation has not ended: {text}")),
            None => Ok(()),
        }
    }

    /// Refuses if a needed server is absent, or if a server has left the cluster or runs a pgraft
    /// without eras. Such a program would mistake its old database for the new one.
    pub(super) fn check_servers(&self, is_needed: impl Fn(ServerId) -> bool) -> Planned<()> {
        let problem = |server: &ServerStatus| {
            let ServerStatus { name, note, .. } = server;
            // It is silent, or is outside of the Raft cluster that a take-over has formed.
            let is_absent = server.role == Role::Unknown || server.membership.replaced;
            let supports_eras = server.eras.recorded.is_some();
            if is_absent && !is_needed(server.id) {
                None
            } else if !self.takes_part(server.id) {
                Some(format!("{name} does not take part ({note}); start it, or remove it"))
            } else if !supports_eras {
                Some(format!("{name} runs an older pgraft; upgrade it first"))
            } else {
                None
            }
        };
        let problems = Vec::from_iter(self.servers.iter().filter_map(problem));
        if problems.is_empty() { Ok(()) } else { refuse(problems.join("\n")) }
    }

    /// Fails if a server answers, but does not work.
    /// Delayed standbys, and servers that a take-over has left out, are exempt.
    pub(super) fn check_working(&self) -> Planned<()> {
        match self
            .answering()
            .find(|it| it.delay.is_none() && !it.membership.replaced && !it.works())
        {
            Some(it) => refuse(format!(
                "{} must work first; {}",
                it.name,
                failure_reason(it, it.health.failures)
            )),
            None => Ok(()),
        }
    }

    /// Warns that the delayed standbys will not get the database that `founder` prepares.
    pub(super) fn warn_of_delayed_standbys(&self, plan: &mut Plan, founder: ServerId) {
        let delayed = self.cluster.sites.delays.keys().filter(|id| **id != founder);
        let what = "delayed standbys that keep their database until `reinit`";
        plan.add_loss(Loss::Delay, listed(what, delayed.map(|id| self.name(*id))));
    }

    /// The end of a sentence that names the primary's flushed LSN. It is empty without a primary.
    pub(super) fn wal_end_text(&self) -> String {
        let end = self.primary().and_then(|it| it.wal.flush_lsn);
        end.map(|lsn| format!(", at present up to {lsn}")).unwrap_or_default()
    }
}
