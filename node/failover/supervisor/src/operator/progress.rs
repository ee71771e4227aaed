//! Describes the running or last *operation* (a restore, a major upgrade, or the undo of one), for
//! `pgraft failover status` and for the command that waits for it.
//!
//! An operation replaces the cluster's database. Each database has the number of its *era*, and a
//! later one has a higher number. `eras.former` is the database that the cluster has left last.

use pgraft_failover::{AppointmentReason, Eras, OperationKind, OperationStage};

use super::facts::Facts;

/// The name of the subcommand of `pgraft failover`.
pub(super) fn command(of_upgrade: bool) -> &'static str {
    if of_upgrade { "upgrade" } else { "restore" }
}

/// Whether the running or last operation belongs to `upgrade` instead of `restore`. An undo belongs
/// to the command that it undoes. Returns `None` if there was no operation.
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

/// Whether the running undo reverses an earlier undo, and so leads to the later of two databases.
pub(super) fn is_reversing_undo(eras: &Eras) -> bool {
    let Some(operation) = &eras.operation else { return false };
    let Some(former) = &eras.former else { return false };
    let is_former_older = former.era.number < eras.current.number;
    // An undo leads to the former era. In its last stage, `Open`, the current and the former era
    // have already changed places.
    let has_changed = eras.stage() == Some(OperationStage::Open);
    let leads_to_later = if has_changed { is_former_older } else { !is_former_older };
    matches!(operation.kind, OperationKind::Undo(_)) && leads_to_later
}

/// The state of a restore or an upgrade, until `--finish`.
pub fn operation_text(facts: &Facts) -> Option<String> {
    let eras = &facts.cluster.eras;
    let Some(running) = &eras.operation else {
        let undo = if eras.former.is_some() { "--undo returns to it, and " } else { "" };
        let text = format!("each server keeps the previous database; {undo}--finish deletes it");
        return (!eras.kept.is_empty()).then_some(text);
    };
    let what = match running.kind {
        OperationKind::Restore { .. } => "the restored database".to_owned(),
        OperationKind::Upgrade { .. } => format!("PostgreSQL {}", running.era.major),
        OperationKind::Undo(_) if is_reversing_undo(eras) => {
            "the database from before the undo".to_owned()
        }
        OperationKind::Undo(_) => "the former database".to_owned(),
    };
    let name = facts.name(running.server);
    if running.stage < OperationStage::StopPrimary && !facts.takes_part(running.server) {
        return Some(format!(
            "{name} prepares {what}, but does not answer; start it, or use --cancel"
        ));
    }
    Some(match running.stage {
        OperationStage::Preparing | OperationStage::Accepted => format!("{name} prepares {what}"),
        OperationStage::Ready => {
            format!("{}; run `pgraft failover restore --accept` or `--cancel`", running.report)
        }
        OperationStage::StopPrimary => format!("the primary stops, to make way for {what}"),
        OperationStage::AwaitingQuorum if running.is_alone => format!("{name} starts {what}"),
        OperationStage::AwaitingQuorum => {
            format!("{name} starts {what}, and takes commits when enough standbys have a copy")
        }
        OperationStage::Open if matches!(running.kind, OperationKind::Undo(_)) => {
            format!("the servers start {what}; if they cannot, use --cancel")
        }
        OperationStage::Open => format!("the cluster has changed to {what}"),
    })
}
