//! Waits for the transactions of clients, before a planned stop of PostgreSQL.

use std::time::{Duration, SystemTime};

use tokio::time::{sleep, timeout};

use crate::error::Result;
use crate::hub::Hub;
use crate::postgres::wire;
use crate::sql;

const POLL: Duration = Duration::from_millis(5);

/// The time since 1970 by the wall clock, which PostgreSQL uses for the start of a transaction.
pub(crate) fn now() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Waits for the transactions of clients that began between these times.
pub(crate) async fn await_between(hub: &Hub, from: Duration, to: Duration) -> Result<()> {
    let query = format!(
        "SELECT true FROM pg_stat_activity WHERE backend_type = 'client backend' AND state <> 'idle'
            AND extract(epoch FROM coalesce(xact_start, query_start)) BETWEEN {} AND {} LIMIT 1",
        from.as_secs_f64(),
        to.as_secs_f64()
    );
    let pairs = [("replication", "database"), ("application_name", "pgraft")];
    let pairs = [&pairs[..], &sql::UNLOGGED].concat();
    let mut stream = sql::log_in(hub, wire::parameters(&pairs)).await?.stream;
    while !wire::query(&mut stream, &query).await?.is_empty() {
        // The pause is a tenth of the time since `to`, so a long wait makes few queries.
        sleep((now().saturating_sub(to) / 10).max(POLL)).await;
    }
    wire::close(stream).await;
    Ok(())
}

/// Waits at most `switchover_wait` for the transactions that run now. New ones can still begin, so
/// a long transaction does not pause the other clients.
pub(crate) async fn await_running(hub: &Hub) -> Result<()> {
    let limit = hub.options.switchover_wait;
    if limit.is_zero() {
        return Ok(());
    }
    timeout(limit, await_between(hub, Duration::ZERO, now())).await.unwrap_or_else(|_| {
        tracing::warn!(
            "transactions still run after {limit:?} (switchover_wait), and will be ended"
        );
        Ok(())
    })
}
