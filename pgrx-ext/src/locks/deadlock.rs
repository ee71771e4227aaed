//! Finds sessions that wait for each other's locks, on all servers.
//!
//! A session waits for one lock, and so for one holder. A cycle can only be closed by a session
//! that begins to wait, so each session looks once, after `deadlock_timeout`. It leaves its queue
//! on the condition that the whole cycle still exists. So only one session of a cycle gives up.

use std::collections::BTreeMap;

use pgrx::prelude::*;

use pgraft_kv::{CompareTarget, DeleteRange, Op, TXN_OPS_MAX};

use super::held;
use super::queue::{self, Entry};
use crate::kv_client::{self, equal};
use crate::sql_error::SqlError;

/// A session that waits, and the holder of that lock.
type Wait<'a> = (&'a Entry, &'a Entry);

/// If the place with this token is part of a deadlock, removes it and returns the error for its
/// statement.
///
/// # Errors
/// If the cluster does not answer.
pub(super) fn resolve(name: &str, token: i64) -> Result<Option<SqlError>, SqlError> {
    loop {
        let entries = queue::read(None, false)?;
        let Some(cycle) = cycle(&entries, name, token) else { return Ok(None) };
        let keys = cycle.iter().map(|wait| wait.0).chain(cycle.iter().map(|wait| wait.1));
        let exists = |entry: &Entry| equal(&entry.key, CompareTarget::Create(entry.token));
        let leave = Op::DeleteRange(DeleteRange::key(&*cycle[0].0.key));
        let compare = keys.take(TXN_OPS_MAX).map(exists).collect();
        if kv_client::run(compare, vec![leave], Vec::new())?.succeeded {
            return Ok(Some(error(&cycle)));
        }
    }
}

/// The waits that lead from the place back to this session.
fn cycle<'a>(entries: &'a [Entry], name: &str, token: i64) -> Option<Vec<Wait<'a>>> {
    let session = |entry: &'a Entry| (entry.session.id, &entry.session.server, entry.session.pid);
    let queues = entries.chunk_by(|one, other| one.name == other.name);
    let mut waits: Vec<Wait<'a>> =
        queues.flat_map(|queue| queue[1..].iter().map(|waiter| (waiter, &queue[0]))).collect();
    // A session may have an older place that the worker has not deleted yet.
    waits.sort_by_key(|(waiter, _)| waiter.token);
    let mut waits: BTreeMap<_, _> = waits.into_iter().map(|wait| (session(wait.0), wait)).collect();
    let own = session(entries.iter().find(|entry| entry.token == token && entry.name == name)?);
    let mut cycle = vec![waits.remove(&own)?];
    loop {
        let holder = cycle.last()?.1;
        if session(holder) == own {
            let is_held = held::find(&holder.name).is_some_and(|(held, _)| held == holder.token);
            return is_held.then_some(cycle);
        }
        cycle.push(waits.remove(&session(holder))?);
    }
}

fn error(cycle: &[Wait<'_>]) -> SqlError {
    let process = |entry: &Entry| format!("{} on {}", entry.session.pid, entry.session.server);
    let line = |(waiter, holder): &Wait<'_>| {
        let (name, waiter, holder) = (&waiter.name, process(waiter), process(holder));
        format!("Process {waiter} waits for lock \"{name}\"; blocked by process {holder}.")
    };
    SqlError::new(PgSqlErrorCode::ERRCODE_T_R_DEADLOCK_DETECTED, "deadlock detected")
        .detail(cycle.iter().map(line).collect::<Vec<_>>().join("\n"))
        .hint("Release the other locks of this session, and try again.")
}
