//! SQL functions for leases. If a lease is not renewed in time, it ends and its keys are deleted.

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_kv::{Command, Query, Reply, Txn};

use crate::kv_client;
use crate::pages::{Pages, Shows, View, with_prefix};
use crate::sql::access::{self, Access, Privilege};
use crate::sql::types::Text;
use crate::sql_error::SqlError;

/// Creates a lease that ends after `ttl` seconds if it is not renewed. Returns its id.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_lease_grant(ttl: Option<i32>) -> i64 {
    let granted = ttl.ok_or_else(|| SqlError::null_argument("ttl")).and_then(|ttl| {
        access::check_writer()?;
        grant(ttl)
    });
    granted.unwrap_or_else(|error| error.raise())
}

/// Gives a lease its full time again. Returns this time in seconds.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_lease_keep_alive(lease: Option<i64>) -> i64 {
    let renewed = writable_lease(lease).and_then(|id| {
        match kv_client::command(&Command::LeaseKeepAlive { id })? {
            Reply::LeaseKeepAlive { ttl: 0, .. } => Err(lease_ended_error(id)),
            Reply::LeaseKeepAlive { ttl, .. } => Ok(ttl),
            other => Err(kv_client::unexpected(&other)),
        }
    });
    renewed.unwrap_or_else(|error| error.raise())
}

/// Ends a lease and deletes its keys.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_lease_revoke(lease: Option<i64>) -> bool {
    writable_lease(lease).and_then(revoke).unwrap_or_else(|error| error.raise());
    true
}

/// One row per lease: its time to live, the remaining seconds, and its keys.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_get_leases() -> TableIterator<
    'static,
    (name!(lease, i64), name!(ttl, i64), name!(remaining, i64), name!(keys, Vec<Text>)),
> {
    let check = || Access::current(Privilege::Read).check(&with_prefix(""));
    let leases = check().and_then(|()| {
        let Reply::Leases { ids, .. } = kv_client::query(&Query::Leases, false)? else {
            return Err(SqlError::protocol("no list of leases"));
        };
        if !ids.is_empty() {
            // Queries see the time of the last log entry. An empty transaction updates that time.
            kv_client::command(&Command::Txn(Txn::default()))?;
        }
        let leases = ids.into_iter().map(|id| Ok((id, read(id)?)));
        let leases = leases.collect::<Result<Vec<_>, SqlError>>()?;
        // The grant can have ended meanwhile.
        check().map(|()| leases)
    });
    let leases = leases.unwrap_or_else(|error| error.raise()).into_iter();
    // A lease may have ended since the list was read.
    TableIterator::new(leases.filter(|(_, lease)| lease.remaining >= 0).map(|(id, lease)| {
        let keys = lease.keys.iter().filter(|key| !key.starts_with(b"\0"));
        let keys = keys.map(|key| Text(String::from_utf8_lossy(key).replace('\0', "\u{fffd}")));
        (id, lease.ttl, lease.remaining, keys.collect())
    }))
}

struct Lease {
    ttl: i64,
    /// -1 if the lease does not exist.
    remaining: i64,
    keys: Vec<Vec<u8>>,
}

/// Creates a lease.
///
/// # Errors
/// If `ttl` is not positive, or if the store does not reply.
pub(crate) fn grant(ttl: i32) -> Result<i64, SqlError> {
    if ttl < 1 {
        return Err(SqlError::invalid(format!("ttl must be at least 1 second, but is {ttl}")));
    }
    match kv_client::command(&Command::LeaseGrant { id: 0, ttl: i64::from(ttl) })? {
        Reply::LeaseGrant { id, .. } => Ok(id),
        other => Err(kv_client::unexpected(&other)),
    }
}

fn revoke(id: i64) -> Result<(), SqlError> {
    kv_client::command(&Command::LeaseRevoke { id }).map(|_| ())
}

fn read(id: i64) -> Result<Lease, SqlError> {
    let (_, with_keys) = kv_client::ask(&Query::LeaseTimeToLive { id, keys: true }, false)?;
    let is_too_large = with_keys.is_err();
    match with_keys
        .or_else(|_| kv_client::query(&Query::LeaseTimeToLive { id, keys: false }, false))?
    {
        Reply::LeaseTimeToLive { ttl, granted_ttl, mut keys, .. } => {
            if is_too_large {
                let all =
                    Pages::new(View::new(Shows::Current, false), vec![Span::prefix(b"")], true);
                keys = all.rows().filter(|pair| pair.lease == id).map(|pair| pair.key).collect();
            }
            Ok(Lease { ttl: granted_ttl, remaining: ttl, keys })
        }
        other => Err(kv_client::unexpected(&other)),
    }
}

/// Checks that the role may write all keys of the lease, because the end of a lease deletes them.
fn writable_lease(lease: Option<i64>) -> Result<i64, SqlError> {
    let id = lease.ok_or_else(|| SqlError::null_argument("lease"))?;
    if access::check_prefix(Privilege::Write, "").is_ok() {
        return Ok(id);
    }
    // For a lease without keys, the loop below checks nothing.
    access::check_writer()?;
    let lease = read(id)?;
    if lease.remaining < 0 {
        return Err(lease_ended_error(id));
    }
    let access = Access::new(Privilege::Write);
    lease.keys.iter().try_for_each(|key| access.check(&Span::key(key)))?;
    Ok(id)
}

fn lease_ended_error(id: i64) -> SqlError {
    SqlError::new(PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT, format!("lease {id} does not exist"))
        .hint("It has ended, and its keys are deleted. Create another one.")
}
