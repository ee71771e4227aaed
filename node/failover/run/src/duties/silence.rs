//! Runs on a standby whose primary is silent, and finds out whether it is ready for a failover.
//!
//! To take part, a standby *leaves* the primary: it closes its gate (the replication proxy), and
//! reports the end of its WAL through Raft. That needs a finished replay and a majority of the Raft
//! nodes. This file tells the keeper, which decides, if either is lacking. The gate then stays
//! open, so that the standby can still confirm commits if the primary returns.

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_supervisor::keeper::{Keeper, Observation, PostgresEvent};
use tokio::time::sleep;

use crate::error::Result;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::node::reaches_leader;
use crate::periods::SECOND;
use crate::postgres::timelines::TimelineFiles;
use crate::replay::{needs_higher_settings, replayed};
use crate::scope::{run_blocking, with_timeout};

/// This is short, because a failover waits until the received WAL is replayed.
const BACKLOG_POLL: Duration = Duration::from_millis(20);

#[derive(PartialEq)]
enum ReplayProgress {
    Behind,
    AtEnd,
    /// The replay cannot go on. The cause is found later, after the gate has closed.
    Stuck,
}

/// Reports while the keeper *doubts* the primary: from half of `failover_after` without a
/// heartbeat.
pub(super) async fn watch(hub: &Hub) -> Result<()> {
    let instance = hub.running_instance()?;
    hub.wait_until(Keeper::doubts_primary).await;
    while hub.keeper().doubts_primary() {
        let replay = replay_progress(hub, &instance).await?;
        if replay == ReplayProgress::AtEnd && is_cut_off(hub).await {
            hub.observe(Observation::NodeCutOff);
        }
        hub.on_postgres_event(
            &instance,
            PostgresEvent::HasUnreplayedWal(replay == ReplayProgress::Behind),
        );
        let limit_ms = u64::from(hub.keeper().failover_after_ms());
        // Until the failover is due, the keeper needs a fresh result for that moment.
        let is_before_failover = hub.keeper().primary_silence_ms().is_none_or(|ms| ms < limit_ms);
        let is_urgent = replay == ReplayProgress::Behind || is_before_failover;
        sleep(if is_urgent { BACKLOG_POLL } else { SECOND / 4 }).await;
    }
    Ok(())
}

/// Compares the replayed with the flushed WAL. Resumes a paused replay that delays the failover.
async fn replay_progress(hub: &Hub, instance: &Instance) -> Result<ReplayProgress> {
    let report = instance.wal_report().await?;
    if report.paused && hub.keeper().waits_to_leave() {
        // PostgreSQL also pauses if a limit such as `max_connections` is below the primary's. It
        // would shut down if that pause were ended.
        if needs_higher_settings(hub.options, hub.programs, instance).await? {
            return Ok(ReplayProgress::Stuck);
        }
        instance.resume_replay().await?;
    }
    let end = replayed(&report);
    let flushed = hub.keeper().flushed();
    let sizes = instance.wal_sizes();
    if flushed.lsn <= end.lsn {
        return Ok(ReplayProgress::AtEnd);
    }
    let timelines = TimelineFiles::of(&hub.options.pgdata);
    run_blocking(move || {
        Ok(if timelines.has_only_partial_record(end, flushed, sizes)? {
            ReplayProgress::AtEnd
        } else if timelines.can_replay_after(end, sizes)? {
            ReplayProgress::Behind
        } else {
            ReplayProgress::Stuck
        })
    })
    .await
}

/// Whether the local Raft node reaches neither a leader nor a majority.
async fn is_cut_off(hub: &Hub) -> bool {
    with_timeout(SECOND, hub.node.report(Op::Status)).await.is_ok_and(|report| {
        let reached = report.voters().filter(|it| report.can_reach(it)).count();
        !reaches_leader(&report) && 2 * reached <= report.voters().count()
    })
}
