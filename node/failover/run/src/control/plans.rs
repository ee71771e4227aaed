//! Does the I/O for the operator's commands that can lose something, such as `force`, `restore` and
//! `take-over`. [`operator::plan`] makes all decisions. This file gathers the facts that it needs,
//! asks other servers its questions, carries out the steps of the plan, and waits for the plan's
//! goal.
//!
//! `Request::Era` is a restore or a major upgrade. In a take-over, one surviving server (the
//! *founder*) bootstraps a new Raft cluster. The *keeper* has this server's view of the cluster.

use std::time::Duration;

use pgraft_failover::{Query, ServerId};
use pgraft_run_types::control::{Request, Response, StartedCommand};
use pgraft_run_types::eras::CommandProgress;
use pgraft_supervisor::operator::{
    self, Consent, Facts, Findings, Goal, GoalWatch, Inquiry, NoPlan, Plan, PlanStep,
};
use serde_json::{Value, json};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep};

use super::operator::{RESULT_LIMIT, done, read_cluster, request_reinit, send};
use super::{delay, leaving, status};
use crate::eras::inquiries;
use crate::error::{Result, retryable};
use crate::link::protocol::{Purpose, Reply, dial};
use crate::parts::Parts;
use crate::scope::with_timeout;
use crate::take_over;

/// How long a server may need for a simple question.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);
/// How long it may need for a question that tests an upgrade, or uses the WAL archive.
const WORK_LIMIT: Duration = Duration::from_mins(60);
/// How long the founder of a take-over may need for the snapshot of its node.
const SNAPSHOT_LIMIT: Duration = Duration::from_mins(10);
const POLL: Duration = Duration::from_millis(100);

fn age_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn parse<T: serde::de::DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).or_else(|error| retryable(format!("unknown message: {error}")))
}

/// Answers when the goal is reached, unless the request is documented to return at once.
pub(super) async fn respond(parts: &'static Parts, request: &Request) -> Result<Response> {
    let (mut plan, _) = carry_out(parts, request, None).await?;
    if !matches!(request, Request::Era(_) | Request::TakeOver { .. }) {
        // The steps are done, so even an error must show the plan's message with the losses.
        let with_losses = |why| retryable(format!("{why}\n{}", plan.message()).trim_end());
        let end = await_goal(parts, plan.goal.clone()).await.or_else(with_losses)?;
        // The outcome goes before the plan's own lines.
        plan.report.splice(..0, end.lines);
        plan.name = end.name.or(plan.name);
    }
    done(plan.message(), plan.name.as_deref())
}

/// Answers after the steps. The client watches the goal.
pub(super) async fn begin(
    parts: &'static Parts,
    request: &Request,
    consent: Value,
) -> Result<Response> {
    let (plan, consent) = carry_out(parts, request, parse(consent)?).await?;
    let begun =
        StartedCommand { message: plan.message(), consent: json!(consent), goal: json!(plan.goal) };
    Ok(Response::Data(json!(begun)))
}

/// Reports once how far the cluster is from a goal. The client repeats the request.
pub(super) async fn progress(parts: &'static Parts, goal: Goal) -> Response {
    let waited_ms = 0;
    Response::Data(json!(GoalWatch::new(goal).check(&facts(parts).await, waited_ms)))
}

async fn facts(parts: &'static Parts) -> Facts {
    status::facts(parts, status::COMMAND_LIMIT).await
}

/// Polls the cluster until the goal is reached, or has failed.
async fn await_goal(parts: &'static Parts, goal: Goal) -> Result<CommandProgress> {
    let mut watch = GoalWatch::new(goal.clone());
    let began = Instant::now();
    if goal == Goal::StepsDone {
        return Ok(CommandProgress::default());
    }
    loop {
        match watch.check(&facts(parts).await, age_ms(began)) {
            CommandProgress { failure: Some(why), .. } => return retryable(why),
            CommandProgress { is_running: true, .. } => sleep(POLL).await,
            end => return Ok(end),
        }
    }
}

/// Plans a request, and executes its steps. `consent` limits the losses to those that the operator
/// has seen. Returns the plan, and the consent with which a client can agree to it.
async fn carry_out(
    parts: &'static Parts,
    request: &Request,
    consent: Option<Consent>,
) -> Result<(Plan, Consent)> {
    let hub = parts.hub;
    let gather = async || {
        if operator::needs_majority(request) {
            read_cluster(hub).await?;
        }
        let mut facts = facts(parts).await;
        if let Request::Era(_) = request {
            facts.history = hub.node.query(Query::History).await?.unwrap_or_default();
        }
        Result::Ok(facts)
    };
    let mut facts = gather().await?;
    let began = Instant::now();
    // Plan again after each round of answers. A refusal whose cause may pass is retried with fresh
    // facts, until the command is `retry_for_ms` old.
    let mut plan = loop {
        match operator::plan(request, consent.as_ref(), &facts) {
            Ok(plan) => break plan,
            Err(NoPlan::Ask(ids, inquiry)) => {
                let mut asked = JoinSet::new();
                for id in ids {
                    asked.spawn_local(inquire(parts, id, inquiry.clone()));
                }
                facts.answers.extend(asked.join_all().await);
            }
            Err(NoPlan::Refused(it)) if it.retry_for_ms <= age_ms(began) => {
                return retryable(it.text);
            }
            Err(NoPlan::Refused(_)) => {
                sleep(POLL * 5).await;
                facts = gather().await?;
            }
        }
    };
    for step in plan.steps.clone() {
        plan.report.extend(Box::pin(execute_step(parts, step)).await?);
    }
    let consent = plan.consent(&facts.cluster.eras);
    Ok((plan, consent))
}

/// Asks one server, which can be this one. A failure becomes a problem in the findings.
async fn inquire(
    parts: &'static Parts,
    id: ServerId,
    inquiry: Inquiry,
) -> (ServerId, Inquiry, Findings) {
    let Parts { hub, links, check_results, staging, .. } = *parts;
    let is_slow = matches!(
        inquiry,
        Inquiry::Upgrade { .. }
            | Inquiry::ArchiveRest { .. }
            | Inquiry::ArchiveEnd
            | Inquiry::CatchUp(_)
    );
    let limit = if is_slow { WORK_LIMIT } else { ANSWER_LIMIT };
    let answer = async {
        if hub.keeper().id().unwrap_or_default() == id {
            // A task of its own survives a timeout, so that the test of an upgrade still removes
            // its files.
            let answer =
                spawn_local(inquiries::answer(hub, check_results, staging, inquiry.clone()));
            return answer.await.or_else(|why| retryable(why.to_string()));
        }
        let purpose = if inquiry == Inquiry::TakeOverReport {
            Purpose::TakeOverReport
        } else {
            Purpose::Era(inquiry.clone())
        };
        let (_, reply) = dial(hub, links, id, purpose).await?;
        match reply {
            Reply::Findings(found) => Ok(*found),
            Reply::TakeOverReport(report) => {
                Ok(Findings { take_over: report, ..Findings::default() })
            }
            other => retryable(format!("it has answered {other:?}")),
        }
    };
    let failed = |why| Findings { problems: vec![format!("{why}")], ..Findings::default() };
    let found = with_timeout(limit, answer).await.unwrap_or_else(failed);
    (id, inquiry, found)
}

/// Executes one step. Returns a further line for the operator, if the step has one.
async fn execute_step(parts: &'static Parts, step: PlanStep) -> Result<Option<String>> {
    let hub = parts.hub;
    let own = hub.keeper().id().unwrap_or_default();
    let request_on = async |id, limit, purpose| {
        let name = hub.keeper().name_of(id);
        with_timeout(limit, dial(hub, parts.links, id, purpose)).await.map(drop).or_else(|why| {
            retryable(format!("{name} has not accepted: {why}; see `pgraft failover status` there"))
        })
    };
    match step {
        PlanStep::Send(command) => send(hub, &command).await?,
        PlanStep::UpgradeMachine => hub.node.install(&hub.options.upgrade).await?,
        PlanStep::Await(goal) => _ = await_goal(parts, goal).await?,
        PlanStep::Reinit(id) if id == own => request_reinit(parts).await?,
        PlanStep::Reinit(id) => request_on(id, RESULT_LIMIT / 2, Purpose::Reinit).await?,
        PlanStep::BootstrapTakeOver { founder, change, former_era } if founder == own => {
            take_over::begin_founding(hub, parts.take_over, change, former_era).await?
        }
        PlanStep::BootstrapTakeOver { founder, change, former_era } => {
            // A former era is a database that was kept from before a restore or major upgrade.
            let purpose = match former_era {
                Some(era) => Purpose::FoundInEra { change, era },
                None => Purpose::Found(change),
            };
            request_on(founder, SNAPSHOT_LIMIT, purpose).await?
        }
        PlanStep::FetchArchivedWal(id, end) => {
            let (.., Findings { end, problems, .. }) =
                inquire(parts, id, Inquiry::CatchUp(end)).await;
            let end = end.map_or("an unknown position".to_owned(), |lsn| lsn.to_string());
            let short = |why| format!("; the rest is lost, because {why}");
            return Ok(Some(format!(
                "fetched          up to {end}{}",
                String::from_iter(problems.iter().map(short))
            )));
        }
        PlanStep::Abandon => leaving::abandon(parts).await?,
        PlanStep::RemoveNode(id) => hub.node.remove(id, RESULT_LIMIT).await?,
        PlanStep::Delay(id, request) if id == own => {
            return delay::carry_out(parts, request).await.map(Some);
        }
        PlanStep::Delay(id, request) => {
            let (_, reply) = dial(hub, parts.links, id, Purpose::Delay(request)).await?;
            match reply {
                Reply::Done(message) => return Ok(Some(message)),
                other => return retryable(format!("the delayed standby has answered {other:?}")),
            }
        }
    }
    Ok(None)
}
