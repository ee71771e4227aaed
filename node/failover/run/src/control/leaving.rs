//! Carries out the two commands with which this server leaves its cluster for good.
//!
//! `pgraft failover release` stops PostgreSQL, and leaves an ordinary data directory. It refuses
//! unless that directory has every commit, and no other server can take commits. `abandon` lets
//! PostgreSQL serve alone, although it may lack commits. The [`Keeper`], which makes the decisions
//! of this server, directs the work; this file sends it the request, and waits.

use std::time::Duration;

use pgraft_failover::{Cluster, Position};
use pgraft_run_types::control::Response;
use pgraft_run_types::status::Role;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Keeper, KeeperRequest};
use tokio::time::{Instant, sleep};

use super::operator::{HAND_OVER_MAX, done, read_cluster, request_and_wait};
use super::status;
use crate::discards::is_held_after_abandon;
use crate::error::{Result, retryable};
use crate::parts::Parts;
use crate::replay::serves_alone;
use crate::scope::{self, with_timeout};
use crate::sql;

/// How long a standby asks a primary that does not answer. One question waits only for a moment.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(100);

pub(super) async fn release(parts: &'static Parts) -> Result<Response> {
    let hub = parts.hub;
    let name = &hub.options.name;
    let pgdata = hub.options.pgdata.display();
    if hub.keeper().final_phase() == Some(Phase::Abandoned) {
        return retryable(format!("{name} has abandoned its cluster; just stop `pgraft run`"));
    }
    if is_released(&hub.keeper()) {
        return done(format!("{name} is released already"), Some(name));
    }
    let cluster = read_cluster(hub).await?;
    let is_primary = hub.keeper().id() == Some(cluster.primary);
    let (role, result) = match is_primary {
        true => ("primary", release_primary(parts, &cluster).await),
        false => ("standby", release_standby(parts, &cluster).await),
    };
    result.or_else(|why| retryable(format!("{name} is not released: {why}")))?;
    done(format!("{name} is released: {pgdata} is a stopped {role} with all commits"), Some(name))
}

fn is_released(keeper: &Keeper) -> bool {
    keeper.phase() == Phase::Released
}

/// Releases the primary, and then waits until the cluster shows that failover is paused.
async fn release_primary(parts: &Parts, cluster: &Cluster) -> Result<()> {
    let hub = parts.hub;
    if hub.keeper().phase() == Phase::Primary {
        // The checkpoint of the shutdown is then short.
        const WORK: &str = "the checkpoint before the release";
        let result =
            with_timeout(HAND_OVER_MAX, scope::named(WORK, sql::run(hub, "CHECKPOINT"))).await;
        hub.report_result(WORK, result.clone());
        result.or_else(|why| retryable(format!("{WORK} has failed: {why}")))?;
    }
    // The keeper needs to know which standbys receive WAL through the replication proxy now.
    let streams =
        |id: &u64| parts.gateway.standbys().get(id).is_some_and(|it| it.stream_id.is_some());
    let streaming = cluster.members.keys().copied().filter(streams).collect();
    request_and_wait(parts, KeeperRequest::ReleasePrimary(streaming), HAND_OVER_MAX, is_released)
        .await?;
    hub.wait_at_most(ANSWER_LIMIT, |keeper| keeper.cluster().is_some_and(|it| it.paused)).await;
    Ok(())
}

/// Releases a standby when it has all WAL of the primary, which must be released already.
async fn release_standby(parts: &Parts, cluster: &Cluster) -> Result<()> {
    let began = Instant::now();
    let mut primary = status::of(parts, cluster.primary).await;
    while primary.role == Role::Unknown && began.elapsed() < ANSWER_LIMIT {
        sleep(RETRY).await;
        primary = status::of(parts, cluster.primary).await;
    }
    let name = &primary.name;
    let (Role::Released, Some(timeline), Some(lsn)) =
        (primary.role, primary.wal.timeline, primary.wal.flush_lsn)
    else {
        return retryable(format!(
            "it would miss later commits; release the primary {name} first, and keep its `pgraft \
             run` running"
        ));
    };
    request_and_wait(
        parts,
        KeeperRequest::ReleaseStandby(Position { timeline, lsn }),
        HAND_OVER_MAX,
        is_released,
    )
    .await
}

/// Leaves the cluster, and waits until PostgreSQL serves as an ordinary server.
pub(super) async fn abandon(parts: &Parts) -> Result<()> {
    let hub = parts.hub;
    // The server may have lost commits, so its logical subscriptions are held (kept from
    // connecting) until they are disabled. The command also waits for that.
    let serves = |keeper: &Keeper| {
        keeper.phase() == Phase::Abandoned && serves_alone(hub) && !is_held_after_abandon(hub)
    };
    match request_and_wait(parts, KeeperRequest::Abandon, HAND_OVER_MAX, serves).await {
        // With a final phase, the server has left for good in spite of the error.
        Err(why) if hub.keeper().final_phase().is_some() => {
            let name = &hub.options.name;
            retryable(format!("{name} has left its cluster, but does not serve: {why}"))
        }
        result => result,
    }
}
