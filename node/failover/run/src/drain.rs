//! Lets transactions end before a planned stop of PostgreSQL. Each wait has a limit, and the stop
//! goes on after any failure.

use std::time::{Duration, SystemTime};

use pgraft_run_types::fence::now_ns;
use tokio::time::{sleep, timeout};

use crate::gate::protocol::{Purpose, dial};
use crate::postgres::wire;
use crate::server::Server;
use crate::trouble::Result;
use crate::{pool, sql};

const POLL: Duration = Duration::from_millis(5);

/// PostgreSQL notes the beginning of a transaction by the time of day.
fn now() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Waits for the transactions of clients that began between these times.
async fn await_transactions(server: &Server, from: Duration, to: Duration) -> Result<()> {
    let query = format!(
        "SELECT true FROM pg_stat_activity WHERE backend_type = 'client backend' AND state <> 'idle'
            AND extract(epoch FROM coalesce(xact_start, query_start)) BETWEEN {} AND {} LIMIT 1",
        from.as_secs_f64(),
        to.as_secs_f64()
    );
    let pairs = [("replication", "database"), ("application_name", "pgraft")];
    let mut stream = sql::log_in(server, wire::parameters(&pairs)).await?.stream;
    while !wire::query(&mut stream, &query).await?.is_empty() {
        sleep((now().saturating_sub(to) / 10).max(POLL)).await;
    }
    wire::close(stream).await;
    Ok(())
}

/// Waits for the transactions that run now. Others go on, so a long one causes no pause.
pub(crate) async fn await_running(server: &Server) {
    let limit = server.options.switchover_wait;
    if !limit.is_zero()
        && timeout(limit, await_transactions(server, Duration::ZERO, now())).await.is_err()
    {
        tracing::warn!(
            "transactions still run after {limit:?} (switchover_wait), and will be ended"
        );
    }
}

/// Pauses the pools, holds new transactions back, and waits for those that have not had their time.
pub(crate) async fn drain(server: &Server) {
    let (limit, began) = (server.options.switchover_wait, now());
    let work = async {
        pause_pools(server).await;
        let since = now();
        server.fence.hold_since(since.as_micros().try_into().unwrap_or(0));
        await_transactions(server, began.saturating_sub(limit), since).await
    };
    if !limit.is_zero() && timeout(limit, work).await.is_err() {
        tracing::warn!(
            "the pools or transactions are still busy after {limit:?} (switchover_wait)"
        );
    }
}

async fn pause_pools(server: &Server) {
    let at = (server.state().epoch(), now_ns());
    let followers = server.state().present.followers.clone();
    let hears = |id: &u64| followers[id].has_pool && server.state().is_near(*id);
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
