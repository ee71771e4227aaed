//! On a standby whose primary is silent: finds out whether it could state its position. Until then,
//! its gate stays open.

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_supervisor::keeper::{Fact, Keeper, News};
use tokio::time::sleep;

use crate::hub::Hub;
use crate::instance::Instance;
use crate::node::reaches_leader;
use crate::postgres::timelines::Timelines;
use crate::replay::{needs_higher_settings, replayed};
use crate::rhythm::SECOND;
use crate::scope::{aside, in_time};
use crate::trouble::Result;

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
    let instance = hub.running()?;
    hub.when(Keeper::doubts_primary).await;
    while hub.keeper().doubts_primary() {
        let replay = examine(hub, &instance).await?;
        if replay == Replay::AtEnd && is_cut_off(hub).await {
            hub.learn(News::CutOff);
        }
        hub.see(&instance, Fact::Backlog(replay == Replay::Behind));
        let limit_ms = u64::from(hub.keeper().failover_after_ms());
        let is_urgent = replay == Replay::Behind || hub.keeper().silence_ms() < Some(limit_ms);
        sleep(if is_urgent { BACKLOG_POLL } else { SECOND / 4 }).await;
    }
    Ok(())
}

async fn examine(hub: &Hub, instance: &Instance) -> Result<Replay> {
    let report = instance.report(false).await?;
    if report.paused && hub.keeper().waits_to_leave() {
        if needs_higher_settings(hub.options, hub.programs, instance).await? {
            return Ok(Replay::Stuck);
        }
        instance.report(true).await?;
    }
    let (end, flushed, sizes) = (replayed(&report), hub.keeper().flushed(), instance.sizes());
    if flushed.lsn <= end.lsn {
        return Ok(Replay::AtEnd);
    }
    let timelines = Timelines::of(&hub.options.pgdata);
    aside(move || {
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
    in_time(SECOND, hub.node.report(Op::Status)).await.is_ok_and(|report| {
        let reached = report.voters().filter(|it| report.can_reach(it)).count();
        !reaches_leader(&report) && 2 * reached <= report.voters().count()
    })
}
