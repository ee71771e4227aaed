//! Plans `force` and `abandon`, which continue without the primary although it may have had more
//! commits.
//!
//! `force` lets the failover state machine promote a voter although too few voters have sent their
//! *leave report*, with which a server gives up the old primary and states the end of its WAL.
//! `abandon` needs no Raft majority: this server leaves the cluster, and runs as an ordinary one.

use pgraft_failover::{Command, Position, ServerId};
use pgraft_run_types::status::{Role, ServerStatus};

use super::advice::advice;
use super::discard::{self, DiscardKind};
use super::facts::Facts;
use super::goal::Goal;
use super::plans::{Loss, Plan, PlanStep, Planned, refuse};

/// Whether `abandon` acts, or only says what it would lose.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AbandonMode {
    Execute,
    CheckOnly,
}

/// Plans the promotion of the voter `name`. Without `lose_commits`, it refuses with the losses.
pub(super) fn force(facts: &Facts, name: &str, lose_commits: bool) -> Planned {
    let cluster = &facts.cluster;
    let id = facts.id(name)?;
    // `advice` is `None` if a server takes commits, unless a take-over (a new Raft cluster after a
    // disaster) has left this server out.
    if advice(facts).is_none() {
        return refuse("the cluster has a primary; use `pgraft failover switch`");
    } else if cluster.is_async_standby(id) {
        return refuse(format!("{name} is a copy; run `pgraft failover take-over` on it"));
    }
    let report = match cluster.leave_report(id) {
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
        Some(report) => Ok(report),
    };
    let chosen_end =
        report.or_else(|why| refuse(format!("{name} cannot be forced: {why}")))?.position;
    // The known loss reaches to the furthest WAL in a leave report or in the last heartbeat.
    let reported_ends = cluster.servers.values().filter_map(|it| Some(it.left?.position));
    let furthest = reported_ends
        .chain(facts.last_pulse.map(|pulse| pulse.primary_end))
        .max()
        .unwrap_or_default();
    let known = match furthest.lsn.bytes_since(chosen_end.lsn) {
        0 if chosen_end.timeline == furthest.timeline => {
            "the absent servers can be further".to_owned()
        }
        bytes => format!("it lacks at least {bytes} bytes, up to {}", position_text(furthest)),
    };
    let mut plan =
        Plan::for_server(name, vec![PlanStep::Send(Command::Force(id))], Goal::Serves(id));
    let end = position_text(chosen_end);
    let text =
        format!("acknowledged commits may be lost: the WAL of {name} ends at {end}, and {known}");
    discard::add_losses(facts, &mut plan, DiscardKind::Appointment, text)?;
    // A primary without a leave report may only be cut off, and still run.
    if cluster.leave_report(cluster.primary).is_none() {
        discard::warn_of_running_primary(facts, &mut plan);
    }
    warn_of_more_wal(facts, id, &mut plan);
    plan.refuse_unless(lose_commits)
}

fn warn_of_more_wal(facts: &Facts, chosen: ServerId, plan: &mut Plan) {
    if let Some(it) = facts.further_than(&facts.status(chosen)) {
        plan.add_loss(
            Loss::SavableCommits,
            format!("{} has more WAL; see `pgraft failover status`", it.name),
        );
    }
}

pub(super) fn position_text(Position { timeline, lsn }: Position) -> String {
    format!("{lsn} on timeline {timeline}")
}

/// Plans that this server leaves its cluster for good.
pub(super) fn abandon(facts: &Facts, mode: AbandonMode) -> Planned {
    let is_check = mode == AbandonMode::CheckOnly;
    let own @ ServerStatus { name, .. } = &facts.status(facts.own_id);
    // A server is `open` while it serves clients. If no other one is, the cluster does not count as
    // working, even if this server is its primary.
    let are_others_closed = facts.servers.iter().all(|it| it.id == own.id || !it.open);
    let cluster_works = advice(facts).is_none() && !are_others_closed;
    // `held` means that the operator has stopped the replay, and so has chosen the last commit.
    let replays_with_delay = own.delay.is_some_and(|it| !it.held);
    match own.role {
        Role::Released => {
            return refuse(format!("{name} is released; start its PostgreSQL yourself"));
        }
        // The command may be repeated.
        Role::Abandoned => {}
        _ if cluster_works => {
            return refuse("the cluster has a primary, so nothing needs to be abandoned");
        }
        _ if replays_with_delay => {
            return refuse(format!(
                "{name} is a delayed standby, and would lose the commits that it has not replayed; \
                 first choose its last commit with `pgraft failover replay {name} --to TIME`"
            ));
        }
        _ => {}
    }
    let steps = Vec::from_iter((!is_check).then_some(PlanStep::Abandon));
    let mut plan = Plan::for_server(name, steps, Goal::StepsDone);
    let change = match is_check {
        true => "will leave its cluster for good, without keys and failover",
        false => "is an ordinary server now",
    };
    let text = format!("{name} {change}, and may lack acknowledged commits");
    // A server that takes commits already keeps its history. For any other, `add_losses` also lists
    // what the discarded WAL means for logical slots and subscriptions.
    match own.open && matches!(own.role, Role::Primary | Role::Abandoned) {
        true => plan.add_loss(Loss::Commits, text),
        false => discard::add_losses(facts, &mut plan, DiscardKind::Alone, text)?,
    }
    warn_of_more_wal(facts, own.id, &mut plan);
    let text = "if the other servers return, they can continue on their own: keep them stopped, \
                and keep clients away from them";
    plan.add_loss(Loss::FutureCommits, text.to_owned());
    Ok(plan)
}
