//! Runs the operator's `--switchover-command`, which controls a connection pool such as PgBouncer.
//! It pauses the pool before a switchover, and resumes it with the address of the new primary.
//!
//! The [`Pool`](pgraft_supervisor::pool::Pool) in the keeper (this server's decision logic) says
//! which call is due. No failover waits for the command.

use std::cell::Cell;
use std::time::Duration;

use pgraft_failover::{Epoch, ServerId};
use pgraft_run_types::status::{PoolStep, Role};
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

/// The time limit of a call, unless `switchover_wait` is longer.
const CALL_LIMIT: Duration = Duration::from_secs(5);
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// The epoch of a server that has abandoned its cluster. No other primary compares as later.
const ABANDONED_EPOCH: Epoch = Epoch::MAX;

/// A primary to which the pool can be pointed. A later one compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolTarget {
    /// The epoch grows with each choice of a primary.
    epoch: Epoch,
    primary: ServerId,
    port: u16,
}

/// Passes on the primary's request to pause the pool.
pub(crate) fn request_pause(hub: &Hub, at: PrimaryTime) {
    hub.observe(Observation::PauseAsked(at));
}

/// Waits until no call for a pause is due.
pub(crate) async fn await_pause(hub: &Hub) {
    let is_due = |keeper: &Keeper| matches!(keeper.pool().next_call(), Some(PoolCall::Pause(_)));
    hub.wait_until(|keeper| hub.options.switchover_command.is_none() || !is_due(keeper)).await;
}

/// Whether there is a pool that may be paused, or point to a former primary.
pub(crate) fn is_waiting(options: &Options, keeper: &Keeper) -> bool {
    options.switchover_command.is_some() && keeper.pool().is_waiting()
}

pub(crate) fn failure(options: &Options, keeper: &Keeper) -> Option<PoolStep> {
    if options.switchover_command.is_some() { keeper.pool().failure() } else { None }
}

/// Makes the calls for as long as `pgraft run` runs.
pub(crate) async fn serve(hub: &'static Hub, links: &'static Links) {
    let Some(shell_line) = &hub.options.switchover_command else {
        return std::future::pending().await;
    };
    let found = Cell::new(None);
    tokio::join!(search_primary(hub, links, &found), make_calls(hub, shell_line, &found));
}

/// Polls for the primary while its heartbeats, which usually name it, do not arrive. A server gets
/// none while its PostgreSQL is down or is being copied, but its pool still has clients.
async fn search_primary(hub: &Hub, links: &Links, found: &Cell<Option<PoolTarget>>) {
    loop {
        sleep(SEARCH_PAUSE).await;
        if hub.keeper().pool().should_ask_primary()
            && let Some(target) = find_primary(hub, links, found.get()).await
        {
            found.set(Some(target));
            hub.observe(Observation::PrimaryFound(target.epoch));
        }
    }
}

/// The primary that the cluster has chosen, if it is another server and admits clients.
async fn find_primary(hub: &Hub, links: &Links, last: Option<PoolTarget>) -> Option<PoolTarget> {
    let own = hub.keeper().id()?;
    // A server that has abandoned its cluster is its own primary for good.
    if last.is_some_and(|target| target.epoch == ABANDONED_EPOCH) {
        return last;
    } else if hub.keeper().phase() == Phase::Abandoned {
        let port = hub.instance()?.port();
        return Some(PoolTarget { epoch: ABANDONED_EPOCH, primary: own, port });
    }
    let (epoch, id) = hub.keeper().cluster().map(|it| (it.epoch, it.primary))?;
    if id == own {
        return None;
    }
    let (_, reply) =
        with_timeout(CALL_LIMIT / 2, dial(hub, links, id, Purpose::Status)).await.ok()?;
    let Reply::Status(status) = reply else { return None };
    let is_serving = status.role == Role::Primary && status.open;
    is_serving.then_some(PoolTarget { epoch, primary: id, port: status.postgres.port })
}

/// Runs each call that is due. A call for a pause is killed when the pause is no longer wanted.
async fn make_calls(hub: &Hub, shell_line: &str, found: &Cell<Option<PoolTarget>>) {
    let mut failures = RepeatedWarning::default();
    loop {
        let call = hub.wait_for(|keeper| keeper.pool().next_call()).await;
        hub.observe(Observation::PoolCalled);
        let is_pause = matches!(call, PoolCall::Pause(_));
        let result = tokio::select! {
            result = run_command(hub, shell_line, call, found.get()) => result,
            () = hub.wait_until(|keeper| keeper.pool().next_call() != Some(call)), if is_pause => {
                continue;
            }
        };
        hub.observe(Observation::PoolAnswered { call, has_succeeded: result.is_ok() });
        failures.warn(if is_pause { "pausing the pool" } else { "resuming the pool" }, result);
    }
}

async fn run_command(
    hub: &Hub,
    shell_line: &str,
    call: PoolCall,
    found: Option<PoolTarget>,
) -> Result<()> {
    let options = hub.options;
    let mut command = hub.programs.shell(shell_line, &options.pgdata);
    command.env("PGRAFT_STEP", if let PoolCall::Pause(_) = call { "pause" } else { "resume" });
    command.env("PGRAFT_NAME", &options.name).env("PGRAFT_PID", std::process::id().to_string());
    let last_serving = hub.keeper().last_serving_primary().map(|it| PoolTarget {
        epoch: it.at.epoch,
        primary: it.primary,
        port: it.port,
    });
    // Heartbeats give `last_serving`, and polling gives `found`; the later of the two counts. With
    // `Resume(None)`, this server cannot name a primary, so the command gets no address.
    if let PoolCall::Resume(Some(_)) = call
        && let Some(PoolTarget { primary: id, port, .. }) = last_serving.max(found)
        && let Some(primary) = hub.keeper().cluster().and_then(|it| it.members.get(&id))
    {
        command.env("PGRAFT_PRIMARY", &primary.name);
        command.env("PGRAFT_PRIMARY_HOST", host_of(&primary.gate));
        command.env("PGRAFT_PRIMARY_PORT", port.to_string());
    }
    with_timeout(
        options.switchover_wait.max(CALL_LIMIT),
        run_tool("--switchover-command", &mut command),
    )
    .await
}

/// Before `pgraft run` exits, waits briefly until the pool is resumed. After a switchover at the
/// shutdown, the paused clients then still reach the new primary.
pub(crate) async fn finish(hub: &Hub) {
    let is_done = |keeper: &Keeper| !is_waiting(hub.options, keeper);
    hub.wait_at_most(CALL_LIMIT, is_done).await;
    // Nothing will tell the pool of a later primary. The second wait is for a call that this
    // causes.
    hub.observe(Observation::PoolUnattended);
    hub.wait_at_most(CALL_LIMIT, is_done).await;
}
