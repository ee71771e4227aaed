//! SQL functions that deliver changes of keys with LISTEN and NOTIFY.

use pgrx::prelude::*;

use crate::kv_client;
use crate::sql::kv_rows;
use crate::sql::types::Text;
use crate::sql_error::SqlError;
use crate::watches::{self, CHANNEL_BYTES_MAX, Watch};

/// Sends a notification for each change of a key that begins with `prefix`, until the session ends.
/// Begins with the changes of revision `since`, by default with the next change. Returns the first
/// revision that is delivered.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_watch(
    prefix: default!(Option<Text>, "''"),
    since: default!(Option<i64>, NULL),
    channel: default!(Option<Text>, "'pgraft'"),
) -> i64 {
    watch(prefix, since, channel).unwrap_or_else(|error| error.raise())
}

/// Ends a watch of this session. Returns whether there was one.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_unwatch(
    prefix: default!(Option<Text>, "''"),
    channel: default!(Option<Text>, "'pgraft'"),
) -> bool {
    let watch = of_session(prefix, channel, 0).unwrap_or_else(|error| error.raise());
    watches::remove(&watch)
}

/// One row per watch on this server.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_get_watches() -> TableIterator<
    'static,
    (
        name!(pid, i32),
        name!(database, pg_sys::Oid),
        name!(prefix, Text),
        name!(channel, Text),
        name!(next_revision, i64),
    ),
> {
    TableIterator::new(watches::all().into_iter().map(|watch| {
        let Watch { pid, database, next_revision, prefix, channel } = watch;
        (pid, pg_sys::Oid::from(database), Text(prefix), Text(channel), next_revision)
    }))
}

fn watch(prefix: Option<Text>, since: Option<i64>, channel: Option<Text>) -> Result<i64, SqlError> {
    // SAFETY: reads shared memory.
    if unsafe { pg_sys::RecoveryInProgress() } {
        return Err(SqlError::new(
            PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION,
            "a standby cannot send notifications",
        )
        .hint("Call pgraft_kv_history() regularly, or connect to a primary."));
    }
    let mut watch = of_session(prefix, channel, 0)?;
    // Also checks the privileges, and whether the history still contains this revision.
    let now = kv_client::revision()?;
    drop(kv_rows::history(&watch.prefix, since.unwrap_or(now + 1), 1)?);
    watch.next_revision = since.unwrap_or(now + 1);
    watches::add(&watch)?;
    warn_unless_listening(watch.channel);
    Ok(watch.next_revision)
}

/// Warns if the session does not receive notifications yet. The first LISTEN of a session skips all
/// notifications that were sent before the end of its transaction.
fn warn_unless_listening(channel: String) {
    let query = "SELECT $1 = ANY (SELECT pg_listening_channels())";
    let is_listening = Spi::connect(|client| {
        client.select(query, Some(1), &[Text(channel).into()])?.first().get_one::<bool>()
    });
    if let Ok(Some(false)) = is_listening {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_WARNING,
            "this session does not listen to the channel yet, so it can miss changes",
        )
        .hint("Call LISTEN before pgraft_watch(), in another transaction.")
        .log(PgLogLevel::WARNING);
    }
}

fn of_session(
    prefix: Option<Text>,
    channel: Option<Text>,
    next_revision: i64,
) -> Result<Watch, SqlError> {
    let Text(prefix) = prefix.ok_or_else(|| SqlError::null_argument("prefix"))?;
    let Text(channel) = channel.ok_or_else(|| SqlError::null_argument("channel"))?;
    if prefix.len() > pgraft_kv::KEY_BYTES_MAX {
        return Err(SqlError::too_long("prefix", prefix.len(), pgraft_kv::KEY_BYTES_MAX));
    }
    if channel.is_empty() {
        return Err(SqlError::invalid("channel must not be empty"));
    }
    if channel.len() > CHANNEL_BYTES_MAX {
        return Err(SqlError::too_long("channel", channel.len(), CHANNEL_BYTES_MAX));
    }
    // SAFETY: plain variables of PostgreSQL, read on PostgreSQL's thread.
    let (pid, database) = unsafe { (pg_sys::MyProcPid, pg_sys::MyDatabaseId.to_u32()) };
    Ok(Watch { pid, database, next_revision, prefix, channel })
}
