//! The tasks of a planned change of the primary. The supervisor decides when they run.

use std::time::Duration;

use pgraft_failover::{Command, ServerId};
use pgraft_supervisor::HandedOver;
use tokio::time::{Instant, sleep};

use super::stop;
use crate::gate::protocol::in_time;
use crate::postgres::process::Stop;
use crate::postgres::programs::run_tool;
use crate::postgres::settings::{Configured, PRELOAD, without_pgraft};
use crate::server::{Server, State};
use crate::trouble::Result;
use crate::{drain, sql};

/// A checkpoint can take minutes.
pub(crate) const HAND_OVER_MAX: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(5);

fn can_succeed(state: &State, id: ServerId) -> bool {
    state.present.supervisor.as_ref().is_some_and(|supervisor| supervisor.can_succeed(id))
}

/// The checkpoint of the shutdown is then short, and so is the last segment, which each standby
/// fetches again from the new primary.
pub(super) async fn prepare(server: &Server) {
    let checkpoint = sql::run(server, "SELECT pg_switch_wal(); CHECKPOINT");
    if let Err(trouble) = in_time(HAND_OVER_MAX / 2, checkpoint).await {
        tracing::warn!("the checkpoint before the switchover has failed: {trouble}");
    }
    drain::await_running(server).await;
}

/// Stops a primary that stays the primary. The standbys wait for it as for a promotion.
///
/// It starts again as a standby, which needs the limits in `pg_control`. Only a primary can lower
/// these. So PostgreSQL first runs for a moment without clients, and writes them into its WAL.
pub(super) async fn renew(server: &Server) -> Result<()> {
    let (options, programs) = (&server.options, &server.programs);
    tracing::info!("restarting PostgreSQL; this server stays the primary");
    let configured = Configured::read(programs, options).await?;
    server.change(|state| state.returns_in = Some(state.epoch()));
    stop(server, Stop::Fast).await;
    let (control, limits) =
        (programs.control_data(&options.pgdata).await?, configured.limits(None));
    if control.text("Database cluster state") != "shut down"
        || limits == configured.limits(Some(&control))
    {
        return Ok(());
    }
    let mut settings = configured.for_cluster(options, control.sizes().0)?;
    settings.extend(limits.map(|(name, value)| (name, value.to_string())));
    // The extension refuses a start without the fence.
    settings.push((PRELOAD, without_pgraft(configured.get(PRELOAD))));
    settings.push(("synchronous_standby_names", String::new()));
    let mut command = programs.command("postgres");
    command.args(["--single", "-D"]).arg(&options.pgdata).args(&options.postgres_options);
    command.args(settings.iter().map(|(name, value)| format!("--{name}={value}")));
    if let Err(trouble) = run_tool("postgres --single", command.arg("template1")).await {
        tracing::warn!("the limits may not have been lowered: {trouble}");
    }
    Ok(())
}

pub(super) async fn hand_over(server: &Server, to: ServerId) {
    tracing::info!("handing over to {}", server.state().name_of(to));
    let mut stopped = HandedOver::new(server.state().epoch(), to);
    stop(server, Stop::Fast).await;
    let began = Instant::now();
    let age_ms = || began.elapsed().as_millis().try_into().unwrap_or(u32::MAX);
    while server.state().cluster.as_ref().is_some_and(|it| !stopped.may_start(it, age_ms())) {
        sleep(POLL).await;
    }
}

/// Hands over if this server is the primary and a standby can take over.
pub(crate) async fn before_the_end(server: &Server) {
    let (epoch, limit, to) = {
        let state = server.state();
        let preferred = state.cluster.as_ref().and_then(|cluster| cluster.preferred);
        let able = state.present.followers.iter().filter(|(id, _)| can_succeed(&state, **id));
        let best = able.max_by_key(|(id, follower)| (preferred == Some(**id), follower.applied));
        (state.epoch(), state.failover_after(), best.map(|(id, _)| *id))
    };
    let Some(id) = to else { return };
    if let Err(trouble) = server.node.command(&Command::Switch { epoch, to }).await {
        return tracing::warn!("stopping without a switchover: {trouble}");
    }
    let is_over = |it: &State| !it.leads() || !(it.is_stopping() || can_succeed(it, id));
    server.within(HAND_OVER_MAX, is_over).await;
    // If a standby is down, the appointment needs this server's `leave`.
    server.within(limit * 2, |state| state.leads() || state.epoch() != epoch).await;
}
