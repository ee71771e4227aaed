//! Carries out the operator's commands that lose nothing: `switch`, `pause`, `resume`, `role` and
//! `prefer`. Each sends a command through Raft to the failover state machine, and waits for its
//! effect. The other commands share the functions for sending and waiting.
//!
//! The [`Keeper`] makes the decisions of this server, and has its view of the cluster. The [`Hub`]
//! gives access to the keeper and to the Raft node.

use std::time::Duration;

use pgraft_failover::{Cluster, Command, ServerId};
use pgraft_run_types::control::Response;
use pgraft_run_types::delay;
use pgraft_run_types::status::{HealthStatus, PoolStatus, Role, ServerStatus};
use pgraft_supervisor::keeper::{Keeper, KeeperRequest, PendingRequest};
use pgraft_supervisor::operator::{self, failure_reason};
use tokio::time::{Instant, sleep, timeout};

use super::status;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::machine::read_linearizably;
use crate::node::REQUEST_LIMIT;
use crate::parts::Parts;
use crate::steps;

/// How long a command waits for its visible result, after it has taken effect.
pub(super) const RESULT_LIMIT: Duration = Duration::from_secs(20);
/// How long a primary may need to stop. Its checkpoint can take minutes.
pub(super) const HAND_OVER_MAX: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(20);

/// The response for a success. `name` is the server that the command has selected or changed.
pub(super) fn done(message: impl Into<String>, name: Option<&str>) -> Result<Response> {
    Ok(Response::Done { message: message.into(), name: name.map(str::to_owned) })
}

/// Reads the state of the cluster linearizably, which needs a majority of the nodes.
pub(super) async fn read_cluster(hub: &Hub) -> Result<Cluster> {
    let read = read_linearizably(hub, REQUEST_LIMIT).await;
    let refusal = |error| format!("this needs a majority of the nodes: {error}");
    // If survivors of a disaster have formed a new cluster (a take-over), that is the better
    // reason.
    read.or_else(|error| retryable(hub.take_over_text().unwrap_or_else(|| refusal(error))))?;
    let cluster = hub.keeper().cluster().cloned();
    cluster.map_or_else(|| retryable("the cluster is not founded yet; start its first server"), Ok)
}

pub(super) fn id_of(cluster: &Cluster, name: &str) -> Result<ServerId> {
    operator::server_id(cluster, name).or_else(retryable)
}

/// Sends a command to the state machine, and waits a limited time until this server sees its
/// effect.
pub(super) async fn send(hub: &Hub, command: &Command) -> Result<()> {
    let index = hub.node.command(command).await?;
    hub.wait_at_most(RESULT_LIMIT, |keeper| keeper.raft_index() >= index).await;
    Ok(())
}

/// Sends a request to the keeper. Waits until `is_reached`, or until a step fails or hangs.
pub(super) async fn request_and_wait(
    parts: &Parts,
    request: KeeperRequest,
    limit: Duration,
    is_reached: impl Fn(&Keeper) -> bool,
) -> Result<()> {
    let hub = parts.hub;
    let failures_before = hub.keeper().failure_count();
    let began = Instant::now();
    hub.request(request)?;
    // A stuck step is one that should be quick, and has run for long. It ends the wait early.
    let is_overdue = || {
        began.elapsed() > limit || (began.elapsed() > RESULT_LIMIT / 2 && steps::stuck().is_some())
    };
    let result = |keeper: &Keeper| {
        if is_reached(keeper) {
            Some(Ok(()))
        } else if keeper.failure_count() > failures_before {
            Some(retryable(keeper.last_failure()))
        } else if is_overdue() {
            Some(retryable(format!(
                "the work goes on; {}",
                failure_reason(&status::own(parts), failures_before)
            )))
        } else {
            None
        }
    };
    hub.wait_for(result).await
}

/// Waits until the chosen server takes commits. `before` is its status from before the switchover,
/// so that only new failures count.
async fn until_it_serves(parts: &'static Parts, before: &ServerStatus) -> Result<()> {
    let hub = parts.hub;
    let ServerStatus { id, name, health: HealthStatus { failures, .. }, .. } = before;
    let began = Instant::now();
    loop {
        let now = status::of(parts, *id).await;
        // An open server admits clients. An abandoned one has left the cluster, and serves alone.
        if now.open && matches!(now.role, Role::Primary | Role::Abandoned) {
            return Ok(());
        }
        let primary = hub.keeper().cluster().map_or(0, |cluster| cluster.primary);
        let has_failed =
            now.health.failures > *failures && !matches!(now.role, Role::Primary | Role::Promoting);
        let why = failure_reason(&now, *failures);
        if primary != *id {
            let primary = hub.keeper().name_of(primary);
            let facts = status::facts(parts, status::COMMAND_LIMIT).await;
            let why = operator::switchover_obstacle(&facts, *id).unwrap_or(why);
            return retryable(format!(
                "{name} has not taken over; {primary} is the primary; {why}"
            ));
        } else if has_failed || began.elapsed() > RESULT_LIMIT {
            return retryable(format!("{name} is chosen, but takes no commits yet; {why}"));
        }
        sleep(POLL.max(began.elapsed() / 10)).await;
    }
}

/// Makes a switchover to the server `to`, or to the best standby. With `wait`, it answers only when
/// that server takes commits.
pub(super) async fn switch(
    parts: &'static Parts,
    to: Option<&str>,
    wait: bool,
) -> Result<Response> {
    let hub = parts.hub;
    let cluster = read_cluster(hub).await?;
    let facts = status::facts(parts, status::COMMAND_LIMIT).await;
    let requested = to.map(|name| id_of(&cluster, name)).transpose()?;
    // `advice` is `None` if a server takes commits, unless a take-over has replaced this server.
    if requested == Some(cluster.primary) && operator::advice(&facts).is_none() {
        return done(format!("{} is the primary already", to.unwrap_or_default()), to);
    }
    let chosen @ ServerStatus { id, name, .. } =
        operator::successor(&facts, requested).or_else(retryable)?;
    let epoch = cluster.epoch;
    if !wait {
        hub.node.command(&Command::Switch { epoch, to: Some(*id) }).await?;
        return done(format!("{name} is about to become the primary"), Some(name));
    }
    send(hub, &Command::Switch { epoch, to: Some(*id) }).await?;
    // The state machine names the successor until the switchover is made or withdrawn.
    let is_decided = |keeper: &Keeper| keeper.cluster().is_some_and(|it| it.successor != Some(*id));
    // A primary that serves on withdraws the request itself, if the successor comes no closer.
    while !hub.wait_at_most(HAND_OVER_MAX, is_decided).await {
        let facts = status::facts(parts, status::COMMAND_LIMIT).await;
        // The text exists only while the old primary serves. Without it, or without a Raft leader,
        // nobody may withdraw the request, so the next wait is the last.
        if !facts.has_leader || operator::switchover_text(&facts).is_none() {
            hub.wait_at_most(HAND_OVER_MAX, is_decided).await;
            break;
        }
    }
    until_it_serves(parts, chosen).await?;
    // The command does not wait for the pools of asynchronous standbys at other sites.
    let nearby = facts.servers.iter().filter(|it| !cluster.is_remote_standby(it.id));
    let pool_warning = until_pools_resume(parts, nearby).await;
    done(format!("{name} is the primary{pool_warning}"), Some(name))
}

/// Waits until `switchover_command` has resumed the connection pool of each server. Returns a
/// warning to append to the message, which is empty if all have succeeded.
async fn until_pools_resume(parts: &Parts, servers: impl Iterator<Item = &ServerStatus>) -> String {
    let mut warning = String::new();
    for ServerStatus { id, name, .. } in servers.filter(|it| it.role != Role::Unknown) {
        let wait = async {
            loop {
                let PoolStatus { waits, failure } = status::of(parts, *id).await.pool;
                if !waits {
                    break failure;
                }
                sleep(POLL * 5).await;
            }
        };
        let text = |what| format!(", but switchover_command has not {what} on {name}; see its log");
        match timeout(RESULT_LIMIT / 2, wait).await {
            Err(_) => return text("succeeded"),
            // The pool does not wait for its resume, so the step that has failed is the pause.
            Ok(Some(_)) => warning = text("paused the pool"),
            Ok(None) => {}
        }
    }
    warning
}

pub(super) async fn pause(hub: &Hub, paused: bool) -> Result<Response> {
    read_cluster(hub).await?;
    send(hub, &Command::Pause(paused)).await?;
    done(if paused { "failover is paused" } else { "failover is automatic" }, None)
}

/// Makes a server a voter, which counts for commits, or an asynchronous standby (a `copy`).
pub(super) async fn role(hub: &Hub, name: &str, is_voter: bool) -> Result<Response> {
    let cluster = read_cluster(hub).await?;
    let id = id_of(&cluster, name)?;
    if id == cluster.primary && !is_voter {
        return retryable(format!("{name} is the primary; run `pgraft failover switch` first"));
    }
    // A delayed standby is a copy already, and cannot be a voter.
    if let Some(ms) = cluster.sites.delays.get(&id) {
        let end = format!("`pgraft failover role {name} copy --delay 0` ends it");
        let kept = format!("{name} keeps its delay of {}; {end}", delay::delay_text(*ms));
        return if is_voter { retryable(kept) } else { done(kept, Some(name)) };
    }
    let (command, role) = match is_voter {
        true => (Command::MakeVoter(id), "voter"),
        false => (Command::MakeCopy(id), "copy"),
    };
    send(hub, &command).await?;
    // The command only records the wanted role. `rule` is the quorum rule that is in force.
    let has_role = |it: &Cluster| it.rule.voters.contains(&id) == is_voter;
    match hub.wait_at_most(RESULT_LIMIT / 4, |it| it.cluster().is_some_and(has_role)).await {
        true => done(format!("{name} is a {role}"), Some(name)),
        false => done(format!("{name} becomes a {role} when enough voters are near"), Some(name)),
    }
}

/// Names the server that becomes the primary if several have the same WAL.
pub(super) async fn prefer(hub: &Hub, name: Option<String>) -> Result<Response> {
    let cluster = read_cluster(hub).await?;
    let name = name.as_deref();
    send(hub, &Command::Prefer(name.map(|name| id_of(&cluster, name)).transpose()?)).await?;
    done(format!("{} is preferred", name.unwrap_or("no server")), name)
}

/// Asks the keeper for a new base backup, and returns when that request survives a crash.
pub(super) async fn request_reinit(parts: &Parts) -> Result<()> {
    request_and_wait(parts, KeeperRequest::Reinit, RESULT_LIMIT / 4, |keeper| {
        keeper.has_stored_request(PendingRequest::Reinit)
    })
    .await
}
