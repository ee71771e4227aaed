//! `pgraft lease`: creates, renews, shows and ends leases.

use std::time::Duration;

use clap::{Args, Subcommand};
use pgraft_kv::{Command as Change, LEASE_TTL_SECONDS_MAX, Query, Rejection, Reply, Txn};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::kv::{self, lease_id, no_lease, unexpected};
use super::{Connection, Error, show};

/// Pause after a renewal has failed.
const RETRY: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a lease, and print its id. `pgraft kv put --lease` attaches keys to it.
    Grant {
        /// Time to live in seconds, or with a unit such as 2min. A lease lives for at least 2
        /// seconds.
        #[arg(value_parser = ttl_seconds)]
        ttl: i64,
        /// Id of the new lease; 0 = the cluster selects it.
        #[arg(long, default_value_t = 0, value_parser = lease_id, allow_negative_numbers = true)]
        id: i64,
    },
    /// Renew a lease after each third of its time to live, until this command is stopped.
    ///
    /// A renewal that fails is repeated. The exit code is 1 if the lease has ended, or if it could
    /// not be renewed for its time to live.
    KeepAlive {
        #[command(flatten)]
        lease: Lease,
        /// Renew the lease once, and exit.
        #[arg(long)]
        once: bool,
    },
    /// End a lease, and delete its keys.
    Revoke(Lease),
    /// Show the time to live of a lease and the remaining seconds. The exit code is 1 if it does
    /// not exist.
    Ttl {
        #[command(flatten)]
        lease: Lease,
        /// Also list the keys of the lease.
        #[arg(long)]
        keys: bool,
    },
    /// List the ids of all leases.
    List,
}

#[derive(Debug, Args)]
pub(super) struct Lease {
    /// Id of the lease: decimal as in SQL, or `0x` and the digits that etcdctl prints.
    #[arg(value_parser = lease_id, allow_negative_numbers = true)]
    id: i64,
}

fn ttl_seconds(text: &str) -> Result<i64, String> {
    let (seconds, allowed) =
        (pgraft_node::settings::units::seconds(text)?, 1..=LEASE_TTL_SECONDS_MAX);
    let ttl = i64::try_from(seconds).ok().filter(|it| allowed.contains(it));
    ttl.ok_or_else(|| format!("{text} is not in {allowed:?} seconds"))
}

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    match command {
        Command::Grant { ttl, id } => grant(connection, ttl, id),
        Command::KeepAlive { lease, once: true } => renew(connection, lease.id).map(drop),
        Command::KeepAlive { lease, once: false } => keep_alive(connection, lease.id),
        Command::Revoke(Lease { id }) => revoke(connection, id),
        Command::Ttl { lease, keys } => time_to_live(connection, lease.id, keys),
        Command::List => list(connection),
    }
}

fn grant(connection: &Connection, ttl: i64, id: i64) -> Result<(), Error> {
    match kv::change(connection, &Change::LeaseGrant { id, ttl }) {
        Ok(Reply::LeaseGrant { revision, id, ttl }) => {
            let json = json!({ "revision": revision, "id": id, "ttl": ttl });
            connection.print(&json, &id.to_string());
            Ok(())
        }
        Ok(other) => Err(unexpected(&other)),
        Err(error) if kv::is_refused(&error, Rejection::LeaseExists) => {
            Err(kv::explained(error, &format!("the id {id} is in use; omit --id")))
        }
        Err(error) => Err(error),
    }
}

/// Renews a lease, and returns its time to live.
fn renew(connection: &Connection, id: i64) -> Result<Duration, Error> {
    match kv::change(connection, &Change::LeaseKeepAlive { id })? {
        Reply::LeaseKeepAlive { ttl: 0, .. } => Err(Error::Other(no_lease(id))),
        Reply::LeaseKeepAlive { revision, ttl, .. } => {
            let json = json!({ "revision": revision, "id": id, "ttl": ttl });
            connection.print(&json, &format!("lease {id} ttl {ttl}"));
            Ok(Duration::from_secs(ttl.unsigned_abs()))
        }
        other => Err(unexpected(&other)),
    }
}

fn keep_alive(connection: &Connection, id: i64) -> Result<(), Error> {
    // The lease lives at least for its time to live after the last successful renewal was sent.
    let mut renewed = Instant::now();
    let ttl = renew(connection, id)?;
    let mut pause = ttl / 3;
    loop {
        std::thread::sleep(pause);
        let sent = Instant::now();
        let left = (renewed + ttl).saturating_duration_since(sent).max(RETRY);
        let timeout = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).min(connection.timeout);
        match renew(&Connection { timeout, ..connection.clone() }, id) {
            Ok(_) => (renewed, pause) = (sent, (ttl / 3).saturating_sub(sent.elapsed())),
            Err(error @ Error::Other(_)) => return Err(error),
            Err(error) if renewed.elapsed() >= ttl => {
                let seconds = ttl.as_secs();
                return Err(Error::Other(format!(
                    "lease {id} could not be renewed for {seconds} seconds, and may have ended: \
                     {error}"
                )));
            }
            Err(error) => {
                if pause != RETRY {
                    eprintln!("pgraft: lease {id} was not renewed, trying again: {error}");
                }
                pause = RETRY;
            }
        }
    }
}

fn revoke(connection: &Connection, id: i64) -> Result<(), Error> {
    match kv::change_with_lease(connection, &Change::LeaseRevoke { id }, id)? {
        Reply::LeaseRevoke { revision } => {
            let json = json!({ "revision": revision, "id": id });
            connection.print(&json, &format!("revoked revision {revision}"));
            Ok(())
        }
        other => Err(unexpected(&other)),
    }
}

fn time_to_live(connection: &Connection, id: i64, with_keys: bool) -> Result<(), Error> {
    // A query sees the time of the last log entry. An empty transaction updates that time.
    kv::change(connection, &Change::Txn(Txn::default()))?;
    let reply = kv::query(connection, &Query::LeaseTimeToLive { id, keys: with_keys }, false);
    let reply = reply.map_err(|error| match with_keys {
        true => kv::explained(error, "the keys do not fit into one reply; omit --keys"),
        false => error,
    });
    match reply? {
        Reply::LeaseTimeToLive { ttl: -1, .. } => Err(Error::Other(no_lease(id))),
        Reply::LeaseTimeToLive { revision, ttl: remaining, granted_ttl: ttl, keys, .. } => {
            let mut json =
                json!({ "revision": revision, "id": id, "ttl": ttl, "remaining": remaining });
            if with_keys {
                json["keys"] = keys.iter().map(|key| show::json(key)).collect::<Value>();
            }
            let mut lines = vec![format!("lease {id} ttl {ttl} remaining {remaining}")];
            lines.extend(keys.iter().map(|key| show::text(key)));
            connection.print(&json, &lines.join("\n"));
            Ok(())
        }
        other => Err(unexpected(&other)),
    }
}

fn list(connection: &Connection) -> Result<(), Error> {
    match kv::query(connection, &Query::Leases, false)? {
        Reply::Leases { revision, ids } if connection.json => {
            println!("{}", json!({ "revision": revision, "ids": ids }));
        }
        Reply::Leases { ids, .. } => ids.iter().for_each(|id| println!("{id}")),
        other => return Err(unexpected(&other)),
    }
    Ok(())
}
