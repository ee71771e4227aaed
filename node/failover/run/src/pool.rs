//! Runs `--switchover-command` when the [`Pool`](pgraft_supervisor::pool::Pool) says so. No
//! failover waits for it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::ServerId;
use pgraft_run_types::control::Role;
use pgraft_supervisor::Phase;
use pgraft_supervisor::pool::{Call, Moment};
use tokio::time::sleep;

use crate::gate::protocol::{Purpose, Reply, dial, in_time};
use crate::postgres::programs::run_tool;
use crate::postgres::settings::Configured;
use crate::server::{Server, State};
use crate::trouble::{Repeated, Result};

/// The least time that a call gets.
const LIMIT: Duration = Duration::from_secs(5);
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// An epoch, its primary, and the port of that server.
type Target = Option<(u64, ServerId, u16)>;

pub(crate) fn ask(server: &Server, at: Moment) {
    server.change(|state| state.pool.ask(at));
}

pub(crate) async fn until_done(server: &Server) {
    let is_due = |state: &State| matches!(state.pool.next(), Some(Call::Pause(_)));
    server.when(|state| server.options.switchover_command.is_none() || !is_due(state)).await;
}

pub(crate) fn is_waiting(server: &Server, state: &State) -> bool {
    server.options.switchover_command.is_some() && state.pool.is_waiting()
}

pub(crate) fn failure(server: &Server, state: &State) -> Option<String> {
    server.options.switchover_command.as_ref().and(state.pool.failure()).map(str::to_owned)
}

/// The host of an address, as libpq wants it.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

pub(crate) async fn serve(server: Rc<Server>) {
    let Some(line) = &server.options.switchover_command else {
        return std::future::pending().await;
    };
    let found = Cell::new(None);
    tokio::join!(search(&server, &found), make_calls(&server, line, &found));
}

/// A server gets no pulses while its PostgreSQL is down or is copied, but its pool has clients.
async fn search(server: &Server, found: &Cell<Target>) {
    loop {
        sleep(SEARCH_PAUSE).await;
        if server.state().pool.needs_news()
            && let target @ Some((epoch, ..)) = find_primary(server, found.get()).await
        {
            found.set(target);
            server.change(|state| state.pool.on_served((epoch, 0)));
        }
    }
}

async fn find_primary(server: &Server, last: Target) -> Target {
    let own = server.state().id?;
    // An abandoned server is its own primary, after all epochs.
    if let Some((u64::MAX, ..)) = last {
        return last;
    } else if server.state().phase == Phase::Abandoned {
        let configured = Configured::read(&server.programs, &server.options).await.ok()?;
        return Some((u64::MAX, own, configured.get("port").parse().ok()?));
    }
    let appointed = server.state().cluster.as_ref().map(|it| (it.epoch, it.primary));
    let (epoch, id) = appointed.filter(|(_, id)| *id != own)?;
    let (_, reply) = in_time(LIMIT / 2, dial(server, id, Purpose::Status)).await.ok()?;
    let Reply::Status(it) = reply else { return None };
    (it.role == Role::Primary && it.open).then_some((epoch, id, it.postgres.port))
}

async fn make_calls(server: &Server, line: &str, found: &Cell<Target>) {
    let mut failures = Repeated::default();
    loop {
        let call = server.until(|state| state.pool.next()).await;
        server.change(|state| state.pool.begin());
        let is_pause = matches!(call, Call::Pause(_));
        let result = tokio::select! {
            result = run(server, line, call, found.get()) => result,
            () = server.when(|state| state.pool.next() != Some(call)), if is_pause => continue,
        };
        server.change(|state| state.pool.end(call, result.is_ok()));
        failures.warn(if is_pause { "pausing the pool" } else { "resuming the pool" }, result);
    }
}

async fn run(server: &Server, line: &str, call: Call, found: Target) -> Result<()> {
    let options = &server.options;
    let mut command = server.programs.shell(line, &options.pgdata);
    command.env("PGRAFT_STEP", if let Call::Pause(_) = call { "pause" } else { "resume" });
    command.env("PGRAFT_NAME", &options.name).env("PGRAFT_PID", std::process::id().to_string());
    let target = server.state().served.map(|it| (it.epoch, it.primary, it.port)).max(found);
    if let (Call::Resume(Some(_)), Some((_, id, port))) = (call, target)
        && let Some(primary) = server.state().cluster.as_ref().and_then(|it| it.members.get(&id))
    {
        command.env("PGRAFT_PRIMARY", &primary.name);
        command.env("PGRAFT_PRIMARY_HOST", host_of(&primary.gate));
        command.env("PGRAFT_PRIMARY_PORT", port.to_string());
    }
    in_time(options.switchover_wait.max(LIMIT), run_tool("--switchover-command", &mut command))
        .await
}

/// A primary that has handed over at its end still lets the waiting clients reach the successor.
pub(crate) async fn finish(server: &Server) {
    let is_done = |state: &State| !is_waiting(server, state);
    server.within(LIMIT, is_done).await;
    server.change(|state| state.pool.on_ending());
    server.within(LIMIT, is_done).await;
}
