//! Waits until a place is the first one of its queue.
//!
//! The node answers when the key before the place changes, or its own. Keys before a place only
//! disappear, so the state of this node is new enough to tell whether any is left. The answer also
//! says which of them were deleted, so the next holder of a short queue needs no read.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use pgraft_client::rpc::{KeyChange, Op};
use pgraft_kv::RangeReply;

use super::place::Place;
use super::{deadlock, held, queue, wait_event};
use crate::client::{Waiting, call_node_as, outcome, pause};
use crate::kv_client;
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
    ahead: Ahead,
    event: u32,
}

/// The keys before a place, as of a revision.
pub(super) struct Ahead {
    /// The nearest one first.
    keys: Vec<Vec<u8>>,
    /// Whether there are more.
    has_more: bool,
    revision: i64,
    /// All changes up to this log entry are known.
    index: u64,
}

impl Ahead {
    /// `last` is the reply to [`queue::last`], from the log entry `index`.
    pub(super) fn new(index: u64, last: RangeReply) -> Ahead {
        let keys = last.kvs.into_iter().skip(1).map(|pair| pair.key).collect();
        // That entry can also contain later commands.
        Ahead { keys, has_more: last.more, revision: last.revision, index: index.saturating_sub(1) }
    }
}

enum Position {
    First,
    Behind,
    Removed,
}

/// Waits at most `lock_timeout`. A change of leader only delays this.
///
/// # Errors
/// After `lock_timeout`, in a deadlock, if the place was removed, or if the cluster has not
/// answered for the time to live.
pub(super) fn wait_for_turn(
    name: &str,
    place: &Place,
    token: i64,
    ahead: Ahead,
) -> Result<(), SqlError> {
    let mut waiter = Waiter { name, place, token, ahead, event: wait_event::number() };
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
        if self.ahead.keys.is_empty() {
            // The last read has failed.
            return self.read(true);
        }
        let (above, revision) = (self.ahead.index, self.ahead.revision);
        let keys = [std::slice::from_ref(&self.place.key), &self.ahead.keys].concat();
        let (timeout, how) = (time + MARGIN.min(time / 9), Waiting::Event(self.event));
        let (index, changes) =
            match call_node_as(Op::WaitForKeys { keys, above, revision }, timeout, how) {
                Err(error) if error.is_unsupported() => {
                    pause(PAUSE, self.event);
                    return self.read(true);
                }
                answer => outcome(answer?, kv_client::refused)?,
            };
        let mut changes = changes.into_iter();
        if changes.next() != Some(KeyChange::None as u8) {
            return self.read(true);
        }
        self.ahead.index = above.max(index);
        self.ahead.keys.retain(|_| changes.next() != Some(KeyChange::Deleted as u8));
        if !self.ahead.keys.is_empty() {
            return Ok(Position::Behind);
        }
        if self.ahead.has_more { self.read(true) } else { Ok(Position::First) }
    }

    fn read(&mut self, stale: bool) -> Result<Position, SqlError> {
        let (index, last) = kv_client::range_at(queue::last(self.name, self.token), stale)?;
        if last.revision < self.token {
            // This node has not applied the entry of the place yet.
            pause(PAUSE, self.event);
            return Ok(Position::Behind);
        }
        if last.kvs.first().is_none_or(|own| own.create_revision != self.token) {
            return Ok(Position::Removed);
        }
        // A query sees whole entries.
        self.ahead = Ahead { index, ..Ahead::new(index, last) };
        Ok(if self.ahead.keys.is_empty() { Position::First } else { Position::Behind })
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
