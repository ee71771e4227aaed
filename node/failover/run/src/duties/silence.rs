//! On a standby whose primary is silent: finds out whether it could state its position. Until then,
//! its gate stays open.

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_supervisor::keeper::{Fact, Keeper, News};
use tokio::time::sleep;

use super::replay::{needs_higher_settings, replayed};
use super::{Duties, SECOND, votes};
use crate::instance::Instance;
use crate::postgres::timelines::Timelines;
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

pub(super) async fn watch(server: &Duties) -> Result<()> {
    let instance = server.running()?;
    server.when(Keeper::doubts_primary).await;
    while server.keeper().doubts_primary() {
        let replay = examine(server, &instance).await?;
        if replay == Replay::AtEnd && is_cut_off(server).await {
            server.learn(News::CutOff);
        }
        server.see(&instance, Fact::Backlog(replay == Replay::Behind));
        let limit_ms = u64::from(server.keeper().failover_after_ms());
        let is_urgent = replay == Replay::Behind || server.keeper().silence_ms() < Some(limit_ms);
        sleep(if is_urgent { BACKLOG_POLL } else { SECOND / 4 }).await;
    }
    Ok(())
}

async fn examine(server: &Duties, instance: &Instance) -> Result<Replay> {
    let report = instance.report(false).await?;
    if report.paused && server.keeper().waits_to_leave() {
        if needs_higher_settings(server, instance).await? {
            return Ok(Replay::Stuck);
        }
        instance.report(true).await?;
    }
    let (end, flushed, sizes) = (replayed(&report), server.keeper().flushed(), instance.sizes());
    if flushed.lsn <= end.lsn {
        return Ok(Replay::AtEnd);
    }
    let timelines = Timelines::of(&server.options.pgdata);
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

async fn is_cut_off(server: &Duties) -> bool {
    in_time(SECOND, server.node.report(Op::Status)).await.is_ok_and(|report| {
        let reached = report.voters().filter(|it| report.can_reach(it)).count();
        !votes::reaches_leader(&report) && 2 * reached <= report.voters().count()
    })
}
