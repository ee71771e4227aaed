//! Gathers what the plan of a command asks for, carries its steps out, and watches its goal.

use std::time::Duration;

use pgraft_failover::{Query, ServerId};
use pgraft_run_types::control::{Begun, Request, Response};
use pgraft_run_types::eras::CommandProgress;
use pgraft_supervisor::operator::{
    self, Consent, Facts, Findings, Goal, GoalWatch, Inquiry, NoPlan, Plan, Step,
};
use serde_json::{Value, json};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep};

use super::operator::{RESULT_LIMIT, current, done, order_copy, send};
use super::{delay, leaving, status};
use crate::eras::preflight;
use crate::error::{Result, retryable};
use crate::link::protocol::{Purpose, Reply, dial};
use crate::parts::Parts;
use crate::scope::with_timeout;
use crate::succession;

const ANSWER_LIMIT: Duration = Duration::from_secs(20);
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
        let with_losses = |why| retryable(format!("{why}\n{}", plan.message()).trim_end());
        let end = reach(parts, plan.goal.clone()).await.or_else(with_losses)?;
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
    let begun = Begun { message: plan.message(), consent: json!(consent), goal: json!(plan.goal) };
    Ok(Response::Data(json!(begun)))
}

pub(super) async fn look(parts: &'static Parts, goal: Goal) -> Response {
    Response::Data(json!(GoalWatch::new(goal).check(&facts(parts).await, 0)))
}

async fn facts(parts: &'static Parts) -> Facts {
    status::facts(parts, status::COMMAND_LIMIT).await
}

async fn reach(parts: &'static Parts, goal: Goal) -> Result<CommandProgress> {
    let (mut watch, began) = (GoalWatch::new(goal.clone()), Instant::now());
    if goal == Goal::Steps {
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

async fn carry_out(
    parts: &'static Parts,
    request: &Request,
    consent: Option<Consent>,
) -> Result<(Plan, Consent)> {
    let hub = parts.hub;
    let gather = async || {
        if operator::needs_majority(request) {
            current(hub).await?;
        }
        let mut facts = facts(parts).await;
        if let Request::Era(_) = request {
            facts.history = hub.node.query(Query::History).await?.unwrap_or_default();
        }
        Result::Ok(facts)
    };
    let (mut facts, began) = (gather().await?, Instant::now());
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
            Err(NoPlan::Refused(it)) if it.patience_ms <= age_ms(began) => {
                return retryable(it.text);
            }
            Err(NoPlan::Refused(_)) => {
                sleep(POLL * 5).await;
                facts = gather().await?;
            }
        }
    };
    for step in plan.steps.clone() {
        plan.report.extend(Box::pin(take(parts, step)).await?);
    }
    let consent = plan.consent(&facts.cluster.eras);
    Ok((plan, consent))
}

async fn inquire(
    parts: &'static Parts,
    id: ServerId,
    inquiry: Inquiry,
) -> (ServerId, Inquiry, Findings) {
    let Parts { hub, links, check_results: observations, staging, .. } = *parts;
    let limit = if let Inquiry::Upgrade { .. }
    | Inquiry::ArchiveRest { .. }
    | Inquiry::ArchiveEnd
    | Inquiry::CatchUp(_) = inquiry
    {
        WORK_LIMIT
    } else {
        ANSWER_LIMIT
    };
    let answer = async {
        if hub.keeper().id().unwrap_or_default() == id {
            // A rehearsal must remove its files, also if nobody waits for it any more.
            let answer =
                spawn_local(preflight::answer(hub, observations, staging, inquiry.clone()));
            return answer.await.or_else(|why| retryable(why.to_string()));
        }
        let purpose = if inquiry == Inquiry::TakeOverReport {
            Purpose::TakeOverReport
        } else {
            Purpose::Era(inquiry.clone())
        };
        match dial(hub, links, id, purpose).await?.1 {
            Reply::Findings(found) => Ok(*found),
            Reply::TakeOverReport(legacy) => {
                Ok(Findings { take_over: legacy, ..Findings::default() })
            }
            other => retryable(format!("it has answered {other:?}")),
        }
    };
    let failed = |why| Findings { problems: vec![format!("{why}")], ..Findings::default() };
    let found = with_timeout(limit, answer).await.unwrap_or_else(failed);
    (id, inquiry, found)
}

/// Returns a further line for the operator.
async fn take(parts: &'static Parts, step: Step) -> Result<Option<String>> {
    let hub = parts.hub;
    let own = hub.keeper().id().unwrap_or_default();
    let order = async |id, limit, purpose| {
        let name = hub.keeper().name_of(id);
        with_timeout(limit, dial(hub, parts.links, id, purpose)).await.map(drop).or_else(|why| {
            retryable(format!("{name} has not accepted: {why}; see `pgraft failover status` there"))
        })
    };
    match step {
        Step::Send(command) => send(hub, &command).await?,
        Step::UpgradeMachine => hub.node.install(&hub.options.upgrade).await?,
        Step::Await(goal) => _ = reach(parts, goal).await?,
        Step::Reinit(id) if id == own => order_copy(parts).await?,
        Step::Reinit(id) => order(id, RESULT_LIMIT / 2, Purpose::Reinit).await?,
        Step::Found { founder, change, former_era } => match former_era {
            _ if founder == own => {
                succession::begin_founding(hub, parts.take_over, change, former_era).await?
            }
            Some(era) => {
                order(founder, SNAPSHOT_LIMIT, Purpose::FoundInEra { change, era }).await?
            }
            None => order(founder, SNAPSHOT_LIMIT, Purpose::Found(change)).await?,
        },
        Step::CatchUp(id, end) => {
            let (.., Findings { end, problems, .. }) =
                inquire(parts, id, Inquiry::CatchUp(end)).await;
            let end = end.map_or("an unknown position".to_owned(), |lsn| lsn.to_string());
            let short = |why| format!("; the rest is lost, because {why}");
            return Ok(Some(format!(
                "fetched          up to {end}{}",
                String::from_iter(problems.iter().map(short))
            )));
        }
        Step::Abandon => leaving::abandon(parts).await?,
        Step::RemoveNode(id) => hub.node.remove(id, RESULT_LIMIT).await?,
        Step::Delay(id, order) if id == own => {
            return delay::carry_out(parts, order).await.map(Some);
        }
        Step::Delay(id, order) => {
            match dial(hub, parts.links, id, Purpose::Delay(order)).await?.1 {
                Reply::Done(message) => return Ok(Some(message)),
                other => return retryable(format!("the delayed standby has answered {other:?}")),
            }
        }
    }
    Ok(None)
}
