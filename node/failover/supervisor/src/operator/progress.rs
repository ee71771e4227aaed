//! Describes a restore or an upgrade, for the status and for the command that follows it.

use pgraft_failover::{Eras, Kind, Stage};
use pgraft_run_types::control::{Role, Server as Status};
use pgraft_run_types::eras::Progress;

use super::facts::Facts;

pub(super) fn command(of_upgrade: bool) -> &'static str {
    if of_upgrade { "upgrade" } else { "restore" }
}

/// Whether the running or last operation is an upgrade, if there was one.
pub(super) fn is_of_upgrade(facts: &Facts) -> Option<bool> {
    let kind = |reason: &str| [false, true].into_iter().find(|it| command(*it) == reason);
    match facts.cluster.eras.operation.as_ref().map(|it| &it.kind) {
        Some(Kind::Restore { .. }) => Some(false),
        Some(Kind::Upgrade { .. }) => Some(true),
        _ => facts.history.iter().rev().find_map(|it| kind(&it.reason)),
    }
}

/// Whether the running undo leads to the later of two databases.
pub(super) fn is_taking_back(eras: &Eras) -> bool {
    let has_changed = eras.stage() == Some(Stage::Open);
    eras.operation.iter().any(|it| matches!(it.kind, Kind::Undo(_)))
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
        Kind::Restore { .. } => "the restored database".to_owned(),
        Kind::Upgrade { .. } => format!("PostgreSQL {}", it.era.major),
        Kind::Undo(_) if is_taking_back(eras) => "the database from before the undo".to_owned(),
        Kind::Undo(_) => "the former database".to_owned(),
    };
    let name = facts.name(it.server);
    Some(match it.stage {
        Stage::Preparing | Stage::Accepted => format!("{name} prepares {what}"),
        Stage::Ready => {
            format!("{}; run `pgraft failover restore --accept` or `--cancel`", it.report)
        }
        Stage::Due => format!("the primary stops, to make way for {what}"),
        Stage::Closed if it.is_alone => format!("{name} starts {what}"),
        Stage::Closed => {
            format!("{name} starts {what}, and takes commits when enough standbys have a copy")
        }
        Stage::Open if matches!(it.kind, Kind::Undo(_)) => {
            format!("the servers start {what}; if they cannot, use --cancel")
        }
        Stage::Open => format!("the cluster has changed to {what}"),
    })
}

pub(super) fn of(facts: &Facts) -> Progress {
    let (eras, servers) = (facts.cluster.eras.clone(), &facts.servers);
    let note = |it: &Status| {
        // The standbys would report the planned stop of the primary as a failure.
        let only_waits = eras.stage() == Some(Stage::Due) && it.role == Role::Standby;
        (!it.note.is_empty() && !only_waits).then(|| format!("  {}: {}", it.name, it.note))
    };
    // A server that is away, or fails again and again, must not keep the command from ending.
    let is_busy = |it: &Status| {
        let has_waste = it.shelves.iter().flatten().any(|era| eras.is_over(*era));
        it.role != Role::Unknown
            && !it.failing
            && (has_waste || it.blank || !it.complete || it.role == Role::Waiting)
    };
    let primary = servers.iter().find(|it| it.role == Role::Primary && it.open);
    let is_running = eras
        .stage()
        .map_or(primary.is_some() && servers.iter().any(is_busy), |it| it != Stage::Ready);
    let result = primary
        .filter(|_| eras.stage().is_none())
        .map(|it| format!("{} is the primary, with PostgreSQL {}", it.name, eras.current.major));
    let state = operation(facts).filter(|_| eras.stage().is_some() || !is_running);
    let lines = result.into_iter().chain(state).chain(servers.iter().filter_map(note)).collect();
    Progress { number: eras.last, lines, is_running, failure: eras.failure, name: None }
}
