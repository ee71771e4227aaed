//! The commands for a delayed standby. That server carries them out, so only a change of the delay
//! needs a majority of the nodes.

use std::time::Duration;

use pgraft_failover::{Command, ServerId};
use pgraft_run_types::control::{Response, Role, lsn_text};
use pgraft_run_types::delay::{Order, text};
use pgraft_supervisor::delay::Schedule;
use pgraft_supervisor::keeper::Keeper;
use tokio::time::{Instant, sleep};

use super::operator::{current, done, id_of, send};
use super::status;
use crate::eras::{delayed, times};
use crate::gate::delay::Store;
use crate::jobs::Jobs;
use crate::link::protocol::{Purpose, Reply, dial};
use crate::trouble::{Result, passing};

/// How long a command waits for a start of PostgreSQL, or for a replay that stands still.
const LIMIT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);

pub(super) async fn respond(server: &'static Jobs, name: &str, order: Order) -> Result<Response> {
    let cluster = match order {
        Order::Delay { .. } => Some(current(server).await?),
        _ => server.keeper().cluster().cloned(),
    };
    let id = match &cluster {
        _ if name == server.options.name => server.keeper().id().unwrap_or_default(),
        Some(cluster) => id_of(cluster, name)?,
        None => return passing(format!("this server knows no cluster; run this on {name}")),
    };
    let found = status::of(server, id).await;
    let message = match order {
        _ if found.role == Role::Unknown => return passing(format!("on {name}, {}", found.note)),
        Order::Delay { ms, .. } if found.delay.is_none() => begin(server, id, ms).await?,
        _ if found.delay.is_none() => {
            return passing(format!(
                "{name} has no delay; see `pgraft failover role {name} copy --delay TIME`"
            ));
        }
        _ if name == server.options.name => carry_out(server, order).await?,
        _ => match dial(server, id, Purpose::Delay(order)).await?.1 {
            Reply::Done(message) => message,
            other => return passing(format!("{name} has answered {other:?}")),
        },
    };
    done(message, Some(name))
}

async fn begin(server: &'static Jobs, id: ServerId, ms: u64) -> Result<String> {
    let (cluster, name) = (current(server).await?, server.keeper().name_of(id));
    let servers = status::all(server, status::COMMAND_LIMIT).await.servers;
    if id == cluster.primary {
        return passing(format!("{name} is the primary; run `pgraft failover switch` first"));
    } else if let Some(it) = servers
        .iter()
        .find(|it| it.shelves.is_none() && (it.role != Role::Unknown || cluster.sites.is_missing))
    {
        return passing(format!("{} is down or runs an older pgraft; upgrade it first", it.name));
    } else if cluster.sites.is_missing {
        server.node.install(&server.options.upgrade).await?;
    }
    send(server, &Command::Delay(id, ms)).await?;
    let began = Instant::now();
    loop {
        let now = status::of(server, id).await;
        if ms == 0 && now.delay.is_none() {
            return Ok(format!("{name} is a copy without a delay"));
        } else if now.open && now.delay.is_some_and(|it| it.ms == ms && it.replayed_us > 0) {
            return Ok(format!("{name} is a copy with a delay of {}", text(ms)));
        } else if began.elapsed() > LIMIT {
            let why = match server.keeper().is_voter(id) {
                true => "it stays a voter until enough other voters are near".to_owned(),
                false => status::reason(&now, now.failures),
            };
            return passing(format!("the delay is registered, but {name} is not ready: {why}"));
        }
        sleep(POLL).await;
    }
}

/// On the delayed standby.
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
            let (cut, is_sure) = delayed::find(server, times::target(server, &to).await?.0).await?;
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
    status::reason(&own, own.failures)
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
        let what = if ms > 0 { format!("older than {}", text(ms)) } else { "stored".to_owned() };
        if ms == 0 && it.hold.is_some() {
            passing(format!("{name} is held; run `pgraft failover replay {name} --resume` first"))
        } else if ms < it.delay_ms && !apply {
            passing(format!(
                "{name} has a delay of {}, and would replay all that is {what}, also a mistake; \
                 add --apply to accept this",
                text(it.delay_ms)
            ))
        } else {
            it.delay_ms = ms;
            Ok(if it.hold.is_some() { ", and is still held" } else { "" })
        }
    };
    let (held, name) = (server.change_schedule(change).await?, &server.options.name);
    if ms > 0 {
        server.within(LIMIT, |keeper| keeper.registered_delay_ms() == Some(ms)).await;
        return Ok(format!("{name} is a copy with a delay of {}{held}", text(ms)));
    }
    let has_ended = |keeper: &Keeper| keeper.delay_ms().is_none() && keeper.has_caught_up();
    await_replay(server, has_ended).await.map(|()| format!("{name} is a copy without a delay"))
}
