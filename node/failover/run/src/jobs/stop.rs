//! Prepares a planned stop of the primary, and stops PostgreSQL.

use std::time::Duration;

use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::{Fact, Stop};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::Jobs;
use crate::directory::major_of;
use crate::duties::archive::numbers;
use crate::duties::segments;
use crate::hooks::pool;
use crate::instance::Instance;
use crate::layout::Layout;
use crate::link::protocol::{Purpose, dial};
use crate::postgres::family;
use crate::scope::{aside, in_time};
use crate::trouble::Result;
use crate::{sql, transactions};

const CHECKPOINT_LIMIT: Duration = Duration::from_secs(300);
/// How long other readers of the WAL may delay a shutdown, and the one for a release.
const READERS_LIMIT: Duration = Duration::from_millis(500);
const LAST_READERS_LIMIT: Duration = Duration::from_secs(30);

/// The checkpoint of the shutdown is then short, and so is the last segment, which each standby
/// fetches again from the new primary.
pub(super) async fn prepare(server: &Jobs) -> Result<()> {
    numbers::ask_briefly(server, &server.options.pgdata).await;
    let checkpoint = sql::run(server, "SELECT pg_switch_wal(); CHECKPOINT");
    in_time(CHECKPOINT_LIMIT, checkpoint).await.and(transactions::await_running(server).await)
}

/// Pauses the pools, holds new transactions back, and waits for those that have not had their time.
pub(super) async fn drain(server: &Jobs) -> Result<()> {
    let (limit, began) = (server.options.switchover_wait, transactions::now());
    if limit.is_zero() {
        return Ok(());
    }
    let work = async {
        pause_pools(server).await;
        let since = transactions::now();
        server.fence.hold_since(since.as_micros().try_into().unwrap_or(0));
        transactions::await_between(server, began.saturating_sub(limit), since).await
    };
    timeout(limit, work).await.unwrap_or_else(|_| {
        tracing::warn!(
            "the pools or transactions are still busy after {limit:?} (switchover_wait)"
        );
        Ok(())
    })
}

async fn pause_pools(server: &Jobs) {
    let at = (server.keeper().epoch(), now_ns());
    let followers = server.followers().clone();
    // Only a move to another site waits for the pools there.
    let is_moving = server.keeper().cluster().is_some_and(|it| it.sites.moving.is_some());
    let is_near = |id| server.keeper().is_near(id) && (is_moving || !server.keeper().is_far(id));
    let hears = |id: &u64| followers[id].has_pool && is_near(*id);
    let mut links = Vec::new();
    pool::ask(server, at);
    for id in followers.keys().copied().filter(hears) {
        links.extend(dial(server, id, Purpose::Pause(at)).await);
    }
    // Each server closes its connection when its command has ended.
    for (mut link, _) in links {
        link.readable().await;
    }
    pool::until_done(server).await;
}

pub(super) async fn stop(server: &Jobs, how: Stop) {
    // A stop that was canceled may not have seen the end of all work.
    let Some(instance) = server.last_instance() else { return };
    let limit = if how == Stop::Last { LAST_READERS_LIMIT } else { READERS_LIMIT };
    tokio::select! {
        () = instance.stop(how, || server.see(&instance, Fact::Advancing)) => {}
        () = report_last_wal(server, &instance) => {}
        () = relieve_archiver(server, &instance) => {}
        () = end_readers(server, instance.pid, limit) => {}
    }
    server.see(&instance, Fact::SentAll);
    let was_running = !instance.is_over();
    instance.end_work().await;
    let options = &server.surroundings().options;
    let store = move || {
        let major = major_of(&options.pgdata)?.filter(|_| was_running);
        major.map_or(Ok(()), |major| Layout::of(&options.pgdata, major)?.store(options))
    };
    server.tried(Layout::NOTE, aside(store).await);
}

/// The standbys need not wait for the archiver, which ends last. This never returns.
async fn report_last_wal(server: &Jobs, instance: &Instance) {
    let streams = || server.followers().values().any(|it| it.stream.is_some());
    if streams() {
        server.when(|_| !streams()).await;
        server.see(instance, Fact::SentAll);
    }
    std::future::pending().await
}

/// A shutdown waits until the archiver has stored all files. With SIGTERM, the archiver finishes
/// only the present one: a killed command could leave half a file in the archive. This never
/// returns.
async fn relieve_archiver(server: &Jobs, instance: &Instance) {
    let Some(timeline) = instance.own_timeline.get() else { return std::future::pending().await };
    while segments::bequeath(server, timeline).await != Ok(true) {
        sleep(READERS_LIMIT).await;
    }
    for pid in family::children(instance.pid, "archiver") {
        tracing::info!("the archiver ends after its present file; the new primary has the others");
        family::signal(pid, Signal::TERM);
    }
    std::future::pending().await
}

/// A shutdown waits until every reader has confirmed all WAL. Those that are not our standbys can
/// get the rest from the next primary. This never returns.
async fn end_readers(server: &Jobs, postmaster: u32, limit: Duration) {
    loop {
        sleep(limit).await;
        server.progress.replace("waiting for the end of PostgreSQL".to_owned());
        for pid in family::children(postmaster, "walsender") {
            if !server.followers().values().any(|it| it.stream.is_some() && it.sender == pid) {
                family::signal(pid, Signal::TERM);
            }
        }
    }
}
