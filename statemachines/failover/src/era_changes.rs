//! Carries out the steps of restores and upgrades, and founds the cluster again with another
//! database. Until then, appointments go on as usual, so a failure needs no way back.

use crate::api::{Cluster, QuorumRule, ServerId};
use crate::eras::{EraChange, FormerEra, Operation, OperationKind, OperationStage, UndoLoss};
use crate::numbers::Era;
use crate::refusal::Refusal;
use crate::{discards, moves};

/// `known` is the last operation that the sender knows, so a late step has no effect.
pub(crate) fn step(cluster: &mut Cluster, known: Era, step: EraChange) -> Result<(), Refusal> {
    let eras = &mut *cluster.eras;
    match (step, &mut eras.operation) {
        _ if known != eras.last_operation => return Err(Refusal::Busy),
        (EraChange::Begin { era, kind, server, is_alone, present }, _)
            if era.number > known && present.number == eras.current.number =>
        {
            let (stage, (report, objectors)) = (OperationStage::Preparing, Default::default());
            (eras.last_operation, eras.current, eras.failure) = (era.number, present, None);
            begin(cluster, Operation { era, kind, server, is_alone, stage, report, objectors })?;
        }
        (EraChange::StageDone(OperationStage::Open, why), Some(it))
            if it.stage == OperationStage::Open =>
        {
            let failure = (!why.is_empty()).then(|| format!("the new database serves, but {why}"));
            (eras.operation, eras.failure) = (None, failure);
        }
        (EraChange::StageDone(stage, report), Some(it)) if it.stage == stage => {
            it.stage = match (stage, &it.kind) {
                (OperationStage::Preparing, OperationKind::Restore { .. }) => OperationStage::Ready,
                (OperationStage::Ready, _) => OperationStage::Accepted,
                (
                    OperationStage::Preparing
                    | OperationStage::Accepted
                    | OperationStage::StopPrimary,
                    _,
                ) => OperationStage::StopPrimary,
                (OperationStage::AwaitingQuorum | OperationStage::Open, _) => OperationStage::Open,
            };
            it.report += &report;
        }
        (EraChange::AllowAlone, Some(it)) => it.is_alone = true,
        (EraChange::PrimaryStopped { epoch, system }, Some(it))
            if epoch == cluster.epoch && it.stage == OperationStage::StopPrimary =>
        {
            // A primary that has gone on alone has the only files to which an undo could return.
            if matches!(it.kind, OperationKind::Upgrade { links: true, .. })
                && cluster.rule.standbys == 0
            {
                let why = "no standby has all commits any more; try again".to_owned();
                (eras.operation, eras.failure) = (None, Some(why));
                return Ok(());
            }
            refound(cluster, system);
        }
        (EraChange::Cancel(why), Some(it)) if it.stage < OperationStage::AwaitingQuorum => {
            eras.give_up(why)
        }
        // The appointment after a failure can overtake the reason.
        (EraChange::Cancel(why), None)
            if eras.failure == Some(Refusal::PrimaryChanged.to_string()) =>
        {
            eras.failure = Some(why);
        }
        (EraChange::GiveUpWaiting(server, why), Some(it))
            if it.stage == OperationStage::AwaitingQuorum =>
        {
            it.objectors.insert(server);
            let are_enough =
                |former: &FormerEra| is_enough(&former.rule, |id| it.objectors.contains(id));
            if server == it.server || eras.former.as_ref().is_some_and(are_enough) {
                let why = format!("{why}; the cluster returns to its former database");
                go_back(cluster);
                cluster.eras.give_up(why);
            }
        }
        (EraChange::Finish, None) => (eras.former, eras.kept, eras.failure) = Default::default(),
        _ => return Err(Refusal::Busy),
    }
    // An undo can be taken back only while it runs.
    let eras = &mut *cluster.eras;
    eras.former.take_if(|it| eras.operation.is_none() && it.era.number > eras.current.number);
    Ok(())
}

fn begin(cluster: &mut Cluster, mut new: Operation) -> Result<(), Refusal> {
    match (&new.kind, cluster.eras.stage()) {
        (OperationKind::Upgrade { .. }, _) if new.server != cluster.primary => {
            return Err(Refusal::PrimaryChanged);
        }
        (OperationKind::Undo(_), _) if cluster.eras.former.is_none() => return Err(Refusal::Busy),
        (OperationKind::Undo(_), Some(OperationStage::AwaitingQuorum)) => {
            go_back(cluster);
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
fn is_enough(rule: &QuorumRule, is_one: impl Fn(&ServerId) -> bool) -> bool {
    rule.voters.iter().filter(|id| is_one(id)).count() >= rule.voters.len() - rule.standbys
}

/// What follows from the rule and from the statements.
pub(crate) fn advance(cluster: &mut Cluster) {
    let has_left = |id: &ServerId| cluster.leave_report(*id).is_some();
    let has_no_primary = cluster.discards.deposing == cluster.eras.last_operation
        || has_left(&cluster.primary)
        || is_enough(&cluster.rule, has_left);
    let Some(it) = &mut cluster.eras.operation else { return };
    match (it.stage, &it.kind) {
        (OperationStage::AwaitingQuorum, _) if cluster.rule.standbys > 0 => {
            it.stage = OperationStage::Open
        }
        (OperationStage::StopPrimary, OperationKind::Undo(UndoLoss::Primary)) => {
            refound(cluster, cluster.system_id)
        }
        (
            OperationStage::StopPrimary,
            OperationKind::Restore { .. } | OperationKind::Undo(UndoLoss::Commits),
        ) if has_no_primary => {
            refound(cluster, cluster.system_id);
        }
        _ => {}
    }
}

/// The new database of an upgrade would lack the commits of the next epoch.
pub(crate) fn on_appointment(cluster: &mut Cluster) {
    let is_void = |it: &mut Operation| {
        matches!(it.kind, OperationKind::Upgrade { .. })
            && it.stage < OperationStage::AwaitingQuorum
    };
    if cluster.eras.operation.take_if(is_void).is_some() {
        cluster.eras.failure = Some(Refusal::PrimaryChanged.to_string());
    }
}

fn refound(cluster: &mut Cluster, new_system: u64) {
    discards::note_ending(cluster);
    let is_unsettled = cluster.is_unsettled();
    let Cluster { eras, discards, system_id: system, primary, rule, .. } = cluster;
    let Some(it) = &mut eras.operation else { return };

    let (era, is_linked) =
        (eras.current.clone(), matches!(it.kind, OperationKind::Upgrade { links: true, .. }));
    let left = FormerEra { era, system: *system, primary: *primary, rule: rule.clone(), is_linked };
    if let OperationKind::Undo(loss) = it.kind {
        it.stage = OperationStage::Open;
        go_back(cluster);
        // A reader of a slot has got positions that are used again, also without a commit of a
        // client.
        cluster.discards.timeline = cluster.timeline;
        if loss != UndoLoss::None {
            discards::note_loss(cluster);
        }
        // The former database may not start.
        cluster.eras.former = Some(left);
        return;
    }
    // A restored database has no slots, and those of the kept one are right if it returns unused.
    if is_unsettled || matches!(it.kind, OperationKind::Restore { .. }) {
        discards.unsettled.insert(it.era.number);
    }
    let founder = it.server;
    (eras.current, eras.former) = (it.era.clone(), Some(left));
    it.stage = OperationStage::AwaitingQuorum;
    // The others have no data yet. As voters, they would be needed to appoint the founder.
    begin_epoch(cluster, new_system, founder, QuorumRule::majority([founder].into()));
}

/// Each server takes its former database again, so the former rule finds all its commits.
fn go_back(cluster: &mut Cluster) {
    let Some(FormerEra { era, system, primary, rule, .. }) = cluster.eras.former.take() else {
        return;
    };
    cluster.eras.kept.remove(&era.number);
    cluster.eras.current = era;
    begin_epoch(cluster, system, primary, rule);
}

/// All tickets become void. No run has the number 0, so an appointment must follow.
fn begin_epoch(cluster: &mut Cluster, system: u64, primary: ServerId, rule: QuorumRule) {
    moves::follow_database(cluster, primary, &rule);
    (cluster.system_id, cluster.rule) = (system, rule);
    cluster.begin_epoch(primary, 0);
}
