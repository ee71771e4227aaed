//! Runs `--switchover-command` when the [`Pool`](pgraft_supervisor::pool::Pool) says so. No
//! failover waits for it.

use std::rc::Rc;
use std::time::Duration;

use pgraft_supervisor::pool::{Call, Moment, PAUSE_MS_MAX};

use crate::gate::protocol::in_time;
use crate::postgres::programs::run_tool;
use crate::server::{Server, State};
use crate::trouble::{Repeated, Result};

/// The least time that a call gets.
const LIMIT: Duration = Duration::from_secs(5);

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

/// The host of an address, as libpq wants it.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

pub(crate) async fn serve(server: Rc<Server>) {
    let Some(line) = &server.options.switchover_command else {
        return std::future::pending().await;
    };
    let mut failures = Repeated::default();
    loop {
        let call = server.until(|state| state.pool.next()).await;
        server.change(|state| state.pool.begin());
        let is_pause = matches!(call, Call::Pause(_));
        let result = tokio::select! {
            result = run(&server, line, call) => result,
            () = server.when(|state| state.pool.next() != Some(call)), if is_pause => continue,
        };
        server.change(|state| state.pool.end(call, result.is_ok()));
        failures.warn(if is_pause { "pausing the pool" } else { "resuming the pool" }, result);
    }
}

async fn run(server: &Server, line: &str, call: Call) -> Result<()> {
    let options = &server.options;
    let mut command = server.programs.shell(line, &options.pgdata);
    command.env("PGRAFT_STEP", if let Call::Pause(_) = call { "pause" } else { "resume" });
    command.env("PGRAFT_NAME", &options.name).env("PGRAFT_PID", std::process::id().to_string());
    if let (Call::Resume(Some(_)), State { served: Some(served), cluster: Some(cluster), .. }) =
        (call, &*server.state())
        && let Some(primary) = cluster.members.get(&served.primary)
    {
        command.env("PGRAFT_PRIMARY", &primary.name);
        command.env("PGRAFT_PRIMARY_HOST", host_of(&primary.gate));
        command.env("PGRAFT_PRIMARY_PORT", served.port.to_string());
    }
    in_time(options.switchover_wait.max(LIMIT), run_tool("--switchover-command", &mut command))
        .await
}

/// A primary that has handed over at its end still points its pool to the successor.
pub(crate) async fn finish(server: &Server) {
    let is_done = |state: &State| !is_waiting(server, state);
    if !server.within(LIMIT, is_done).await {
        server.change(|state| state.pool.pass(PAUSE_MS_MAX));
        server.within(LIMIT, is_done).await;
    }
}
