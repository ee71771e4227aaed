//! Restores and major upgrades: the seal of the primary, and the exchange of the data directories.

use pgraft_failover::{
    Command, Era, EraChange, EraInfo, Lsn, OperationKind, OperationStage, RecoveryTarget, ServerId,
    UndoLoss,
};
use pgraft_model_postgres::{Data, Record};
use pgraft_supervisor::keeper::UnstartableServer;
use pgraft_supervisor::{Contents, Gate, Task};

use super::planted_bug::PlantedBug;
use super::server::Server;
use super::world::{Scope, World};

/// The number of the new era. It is also the first record of a restored database, and the system
/// identifier of an upgraded one, which has the same records as before.
pub(super) const NEW: Era = Era(99);

fn begin(known: Era, present: Era, kind: OperationKind, server: ServerId) -> Command {
    let [present, era] =
        [present, known + NEW.0].map(|number| EraInfo { number, ..EraInfo::default() });
    Command::Era(known, EraChange::Begin { era, kind, server, is_alone: false, present })
}

fn pass(stage: OperationStage) -> Command {
    Command::Era(NEW, EraChange::StageDone(stage, String::new()))
}

pub(super) fn upgrade() -> Vec<Command> {
    vec![
        begin(Era(0), Era(0), OperationKind::Upgrade { links: true, slots: Vec::new() }, 0),
        pass(OperationStage::Preparing),
    ]
}

pub(super) fn restore() -> Vec<Command> {
    let first = begin(
        Era(0),
        Era(0),
        OperationKind::Restore { target: RecoveryTarget::Lsn(Lsn(1)), from: None },
        1,
    );
    vec![
        first,
        pass(OperationStage::Preparing),
        pass(OperationStage::Ready),
        pass(OperationStage::Accepted),
    ]
}

pub(super) fn undo() -> Command {
    begin(NEW, NEW, OperationKind::Undo(UndoLoss::Commits), 0)
}

pub(super) fn take_back() -> Command {
    begin(NEW + NEW.0, Era(0), OperationKind::Undo(UndoLoss::Commits), 1)
}

/// A restored database and the one before it owe each other no commits.
pub(super) fn are_related(one: &[Record], other: &[Record]) -> bool {
    let is_restored = |it: &[Record]| it.first().is_some_and(|first| first.content == NEW.0);
    is_restored(one) == is_restored(other)
}

impl World {
    pub(super) fn stage(&self) -> Option<OperationStage> {
        self.cluster.as_ref()?.eras.stage()
    }

    /// The primary stops and sends its seal. It can start again before the seal arrives.
    pub(super) fn seal(&mut self, scope: &Scope, id: ServerId) {
        let operation = self.cluster.as_ref().and_then(|it| it.eras.operation.clone());
        let server = self.server_mut(id);
        let (Gate::Lead { epoch }, Some(it), Some(mut data)) =
            (server.gate, operation, server.data.clone())
        else {
            return;
        };
        if let OperationKind::Upgrade { .. } = it.kind {
            data.system = NEW.0;
            server.shelves.insert(NEW, (Some(data.clone()), Some(Contents::Complete)));
        }
        if scope.bug != Some(PlantedBug::SealBeforeStop) {
            (server.supervisor, server.gate, server.lease_ms) = Default::default();
            server.task = Some(Task::Restart);
        }
        let command =
            Command::Era(it.era.number, EraChange::PrimaryStopped { epoch, system: data.system });
        if !self.commands.contains(&command) {
            self.commands.push(command);
        }
    }

    /// The founder gives the new database up.
    pub(super) fn object(&mut self, scope: &Scope) {
        let founder = self.cluster.as_ref().map_or(0, |it| it.primary);
        self.apply(scope, Command::Era(NEW, EraChange::GiveUpWaiting(founder, String::new())));
    }

    pub(super) fn can_break(&self, scope: &Scope, id: ServerId) -> bool {
        let runs = self.server(id).supervisor.is_some() && self.server(id).task.is_none();
        scope.breaks && runs && self.stage() == Some(OperationStage::StopPrimary)
    }

    pub(super) fn break_down(&mut self, id: ServerId) {
        self.budget.restarts -= 1;
        let server = self.server_mut(id);
        (server.supervisor, server.gate, server.lease_ms, server.is_readable) = Default::default();
        server.broken_ms = Some(0);
    }

    pub(super) fn retry(&mut self, scope: &Scope, id: ServerId) {
        let &Server { broken_ms: Some(ms), run, lent_ms, .. } = self.server(id) else { return };
        let Some(cluster) =
            self.cluster.as_ref().filter(|_| self.stage() == Some(OperationStage::StopPrimary))
        else {
            return self.start(scope, id);
        };
        let absent_ms = if scope.bug == Some(PlantedBug::BrokenLeavesAtOnce) { !0 } else { ms };
        let command = UnstartableServer { id, run, absent_ms, lent_ms }.command(cluster);
        let new = command.filter(|it| !self.commands.contains(it));
        self.commands.extend(new);
    }

    /// Before a start: takes the database of the cluster's era.
    pub(super) fn exchange(&mut self, scope: &Scope, id: ServerId) {
        let is_other =
            |it: &&pgraft_failover::Cluster| it.eras.current.number != self.server(id).era;
        let Some(cluster) = self.cluster.as_ref().filter(is_other).cloned() else { return };
        let (era, server) = (cluster.eras.current.number, self.server_mut(id));
        let mut own = (server.data.take(), server.contents);
        if cluster.eras.former.iter().any(|it| it.is_linked && it.primary == id) {
            // The new version changes the files.
            own.0.iter_mut().for_each(|data| data.records.truncate(1));
            own = if scope.bug == Some(PlantedBug::LinkedFilesCount) { own } else { (None, None) };
        }
        server.shelves.insert(std::mem::replace(&mut server.era, era), own);
        let restored = (cluster.primary == id && era == NEW).then(|| {
            (Data { system: cluster.system_id, ..Data::create(NEW.0) }, Contents::Complete)
        });
        (server.data, server.contents) = server.shelves.remove(&era).unwrap_or(restored.unzip());
    }
}
