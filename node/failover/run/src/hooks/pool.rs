//! Runs `--switchover-command` when the [`Pool`](pgraft_supervisor::pool::Pool) says so. No
//! failover waits for it.

use std::cell::Cell;
use std::time::Duration;

use pgraft_failover::ServerId;
use pgraft_run_types::control::Role;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Keeper, News};
use pgraft_supervisor::pool::{Call, Moment};
use tokio::time::sleep;

use crate::link::Links;
use crate::link::protocol::{Purpose, Reply, dial};
use crate::link::status::host_of;
use crate::postgres::children::run_tool;
use crate::scope::in_time;
use crate::trouble::{Repeated, Result};

/// The least time that a call gets.
const LIMIT: Duration = Duration::from_secs(5);
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// An epoch, its primary, and the port of that server.
type Target = Option<(u64, ServerId, u16)>;

pub(crate) fn ask(server: &Links, at: Moment) {
    server.learn(News::PauseAsked(at));
}

pub(crate) async fn until_done(server: &Links) {
    let is_due = |keeper: &Keeper| matches!(keeper.pool().next(), Some(Call::Pause(_)));
    server.when(|keeper| server.options.switchover_command.is_none() || !is_due(keeper)).await;
}

pub(crate) fn is_waiting(server: &Links, keeper: &Keeper) -> bool {
    server.options.switchover_command.is_some() && keeper.pool().is_waiting()
}

pub(crate) fn failure(server: &Links, keeper: &Keeper) -> Option<String> {
    server.options.switchover_command.as_ref().and(keeper.pool().failure()).map(str::to_owned)
}

pub(crate) async fn serve(server: &'static Links) {
    let Some(line) = &server.options.switchover_command else {
        return std::future::pending().await;
    };
    let found = Cell::new(None);
    tokio::join!(search(server, &found), make_calls(server, line, &found));
}

/// A server gets no pulses while its PostgreSQL is down or is copied, but its pool has clients.
async fn search(server: &Links, found: &Cell<Target>) {
    loop {
        sleep(SEARCH_PAUSE).await;
        if server.keeper().pool().needs_news()
            && let target @ Some((epoch, ..)) = find_primary(server, found.get()).await
        {
            found.set(target);
            server.learn(News::PrimaryFound(epoch));
        }
    }
}

async fn find_primary(server: &Links, last: Target) -> Target {
    let own = server.keeper().id()?;
    // An abandoned server is its own primary, after all epochs.
    if let Some((u64::MAX, ..)) = last {
        return last;
    } else if server.keeper().phase() == Phase::Abandoned {
        return Some((u64::MAX, own, server.instance()?.port()));
    }
    let appointed = server.keeper().cluster().map(|it| (it.epoch, it.primary));
    let (epoch, id) = appointed.filter(|(_, id)| *id != own)?;
    let (_, reply) = in_time(LIMIT / 2, dial(server, id, Purpose::Status)).await.ok()?;
    let Reply::Status(it) = reply else { return None };
    (it.role == Role::Primary && it.open).then_some((epoch, id, it.postgres.port))
}

async fn make_calls(server: &Links, line: &str, found: &Cell<Target>) {
    let mut failures = Repeated::default();
    loop {
        let call = server.until(|keeper| keeper.pool().next()).await;
        server.learn(News::PoolCalled);
        let is_pause = matches!(call, Call::Pause(_));
        let result = tokio::select! {
            result = run(server, line, call, found.get()) => result,
            () = server.when(|keeper| keeper.pool().next() != Some(call)), if is_pause => continue,
        };
        server.learn(News::PoolAnswered(call, result.is_ok()));
        failures.warn(if is_pause { "pausing the pool" } else { "resuming the pool" }, result);
    }
}

async fn run(server: &Links, line: &str, call: Call, found: Target) -> Result<()> {
    let options = &server.options;
    let mut command = server.programs.shell(line, &options.pgdata);
    command.env("PGRAFT_STEP", if let Call::Pause(_) = call { "pause" } else { "resume" });
    command.env("PGRAFT_NAME", &options.name).env("PGRAFT_PID", std::process::id().to_string());
    let target = server.keeper().served().map(|it| (it.at.0, it.primary, it.port)).max(found);
    if let (Call::Resume(Some(_)), Some((_, id, port))) = (call, target)
        && let Some(primary) = server.keeper().cluster().and_then(|it| it.members.get(&id))
    {
        command.env("PGRAFT_PRIMARY", &primary.name);
        command.env("PGRAFT_PRIMARY_HOST", host_of(&primary.gate));
        command.env("PGRAFT_PRIMARY_PORT", port.to_string());
    }
    in_time(options.switchover_wait.max(LIMIT), run_tool("--switchover-command", &mut command))
        .await
}

/// A primary that has handed over at its end still lets the waiting clients reach the successor.
pub(crate) async fn finish(server: &Links) {
    let is_done = |keeper: &Keeper| !is_waiting(server, keeper);
    server.within(LIMIT, is_done).await;
    server.learn(News::PoolUnattended);
    server.within(LIMIT, is_done).await;
}
