//! Carries out `pgraft failover replay` and changes of the delay, on the delayed standby itself.
//!
//! That server's gate (its replication proxy, `parts.gateway`) stores the primary's WAL, and
//! releases it to PostgreSQL by a [`DelaySchedule`]. A *hold* is an LSN at which the replay stops.
//! A request changes the schedule, and then waits until the [`Keeper`], which has the state of this
//! server, shows the effect.

use std::time::Duration;

use pgraft_failover::Lsn;
use pgraft_run_types::delay::{DelayRequest, delay_text};
use pgraft_supervisor::delay::DelaySchedule;
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::operator::{check_delay, failure_reason};

use super::status;
use crate::eras::{delayed, times};
use crate::error::{Result, retryable};
use crate::gate::delay::DelayStore;
use crate::parts::Parts;

/// How long a command waits for a start of PostgreSQL, or for a replay that stands still.
const LIMIT: Duration = Duration::from_secs(30);

/// Where a request has stopped the replay.
struct HoldPoint {
    lsn: Lsn,
    /// False if the standby may lack commits from before the requested target.
    has_all_commits: bool,
}

/// Carries out the request, and returns the message for the operator.
pub(super) async fn carry_out(parts: &Parts, request: DelayRequest) -> Result<String> {
    let hub = parts.hub;
    let name = &hub.options.name;
    let HoldPoint { lsn, has_all_commits } = match request {
        DelayRequest::Delay { ms, apply } => return change_delay(parts, ms, apply).await,
        DelayRequest::Resume => {
            let resume = |it: &mut DelaySchedule, _: &DelayStore| Ok((it.hold.take(), it.delay_ms));
            let (hold, ms) = parts.gateway.change_schedule(resume).await?;
            let state = if hold.is_some() { "is no longer held" } else { "was not held" };
            return Ok(format!(
                "{name} {state}, and replays all that is older than {}",
                delay_text(ms)
            ));
        }
        DelayRequest::Hold => {
            let lsn = delayed::hold(parts.config, parts.gateway, None).await?;
            HoldPoint { lsn, has_all_commits: true }
        }
        DelayRequest::To(to) => {
            // Give a starting PostgreSQL time. After that, refuse only if there is no postmaster.
            if !hub.wait_at_most(LIMIT, Keeper::runs_as_delayed_standby).await
                && hub.instance().is_none()
            {
                return retryable(format!("PostgreSQL does not run; {}", own_problem(parts)));
            }
            let (target, _) = times::parse_target(parts.config, &to).await?;
            let (end, has_all_commits) = delayed::find_readable(hub, parts.staging, target).await?;
            // The search has set a hold, which now moves to the record that it has found. WAL that
            // PostgreSQL has got already (`released`) cannot be taken back.
            let advance = move |it: &mut DelaySchedule, _: &DelayStore| match &mut it.hold {
                Some(hold) if it.released <= end.lsn => {
                    *hold = end.lsn;
                    Ok(())
                }
                _ => retryable("another command has moved the replay meanwhile"),
            };
            parts.gateway.change_schedule(advance).await?;
            HoldPoint { lsn: end.lsn, has_all_commits }
        }
    };
    // Wait until the replay is at the hold, and the status shows the time of the last released
    // commit, which the message needs. Another command can move or end the hold meanwhile.
    let hold = || parts.gateway.store.schedule().and_then(|it| it.hold);
    let has_reached_hold = |keeper: &Keeper| {
        let commit_us = parts.gateway.store.schedule().map(|it| it.commit_us);
        keeper.runs_as_delayed_standby()
            && hold().is_none_or(|hold| keeper.replayed() >= hold)
            && parts.gateway.delay_status().map(|it| it.replayed_us) == commit_us
    };
    let waited = await_replay(parts, has_reached_hold).await;
    waited.or_else(|why| retryable(format!("the hold at {lsn} is stored, but {why}")))?;
    let (Some(lsn), Some(delay)) = (hold(), parts.gateway.delay_status()) else {
        return retryable("another command has ended the hold");
    };
    let time = times::format_time(parts.config, delay.replayed_us).await?;
    let doubt =
        if has_all_commits { "" } else { "; it has stored no later commit, and can lack some" };
    Ok(format!("{name} is held at {lsn}, and has replayed up to {time}{doubt}"))
}

fn own_problem(parts: &Parts) -> String {
    let own = status::own(parts);
    failure_reason(&own, own.health.failures)
}

/// Waits until `is_done`. Fails if the replay makes no progress for [`LIMIT`].
async fn await_replay(parts: &Parts, is_done: impl Fn(&Keeper) -> bool) -> Result<()> {
    let hub = parts.hub;
    let mut before = None;
    while !hub.wait_at_most(LIMIT, &is_done).await {
        let now = Some(hub.keeper().replayed());
        if before == now {
            return retryable(format!("the replay stands; {}", own_problem(parts)));
        }
        before = now;
    }
    Ok(())
}

/// Sets the delay to `ms`, where 0 ends it. A shorter delay needs `apply`.
async fn change_delay(parts: &Parts, ms: u64, apply: bool) -> Result<String> {
    let hub = parts.hub;
    let name = hub.options.name.clone();
    let change = move |schedule: &mut DelaySchedule, _: &DelayStore| {
        check_delay(&name, schedule.delay_ms, schedule.hold.is_some(), ms, apply)
            .or_else(retryable)?;
        schedule.delay_ms = ms;
        Ok(if schedule.hold.is_some() { ", and is still held" } else { "" })
    };
    let held = parts.gateway.change_schedule(change).await?;
    let name = &hub.options.name;
    if ms > 0 {
        // Wait until the cluster's state in Raft has the new delay.
        hub.wait_at_most(LIMIT, |keeper| keeper.registered_delay_ms() == Some(ms)).await;
        return Ok(format!("{name} is a copy with a delay of {}{held}", delay_text(ms)));
    }
    let has_ended = |keeper: &Keeper| keeper.delay_ms().is_none() && keeper.has_caught_up();
    await_replay(parts, has_ended).await.map(|()| format!("{name} is a copy without a delay"))
}
