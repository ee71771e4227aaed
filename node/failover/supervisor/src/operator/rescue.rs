//! The commands that continue without the primary, although it can have had more commits.

use pgraft_failover::{Command, Position, ServerId};
use pgraft_run_types::status::{Role, ServerStatus};

use super::advice::advice;
use super::discard::{self, DiscardKind};
use super::facts::Facts;
use super::goal::Goal;
use super::plans::{Loss, Plan, Planned, Step, refuse};

pub(super) fn force(facts: &Facts, name: &str, lose_commits: bool) -> Planned {
    let (cluster, id) = (&facts.cluster, facts.id(name)?);
    if advice(facts).is_none() {
        return refuse("the cluster has a primary; use `pgraft failover switch`");
    } else if cluster.is_copy(id) {
        return refuse(format!("{name} is a copy; run `pgraft failover take-over` on it"));
    }
    let left = match cluster.leave_report(id) {
        _ if !cluster.rule.voters.contains(&id) => {
            Err("it is not a voter; run `pgraft failover take-over` on it")
        }
        None if cluster.paused => {
            Err("it states no position while failover is paused; run `pgraft failover resume`")
        }
        None => {
            Err("it has not stated its position yet; check `pgraft failover status`, and try again")
        }
        Some(_) if !facts.status(id).running => Err("its PostgreSQL does not run"),
        Some(left) => Ok(left),
    };
    let own = left.or_else(|why| refuse(format!("{name} cannot be forced: {why}")))?.position;
    let stated = cluster.servers.values().filter_map(|it| Some(it.left?.position));
    let furthest = stated.chain(facts.last_pulse.map(|it| it.0)).max().unwrap_or_default();
    let known = match furthest.lsn.bytes_since(own.lsn) {
        0 if own.timeline == furthest.timeline => "the absent servers can be further".to_owned(),
        bytes => format!("it lacks at least {bytes} bytes, up to {}", text_of(furthest)),
    };
    let mut plan = Plan::about(name, vec![Step::Send(Command::Force(id))], Goal::Serves(id));
    let end = text_of(own);
    let text =
        format!("acknowledged commits may be lost: the WAL of {name} ends at {end}, and {known}");
    discard::add(facts, &mut plan, DiscardKind::Appointment, text)?;
    if cluster.leave_report(cluster.primary).is_none() {
        discard::depose(facts, &mut plan);
    }
    name_further(facts, id, &mut plan);
    plan.refuse_unless(lose_commits)
}

fn name_further(facts: &Facts, chosen: ServerId, plan: &mut Plan) {
    if let Some(it) = facts.further_than(&facts.status(chosen)) {
        plan.lose(
            Loss::SavableCommits,
            format!("{} has more WAL; see `pgraft failover status`", it.name),
        );
    }
}

pub(super) fn text_of(Position { timeline, lsn }: Position) -> String {
    format!("{lsn} on timeline {timeline}")
}

pub(super) fn abandon(facts: &Facts, is_check: bool) -> Planned {
    let own @ ServerStatus { name, .. } = &facts.status(facts.own);
    let is_alone = facts.servers.iter().all(|it| it.id == own.id || !it.open);
    match own.role {
        Role::Released => {
            return refuse(format!("{name} is released; start its PostgreSQL yourself"));
        }
        Role::Abandoned => {}
        _ if advice(facts).is_none() && !is_alone => {
            return refuse("the cluster has a primary, so nothing needs to be abandoned");
        }
        _ if own.delay.is_some_and(|it| !it.held) => {
            return refuse(format!(
                "{name} is a delayed standby, and would lose the commits that it has not replayed; \
                 first choose its last commit with `pgraft failover replay {name} --to TIME`"
            ));
        }
        _ => {}
    }
    let steps = Vec::from_iter((!is_check).then_some(Step::Abandon));
    let mut plan = Plan::about(name, steps, Goal::Steps);
    let change = match is_check {
        true => "will leave its cluster for good, without keys and failover",
        false => "is an ordinary server now",
    };
    let text = format!("{name} {change}, and may lack acknowledged commits");
    match own.open && matches!(own.role, Role::Primary | Role::Abandoned) {
        true => plan.lose(Loss::Commits, text),
        false => discard::add(facts, &mut plan, DiscardKind::Alone, text)?,
    }
    name_further(facts, own.id, &mut plan);
    let text = "if the other servers return, they can continue on their own: keep them stopped, \
                and keep clients away from them";
    plan.lose(Loss::FutureCommits, text.to_owned());
    Ok(plan)
}
