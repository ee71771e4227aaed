//! On a standby whose primary is silent: finds out whether it could state its position. Until then,
//! its gate stays open.

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_supervisor::keeper::{Keeper, Observation, PostgresEvent};
use tokio::time::sleep;

use crate::error::Result;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::node::reaches_leader;
use crate::postgres::timelines::TimelineFiles;
use crate::replay::{needs_higher_settings, replayed};
use crate::rhythm::SECOND;
use crate::scope::{run_blocking, with_timeout};

/// A failover waits for the end of a backlog.
const BACKLOG_POLL: Duration = Duration::from_millis(20);

#[derive(PartialEq)]
enum Replay {
    Behind,
    AtEnd,
    /// It cannot go on. The replay with a closed gate finds the cause.
    Stuck,
}

pub(super) async fn watch(hub: &Hub) -> Result<()> {
    let instance = hub.running_instance()?;
    hub.wait_until(Keeper::doubts_primary).await;
    while hub.keeper().doubts_primary() {
        let replay = examine(hub, &instance).await?;
        if replay == Replay::AtEnd && is_cut_off(hub).await {
            hub.observe(Observation::CutOff);
        }
        hub.on_postgres_event(&instance, PostgresEvent::HasUnreplayedWal(replay == Replay::Behind));
        let limit_ms = u64::from(hub.keeper().failover_after_ms());
        let is_urgent = replay == Replay::Behind || hub.keeper().silence_ms() < Some(limit_ms);
        sleep(if is_urgent { BACKLOG_POLL } else { SECOND / 4 }).await;
    }
    Ok(())
}

async fn examine(hub: &Hub, instance: &Instance) -> Result<Replay> {
    let report = instance.wal_report(false).await?;
    if report.paused && hub.keeper().waits_to_leave() {
        if needs_higher_settings(hub.options, hub.programs, instance).await? {
            return Ok(Replay::Stuck);
        }
        instance.wal_report(true).await?;
    }
    let (end, flushed, sizes) = (replayed(&report), hub.keeper().flushed(), instance.wal_sizes());
    if flushed.lsn <= end.lsn {
        return Ok(Replay::AtEnd);
    }
    let timelines = TimelineFiles::of(&hub.options.pgdata);
    run_blocking(move || {
        Ok(if timelines.is_cut(end, flushed, sizes)? {
            Replay::AtEnd
        } else if timelines.can_replay_after(end, sizes)? {
            Replay::Behind
        } else {
            Replay::Stuck
        })
    })
    .await
}

async fn is_cut_off(hub: &Hub) -> bool {
    with_timeout(SECOND, hub.node.report(Op::Status)).await.is_ok_and(|report| {
        let reached = report.voters().filter(|it| report.can_reach(it)).count();
        !reaches_leader(&report) && 2 * reached <= report.voters().count()
    })
}
