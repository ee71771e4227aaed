//! `restore --to` and `restore --accept`.

use pgraft_failover::{
    Command, DiscardChange, EraChange, OperationKind, OperationStage, RecoveryTarget, ServerId,
};

use super::advice::advice;
use super::discard::{self, DiscardKind};
use super::facts::{Facts, Inquiry};
use super::goal::Goal;
use super::plans::{self, Loss, Plan, Planned, listed, refuse};

fn target(facts: &Facts, to: &str) -> Planned<(RecoveryTarget, String)> {
    let found = facts.read(Inquiry::Target(to.to_owned()))?;
    Ok(found.target.clone().expect("the own server answers with a target or a problem"))
}

pub(super) fn begin(facts: &Facts, to: &str, on: Option<&str>, from: Option<String>) -> Planned {
    let (id, eras) = (facts.id(on.unwrap_or(&facts.status(facts.own).name))?, &facts.cluster.eras);
    let ((wanted, text), name) = (target(facts, to)?, facts.name(id));
    let kind = OperationKind::Restore { target: wanted, from };
    let serves = if facts.serving().is_some() { "; the cluster goes on serving" } else { "" };
    let report = format!("restoring to {text} on {name}{serves}");
    // The database of an unfinished operation can be lost, too.
    let is_lost =
        facts.furthest().is_none() && advice(facts).is_some_and(|it| !it.remedies.is_empty());
    let stuck = eras.stage().filter(|it| *it >= OperationStage::AwaitingQuorum && is_lost);
    if stuck.is_none() {
        if eras.operation.iter().any(|it| (&it.kind, it.server) == (&kind, id)) {
            return Ok(Plan::saying(report, Goal::Restored(eras.last_operation)));
        }
        facts.check_idle()?;
    }
    facts.check_servers(|it| it == id)?;
    if facts.status(id).eras.left_behind {
        return refuse(format!(
            "{name} has kept a former database; return to that one with `pgraft failover restore \
             --undo`, or restore on another server"
        ));
    }
    let end = facts.ask_primary(Inquiry::SwitchWal)?.and_then(|it| it.end);
    let last = match (wanted, target(facts, "now")?) {
        (RecoveryTarget::Time(us), (RecoveryTarget::Time(now_us), now)) if us > now_us => Some(now),
        (RecoveryTarget::Lsn(lsn), _) => end.filter(|end| lsn > *end).map(|lsn| lsn.to_string()),
        _ => None,
    };
    if let Some(last) = last {
        return refuse(format!("{text} lies in the future; the last target is {last}"));
    }
    let mut plan = Plan { report: vec![report], ..facts.begin(facts.present(), kind, id, false) };
    let rest = [OperationStage::AwaitingQuorum, OperationStage::Open]
        .into_iter()
        .filter(|it| stuck.is_some_and(|now| now <= *it));
    plan.steps
        .splice(..0, rest.map(|stage| facts.era_step(EraChange::StageDone(stage, String::new()))));
    Ok(plan)
}

pub(super) fn accept(facts: &Facts, alone: bool, lose_commits: bool) -> Planned {
    let (cluster, operation) = (&facts.cluster, facts.cluster.eras.operation.as_ref());
    let restore = operation.filter(|it| matches!(it.kind, OperationKind::Restore { .. }));
    let Some(it) = restore.filter(|it| it.stage >= OperationStage::Ready) else {
        return refuse("no restored database is ready; run `pgraft failover restore --to TIME`");
    };
    let mut plan = Plan::saying(&it.report, facts.era_goal(it.era.number));
    plan.steps.extend(alone.then(|| facts.era_step(EraChange::AllowAlone)));
    if it.stage < OperationStage::AwaitingQuorum && !discard::can_stop_primary(facts) {
        if cluster.discards.is_unsupported {
            return refuse(format!(
                "{} does not answer, and a server had an older pgraft; start the missing voters, \
                 or restore by hand",
                facts.name(cluster.primary)
            ));
        }
        discard::depose(facts, &mut plan);
        plan.steps.push(plans::Step::Send(Command::Discard(DiscardChange::Depose(it.era.number))));
    }
    if it.stage == OperationStage::Ready {
        replace_database(facts, it.server, alone || it.is_alone, &mut plan)?;
    }
    let is_accepted = lose_commits || !plan.loses(Loss::FutureCommits);
    plan.refuse_unless(is_accepted)
}

/// An absent server changes its database when it returns.
fn replace_database(facts: &Facts, founder: ServerId, alone: bool, plan: &mut Plan) -> Planned<()> {
    let (cluster, name) = (&facts.cluster, facts.name(founder));
    if facts.is_delayed(founder) {
        plan.lose(Loss::Delay, format!("{name} has no delay until another server is the primary"));
    } else if cluster.copies.contains(&founder) && facts.serving().is_some() {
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
    discard::add(
        facts,
        plan,
        DiscardKind::Database(&[]),
        format!("lost: all later commits{}", facts.end_of_wal()),
    )?;
    facts.leave_behind(plan, founder);
    plan.steps.push(facts.era_step(EraChange::StageDone(OperationStage::Ready, String::new())));
    Ok(())
}
