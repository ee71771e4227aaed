//! `pgraft failover release` and `abandon`. The first refuses unless the data directory has every
//! commit, and no other server can take commits.

use std::time::Duration;

use pgraft_failover::{Cluster, Position};
use pgraft_run_types::control::Response;
use pgraft_run_types::status::Role;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Keeper, KeeperRequest};
use tokio::time::{Instant, sleep};

use super::operator::{HAND_OVER_MAX, current, done, pursue};
use super::status;
use crate::discards::is_held_alone;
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
    let (name, pgdata) = (&hub.options.name, hub.options.pgdata.display());
    if hub.keeper().final_phase() == Some(Phase::Abandoned) {
        return retryable(format!("{name} has abandoned its cluster; just stop `pgraft run`"));
    }
    if is_released(&hub.keeper()) {
        return done(format!("{name} is released already"), Some(name));
    }
    let cluster = current(hub).await?;
    let is_primary = hub.keeper().id() == Some(cluster.primary);
    let (role, result) = match is_primary {
        true => ("primary", primary(parts, &cluster).await),
        false => ("standby", standby(parts, &cluster).await),
    };
    result.or_else(|why| retryable(format!("{name} is not released: {why}")))?;
    done(format!("{name} is released: {pgdata} is a stopped {role} with all commits"), Some(name))
}

fn is_released(keeper: &Keeper) -> bool {
    keeper.phase() == Phase::Released
}

async fn primary(parts: &Parts, cluster: &Cluster) -> Result<()> {
    let hub = parts.hub;
    if hub.keeper().phase() == Phase::Primary {
        // The checkpoint of the shutdown is then short.
        const WORK: &str = "the checkpoint before the release";
        let result =
            with_timeout(HAND_OVER_MAX, scope::named(WORK, sql::run(hub, "CHECKPOINT"))).await;
        hub.report_result(WORK, result.clone());
        result.or_else(|why| retryable(format!("{WORK} has failed: {why}")))?;
    }
    let streams =
        |id: &u64| parts.gateway.followers().get(id).is_some_and(|it| it.stream.is_some());
    let streaming = cluster.members.keys().copied().filter(streams).collect();
    pursue(parts, KeeperRequest::ReleasePrimary(streaming), HAND_OVER_MAX, is_released).await?;
    hub.wait_at_most(ANSWER_LIMIT, |keeper| keeper.cluster().is_some_and(|it| it.paused)).await;
    Ok(())
}

async fn standby(parts: &Parts, cluster: &Cluster) -> Result<()> {
    let (began, mut primary) = (Instant::now(), status::of(parts, cluster.primary).await);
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
    pursue(
        parts,
        KeeperRequest::ReleaseStandby(Position { timeline, lsn }),
        HAND_OVER_MAX,
        is_released,
    )
    .await
}

pub(super) async fn abandon(parts: &Parts) -> Result<()> {
    let hub = parts.hub;
    let serves = |keeper: &Keeper| {
        keeper.phase() == Phase::Abandoned && serves_alone(hub) && !is_held_alone(hub)
    };
    match pursue(parts, KeeperRequest::Abandon, HAND_OVER_MAX, serves).await {
        Err(why) if hub.keeper().final_phase().is_some() => {
            let name = &hub.options.name;
            retryable(format!("{name} has left its cluster, but does not serve: {why}"))
        }
        result => result,
    }
}
