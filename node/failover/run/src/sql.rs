//! Connections of `pgraft run` to its own PostgreSQL server, and what it does in SQL.

use std::time::Duration;

use pgraft_failover::ServerId;
use pgraft_run_types::fence::now_ns;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::files;
use crate::postgres::wire::{self, Parameters};
use crate::server::Server;
use crate::trouble::{Result, passing};

const SLOT_PREFIX: &str = "pgraft_";
/// The slot that keeps the WAL which the archive may lack.
pub(crate) const ARCHIVE_SLOT: &str = "pgraft_archive";
const SLOTS_ARE_NEW: Duration = Duration::from_secs(2);
const RENEWAL_LIMIT: Duration = Duration::from_millis(500);

/// The slot that the primary keeps for a server.
pub(crate) fn slot(id: ServerId) -> String {
    format!("{SLOT_PREFIX}{id}")
}

/// The roles that are tried, unless `PGUSER` names one.
fn usual_users() -> Vec<String> {
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let own = rustix::process::geteuid().as_raw().to_string();
    let own = users.lines().find(|line| line.split(':').nth(2) == Some(&own));
    let own = own.and_then(|line| line.split(':').next()).map(str::to_owned);
    let mut users = Vec::from_iter(own.or_else(|| std::env::var("USER").ok()));
    users.push("postgres".to_owned());
    users.dedup();
    users
}

pub(crate) fn database() -> String {
    std::env::var("PGDATABASE").unwrap_or_else(|_| "postgres".to_owned())
}

/// Logs in as the superuser. The parameters of the server have not been read.
pub(crate) async fn log_in(server: &Server, mut parameters: Parameters) -> Result<UnixStream> {
    let Some(process) = server.process() else {
        return passing("PostgreSQL does not run");
    };
    parameters.insert("database".to_owned(), database());
    let known = server.state().user.clone().or_else(|| std::env::var("PGUSER").ok());
    let mut failures = Vec::new();
    for user in known.map_or_else(usual_users, |user| vec![user]) {
        parameters.insert("user".to_owned(), user.clone());
        match wire::log_in(&process.socket, &parameters).await {
            Ok(stream) => {
                server.change_quietly(|state| state.user = Some(user));
                return Ok(stream);
            }
            Err(trouble) => failures.push(format!("as {user}: {trouble}")),
        }
    }
    passing(format!(
        "pgraft run cannot log in to its server ({}); it needs a superuser that pg_hba.conf admits \
         without a password in `local` lines, also for replication; PGUSER and PGDATABASE choose \
         role and database",
        failures.join("; ")
    ))
}

/// Runs statements on a replication connection, which `max_connections` does not limit.
pub(crate) async fn run(server: &Server, statements: &str) -> Result<()> {
    row(server, statements).await.map(drop)
}

/// Like [`run`]. Returns the last row.
pub(crate) async fn row(server: &Server, statements: &str) -> Result<Vec<String>> {
    run_as(server, "database", statements).await
}

async fn run_as(server: &Server, replication: &str, statements: &str) -> Result<Vec<String>> {
    let options = "-c search_path=pg_catalog -c statement_timeout=0";
    let pairs =
        [("replication", replication), ("application_name", "pgraft"), ("options", options)];
    let mut stream = log_in(server, wire::parameters(&pairs)).await?;
    wire::read_result(&mut stream).await?;
    let row = wire::query(&mut stream, statements).await?;
    wire::close(stream).await;
    Ok(row)
}

/// The names of our slots in this server.
pub(crate) fn slots(server: &Server) -> Result<Vec<String>> {
    let mut names = files::names(&server.options.pgdata.join("pg_replslot"))?;
    let is_id = |text: &str| text.parse::<u64>().is_ok();
    names.retain(|it| it == ARCHIVE_SLOT || it.strip_prefix(SLOT_PREFIX).is_some_and(is_id));
    Ok(names)
}

/// Makes sure that exactly the other registered servers have slots. A failure is only logged, so
/// that it stops no standby that has its slot. This needs no database, and waits for no lock.
pub(crate) async fn keep_slots(server: &Server) {
    let _turn = server.slots.lock().await;
    let wanted: Vec<String> = {
        let state = server.state();
        let members = state.cluster.iter().flat_map(|cluster| cluster.members.keys());
        members.filter(|id| Some(**id) != state.id).map(|id| slot(*id)).collect()
    };
    let present = slots(server).unwrap_or_default();
    let drops = present.iter().filter(|name| *name != ARCHIVE_SLOT && !wanted.contains(name));
    let drops = drops.map(|name| format!("DROP_REPLICATION_SLOT {name}"));
    let creations = wanted.iter().filter(|name| !present.contains(name));
    let creations =
        creations.map(|it| format!("CREATE_REPLICATION_SLOT {it} PHYSICAL RESERVE_WAL"));
    for command in drops.chain(creations) {
        if let Err(trouble) = run_as(server, "true", &command).await {
            tracing::debug!("{command}: {trouble}");
        }
    }
}

/// Prepares the slot of a server that connects. One that has passed its limit is renewed only now,
/// so that an absent server does not hold WAL again.
pub(crate) async fn prepare_slot(server: &Server, id: ServerId) {
    let statement = format!(
        "SET lock_timeout = 200;
         SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
          WHERE slot_name = '{}' AND NOT active AND (wal_status = 'lost' OR restart_lsn IS NULL)",
        slot(id)
    );
    // At a takeover, the slots are new, and the writers wait for this standby.
    if Duration::from_nanos(now_ns() - server.state().present.promoted_ns) > SLOTS_ARE_NEW {
        let _tried = timeout(RENEWAL_LIMIT, run(server, &statement)).await;
    }
    keep_slots(server).await;
}
