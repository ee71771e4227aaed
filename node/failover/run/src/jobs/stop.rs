//! Prepares a planned stop of the primary, and stops PostgreSQL.

use std::time::Duration;

use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::{PostgresEvent, StopMode};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::Jobs;
use crate::archive::{Archive, numbers, segments};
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
use crate::scope::{run_blocking, with_timeout};
use crate::{sql, transactions};

const CHECKPOINT_LIMIT: Duration = Duration::from_secs(300);
/// How long other readers of the WAL may delay a shutdown, and the one for a release.
const READERS_LIMIT: Duration = Duration::from_millis(500);
const LAST_READERS_LIMIT: Duration = Duration::from_secs(30);

/// The checkpoint of the shutdown is then short, and so is the last segment, which each standby
/// fetches again from the new primary.
pub(super) async fn prepare(hub: &Hub, archive: &Archive) -> Result<()> {
    numbers::ask_briefly(hub, archive, &hub.options.pgdata).await;
    let checkpoint = sql::run(hub, "SELECT pg_switch_wal(); CHECKPOINT");
    with_timeout(CHECKPOINT_LIMIT, checkpoint).await.and(transactions::await_running(hub).await)
}

/// Pauses the pools, holds new transactions back, and waits for those that have not had their time.
pub(super) async fn drain(hub: &Hub, links: &Links, gateway: &Gateway) -> Result<()> {
    let (limit, began) = (hub.options.switchover_wait, transactions::now());
    if limit.is_zero() {
        return Ok(());
    }
    let work = async {
        pause_pools(hub, links, gateway).await;
        let since = transactions::now();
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

async fn pause_pools(hub: &Hub, links: &Links, gateway: &Gateway) {
    let at = (hub.keeper().epoch(), now_ns());
    let followers = gateway.followers().clone();
    // Only a move to another site waits for the pools there.
    let is_moving = hub.keeper().cluster().is_some_and(|it| it.sites.moving.is_some());
    let is_near = |id| {
        hub.keeper().is_nearly_caught_up(id) && (is_moving || !hub.keeper().is_remote_standby(id))
    };
    let hears = |id: &u64| followers[id].has_pool && is_near(*id);
    let mut connections = Vec::new();
    pool::ask(hub, at);
    for id in followers.keys().copied().filter(hears) {
        connections.extend(dial(hub, links, id, Purpose::Pause(at)).await);
    }
    // Each server closes its connection when its command has ended.
    for (mut link, _) in connections {
        link.readable().await;
    }
    pool::until_done(hub).await;
}

pub(crate) async fn stop(
    hub: &Hub,
    archive: &Archive,
    gateway: &Gateway,
    jobs: &Jobs,
    how: StopMode,
) {
    // A stop that was canceled may not have seen the end of all work.
    let Some(instance) = hub.last_instance() else { return };
    let limit = if how == StopMode::Last { LAST_READERS_LIMIT } else { READERS_LIMIT };
    tokio::select! {
        () = instance.stop(how, || hub.on_postgres_event(&instance, PostgresEvent::Advancing)) => {}
        () = report_last_wal(hub, gateway, &instance) => {}
        () = relieve_archiver(hub, archive, &instance) => {}
        () = end_readers(gateway, jobs, instance.pid, limit) => {}
    }
    hub.on_postgres_event(&instance, PostgresEvent::SentAll);
    let was_running = !instance.has_exited();
    instance.end_work().await;
    let options = hub.options;
    let store = move || {
        let major = major_of(&options.pgdata)?.filter(|_| was_running);
        major.map_or(Ok(()), |major| Layout::of(&options.pgdata, major)?.store(options))
    };
    hub.report_result(Layout::NOTE, run_blocking(store).await);
}

/// The standbys need not wait for the archiver, which ends last. This never returns.
async fn report_last_wal(hub: &Hub, gateway: &Gateway, instance: &Instance) {
    let streams = || gateway.followers().values().any(|it| it.stream.is_some());
    if streams() {
        hub.wait_until(|_| !streams()).await;
        hub.on_postgres_event(instance, PostgresEvent::SentAll);
    }
    std::future::pending().await
}

/// A shutdown waits until the archiver has stored all files. With SIGTERM, the archiver finishes
/// only the present one: a killed command could leave half a file in the archive. This never
/// returns.
async fn relieve_archiver(hub: &Hub, archive: &Archive, instance: &Instance) {
    let Some(timeline) = instance.own_timeline.get() else { return std::future::pending().await };
    while segments::send_to_successor(hub, archive, timeline).await != Ok(true) {
        sleep(READERS_LIMIT).await;
    }
    for pid in process_tree::children(instance.pid, "archiver") {
        tracing::info!("the archiver ends after its present file; the new primary has the others");
        process_tree::signal(pid, Signal::TERM);
    }
    std::future::pending().await
}

/// A shutdown waits until every reader has confirmed all WAL. Those that are not our standbys can
/// get the rest from the next primary. This never returns.
async fn end_readers(gateway: &Gateway, jobs: &Jobs, postmaster: u32, limit: Duration) {
    loop {
        sleep(limit).await;
        jobs.progress.replace("waiting for the end of PostgreSQL".to_owned());
        for pid in process_tree::children(postmaster, "walsender") {
            if !gateway.followers().values().any(|it| it.stream.is_some() && it.sender == pid) {
                process_tree::signal(pid, Signal::TERM);
            }
        }
    }
}
