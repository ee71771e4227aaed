//! Runs `--switchover-command` when the [`Pool`](pgraft_supervisor::pool::Pool) says so. No
//! failover waits for it.

use std::cell::Cell;
use std::time::Duration;

use pgraft_failover::{Epoch, ServerId};
use pgraft_run_types::status::Role;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Keeper, Observation};
use pgraft_supervisor::pool::{PoolCall, PrimaryTime};
use tokio::time::sleep;

use crate::error::{RepeatedWarning, Result};
use crate::hub::Hub;
use crate::link::Links;
use crate::link::protocol::{Purpose, Reply, dial};
use crate::link::status::host_of;
use crate::options::Options;
use crate::postgres::children::run_tool;
use crate::scope::with_timeout;

/// The least time that a call gets.
const LIMIT: Duration = Duration::from_secs(5);
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// An epoch, its primary, and the port of that server.
type Target = Option<(Epoch, ServerId, u16)>;

pub(crate) fn ask(hub: &Hub, at: PrimaryTime) {
    hub.observe(Observation::PauseAsked(at));
}

pub(crate) async fn until_done(hub: &Hub) {
    let is_due = |keeper: &Keeper| matches!(keeper.pool().next(), Some(PoolCall::Pause(_)));
    hub.wait_until(|keeper| hub.options.switchover_command.is_none() || !is_due(keeper)).await;
}

pub(crate) fn is_waiting(options: &Options, keeper: &Keeper) -> bool {
    options.switchover_command.is_some() && keeper.pool().is_waiting()
}

pub(crate) fn failure(options: &Options, keeper: &Keeper) -> Option<String> {
    options.switchover_command.as_ref().and(keeper.pool().failure()).map(str::to_owned)
}

pub(crate) async fn serve(hub: &'static Hub, links: &'static Links) {
    let Some(line) = &hub.options.switchover_command else {
        return std::future::pending().await;
    };
    let found = Cell::new(None);
    tokio::join!(search(hub, links, &found), make_calls(hub, line, &found));
}

/// A server gets no pulses while its PostgreSQL is down or is copied, but its pool has clients.
async fn search(hub: &Hub, links: &Links, found: &Cell<Target>) {
    loop {
        sleep(SEARCH_PAUSE).await;
        if hub.keeper().pool().needs_news()
            && let target @ Some((epoch, ..)) = find_primary(hub, links, found.get()).await
        {
            found.set(target);
            hub.observe(Observation::PrimaryFound(epoch));
        }
    }
}

async fn find_primary(hub: &Hub, links: &Links, last: Target) -> Target {
    let own = hub.keeper().id()?;
    // An abandoned server is its own primary, after all epochs.
    if let Some((Epoch::MAX, ..)) = last {
        return last;
    } else if hub.keeper().phase() == Phase::Abandoned {
        return Some((Epoch::MAX, own, hub.instance()?.port()));
    }
    let appointed = hub.keeper().cluster().map(|it| (it.epoch, it.primary));
    let (epoch, id) = appointed.filter(|(_, id)| *id != own)?;
    let (_, reply) = with_timeout(LIMIT / 2, dial(hub, links, id, Purpose::Status)).await.ok()?;
    let Reply::Status(it) = reply else { return None };
    (it.role == Role::Primary && it.open).then_some((epoch, id, it.postgres.port))
}

async fn make_calls(hub: &Hub, line: &str, found: &Cell<Target>) {
    let mut failures = RepeatedWarning::default();
    loop {
        let call = hub.wait_for(|keeper| keeper.pool().next()).await;
        hub.observe(Observation::PoolCalled);
        let is_pause = matches!(call, PoolCall::Pause(_));
        let result = tokio::select! {
            result = run(hub, line, call, found.get()) => result,
            () = hub.wait_until(|keeper| keeper.pool().next() != Some(call)), if is_pause => continue,
        };
        hub.observe(Observation::PoolAnswered(call, result.is_ok()));
        failures.warn(if is_pause { "pausing the pool" } else { "resuming the pool" }, result);
    }
}

async fn run(hub: &Hub, line: &str, call: PoolCall, found: Target) -> Result<()> {
    let options = hub.options;
    let mut command = hub.programs.shell(line, &options.pgdata);
    command.env("PGRAFT_STEP", if let PoolCall::Pause(_) = call { "pause" } else { "resume" });
    command.env("PGRAFT_NAME", &options.name).env("PGRAFT_PID", std::process::id().to_string());
    let target =
        hub.keeper().last_serving_primary().map(|it| (it.at.0, it.primary, it.port)).max(found);
    if let (PoolCall::Resume(Some(_)), Some((_, id, port))) = (call, target)
        && let Some(primary) = hub.keeper().cluster().and_then(|it| it.members.get(&id))
    {
        command.env("PGRAFT_PRIMARY", &primary.name);
        command.env("PGRAFT_PRIMARY_HOST", host_of(&primary.gate));
        command.env("PGRAFT_PRIMARY_PORT", port.to_string());
    }
    with_timeout(options.switchover_wait.max(LIMIT), run_tool("--switchover-command", &mut command))
        .await
}

/// A primary that has handed over at its end still lets the waiting clients reach the successor.
pub(crate) async fn finish(hub: &Hub) {
    let is_done = |keeper: &Keeper| !is_waiting(hub.options, keeper);
    hub.wait_at_most(LIMIT, is_done).await;
    hub.observe(Observation::PoolUnattended);
    hub.wait_at_most(LIMIT, is_done).await;
}
