//! Waits until a place is the first one of its queue.
//!
//! The node answers when the key before the place changes, or its own. Keys before a place only
//! disappear, so the state of this node is new enough to tell whether any is left.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use pgraft_client::rpc::Op;

use super::place::Place;
use super::{deadlock, held, queue, wait_event};
use crate::client::{Waiting, call_node_as, outcome, pause};
use crate::sql::kv;
use crate::sql_error::SqlError;

/// Longest time of one request. The node keeps it for this long after a statement was canceled.
const REQUEST_MAX: Duration = Duration::from_secs(5);
/// A node gets this much time in addition, so that it can answer.
const MARGIN: Duration = Duration::from_millis(100);
/// Pause after a failure, and between two reads from a node that cannot wait for keys.
const PAUSE: Duration = Duration::from_millis(20);

struct Waiter<'a> {
    name: &'a str,
    place: &'a Place,
    token: i64,
    /// The key before the place, as of the log entry `index`.
    before: Vec<u8>,
    index: u64,
    event: u32,
}

enum Position {
    First,
    Behind,
    Removed,
}

/// Waits at most `lock_timeout`. A change of leader only delays this. `before` is the key before
/// the place, as of the log entry `index`.
///
/// # Errors
/// After `lock_timeout`, in a deadlock, if the place was removed, or if the cluster has not
/// answered for the time to live.
pub(super) fn wait_for_turn(
    name: &str,
    place: &Place,
    token: i64,
    (before, index): (Vec<u8>, u64),
) -> Result<(), SqlError> {
    let mut waiter = Waiter { name, place, token, before, index, event: wait_event::number() };
    let started = Instant::now();
    let after = |millis: i32| started + Duration::from_millis(millis.unsigned_abs().into());
    // SAFETY: plain variables of PostgreSQL, read on PostgreSQL's thread.
    let (lock_timeout, deadlock_timeout) =
        unsafe { (pg_sys::LockTimeout, pg_sys::DeadlockTimeout) };
    let give_up_at = (lock_timeout > 0).then(|| after(lock_timeout));
    // Nobody waits for a session without locks.
    let mut check_at = held::has_any().then(|| after(deadlock_timeout));
    let ttl = Duration::from_secs(place.ttl().unsigned_abs().into());
    let mut answered = started;
    loop {
        let (now, ask_at) = (Instant::now(), answered + ttl / 2);
        if give_up_at.is_some_and(|at| now >= at) {
            return Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
                "canceling statement due to lock timeout",
            ));
        }
        let position = if now >= ask_at {
            // Without a majority, the lease is not renewed, and the session must not wait for ever.
            waiter.read(false).inspect(|_| answered = now)
        } else if check_at.is_some_and(|at| now >= at) {
            match deadlock::resolve(name, token) {
                Ok(Some(deadlock)) => return Err(deadlock),
                checked => checked.map(|_| Position::Behind).inspect(|_| check_at = None),
            }
        } else {
            let next = give_up_at.into_iter().chain(check_at).fold(ask_at, Instant::min);
            waiter.wait((next - now).min(REQUEST_MAX))
        };
        match position {
            Ok(Position::First) => return Ok(()),
            Ok(Position::Behind) => {}
            Ok(Position::Removed) => return Err(removed(name)),
            Err(error) if answered.elapsed() > ttl => return Err(error),
            Err(_) => pause(PAUSE, waiter.event),
        }
    }
}

impl Waiter<'_> {
    fn wait(&mut self, time: Duration) -> Result<Position, SqlError> {
        let (above, how) = (self.index, Waiting::Event(self.event));
        let keys = vec![self.before.clone(), self.place.key.clone()];
        let timeout = time + MARGIN.min(time / 9);
        let (index, changed) = match call_node_as(Op::WaitForKeys { keys, above }, timeout, how) {
            Err(error) if error.is_unsupported() => {
                pause(PAUSE, self.event);
                (outcome(call_node_as(Op::Wait { above }, timeout, how)?, kv::refused)?.0, true)
            }
            answer => outcome(answer?, kv::refused).map(|(at, reply)| (at, !reply.is_empty()))?,
        };
        if changed {
            return self.read(true);
        }
        self.index = above.max(index);
        Ok(Position::Behind)
    }

    fn read(&mut self, stale: bool) -> Result<Position, SqlError> {
        let (index, last) = kv::range_at(queue::last_two(self.name, self.token), stale)?;
        if last.revision < self.token {
            // This node has not applied the entry of the place yet.
            return Ok(Position::Behind);
        }
        let mut last = last.kvs.into_iter();
        if last.next().is_none_or(|own| own.create_revision != self.token) {
            return Ok(Position::Removed);
        }
        let Some(before) = last.next() else { return Ok(Position::First) };
        (self.before, self.index) = (before.key, index);
        Ok(Position::Behind)
    }
}

fn removed(name: &str) -> SqlError {
    SqlError::new(
        PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE,
        format!("the lease ended while the session waited for lock \"{name}\""),
    )
    .detail("An administrator can also end the wait, with pgraft_break_lock().")
    .hint("Try again, with a longer ttl.")
}
