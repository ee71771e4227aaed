//! Plans a point-in-time restore of the whole cluster. `restore --to` lets one server recover a
//! backup beside the running database, which loses nothing. `restore --accept` then replaces the
//! cluster's database by the recovered one, which begins a new *era* and discards all later
//! commits. The failover state machine records the stage of this *operation*.
//!
//! The stages are, in this order: `Preparing` (the recovery), `Ready` (it waits for `--accept`),
//! `Accepted`, `StopPrimary`, and then with the new database `AwaitingQuorum` (no commits until
//! standbys have it) and `Open`. The step `StageDone` ends a stage. A *voter* is the primary or a
//! synchronous standby, and a server that "is a copy" is an asynchronous standby.

use pgraft_failover::{
    Command, DiscardChange, EraChange, OperationKind, OperationStage, RecoveryTarget, ServerId,
};

use super::advice::advice;
use super::discard::{self, DiscardKind};
use super::eras::Opening;
use super::facts::{Facts, Inquiry};
use super::goal::Goal;
use super::plans::{self, Loss, Plan, Planned, listed, refuse};

/// Interprets a value of `--to`. Returns the recovery target, and its text for messages.
fn parse_target(facts: &Facts, to: &str) -> Planned<(RecoveryTarget, String)> {
    let found = facts.parse_argument(Inquiry::Target(to.to_owned()))?;
    Ok(found.target.clone().expect("the own server answers with a target or a problem"))
}

/// Plans `restore --to`, with the flags `--on` and `--from`. If the same restore runs already, the
/// plan only waits for it.
pub(super) fn begin(facts: &Facts, to: &str, on: Option<&str>, from: Option<String>) -> Planned {
    let id = facts.id(on.unwrap_or(&facts.status(facts.own_id).name))?;
    let eras = &facts.cluster.eras;
    let (wanted, text) = parse_target(facts, to)?;
    let name = facts.name(id);
    let kind = OperationKind::Restore { target: wanted, from };
    let serves =
        if facts.serving_primary().is_some() { "; the cluster goes on serving" } else { "" };
    let report = format!("restoring to {text} on {name}{serves}");
    // A restore is normally refused while another operation runs. But that one can never end if it
    // has replaced the database, and the new one is lost. This is assumed if no server could be
    // promoted (`furthest`), and the status advises a command instead of waiting.
    let is_lost =
        facts.furthest().is_none() && advice(facts).is_some_and(|it| !it.remedies.is_empty());
    let stuck_stage = eras.stage().filter(|it| *it >= OperationStage::AwaitingQuorum && is_lost);
    if stuck_stage.is_none() {
        if eras.operation.iter().any(|it| (&it.kind, it.server) == (&kind, id)) {
            return Ok(Plan::with_report(report, Goal::Restored(eras.last_operation)));
        }
        facts.check_idle()?;
    }
    // Only the server that recovers the backup must be present.
    facts.check_servers(|it| it == id)?;
    // Only a delayed standby is left behind: it has stayed with the database of a former era.
    if facts.status(id).eras.left_behind {
        return refuse(format!(
            "{name} has kept a former database; return to that one with `pgraft failover restore \
             --undo`, or restore on another server"
        ));
    }
    // The primary closes its WAL segment, so that the archive gets the latest commits.
    let end = facts.ask_primary(Inquiry::SwitchWal)?.and_then(|it| it.end);
    let exceeded_limit = match (wanted, parse_target(facts, "now")?) {
        (RecoveryTarget::Time(us), (RecoveryTarget::Time(now_us), now)) if us > now_us => Some(now),
        (RecoveryTarget::Lsn(lsn), _) => end.filter(|end| lsn > *end).map(|lsn| lsn.to_string()),
        _ => None,
    };
    if let Some(last) = exceeded_limit {
        return refuse(format!("{text} lies in the future; the last target is {last}"));
    }
    let mut plan = Plan {
        report: vec![report],
        ..facts.begin_operation(facts.current_era(), kind, id, Opening::WithQuorum)
    };
    // A stuck operation must pass its remaining stages before the new one can begin.
    let remaining_stages = [OperationStage::AwaitingQuorum, OperationStage::Open]
        .into_iter()
        .filter(|it| stuck_stage.is_some_and(|now| now <= *it));
    plan.steps.splice(
        ..0,
        remaining_stages.map(|stage| facts.era_step(EraChange::StageDone(stage, String::new()))),
    );
    Ok(plan)
}

/// Plans `restore --accept`. With `alone`, the restored database takes commits before a standby has
/// copied it.
pub(super) fn accept(facts: &Facts, alone: bool, lose_commits: bool) -> Planned {
    let cluster = &facts.cluster;
    let operation = facts.cluster.eras.operation.as_ref();
    let restore = operation.filter(|it| matches!(it.kind, OperationKind::Restore { .. }));
    let Some(restore) = restore.filter(|it| it.stage >= OperationStage::Ready) else {
        return refuse("no restored database is ready; run `pgraft failover restore --to TIME`");
    };
    let mut plan = Plan::with_report(&restore.report, facts.era_goal(restore.era.number));
    plan.steps.extend(alone.then(|| facts.era_step(EraChange::AllowAlone)));
    // The old primary must stop before the new era begins. If neither it nor enough voters can
    // confirm that, `Depose` lets the machine go on without it. An old machine lacks that command.
    if restore.stage < OperationStage::AwaitingQuorum && !discard::can_stop_primary(facts) {
        if cluster.discards.is_unsupported {
            return refuse(format!(
                "{} does not answer, and a server had an older pgraft; start the missing voters, \
                 or restore by hand",
                facts.name(cluster.primary)
            ));
        }
        discard::warn_of_running_primary(facts, &mut plan);
        plan.steps.push(plans::PlanStep::Send(Command::Discard(DiscardChange::Depose(
            restore.era.number,
        ))));
    }
    // At a later stage the restore is accepted already, and the command is a repetition.
    if restore.stage == OperationStage::Ready {
        replace_database(facts, restore.server, alone || restore.is_alone, &mut plan)?;
    }
    // `--accept` itself agrees to the loss of past commits. `--lose-commits` is needed only if a
    // primary that is cut off could acknowledge further ones.
    let is_accepted = lose_commits || !plan.loses(Loss::FutureCommits);
    plan.refuse_unless(is_accepted)
}

/// Checks that the servers can change to the database that `founder` has recovered, and adds that
/// step and its losses. An absent server changes its database when it returns.
fn replace_database(facts: &Facts, founder: ServerId, alone: bool, plan: &mut Plan) -> Planned<()> {
    let cluster = &facts.cluster;
    let name = facts.name(founder);
    if facts.is_delayed(founder) {
        plan.add_loss(
            Loss::Delay,
            format!("{name} has no delay until another server is the primary"),
        );
    } else if cluster.copies.contains(&founder) && facts.serving_primary().is_some() {
        return refuse(format!(
            "{name} would become the primary, but is a copy; run `pgraft failover role {name} \
             voter`, or restore on another server"
        ));
    }
    facts.check_servers(|id| id == founder)?;
    let absent = facts.servers.iter().filter(|it| !facts.takes_part(it.id)).map(|it| &it.name);
    if !alone && !facts.has_standbys_for(founder) {
        let what = "too few voters could copy the restored database; add --alone, or start these";
        return refuse(listed(what, absent).unwrap_or_default());
    }
    plan.report.extend(listed("absent servers, which get the database when they return", absent));
    let problems = facts.problems(&facts.ask_all(Inquiry::Restore)?);
    if !problems.is_empty() {
        return refuse(problems.join("\n"));
    }
    discard::add_losses(
        facts,
        plan,
        DiscardKind::Database(&[]),
        format!("lost: all later commits{}", facts.wal_end_text()),
    )?;
    facts.warn_of_delayed_standbys(plan, founder);
    plan.steps.push(facts.era_step(EraChange::StageDone(OperationStage::Ready, String::new())));
    Ok(())
}
