//! Carries out the orders for a delayed standby, on that server.

use std::time::Duration;

use pgraft_run_types::delay::{DelayRequest, text};
use pgraft_supervisor::delay::DelaySchedule;
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::operator::{check_delay, reason};

use super::status;
use crate::eras::{delayed, times};
use crate::error::{Result, retryable};
use crate::gate::delay::Store;
use crate::parts::Parts;

/// How long a command waits for a start of PostgreSQL, or for a replay that stands still.
const LIMIT: Duration = Duration::from_secs(30);

pub(super) async fn carry_out(parts: &Parts, order: DelayRequest) -> Result<String> {
    let hub = parts.hub;
    let name = &hub.options.name;
    let lsn = match order {
        DelayRequest::Delay { ms, apply } => return change_delay(parts, ms, apply).await,
        DelayRequest::Resume => {
            let resume = |it: &mut DelaySchedule, _: &Store| Ok((it.hold.take(), it.delay_ms));
            let (hold, ms) = parts.gateway.change_schedule(resume).await?;
            let state = if hold.is_some() { "is no longer held" } else { "was not held" };
            return Ok(format!("{name} {state}, and replays all that is older than {}", text(ms)));
        }
        DelayRequest::Hold => (delayed::hold(parts.config, parts.gateway, None).await?, true),
        DelayRequest::To(to) => {
            if !hub.wait_at_most(LIMIT, Keeper::replays_late).await && hub.instance().is_none() {
                return retryable(format!("PostgreSQL does not run; {}", own_trouble(parts)));
            }
            let (cut, is_sure) = delayed::find_readable(
                hub,
                parts.staging,
                times::target(parts.config, &to).await?.0,
            )
            .await?;
            let advance = move |it: &mut DelaySchedule, _: &Store| match &mut it.hold {
                Some(hold) if it.released <= cut.lsn => {
                    *hold = cut.lsn;
                    Ok(())
                }
                _ => retryable("another command has moved the replay meanwhile"),
            };
            parts.gateway.change_schedule(advance).await.map(|()| (cut.lsn, is_sure))?
        }
    };
    let ((lsn, is_sure), hold) = (lsn, || parts.gateway.store.schedule().and_then(|it| it.hold));
    let shows = |keeper: &Keeper| {
        let commit_us = parts.gateway.store.schedule().map(|it| it.commit_us);
        keeper.replays_late()
            && Some(keeper.replayed()) >= hold()
            && parts.gateway.delay().map(|it| it.replayed_us) == commit_us
    };
    let waited = await_replay(parts, shows).await;
    waited.or_else(|why| retryable(format!("the hold at {lsn} is stored, but {why}")))?;
    let (Some(lsn), Some(delay)) = (hold(), parts.gateway.delay()) else {
        return retryable("another command has ended the hold");
    };
    let time = times::text(parts.config, delay.replayed_us).await?;
    let doubt = if is_sure { "" } else { "; it has stored no later commit, and can lack some" };
    Ok(format!("{name} is held at {lsn}, and has replayed up to {time}{doubt}"))
}

fn own_trouble(parts: &Parts) -> String {
    let own = status::own(parts);
    reason(&own, own.health.failures)
}

/// Waits as long as the replay moves.
async fn await_replay(parts: &Parts, is_done: impl Fn(&Keeper) -> bool) -> Result<()> {
    let hub = parts.hub;
    let mut before = None;
    while !hub.wait_at_most(LIMIT, &is_done).await {
        let now = Some(hub.keeper().replayed());
        if std::mem::replace(&mut before, now) == now {
            return retryable(format!("the replay stands; {}", own_trouble(parts)));
        }
    }
    Ok(())
}

async fn change_delay(parts: &Parts, ms: u64, apply: bool) -> Result<String> {
    let hub = parts.hub;
    let name = hub.options.name.clone();
    let change = move |it: &mut DelaySchedule, _: &Store| {
        check_delay(&name, (it.delay_ms, it.hold.is_some()), ms, apply).or_else(retryable)?;
        it.delay_ms = ms;
        Ok(if it.hold.is_some() { ", and is still held" } else { "" })
    };
    let (held, name) = (parts.gateway.change_schedule(change).await?, &hub.options.name);
    if ms > 0 {
        hub.wait_at_most(LIMIT, |keeper| keeper.registered_delay_ms() == Some(ms)).await;
        return Ok(format!("{name} is a copy with a delay of {}{held}", text(ms)));
    }
    let has_ended = |keeper: &Keeper| keeper.delay_ms().is_none() && keeper.has_caught_up();
    await_replay(parts, has_ended).await.map(|()| format!("{name} is a copy without a delay"))
}
