//! What the plans for restores and major upgrades share.

use pgraft_failover::{self as machine, Command, Era, EraInfo, OperationKind, ServerId};
use pgraft_run_types::control::time_text;
use pgraft_run_types::status::{Role, ServerStatus};

use super::facts::{Facts, reason};
use super::goal::Goal;
use super::plans::{Loss, Plan, Planned, Step, listed, refuse};
use super::progress;

impl Facts {
    pub(super) fn era_step(&self, step: machine::EraChange) -> Step {
        Step::Send(Command::Era(self.cluster.eras.last_operation, step))
    }

    /// The last operation ends with this database.
    pub(super) fn era_goal(&self, era: Era) -> Goal {
        Goal::Era { operation: self.cluster.eras.last_operation, era }
    }

    pub(super) fn present(&self) -> EraInfo {
        let (current, (major, bindir)) = (self.cluster.eras.current.clone(), self.programs.clone());
        if current.major > 0 { current } else { EraInfo { major, bindir, ..current } }
    }

    /// The number of an operation is its time, so that people can tell the shelves apart.
    pub(super) fn begin(
        &self,
        era: EraInfo,
        kind: OperationKind,
        server: ServerId,
        is_alone: bool,
    ) -> Plan {
        let time = time_text(self.now_us / 1_000);
        let digits = String::from_iter(time.chars().filter(char::is_ascii_digit).take(14));
        let number = digits.parse().unwrap_or(Era(0)).max(self.cluster.eras.last_operation + 2);
        let goal = match kind {
            OperationKind::Restore { .. } => Goal::Restored(number),
            OperationKind::Upgrade { .. } => Goal::Era { operation: number, era: number },
            OperationKind::Undo(_) => Goal::Era { operation: number, era: era.number },
        };
        let (era, present) = (EraInfo { number, ..era }, self.present());
        let mut steps =
            Vec::from_iter(self.cluster.sites.is_unsupported.then_some(Step::UpgradeMachine));
        steps.push(self.era_step(machine::EraChange::Begin {
            era,
            kind,
            server,
            is_alone,
            present,
        }));
        Plan { steps, goal, ..Plan::default() }
    }

    pub(super) fn check_idle(&self) -> Planned<()> {
        match progress::operation(self).filter(|_| self.cluster.eras.stage().is_some()) {
            Some(text) => refuse(format!("another operation has not ended: {text}")),
            None => Ok(()),
        }
    }

    /// An older program would take its old database for the new one.
    pub(super) fn check_servers(&self, is_needed: impl Fn(ServerId) -> bool) -> Planned<()> {
        let problem = |it @ ServerStatus { name, note, .. }: &ServerStatus| match it.role {
            Role::Unknown if !is_needed(it.id) => None,
            _ if it.membership.replaced && !is_needed(it.id) => None,
            _ if !self.takes_part(it.id) => {
                Some(format!("{name} does not take part ({note}); start it, or remove it"))
            }
            _ if it.eras.recorded.is_none() => {
                Some(format!("{name} runs an older pgraft; upgrade it first"))
            }
            _ => None,
        };
        let problems = Vec::from_iter(self.servers.iter().filter_map(problem));
        if problems.is_empty() { Ok(()) } else { refuse(problems.join("\n")) }
    }

    /// Fails if a server answers, but does not work.
    pub(super) fn check_working(&self) -> Planned<()> {
        match self
            .answering()
            .find(|it| it.delay.is_none() && !it.membership.replaced && !it.works())
        {
            Some(it) => {
                refuse(format!("{} must work first; {}", it.name, reason(it, it.health.failures)))
            }
            None => Ok(()),
        }
    }

    /// Names the delayed standbys that will not get the next database of this founder.
    pub(super) fn leave_behind(&self, plan: &mut Plan, founder: ServerId) {
        let delayed = self.cluster.sites.delays.keys().filter(|id| **id != founder);
        let what = "delayed standbys that keep their database until `reinit`";
        plan.lose(Loss::Delay, listed(what, delayed.map(|id| self.name(*id))));
    }

    pub(super) fn end_of_wal(&self) -> String {
        let end = self.primary().and_then(|it| it.wal.flush_lsn);
        end.map(|lsn| format!(", at present up to {lsn}")).unwrap_or_default()
    }
}
