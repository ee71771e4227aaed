//! Describes a restore or an upgrade, for the status and for its commands.

use pgraft_failover::{AppointmentReason, Eras, OperationKind, OperationStage};

use super::facts::Facts;

pub(super) fn command(of_upgrade: bool) -> &'static str {
    if of_upgrade { "upgrade" } else { "restore" }
}

/// Whether the running or last operation is an upgrade, if there was one.
pub(super) fn is_of_upgrade(facts: &Facts) -> Option<bool> {
    let kind = |reason: &AppointmentReason| match reason {
        AppointmentReason::Restore => Some(false),
        AppointmentReason::Upgrade => Some(true),
        _ => None,
    };
    match facts.cluster.eras.operation.as_ref().map(|it| &it.kind) {
        Some(OperationKind::Restore { .. }) => Some(false),
        Some(OperationKind::Upgrade { .. }) => Some(true),
        _ => facts.history.iter().rev().find_map(|it| kind(&it.reason)),
    }
}

/// Whether the running undo leads to the later of two databases.
pub(super) fn is_taking_back(eras: &Eras) -> bool {
    let has_changed = eras.stage() == Some(OperationStage::Open);
    eras.operation.iter().any(|it| matches!(it.kind, OperationKind::Undo(_)))
        && eras.former.iter().any(|it| (it.era.number < eras.current.number) == has_changed)
}

/// The state of a restore or an upgrade, until `--finish`.
pub fn operation(facts: &Facts) -> Option<String> {
    let eras = &facts.cluster.eras;
    let Some(it) = &eras.operation else {
        let undo = if eras.former.is_some() { "--undo returns to it, and " } else { "" };
        let text = format!("each server keeps the previous database; {undo}--finish deletes it");
        return (!eras.kept.is_empty()).then_some(text);
    };
    let what = match it.kind {
        OperationKind::Restore { .. } => "the restored database".to_owned(),
        OperationKind::Upgrade { .. } => format!("PostgreSQL {}", it.era.major),
        OperationKind::Undo(_) if is_taking_back(eras) => {
            "the database from before the undo".to_owned()
        }
        OperationKind::Undo(_) => "the former database".to_owned(),
    };
    let name = facts.name(it.server);
    Some(match it.stage {
        _ if it.stage < OperationStage::StopPrimary && !facts.takes_part(it.server) => {
            format!("{name} prepares {what}, but does not answer; start it, or use --cancel")
        }
        OperationStage::Preparing | OperationStage::Accepted => format!("{name} prepares {what}"),
        OperationStage::Ready => {
            format!("{}; run `pgraft failover restore --accept` or `--cancel`", it.report)
        }
        OperationStage::StopPrimary => format!("the primary stops, to make way for {what}"),
        OperationStage::AwaitingQuorum if it.is_alone => format!("{name} starts {what}"),
        OperationStage::AwaitingQuorum => {
            format!("{name} starts {what}, and takes commits when enough standbys have a copy")
        }
        OperationStage::Open if matches!(it.kind, OperationKind::Undo(_)) => {
            format!("the servers start {what}; if they cannot, use --cancel")
        }
        OperationStage::Open => format!("the cluster has changed to {what}"),
    })
}
