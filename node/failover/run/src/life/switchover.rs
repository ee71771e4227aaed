//! A planned change of the primary. The primary stops with a fast shutdown, which sends all its WAL
//! to the standbys. They then leave at once, the successor first, which wins the tie.

use std::time::Duration;

use pgraft_failover::{Command, ServerId};
use pgraft_run_types::fence::now_ns;

use super::stop;
use crate::postgres::process::Stop;
use crate::server::{Server, State};
use crate::sql;
use crate::trouble::Result;

/// A standby that lacks more WAL than this would make the writers wait.
const LAG_BYTES_MAX: u64 = 64 << 20;
/// How long the old primary lets the others elect, before it starts again and takes part.
const ELECTION: Duration = Duration::from_millis(200);
/// How long the primary goes on working while the standbys fetch the WAL of its checkpoint.
const LAST_WAL: Duration = Duration::from_millis(300);
/// A checkpoint can take minutes.
pub(crate) const HAND_OVER_MAX: Duration = Duration::from_secs(600);

/// On the primary: whether a standby answers, and has nearly all WAL.
pub(crate) fn is_near(state: &State, id: ServerId) -> bool {
    state.present.followers.get(&id).is_some_and(|follower| {
        let silence = Duration::from_nanos(now_ns().saturating_sub(follower.answered_ns));
        silence < state.failover_after() / 2
            && follower.caught_up
            && follower.flushed + LAG_BYTES_MAX >= state.present.flushed.lsn
    })
}

fn can_succeed(state: &State, id: ServerId) -> bool {
    let rule = state.cluster.as_ref().map(|cluster| &cluster.rule);
    rule.is_some_and(|rule| rule.standbys > 0 && rule.voters.contains(&id)) && is_near(state, id)
}

pub(super) async fn when_asked(server: &Server) {
    server.when(|state| state.leads() && successor(state).is_some()).await;
}

fn successor(state: &State) -> Option<ServerId> {
    state.cluster.as_ref()?.successor
}

/// Returns whether the run goes on.
pub(super) async fn hand_over(server: &Server) -> Result<bool> {
    let (epoch, limit) = (server.state().epoch(), server.state().failover_after());
    let is_ready = |state: &State| successor(state).is_some_and(|id| can_succeed(state, id));
    // The checkpoint of the shutdown is then short, and so is the last segment, which each standby
    // fetches again from the new primary.
    if server.within(limit, is_ready).await
        && let Err(trouble) = sql::run(server, "SELECT pg_switch_wal(); CHECKPOINT").await
    {
        tracing::warn!("the checkpoint before the switchover has failed: {trouble}");
    }
    let end = server.state().present.flushed.lsn;
    let has_all = |state: &State| state.present.followers.values().all(|it| it.flushed >= end);
    server.within(LAST_WAL, has_all).await;
    let is_ready = server.within(limit, is_ready).await;
    let Some(to) = successor(&server.state()) else {
        return Ok(true);
    };
    let name = server.state().name_of(to);
    if !is_ready {
        tracing::warn!("no switchover, because {name} does not answer or is too far behind");
        let _repeated_if_lost = server.node.command(&Command::Switch { epoch, to: None }).await;
        server.within(limit, |state| successor(state).is_none()).await;
        return Ok(true);
    }
    tracing::info!("handing over to {name}");
    stop(server, Stop::Fast).await;
    let has_left = |state: &State| state.cluster.as_ref().is_some_and(|it| it.left(to).is_some());
    server.within(limit, |state| state.epoch() != epoch || has_left(state)).await;
    server.within(ELECTION, |state| state.epoch() != epoch).await;
    Ok(false)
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
