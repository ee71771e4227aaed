//! Models restores and major upgrades. An era is one database of the cluster; a restore or a major
//! upgrade begins the next. The primary stops, and reports that to the failover state machine. Each
//! server then moves its data directory into an era folder, and takes the database of the new era.
//! An *undo* returns to the former era.
//!
//! Such an *operation* passes these stages in the state machine: `Preparing`; for a restore,
//! `Ready` and `Accepted`; `StopPrimary`; and in the new era, `AwaitingQuorum` and `Open`. The
//! models begin at `StopPrimary`. At first, server 0 is the primary. A restore makes server 1 the
//! primary. Each branch for a `PlantedBug` is wrong on purpose, so that the checker must find it.

use pgraft_failover::{
    Command, Era, EraChange, EraInfo, Lsn, OperationKind, OperationStage, RecoveryTarget, ServerId,
    UndoLoss,
};
use pgraft_model_postgres::{Data, Record};
use pgraft_supervisor::keeper::UnstartableServer;
use pgraft_supervisor::{Contents, Gate, Task};

use super::planted_bug::PlantedBug;
use super::server::{EraFolder, Server};
use super::world::{Scope, World};

/// The number of the new era. The same number marks the new database: a restored one has it as the
/// content of its first record. An upgraded one keeps its records, and has it as its system
/// identifier.
pub(super) const NEW_ERA: Era = Era(99);

/// The command that begins an operation on `server`, while the cluster is in the era `present`.
/// Operations are numbered with the type `Era`, because a new era gets the number of its operation.
/// Each needs a higher number than `last_operation`:
///
/// - The restore or upgrade is number 99, and leads from era 0 to era 99.
/// - Its undo is number 198, and leads back to era 0.
/// - The undo of that undo is number 297, and leads to era 99 again.
fn begin(last_operation: Era, present: Era, kind: OperationKind, server: ServerId) -> Command {
    let present = EraInfo { number: present, ..EraInfo::default() };
    let era = EraInfo { number: last_operation + NEW_ERA.0, ..EraInfo::default() };
    Command::Era(last_operation, EraChange::Begin { era, kind, server, is_alone: false, present })
}

fn stage_done(stage: OperationStage) -> Command {
    Command::Era(NEW_ERA, EraChange::StageDone(stage, String::new()))
}

/// The commands that bring a major upgrade to the point at which the primary must stop.
pub(super) fn upgrade() -> Vec<Command> {
    vec![
        begin(Era(0), Era(0), OperationKind::Upgrade { links: true, slots: Vec::new() }, 0),
        stage_done(OperationStage::Preparing),
    ]
}

/// The commands that bring a restore on server 1 to the point at which the primary must stop.
pub(super) fn restore() -> Vec<Command> {
    let first = begin(
        Era(0),
        Era(0),
        OperationKind::Restore { target: RecoveryTarget::Lsn(Lsn(1)), from: None },
        1,
    );
    vec![
        first,
        stage_done(OperationStage::Preparing),
        stage_done(OperationStage::Ready),
        stage_done(OperationStage::Accepted),
    ]
}

pub(super) fn undo() -> Command {
    begin(NEW_ERA, NEW_ERA, OperationKind::Undo(UndoLoss::Commits), 0)
}

/// A second undo, which returns to the new era.
pub(super) fn take_back() -> Command {
    begin(NEW_ERA + NEW_ERA.0, Era(0), OperationKind::Undo(UndoLoss::Commits), 1)
}

/// Whether both WALs are of the restored database, or neither is. Only then must one have the
/// commits of the other.
pub(super) fn are_related(one: &[Record], other: &[Record]) -> bool {
    let is_restored = |it: &[Record]| it.first().is_some_and(|first| first.content == NEW_ERA.0);
    is_restored(one) == is_restored(other)
}

impl World {
    pub(super) fn stage(&self) -> Option<OperationStage> {
        self.cluster.as_ref()?.eras.stage()
    }

    /// The primary stops, and reports that. It can start again before the report arrives.
    pub(super) fn stop_for_era(&mut self, scope: &Scope, id: ServerId) {
        let operation = self.cluster.as_ref().and_then(|it| it.eras.operation.clone());
        let server = self.server_mut(id);
        let (Gate::Lead { epoch }, Some(operation), Some(mut data)) =
            (server.gate, operation, server.data.clone())
        else {
            return;
        };
        if let OperationKind::Upgrade { .. } = operation.kind {
            // This stands for `pg_upgrade`, whose result waits in an era folder.
            data.system = NEW_ERA.0;
            server.era_folders.insert(
                NEW_ERA,
                EraFolder { data: Some(data.clone()), contents: Some(Contents::Complete) },
            );
        }
        // Stop the server. With the planted bug, it reports the stop but goes on.
        if scope.bug != Some(PlantedBug::SealBeforeStop) {
            (server.supervisor, server.gate, server.lease_ms) = Default::default();
            server.task = Some(Task::Restart);
        }
        let command = Command::Era(
            operation.era.number,
            EraChange::PrimaryStopped { epoch, system: data.system },
        );
        if !self.commands.contains(&command) {
            self.commands.push(command);
        }
    }

    /// The first primary of the new era gives up waiting for a quorum.
    pub(super) fn give_up_era(&mut self, scope: &Scope) {
        let founder = self.cluster.as_ref().map_or(0, |it| it.primary);
        self.apply(scope, Command::Era(NEW_ERA, EraChange::GiveUpWaiting(founder, String::new())));
    }

    pub(super) fn can_break(&self, scope: &Scope, id: ServerId) -> bool {
        let runs = self.server(id).supervisor.is_some() && self.server(id).task.is_none();
        scope.breaks && runs && self.stage() == Some(OperationStage::StopPrimary)
    }

    /// PostgreSQL ends, and cannot start with its present files.
    pub(super) fn break_down(&mut self, id: ServerId) {
        self.budget.restarts -= 1;
        let server = self.server_mut(id);
        (server.supervisor, server.gate, server.lease_ms, server.is_readable) = Default::default();
        // This counts the time since the breakdown.
        server.broken_ms = Some(0);
    }

    /// While the operation waits for the primary's stop, a server that cannot start *leaves*: it
    /// reports that it confirms no more commits. If the primary or enough others do so, a restore
    /// goes on without that stop. In any other stage, the server starts again.
    pub(super) fn retry_start(&mut self, scope: &Scope, id: ServerId) {
        let &Server { broken_ms: Some(ms), run, granted_lease_ms: lent_ms, .. } = self.server(id)
        else {
            return;
        };
        let cluster = match &self.cluster {
            Some(cluster) if self.stage() == Some(OperationStage::StopPrimary) => cluster,
            _ => return self.start(scope, id),
        };
        // It may leave only when no lease can depend on it any more. The bug skips that wait.
        let absent_ms =
            if scope.bug == Some(PlantedBug::BrokenLeavesAtOnce) { u32::MAX } else { ms };
        let command =
            UnstartableServer { id, run, absent_ms, read_lease_ms: lent_ms }.leave_command(cluster);
        let new = command.filter(|it| !self.commands.contains(it));
        self.commands.extend(new);
    }

    /// Runs before each start. If the cluster is in another era, the server puts its database into
    /// an era folder, and takes that era's. `contents`, which says whether a database has all
    /// commits that the server has confirmed, moves with it.
    pub(super) fn switch_era(&mut self, scope: &Scope, id: ServerId) {
        let Some(cluster) = &self.cluster else { return };
        let era = cluster.eras.current.number;
        if era == self.server(id).era {
            return;
        }
        let cluster = cluster.clone();
        let server = self.server_mut(id);
        let mut own = EraFolder { data: server.data.take(), contents: server.contents };
        if cluster.eras.former.iter().any(|it| it.is_linked && it.primary == id) {
            // After `pg_upgrade --link`, the new version changes the old primary's files. The loss
            // of records stands for that. So these files must not be kept for an undo.
            own.data.iter_mut().for_each(|data| data.records.truncate(1));
            if scope.bug != Some(PlantedBug::LinkedFilesCount) {
                own = EraFolder::default();
            }
        }
        server.era_folders.insert(server.era, own);
        server.era = era;
        let next = match server.era_folders.remove(&era) {
            Some(folder) => folder,
            // The first primary after a restore has the restored backup.
            None if cluster.primary == id && era == NEW_ERA => EraFolder {
                data: Some(Data { system: cluster.system_id, ..Data::create(NEW_ERA.0) }),
                contents: Some(Contents::Complete),
            },
            // Any other server begins empty, and needs a base backup.
            None => EraFolder::default(),
        };
        server.data = next.data;
        server.contents = next.contents;
    }
}
