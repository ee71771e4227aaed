//! Plans the commands of `pgraft failover` that concern one server: `remove`, `reinit` (a new base
//! backup), and `role --delay` and `replay` for a delayed standby.
//!
//! A *voter* counts for commits, and the role *copy* is an asynchronous standby. A server's *node*
//! is its member of the Raft cluster, which runs the failover state machine.

use pgraft_failover::{Command, Epoch, ServerId};
use pgraft_run_types::delay::{DelayRequest, delay_text};
use pgraft_run_types::status::{Role, ServerStatus};

use super::facts::Facts;
use super::goal::{Goal, RESULT_MS};
use super::plans::{Loss, Plan, PlanStep, Planned, refuse, refuse_after};
use super::successors::successor;
use crate::restart::why_needed;

/// Plans a switchover, a change of the role and the removal of the node, as far as each is needed.
/// The node itself refuses to remove a voter, so outdated facts do no harm.
pub(super) fn remove(facts: &Facts, name: &str) -> Planned {
    let cluster = &facts.cluster;
    let mut steps = Vec::new();
    // `node_names` includes removed nodes, so a name can occur twice. The highest id is taken.
    let Some((&id, _)) = facts.node_names.iter().rfind(|(_, it)| *it == name) else {
        let names = facts.names(facts.nodes.iter().map(|it| it.id));
        return refuse(format!("there is no server {name:?}; use {names}"));
    };
    if id == cluster.primary && cluster.members.len() == 1 {
        return refuse(format!("{name} is the only server; stop it instead"));
    } else if id == cluster.primary {
        // A standby may soon be ready, so `refuse_after` has the command planned again for a while.
        let failed = |why| refuse_after(RESULT_MS, format!("{name} is not removed: {why}"));
        let to = successor(facts, None).or_else(failed)?.id;
        let switch = Command::Switch { epoch: cluster.epoch, to: Some(to) };
        steps.extend([PlanStep::Send(switch), PlanStep::Await(Goal::HandedOver(id))]);
    }
    // A server that is no voter yet could be about to become one.
    if cluster.members.contains_key(&id) {
        steps.extend([PlanStep::Send(Command::MakeCopy(id)), PlanStep::Await(Goal::NoVoter(id))]);
    }
    steps.extend(facts.nodes.iter().any(|it| it.id == id).then_some(PlanStep::RemoveNode(id)));
    let mut plan = Plan::for_server(name, steps, Goal::Removed(id));
    // After a restore or a major upgrade, the servers keep the former database, and `--undo`
    // returns to it with the help of its voters.
    let was_former_voter = cluster.eras.former.iter().any(|it| it.rule.voters.contains(&id));
    plan.add_loss(
        Loss::Undo,
        was_former_voter.then(|| format!("--undo can no longer use the kept database of {name}")),
    );
    Ok(plan)
}

fn check_standby(facts: &Facts, id: ServerId) -> Planned<()> {
    if id != facts.cluster.primary {
        return Ok(());
    }
    refuse(format!("{} is the primary; run `pgraft failover switch` first", facts.name(id)))
}

/// Plans that a standby replaces its data directory by a base backup. The messages call that backup
/// a "copy". Only in the command `role NAME copy`, which `why_needed` can quote, is it the role.
pub(super) fn reinit(facts: &Facts, name: &str) -> Planned {
    let id = facts.id(name)?;
    check_standby(facts, id)?;
    // A primary that refuses clients is enough, because it may be waiting for this standby.
    if facts.primary().is_none() {
        return refuse("a copy needs a primary; see `pgraft failover status`");
    }
    let mut plan = Plan::for_server(name, vec![PlanStep::Reinit(id)], Goal::StepsDone);
    plan.report
        .push(format!("{name} gets a new copy; `pgraft failover status` shows the progress"));
    let confirms_commits = |other| {
        let it = facts.status(other);
        let serves_as_standby = it.role == Role::Standby && it.open;
        let has_complete_directory = it.health.complete;
        // A server also reports `catches_up` while it awaits a `reinit`. For `id`, the flag could
        // therefore come from an earlier run of this command.
        let has_caught_up = other == id || !it.wal.catches_up;
        serves_as_standby && has_complete_directory && has_caught_up
    };
    if let Some(why) = why_needed(&facts.cluster, id, confirms_commits) {
        plan.report.push(format!("the copy waits, because {why}"));
    }
    plan.add_loss(
        Loss::Delay,
        facts
            .is_delayed(id)
            .then(|| format!("the delay of {name} begins again, with the present database")),
    );
    Ok(plan)
}

/// Plans a request about a delay. A standby that is delayed already carries it out itself.
pub(super) fn delay(facts: &Facts, name: &str, request: &DelayRequest) -> Planned {
    let knows_cluster = facts.cluster.epoch != Epoch(0);
    let id = if name == facts.status(facts.own_id).name {
        facts.own_id
    } else if knows_cluster {
        facts.id(name)?
    } else {
        return refuse(format!("this server knows no cluster; run this on {name}"));
    };
    let standby = facts.status(id);
    let is_silent = standby.role == Role::Unknown;
    if is_silent {
        return refuse(format!("on {name}, {}", standby.note));
    }
    match (request, standby.delay) {
        (&DelayRequest::Delay { ms, .. }, None) => begin_delay(facts, id, ms),
        (_, None) => refuse(format!(
            "{name} has no delay; see `pgraft failover role {name} copy --delay TIME`"
        )),
        (&DelayRequest::Delay { ms, apply }, Some(it))
            if let Err(why) = check_delay(name, it.ms, it.held, ms, apply) =>
        {
            refuse(why)
        }
        _ => {
            Ok(Plan::for_server(name, vec![PlanStep::Delay(id, request.clone())], Goal::StepsDone))
        }
    }
}

/// Plans the delay of a standby that has none. All servers must run a release that knows delays.
fn begin_delay(facts: &Facts, id: ServerId, ms: u64) -> Planned {
    check_standby(facts, id)?;
    // The state machine stores delays in `sites`, which it has from its version 1.2 on.
    let is_old_machine = facts.cluster.sites.is_unsupported;
    let may_be_old = |it: &&ServerStatus| {
        // This field serves as a probe of the release: the old ones do not send it.
        let is_known_to_be_new = it.eras.recorded.is_some();
        // A silent server sends no field. It is an obstacle only if the machine must be upgraded.
        let answers = it.role != Role::Unknown;
        !is_known_to_be_new && (answers || is_old_machine)
    };
    if let Some(it) = facts.servers.iter().find(may_be_old) {
        return refuse(format!("{} is down or runs an older pgraft; upgrade it first", it.name));
    }
    let mut steps = Vec::from_iter(is_old_machine.then_some(PlanStep::UpgradeMachine));
    steps.push(PlanStep::Send(Command::Delay(id, ms)));
    Ok(Plan::for_server(&facts.name(id), steps, Goal::Delayed(id, ms)))
}

/// Whether a standby with this delay, held or not, may get another delay. The standby repeats the
/// check while it changes its schedule.
///
/// `is_held` means that the operator has stopped the replay. An `ms` of 0 ends the delay.
///
/// # Errors
/// What the change would replay, and the remedy.
pub fn check_delay(
    name: &str,
    old_ms: u64,
    is_held: bool,
    ms: u64,
    apply: bool,
) -> Result<(), String> {
    let what = if ms > 0 { format!("older than {}", delay_text(ms)) } else { "stored".to_owned() };
    if ms == 0 && is_held {
        Err(format!("{name} is held; run `pgraft failover replay {name} --resume` first"))
    } else if ms < old_ms && !apply {
        Err(format!(
            "{name} has a delay of {}, and would replay all that is {what}, also a mistake; add \
             --apply to accept this",
            delay_text(old_ms)
        ))
    } else {
        Ok(())
    }
}
