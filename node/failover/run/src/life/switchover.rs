//! The tasks of a planned change of the primary. The supervisor decides when they run.

use std::time::Duration;

use pgraft_failover::{Command, ServerId};
use pgraft_supervisor::HandedOver;
use tokio::time::{Instant, sleep};

use super::stop;
use crate::gate::protocol::in_time;
use crate::postgres::process::Stop;
use crate::server::{Server, State};
use crate::sql;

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
