//! Stops PostgreSQL, and keeps the outage of a planned stop of the primary short.
//!
//! Before such a stop, `prepare` makes a checkpoint, and `drain` pauses the connection pools and
//! lets transactions end. During it, `stop` keeps the archiver and foreign WAL readers from
//! delaying the shutdown. The *followers* are the standbys that are connected to the gate (pgraft's
//! replication proxy).

use std::time::Duration;

use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::{PostgresEvent, StopMode};
use pgraft_supervisor::pool::PrimaryTime;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Jobs;
use crate::archive::{Archive, foreign_timelines, segments};
use crate::directory::major_of;
use crate::error::Result;
use crate::gate::Gateway;
use crate::hooks::pool;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::layout::Layout;
use crate::link::Links;
use crate::link::protocol::{Purpose, dial};
use crate::postgres::process_tree;
use crate::scope::{inherit, run_blocking, with_timeout};
use crate::{sql, transactions};

const CHECKPOINT_LIMIT: Duration = Duration::from_secs(300);
/// How long WAL readers other than the cluster's standbys may delay a shutdown.
const READERS_LIMIT: Duration = Duration::from_millis(500);
/// How long they may delay the last shutdown in the cluster, after which no other primary follows.
const LAST_READERS_LIMIT: Duration = Duration::from_secs(30);

/// Switches the WAL segment, makes a checkpoint, and waits for running transactions. The shutdown
/// checkpoint is then short, and so is the last segment, which each standby fetches again from the
/// new primary.
pub(super) async fn prepare(hub: &Hub, archive: &Archive) -> Result<()> {
    // A foreign timeline is one that a server outside of the cluster has put into the archive.
    foreign_timelines::search_and_report(hub, archive, &hub.options.pgdata).await;
    let checkpoint = sql::run(hub, "SELECT pg_switch_wal(); CHECKPOINT");
    let checkpointed = with_timeout(CHECKPOINT_LIMIT, checkpoint).await;
    // The transactions are awaited even if the checkpoint has failed.
    let transactions_ended = transactions::await_running(hub).await;
    checkpointed.and(transactions_ended)
}

/// Pauses the pools, holds new transactions back, and waits for the running ones that are younger
/// than `switchover_wait`.
pub(super) async fn drain(
    hub: &'static Hub,
    links: &'static Links,
    gateway: &Gateway,
) -> Result<()> {
    let limit = hub.options.switchover_wait;
    let began = transactions::now();
    if limit.is_zero() {
        return Ok(());
    }
    let work = async {
        pause_pools(hub, links, gateway).await;
        let since = transactions::now();
        // The fence is memory shared with pgraft's extension, which now makes later transactions
        // wait.
        hub.fence.hold_since(since.as_micros().try_into().unwrap_or(0));
        transactions::await_between(hub, began.saturating_sub(limit), since).await
    };
    timeout(limit, work).await.unwrap_or_else(|_| {
        tracing::warn!(
            "the pools or transactions are still busy after {limit:?} (switchover_wait)"
        );
        Ok(())
    })
}

/// Runs the operator's command that pauses the pool, here and on the standbys that are nearly
/// caught up, and waits for all that answer.
async fn pause_pools(hub: &'static Hub, links: &'static Links, gateway: &Gateway) {
    // A request is identified by this primary's epoch (its term) and its clock.
    let pause_request = PrimaryTime { epoch: hub.keeper().epoch(), ns: now_ns() };
    let followers = gateway.standbys().clone();
    // Only a move to another site waits for the pools there.
    let is_moving = hub.keeper().cluster().is_some_and(|it| it.sites.moving.is_some());
    let is_near = |id| {
        hub.keeper().is_nearly_caught_up(id) && (is_moving || !hub.keeper().is_remote_standby(id))
    };
    let must_pause = |id: &u64| followers[id].has_pool && is_near(*id);
    pool::request_pause(hub, pause_request);
    let ask = |id| dial(hub, links, id, Purpose::Pause(pause_request));
    let dials = followers.keys().copied().filter(must_pause).map(ask);
    // A standby that does not answer must leave time for the transactions.
    let connections = answers_within(hub.options.switchover_wait / 2, dials).await;
    // Each server closes its connection when its command has ended.
    for (mut link, _) in connections {
        link.readable().await;
    }
    pool::await_pause(hub).await;
}

/// Makes all calls at once, and returns the results of those that succeed within `limit`.
async fn answers_within<T: 'static>(
    limit: Duration,
    calls: impl Iterator<Item = impl Future<Output = Result<T>> + 'static>,
) -> Vec<T> {
    let mut running = JoinSet::new();
    for call in calls {
        running.spawn_local(inherit(with_timeout(limit, call)));
    }
    running.join_all().await.into_iter().flatten().collect()
}

/// Stops PostgreSQL, and records where its WAL and tablespaces are.
pub(crate) async fn stop(
    hub: &Hub,
    archive: &Archive,
    gateway: &Gateway,
    jobs: &Jobs,
    how: StopMode,
) {
    // This includes a PostgreSQL that has exited, because a canceled stop may have left work
    // running.
    let Some(instance) = hub.last_instance() else { return };
    let limit = if how == StopMode::ForRelease { LAST_READERS_LIMIT } else { READERS_LIMIT };
    // Only the first branch ends. The others work beside it, and are then canceled.
    tokio::select! {
        () = instance.stop(how, || hub.on_postgres_event(&instance, PostgresEvent::Advancing)) => {}
        () = report_last_wal(hub, gateway, &instance) => {}
        () = relieve_archiver(hub, archive, &instance) => {}
        () = end_readers(gateway, jobs, instance.pid, limit) => {}
    }
    hub.on_postgres_event(&instance, PostgresEvent::SentAllWal);
    // `has_exited` is pgraft's record, not the state of the process: it is still false if this stop
    // has ended PostgreSQL.
    let was_running = !instance.has_exited();
    instance.end_work().await;
    let options = hub.options;
    let store = move || match major_of(&options.pgdata)? {
        Some(major) if was_running => Layout::of(&options.pgdata, major)?.store(options),
        _ => Ok(()),
    };
    hub.report_result(Layout::NOTE, run_blocking(store).await);
}

/// Reports when all streams to the standbys have ended, so that the switchover need not wait for
/// the archiver, which exits last. This never returns.
async fn report_last_wal(hub: &Hub, gateway: &Gateway, instance: &Instance) {
    let streams = || gateway.standbys().values().any(|it| it.stream_id.is_some());
    if streams() {
        hub.wait_until(|_| !streams()).await;
        hub.on_postgres_event(instance, PostgresEvent::SentAllWal);
    }
    std::future::pending().await
}

/// Sends the unarchived WAL to the next primary, and then ends the archiver, for which the shutdown
/// would wait. With SIGTERM, the archiver finishes its present file; a killed command could leave
/// half a file in the archive. This never returns.
async fn relieve_archiver(hub: &Hub, archive: &Archive, instance: &Instance) {
    // Only a server that archives has an `own_timeline`: a primary, or one that has abandoned its
    // cluster.
    let Some(timeline) = instance.own_timeline.get() else { return std::future::pending().await };
    // `true` means that files wait for the archiver here, and the new primary has all of them.
    while segments::send_to_successor(hub, archive, timeline).await != Ok(true) {
        sleep(READERS_LIMIT).await;
    }
    for pid in process_tree::children(instance.pid, "archiver") {
        tracing::info!("the archiver ends after its present file; the new primary has the others");
        process_tree::signal(pid, Signal::TERM);
    }
    std::future::pending().await
}

/// Ends the WAL senders that serve no standby of the cluster, because a shutdown waits until every
/// reader has confirmed all WAL. Their readers can get the rest from the next primary. This never
/// returns.
async fn end_readers(gateway: &Gateway, jobs: &Jobs, postmaster: u32, limit: Duration) {
    loop {
        sleep(limit).await;
        jobs.progress.replace("waiting for the end of PostgreSQL".to_owned());
        for pid in process_tree::children(postmaster, "walsender") {
            let serves_standby = gateway
                .standbys()
                .values()
                .any(|it| it.stream_id.is_some() && it.sender_pid == pid);
            if !serves_standby {
                process_tree::signal(pid, Signal::TERM);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hanging_standby_does_not_hold_up_the_others() {
        let call = |id| async move { if id == 1 { std::future::pending().await } else { Ok(id) } };
        let answers =
            timeout(Duration::from_secs(20), answers_within(Duration::ZERO, (1..=2).map(call)));
        assert_eq!(tokio::task::LocalSet::new().run_until(answers).await, Ok(vec![2]));
    }
}
