//! `restore --to` and `restore --accept`.

use pgraft_failover::{Kind, Stage, Step, Target};
use pgraft_run_types::control::lsn_text;

use super::discard;
use super::facts::{Facts, Inquiry};
use super::goal::Goal;
use super::plans::{Loss, Plan, Planned, refuse};

fn target(facts: &Facts, to: &str) -> Planned<(Target, String)> {
    let found = facts.read(Inquiry::Target(to.to_owned()))?;
    Ok(found.target.clone().expect("the own server answers with a target or a problem"))
}

pub(super) fn begin(facts: &Facts, to: &str, on: Option<&str>, from: Option<String>) -> Planned {
    let (id, eras) = (facts.id(on.unwrap_or(&facts.status(facts.own).name))?, &facts.cluster.eras);
    let ((wanted, text), name) = (target(facts, to)?, facts.name(id));
    let kind = Kind::Restore { target: wanted, from };
    let report = format!("restoring to {text} on {name}; the cluster goes on serving");
    if eras.operation.iter().any(|it| (&it.kind, it.server) == (&kind, id)) {
        return Ok(Plan::saying(report, Goal::Restored(eras.last)));
    }
    facts.check_idle().and_then(|()| facts.check_servers(|it| it == id))?;
    if facts.status(id).left_behind {
        return refuse(format!(
            "{name} has kept a former database; return to that one with `pgraft failover restore \
             --undo`, or restore on another server"
        ));
    }
    let end = facts.ask_primary(Inquiry::Archive)?.and_then(|it| it.end);
    let last = match (wanted, target(facts, "now")?) {
        (Target::Time(us), (Target::Time(now_us), now)) if us > now_us => Some(now),
        (Target::Lsn(lsn), _) => end.filter(|end| lsn > *end).map(lsn_text),
        _ => None,
    };
    if let Some(last) = last {
        return refuse(format!("{text} lies in the future; the last target is {last}"));
    }
    Ok(Plan { report: vec![report], ..facts.begin(facts.present(), kind, id, false) })
}

pub(super) fn accept(facts: &Facts, alone: bool) -> Planned {
    let (cluster, operation) = (&facts.cluster, facts.cluster.eras.operation.as_ref());
    let restore = operation.filter(|it| matches!(it.kind, Kind::Restore { .. }));
    let Some(it) = restore.filter(|it| it.stage >= Stage::Ready) else {
        return refuse("no restored database is ready; run `pgraft failover restore --to TIME`");
    };
    let (mut plan, name) =
        (Plan::saying(&it.report, facts.era_goal(it.era.number)), facts.name(it.server));
    plan.steps.extend(alone.then(|| facts.era_step(Step::Alone)));
    if it.stage > Stage::Ready {
        return Ok(plan);
    } else if facts.is_delayed(it.server) {
        plan.lose(Loss::Delay, format!("{name} has no delay until another server is the primary"));
    } else if cluster.copies.contains(&it.server) {
        return refuse(format!(
            "{name} would become the primary, but is a copy; run `pgraft failover role {name} \
             voter`, or restore on another server"
        ));
    }
    facts.check_servers(|_| true)?;
    let problems = facts.problems(&facts.ask_all(Inquiry::Restore)?);
    if !problems.is_empty() {
        return refuse(problems.join("\n"));
    }
    plan.lose(Loss::Commits, format!("lost: all later commits{}", facts.end_of_wal()));
    discard::add_readers(facts, &mut plan)?;
    facts.leave_behind(&mut plan, it.server);
    plan.steps.push(facts.era_step(Step::Pass(Stage::Ready, String::new())));
    Ok(plan)
}
