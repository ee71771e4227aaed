//! Carries out the orders for a delayed standby, on that server.

use std::time::Duration;

use pgraft_run_types::control::lsn_text;
use pgraft_run_types::delay::{Order, text};
use pgraft_supervisor::delay::Schedule;
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::operator::{check_delay, reason};

use super::status;
use crate::eras::{delayed, times};
use crate::gate::delay::Store;
use crate::jobs::Jobs;

use crate::trouble::{Result, passing};

/// How long a command waits for a start of PostgreSQL, or for a replay that stands still.
const LIMIT: Duration = Duration::from_secs(30);

pub(super) async fn carry_out(server: &Jobs, order: Order) -> Result<String> {
    let name = &server.options.name;
    let lsn = match order {
        Order::Delay { ms, apply } => return change_delay(server, ms, apply).await,
        Order::Resume => {
            let resume = |it: &mut Schedule, _: &Store| Ok((it.hold.take(), it.delay_ms));
            let (hold, ms) = server.change_schedule(resume).await?;
            let state = if hold.is_some() { "is no longer held" } else { "was not held" };
            return Ok(format!("{name} {state}, and replays all that is older than {}", text(ms)));
        }
        Order::Hold => (delayed::hold(server, None).await?, true),
        Order::To(to) => {
            if !server.within(LIMIT, Keeper::replays_late).await && server.instance().is_none() {
                return passing(format!("PostgreSQL does not run; {}", own_trouble(server)));
            }
            let (cut, is_sure) =
                delayed::find_readable(server, times::target(server, &to).await?.0).await?;
            let advance = move |it: &mut Schedule, _: &Store| match &mut it.hold {
                Some(hold) if it.released <= cut.lsn => {
                    *hold = cut.lsn;
                    Ok(())
                }
                _ => passing("another command has moved the replay meanwhile"),
            };
            server.change_schedule(advance).await.map(|()| (cut.lsn, is_sure))?
        }
    };
    let ((lsn, is_sure), hold) = (lsn, || server.store.schedule().and_then(|it| it.hold));
    let shows = |keeper: &Keeper| {
        let commit_us = server.store.schedule().map(|it| it.commit_us);
        keeper.replays_late()
            && Some(keeper.replayed()) >= hold()
            && server.delay().map(|it| it.replayed_us) == commit_us
    };
    let waited = await_replay(server, shows).await;
    waited.or_else(|why| passing(format!("the hold at {} is stored, but {why}", lsn_text(lsn))))?;
    let (Some(lsn), Some(delay)) = (hold(), server.delay()) else {
        return passing("another command has ended the hold");
    };
    let time = times::text(server, delay.replayed_us).await?;
    let doubt = if is_sure { "" } else { "; it has stored no later commit, and can lack some" };
    Ok(format!("{name} is held at {}, and has replayed up to {time}{doubt}", lsn_text(lsn)))
}

fn own_trouble(server: &Jobs) -> String {
    let own = status::own(server);
    reason(&own, own.failures)
}

/// Waits as long as the replay moves.
async fn await_replay(server: &Jobs, is_done: impl Fn(&Keeper) -> bool) -> Result<()> {
    let mut before = None;
    while !server.within(LIMIT, &is_done).await {
        let now = Some(server.keeper().replayed());
        if std::mem::replace(&mut before, now) == now {
            return passing(format!("the replay stands; {}", own_trouble(server)));
        }
    }
    Ok(())
}

async fn change_delay(server: &Jobs, ms: u64, apply: bool) -> Result<String> {
    let name = server.options.name.clone();
    let change = move |it: &mut Schedule, _: &Store| {
        check_delay(&name, (it.delay_ms, it.hold.is_some()), ms, apply).or_else(passing)?;
        it.delay_ms = ms;
        Ok(if it.hold.is_some() { ", and is still held" } else { "" })
    };
    let (held, name) = (server.change_schedule(change).await?, &server.options.name);
    if ms > 0 {
        server.within(LIMIT, |keeper| keeper.registered_delay_ms() == Some(ms)).await;
        return Ok(format!("{name} is a copy with a delay of {}{held}", text(ms)));
    }
    let has_ended = |keeper: &Keeper| keeper.delay_ms().is_none() && keeper.has_caught_up();
    await_replay(server, has_ended).await.map(|()| format!("{name} is a copy without a delay"))
}
