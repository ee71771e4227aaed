//! The failover state machine's transitions for an *operation*: a restore, a major upgrade, or the
//! undo of one. Each switches the cluster to another database; the use of one database is an *era*.
//!
//! One server prepares the new database while the old one serves. When the primary has stopped, the
//! machine switches, with that server as the only voter, and waits for a standby before it allows
//! commits. Until the switch, failovers go on as usual, so a failure needs no rollback. A server
//! has *left* when it accepts no more WAL from the primary; each choice of a primary begins an
//! *epoch*.

use crate::api::{Cluster, QuorumRule, ServerId};
use crate::eras::{EraChange, Eras, FormerEra, Operation, OperationKind, OperationStage, UndoLoss};
use crate::numbers::Era;
use crate::refusal::Refusal;
use crate::{discards, moves};

/// Applies a command. `known` is the last operation that the sender knows, so a late command is
/// refused.
/// The stages are ordered: `Preparing`, `Ready`, `Accepted` and `StopPrimary` come before the
/// switch, and `AwaitingQuorum` (no commits yet) and `Open` after it.
pub(crate) fn apply(cluster: &mut Cluster, known: Era, change: EraChange) -> Result<(), Refusal> {
    let eras = &mut *cluster.eras;
    if known != eras.last_operation {
        return Err(Refusal::Busy);
    }
    match (change, &mut eras.operation) {
        (EraChange::Begin { era, kind, server, is_alone, present }, _)
            if era.number > known && present.number == eras.current.number =>
        {
            eras.last_operation = era.number;
            // This is the same era, but with its major version and the folder of its programs.
            eras.current = present;
            eras.failure = None;
            let stage = OperationStage::Preparing;
            let report = String::new();
            let objectors = Default::default();
            begin(cluster, Operation { era, kind, server, is_alone, stage, report, objectors })?;
        }
        // The last stage ends the operation. An empty text means success.
        (EraChange::StageDone(OperationStage::Open, why), Some(operation))
            if operation.stage == OperationStage::Open =>
        {
            let failure = (!why.is_empty()).then(|| format!("the new database serves, but {why}"));
            (eras.operation, eras.failure) = (None, failure);
        }
        (EraChange::StageDone(stage, report), Some(operation)) if operation.stage == stage => {
            operation.stage = stage_after(stage, &operation.kind);
            operation.report += &report;
        }
        // The new primary may take commits without a standby.
        (EraChange::AllowAlone, Some(operation)) => operation.is_alone = true,
        (EraChange::PrimaryStopped { epoch, system }, Some(operation))
            if epoch == cluster.epoch && operation.stage == OperationStage::StopPrimary =>
        {
            // `pg_upgrade --link` destroys the primary's old database, so an undo needs a standby
            // that has all commits.
            if matches!(operation.kind, OperationKind::Upgrade { links: true, .. })
                && cluster.rule.standbys == 0
            {
                let why = "no standby has all commits any more; try again".to_owned();
                (eras.operation, eras.failure) = (None, Some(why));
                return Ok(());
            }
            switch_database(cluster, system);
        }
        (EraChange::Cancel(why), Some(operation))
            if operation.stage < OperationStage::AwaitingQuorum =>
        {
            eras.give_up(why)
        }
        // A failover can end the operation before the real reason of the failure arrives.
        (EraChange::Cancel(why), None)
            if eras.failure == Some(Refusal::PrimaryChanged.to_string()) =>
        {
            eras.failure = Some(why);
        }
        (EraChange::GiveUpWaiting(server, why), Some(operation))
            if operation.stage == OperationStage::AwaitingQuorum =>
        {
            operation.objectors.insert(server);
            let are_enough = |former: &FormerEra| {
                can_block_commits(&former.rule, |id| operation.objectors.contains(id))
            };
            // The new primary can give up by itself. Others must be as many as a failover needs.
            if server == operation.server || eras.former.as_ref().is_some_and(are_enough) {
                let why = format!("{why}; the cluster returns to its former database");
                return_to_former_era(cluster);
                cluster.eras.give_up(why);
            }
        }
        // The operator renounces the undo, so the servers may delete the kept databases.
        (EraChange::Finish, None) => (eras.former, eras.kept, eras.failure) = Default::default(),
        _ => return Err(Refusal::Busy),
    }
    forget_undone_era(&mut cluster.eras);
    Ok(())
}

/// An undo can be taken back only while it runs. `former` is the era that the cluster has left
/// last, so it has a higher number than the current one only after an undo.
fn forget_undone_era(eras: &mut Eras) {
    let is_undone = |former: &FormerEra| former.era.number > eras.current.number;
    if eras.operation.is_none() && eras.former.as_ref().is_some_and(is_undone) {
        eras.former = None;
    }
}

/// The stage that follows when the work of `done` is finished. Only a restore waits for the
/// operator to accept it, and only the switch of the database ends `StopPrimary`.
fn stage_after(done: OperationStage, kind: &OperationKind) -> OperationStage {
    use OperationStage::{Accepted, AwaitingQuorum, Open, Preparing, Ready, StopPrimary};
    match (done, kind) {
        (Preparing, OperationKind::Restore { .. }) => Ready,
        (Ready, _) => Accepted,
        (Preparing | Accepted | StopPrimary, _) => StopPrimary,
        (AwaitingQuorum | Open, _) => Open,
    }
}

/// Starts an operation. Only an undo may replace one that is running.
fn begin(cluster: &mut Cluster, mut new: Operation) -> Result<(), Refusal> {
    match (&new.kind, cluster.eras.stage()) {
        (OperationKind::Upgrade { .. }, _) if new.server != cluster.primary => {
            return Err(Refusal::PrimaryChanged);
        }
        (OperationKind::Undo(_), _) if cluster.eras.former.is_none() => return Err(Refusal::Busy),
        (OperationKind::Undo(_), Some(OperationStage::AwaitingQuorum)) => {
            // The new database has taken no commit, so the undo need not wait for its primary.
            return_to_former_era(cluster);
            new.stage = OperationStage::Open;
        }
        (
            OperationKind::Undo(_),
            None | Some(OperationStage::Open | OperationStage::StopPrimary),
        ) => new.stage = OperationStage::StopPrimary,
        (_, None) => {}
        (_, Some(_)) => return Err(Refusal::Busy),
    }
    cluster.eras.operation = Some(new);
    Ok(())
}

/// Whether a primary can get no commit acknowledged without these voters.
fn can_block_commits(rule: &QuorumRule, is_included: impl Fn(&ServerId) -> bool) -> bool {
    rule.voters.iter().filter(|id| is_included(id)).count() >= rule.voters.len() - rule.standbys
}

/// Runs after each command. Opens a new database that has got a standby, and switches the database
/// without waiting for a primary that is gone, if the operation may lose commits.
pub(crate) fn advance(cluster: &mut Cluster) {
    let has_left = |id: &ServerId| cluster.leave_report(*id).is_some();
    // With `deposing`, the operator vouches that the primary does not run.
    let has_no_primary = cluster.discards.deposing == cluster.eras.last_operation
        || has_left(&cluster.primary)
        || can_block_commits(&cluster.rule, has_left);
    let Some(operation) = &mut cluster.eras.operation else { return };
    match (operation.stage, &operation.kind) {
        // `standbys` is how many standbys must confirm a commit. The switch has set it to 0.
        (OperationStage::AwaitingQuorum, _) if cluster.rule.standbys > 0 => {
            operation.stage = OperationStage::Open
        }
        // With this kind of undo, too, the operator vouches that the primary does not run.
        (OperationStage::StopPrimary, OperationKind::Undo(UndoLoss::Primary)) => {
            switch_database(cluster, cluster.system_id)
        }
        (
            OperationStage::StopPrimary,
            OperationKind::Restore { .. } | OperationKind::Undo(UndoLoss::Commits),
        ) if has_no_primary => {
            switch_database(cluster, cluster.system_id);
        }
        _ => {}
    }
}

/// Cancels an upgrade when a primary is appointed before the switch, because the upgraded database
/// would lack that primary's commits.
pub(crate) fn on_appointment(cluster: &mut Cluster) {
    let is_void = |operation: &Operation| {
        matches!(operation.kind, OperationKind::Upgrade { .. })
            && operation.stage < OperationStage::AwaitingQuorum
    };
    if cluster.eras.operation.as_ref().is_some_and(is_void) {
        cluster.eras.operation = None;
        cluster.eras.failure = Some(Refusal::PrimaryChanged.to_string());
    }
}

/// Ends the current era, and continues with the operation's database, or with the former one for an
/// undo. `new_system` is the system identifier of a new database.
fn switch_database(cluster: &mut Cluster, new_system: u64) {
    discards::record_era_end(cluster);
    // An unsettled database has lost commits, and must still disable its subscriptions.
    let is_unsettled = cluster.must_disable_subscriptions();
    let Cluster { eras, discards, system_id: system, primary, rule, .. } = cluster;
    let Some(operation) = &mut eras.operation else { return };

    let era = eras.current.clone();
    let is_linked = matches!(operation.kind, OperationKind::Upgrade { links: true, .. });
    let ended =
        FormerEra { era, system: *system, primary: *primary, rule: rule.clone(), is_linked };
    if let OperationKind::Undo(loss) = operation.kind {
        operation.stage = OperationStage::Open;
        return_to_former_era(cluster);
        // The logical slots must be dropped even if no commit is lost, because their readers have
        // seen LSNs that are now used again.
        cluster.discards.timeline = cluster.timeline;
        if loss != UndoLoss::None {
            discards::record_lost_commits(cluster);
        }
        // The former database may fail to start, so the undo itself can be undone.
        cluster.eras.former = Some(ended);
        return;
    }
    // A restore loses commits, and an upgrade inherits an unsettled loss. No logical slots need to
    // be dropped: a restored database has none, and those of the kept one are right if it returns
    // unused.
    if is_unsettled || matches!(operation.kind, OperationKind::Restore { .. }) {
        discards.unsettled.insert(operation.era.number);
    }
    let founder = operation.server;
    eras.current = operation.era.clone();
    eras.former = Some(ended);
    operation.stage = OperationStage::AwaitingQuorum;
    // The others have no data yet. As voters, they would be needed to appoint the founder.
    begin_epoch(cluster, new_system, founder, QuorumRule::majority([founder].into()));
}

/// Each server takes its former database again, so the former rule finds all its commits.
fn return_to_former_era(cluster: &mut Cluster) {
    let Some(FormerEra { era, system, primary, rule, .. }) = cluster.eras.former.take() else {
        return;
    };
    cluster.eras.kept.remove(&era.number);
    cluster.eras.current = era;
    begin_epoch(cluster, system, primary, rule);
}

/// Voids all statements of the servers. It names the run (the start of PostgreSQL) 0, which no
/// server has, so nobody is promoted before an ordinary appointment.
fn begin_epoch(cluster: &mut Cluster, system: u64, primary: ServerId, rule: QuorumRule) {
    moves::on_database_switch(cluster, primary, &rule);
    (cluster.system_id, cluster.rule) = (system, rule);
    cluster.begin_epoch(primary, 0);
}
