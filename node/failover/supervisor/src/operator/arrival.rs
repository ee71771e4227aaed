//! Decides whether a restore, a major upgrade or their `--finish` is complete, and builds the
//! progress that the command prints while it waits. This wait has no time limit.
//!
//! A restore or an upgrade (an *operation*) gives the cluster a new database, which begins a new
//! *era*. Each server keeps the databases of other eras until `--finish`. A server whose status has
//! no `eras.current` runs release 1.1.0 or older.
//!
//! The stages of an operation are `Preparing`; for a restore, `Ready` and `Accepted`;
//! `StopPrimary`; and with the new database, `AwaitingQuorum` and `Open`. Then the operation ends,
//! and has no stage. The command still waits until the standbys have *arrived*: they run the new
//! database, and have the primary's physical slots.

use pgraft_failover::{Era, EraEnd, OperationStage};
use pgraft_run_types::eras::{CommandProgress, STEPS};
use pgraft_run_types::status::{DefectKind, Role, ServerStatus};

use super::advice::advice;
use super::facts::{Facts, failure_reason};
use super::plans::listed;
use super::progress::operation_text;

/// The primary, if it takes commits and has nothing left to clean up. After a command has discarded
/// commits, the primary must disable its logical subscriptions, which could otherwise skip rows. An
/// older release never disables them, so nothing waits for that.
pub(super) fn settled_primary(facts: &Facts) -> Option<&ServerStatus> {
    facts
        .serving_primary()
        .filter(|it| !facts.cluster.must_disable_subscriptions() || it.eras.current.is_none())
}

/// Whether the server still has a database that it should delete.
fn has_obsolete_database(facts: &Facts, server: &ServerStatus) -> bool {
    server
        .eras
        .recorded
        .iter()
        .flatten()
        .any(|era| facts.cluster.eras.is_obsolete(*era) && Some(*era) != server.eras.current)
}

/// Whether the command must still wait for this server to get the new database, or to delete an
/// obsolete one. A server that is absent, or fails again and again, must not keep the command from
/// ending.
fn is_awaited(facts: &Facts, primary: &ServerStatus, server: &ServerStatus) -> bool {
    // A standby duplicates the primary's physical slots, unless it is too old or has a defect.
    let can_create_slots = server.eras.current.is_some()
        && server.health.defects.iter().all(|defect| defect.kind != DefectKind::Slots);
    let lacks_slots = can_create_slots
        && primary.slots.physical.iter().any(|name| !server.slots.physical.contains(name));
    let has_arrived = facts.is_in_current_era(server)
        && server.health.complete
        && server.role != Role::Waiting
        && !lacks_slots;
    // A deletion is awaited only if it can be expected. `cannot_delete` means that it has failed. A
    // delayed standby that still runs a former database (`left_behind`) deletes nothing if its
    // release is old. Any other server is given up if it both refuses clients and keeps failing.
    let can_delete = !server.eras.cannot_delete
        && if server.eras.left_behind {
            server.eras.current.is_some()
        } else {
            server.open || !server.health.failing
        };
    let is_deleting = has_obsolete_database(facts, server) && can_delete;
    // A delayed standby keeps its database until a `reinit`, so it is not expected to arrive.
    let is_changing_database = !(has_arrived || server.health.failing || server.delay.is_some());
    facts.takes_part(server.id) && (is_deleting || is_changing_database)
}

/// What an operator must know about the backups from before an upgrade.
fn old_backups_hint(facts: &Facts) -> Option<String> {
    let eras = &facts.cluster.eras;
    let old = &eras.former.as_ref().filter(|it| it.era.major < eras.current.major)?.era;
    let (timeline, EraEnd { tail, .. }) = facts.cluster.discards.end_of_era(old.number)?;
    let mut text = format!(
        "to restore a backup of PostgreSQL {} by hand, set recovery_target_timeline = {timeline}",
        old.major
    );
    // `tail` says where the old version's WAL ends, and how far it is archived. If no archived
    // position is known, there is no hint at all.
    if tail.archived? < tail.end.lsn {
        text += "\nthe archive lacks the last WAL of that version; --finish archives it, but with \
                 pgBackRest only before `stanza-upgrade`";
    }
    Some(text)
}

/// The progress of the last operation. It has failed if it ends in another era than `era`.
pub(super) fn progress(facts: &Facts, era: Era) -> CommandProgress {
    let eras = &facts.cluster.eras;
    let stage = facts.cluster.eras.stage();
    let has_operation = stage.is_some();
    let primary = if has_operation { None } else { settled_primary(facts) };
    let has_arrived = primary
        .is_some_and(|primary| !facts.servers.iter().any(|it| is_awaited(facts, primary, it)));
    // In the stage `Ready`, a restore waits for the operator's `--accept`, so the command ends.
    let is_running = !has_arrived && stage != Some(OperationStage::Ready);
    let result = primary
        .map(|it| format!("{} is the primary, with PostgreSQL {}", it.name, eras.current.major));
    let mut lines = Vec::from_iter(result);
    if has_operation || !is_running {
        lines.extend(operation_text(facts));
    }
    if !is_running {
        lines.extend(old_backups_hint(facts));
    }
    // The standbys would report the planned stop of the primary as a failure.
    let has_relevant_note = |it: &&ServerStatus| {
        !it.note.is_empty()
            && (stage, it.role) != (Some(OperationStage::StopPrimary), Role::Standby)
    };
    lines.extend(
        facts
            .servers
            .iter()
            .filter(has_relevant_note)
            .map(|it| format!("  {}: {}", it.name, it.note)),
    );
    // From the stop of the primary on, a silent server can block the command for ever. So the
    // progress shows the advice of the status, if that names a command.
    let is_held_up = stage.is_none_or(|it| it >= OperationStage::StopPrimary)
        && facts.servers.iter().any(|it| !facts.answers(it.id));
    if is_held_up
        && let Some(advice) = advice(facts)
        && !advice.remedies.is_empty()
    {
        lines.push(advice.text);
    }
    let has_ended_in_other_era = stage.is_none() && eras.current.number != era;
    let failure = eras
        .failure
        .clone()
        .or_else(|| has_ended_in_other_era.then(|| "the operation has been given up".to_owned()));
    CommandProgress {
        number: eras.last_operation,
        lines,
        step: None,
        is_running,
        failure,
        name: None,
    }
}

/// Like [`progress`], with the number that the command prints as in `[2/5]`.
pub(super) fn progress_with_step(facts: &Facts, era: Era) -> CommandProgress {
    let step = match facts.cluster.eras.stage() {
        Some(OperationStage::Preparing | OperationStage::Ready | OperationStage::Accepted) => {
            Some(1)
        }
        Some(OperationStage::StopPrimary) => Some(2),
        Some(OperationStage::AwaitingQuorum) => Some(3),
        Some(OperationStage::Open) => Some(4),
        // The last step, number `STEPS`, is the wait for the standbys.
        None => settled_primary(facts).map(|_| STEPS),
    };
    CommandProgress { step, ..progress(facts, era) }
}

/// The progress of `--finish`. It has failed if a running server could not delete a database.
pub(super) fn finish_progress(facts: &Facts) -> CommandProgress {
    let mut current = progress(facts, facts.cluster.eras.current.number);
    if !current.is_running {
        let absent = facts.servers.iter().filter(|it| !facts.takes_part(it.id)).map(|it| &it.name);
        current
            .lines
            .extend(listed("servers that delete their other databases when they return", absent));
        let failed = facts
            .answering()
            .find(|it| facts.takes_part(it.id) && has_obsolete_database(facts, it));
        current.failure = failed.map(|it| match it.eras.current {
            None if it.eras.left_behind => {
                format!("{} runs an older pgraft, and deletes nothing; upgrade it", it.name)
            }
            _ => format!(
                "{} has not deleted its other databases; {}",
                it.name,
                // With the present count, no failure is new, so this gives the server's note.
                failure_reason(it, it.health.failures)
            ),
        });
    }
    current
}
