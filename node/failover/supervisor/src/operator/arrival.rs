//! When a restore, an upgrade or `--finish` has reached its goal. No time limits this wait.

use pgraft_failover::{Era, EraEnd, OperationStage};
use pgraft_run_types::eras::{CommandProgress, STEPS};
use pgraft_run_types::status::{Role, ServerStatus};

use super::advice::advice;
use super::facts::{Facts, reason};
use super::plans::listed;
use super::progress::operation;

/// The primary, if it takes commits and has stopped its subscriptions where it must.
pub(super) fn settled(facts: &Facts) -> Option<&ServerStatus> {
    facts.serving().filter(|it| !facts.cluster.is_unsettled() || it.eras.current.is_none())
}

fn has_waste(facts: &Facts, it: &ServerStatus) -> bool {
    it.eras
        .recorded
        .iter()
        .flatten()
        .any(|era| facts.cluster.eras.is_obsolete(*era) && Some(*era) != it.eras.current)
}

/// A server that is away, or fails again and again, must not keep the command from ending.
fn is_busy(facts: &Facts, primary: &ServerStatus, it: &ServerStatus) -> bool {
    let has_room =
        it.eras.current.is_some() && it.health.defects.iter().all(|it| it.kind != "slots");
    let lacks_slots =
        has_room && primary.slots.physical.iter().any(|name| !it.slots.physical.contains(name));
    let has_arrived =
        facts.is_current(it) && it.health.complete && it.role != Role::Waiting && !lacks_slots;
    let can_delete = !it.eras.cannot_delete
        && if it.eras.left_behind {
            it.eras.current.is_some()
        } else {
            it.open || !it.health.failing
        };
    facts.takes_part(it.id)
        && ((has_waste(facts, it) && can_delete)
            || !(has_arrived || it.health.failing || it.delay.is_some()))
}

/// What an operator must know about the backups from before an upgrade.
fn old_version(facts: &Facts) -> Option<String> {
    let eras = &facts.cluster.eras;
    let old = &eras.former.as_ref().filter(|it| it.era.major < eras.current.major)?.era;
    let (timeline, EraEnd { tail, .. }) = facts.cluster.discards.ending_of(old.number)?;
    let mut text = format!(
        "to restore a backup of PostgreSQL {} by hand, set recovery_target_timeline = {timeline}",
        old.major
    );
    if tail.archived? < tail.end.lsn {
        text += "\nthe archive lacks the last WAL of that version; --finish archives it, but with \
                 pgBackRest only before `stanza-upgrade`";
    }
    Some(text)
}

/// `era` is the database that the cluster must have in the end.
pub(super) fn of(facts: &Facts, era: Era) -> CommandProgress {
    let (eras, stage) = (&facts.cluster.eras, facts.cluster.eras.stage());
    let primary = settled(facts).filter(|_| stage.is_none());
    let has_arrived =
        primary.is_some_and(|primary| !facts.servers.iter().any(|it| is_busy(facts, primary, it)));
    let is_running = !has_arrived && stage != Some(OperationStage::Ready);
    let result = primary
        .map(|it| format!("{} is the primary, with PostgreSQL {}", it.name, eras.current.major));
    let mut lines = Vec::from_iter(result);
    lines.extend(operation(facts).filter(|_| stage.is_some() || !is_running));
    lines.extend(old_version(facts).filter(|_| !is_running));
    // The standbys would report the planned stop of the primary as a failure.
    let matters = |it: &&ServerStatus| {
        !it.note.is_empty()
            && (stage, it.role) != (Some(OperationStage::StopPrimary), Role::Standby)
    };
    lines.extend(
        facts.servers.iter().filter(matters).map(|it| format!("  {}: {}", it.name, it.note)),
    );
    let is_held_up = stage.is_none_or(|it| it >= OperationStage::StopPrimary)
        && facts.servers.iter().any(|it| !facts.answers(it.id));
    lines
        .extend(advice(facts).filter(|it| is_held_up && !it.remedies.is_empty()).map(|it| it.text));
    let is_other = stage.is_none() && eras.current.number != era;
    let failure = eras
        .failure
        .clone()
        .or_else(|| is_other.then(|| "the operation has been given up".to_owned()));
    CommandProgress {
        number: eras.last_operation,
        lines,
        step: None,
        is_running,
        failure,
        name: None,
    }
}

pub(super) fn with_step(facts: &Facts, era: Era) -> CommandProgress {
    let step = match facts.cluster.eras.stage() {
        Some(OperationStage::Preparing | OperationStage::Ready | OperationStage::Accepted) => {
            Some(1)
        }
        Some(OperationStage::StopPrimary) => Some(2),
        Some(OperationStage::AwaitingQuorum) => Some(3),
        Some(OperationStage::Open) => Some(4),
        None => settled(facts).map(|_| STEPS),
    };
    CommandProgress { step, ..of(facts, era) }
}

pub(super) fn of_finish(facts: &Facts) -> CommandProgress {
    let mut now = of(facts, facts.cluster.eras.current.number);
    if !now.is_running {
        let absent = facts.servers.iter().filter(|it| !facts.takes_part(it.id)).map(|it| &it.name);
        now.lines
            .extend(listed("servers that delete their other databases when they return", absent));
        let failed = facts.answering().find(|it| facts.takes_part(it.id) && has_waste(facts, it));
        now.failure = failed.map(|it| match it.eras.current {
            None if it.eras.left_behind => {
                format!("{} runs an older pgraft, and deletes nothing; upgrade it", it.name)
            }
            _ => format!(
                "{} has not deleted its other databases; {}",
                it.name,
                reason(it, it.health.failures)
            ),
        });
    }
    now
}
