//! Locks of sessions.
//!
//! A session that wants a lock writes a key into the queue of the lock (`queue`). The key that was
//! created first holds the lock, and its create revision is the fencing token: each holder has a
//! higher one than all holders before. The others wait for the key before theirs (`waiting`), and
//! look for a deadlock (`deadlock`). The session deletes its key to release the lock (`held`).
//!
//! All keys of a session with the same time to live share a lease (`place`), which the worker
//! renews (`held_leases`). So a lock survives a change of leader, and ends with the session.

mod deadlock;
pub(crate) mod held;
mod place;
pub(crate) mod queue;
pub(crate) mod wait_event;
mod waiting;

use pgraft_kv::{
    Command, Compare, CompareResult, CompareTarget, KEY_BYTES_MAX, LOCKS, Op, Put, RangeRequest,
    Rejection, Reply, Txn, TxnReply,
};

use crate::kv_client::{self, equal};
use crate::sql::access::commands::Privileges;
use crate::sql_error::SqlError;
use held::{Pending, Until};
use place::Place;
use waiting::Ahead;

const NAME_BYTES_MAX: usize = KEY_BYTES_MAX - LOCKS.len() - 1 - queue::ID_DIGITS;

/// What a session asks for.
pub(crate) struct Wish<'a> {
    pub(crate) name: &'a str,
    /// The value that other sessions see; `None` keeps the present one.
    pub(crate) value: Option<&'a str>,
    pub(crate) ttl: i32,
    /// Whether the session waits while another one has the lock.
    pub(crate) waits: bool,
    pub(crate) until: Until,
}

/// Checks the length of a name.
///
/// # Errors
/// If it is empty or too long.
pub(crate) fn check_name(name: &str) -> Result<(), SqlError> {
    match name.len() {
        0 => Err(SqlError::invalid("the name of a lock must not be empty")),
        1..=NAME_BYTES_MAX => Ok(()),
        bytes => Err(SqlError::too_long("the name of the lock", bytes, NAME_BYTES_MAX)),
    }
}

/// Takes a lock, and returns its token. `None` if the session does not wait for it.
///
/// # Errors
/// If the role may not take it, the wait ends without the lock, or the cluster does not answer.
pub(crate) fn acquire(wish: &Wish<'_>) -> Result<Option<i64>, SqlError> {
    let Wish { name, value, ttl, waits, until } = *wish;
    check_name(name)?;
    let privileges = Privileges::to_write(None, name)?;
    held::observe_transactions();
    if let Some((token, key)) = held::find(name) {
        privileges.confirm()?;
        if confirm(key, token, value, &privileges)? {
            held::keep(name, until);
            return Ok(Some(token));
        }
    }
    held::remove(name);
    // Programs call `pgraft_try_lock` repeatedly. A read costs less than a write that fails.
    if !waits && queue::holder(name)?.is_some() {
        return privileges.confirm().map(|()| None);
    }
    let mut pending = Pending::new(Place::new(name, ttl, &privileges)?);
    let mut outcome = enqueue(&mut pending, wish, &privileges)?;
    if outcome.1.as_ref().is_err_and(|why| why.code == Rejection::LeaseNotFound.code()) {
        // The worker does not know yet that the lease of the session has ended.
        pending.place().give_up_lease();
        pending = Pending::new(Place::new(name, ttl, &privileges)?);
        outcome = enqueue(&mut pending, wish, &privileges)?;
    }
    let (index, reply) = (outcome.0, outcome.1.map_err(|why| kv_client::refused(&why))?);
    let (token, last) = match reply {
        Reply::Txn(TxnReply { succeeded: false, .. }) => return Ok(None),
        Reply::Txn(TxnReply { revision, mut responses, .. }) => (revision, responses.pop()),
        other => return Err(kv_client::unexpected(&other)),
    };
    let Some(Reply::Range(last)) = last else { return Err(SqlError::protocol("no queue")) };
    if last.kvs.len() > 1 {
        waiting::wait_for_turn(name, pending.place(), token, Ahead::new(index, last))?;
    }
    held::add(name, token, pending, until);
    Ok(Some(token))
}

/// Writes the key of this session into the queue, and reads the last keys. If the session does
/// not wait, this succeeds only if the queue is empty.
fn enqueue(
    pending: &mut Pending,
    wish: &Wish<'_>,
    privileges: &Privileges,
) -> Result<kv_client::Outcome, SqlError> {
    let place = pending.place();
    let last = queue::last(wish.name, 0);
    let is_absent = |key: &[u8]| equal(key, CompareTarget::Create(0));
    let mut compare = vec![is_absent(&queue::mark(place.id()))];
    if !wish.waits {
        compare.push(Compare { range_end: last.range_end.clone(), ..is_absent(&last.key) });
    }
    let mut success = place.writes(wish.value.unwrap_or_default());
    success.push(Op::Range(last));
    pending.is_sent();
    let outcome = privileges.send(&Command::Txn(Txn { compare, success, failure: Vec::new() }));
    if !outcome.as_ref().is_err_and(SqlError::is_unknown) {
        let succeeded =
            matches!(outcome, Ok((_, Ok(Reply::Txn(TxnReply { succeeded: true, .. })))));
        pending.is_answered(succeeded);
    }
    outcome
}

/// Asks the cluster whether the session still has a lock. The worker does not know this while the
/// server has no connection. If there is a `value`, shows it to all sessions.
fn confirm(
    key: Vec<u8>,
    token: i64,
    value: Option<&str>,
    privileges: &Privileges,
) -> Result<bool, SqlError> {
    let own = kv_client::range_at(RangeRequest::key(key), false)?.1.kvs.pop();
    let own = own.filter(|own| own.create_revision == token);
    let Some(mut entry) = own.and_then(queue::Entry::of) else { return Ok(false) };
    let Some(value) = value.filter(|value| entry.session.value != *value) else { return Ok(true) };
    value.clone_into(&mut entry.session.value);
    let is_held = equal(&entry.key, CompareTarget::Create(token));
    let put = Put { ignore_lease: true, ..Put::new(entry.key, entry.session.encode()) };
    let txn = Txn { compare: vec![is_held], success: vec![Op::Put(put)], failure: Vec::new() };
    Ok(privileges.run(txn)?.succeeded)
}

/// A condition for a transaction of the store: true if this session holds the lock `name`.
pub(crate) fn held_condition(name: &str) -> Compare {
    match held::find(name) {
        Some((token, key)) => equal(&key, CompareTarget::Create(token)),
        // Always false, because revisions are not negative.
        None => Compare { result: CompareResult::Less, ..equal(LOCKS, CompareTarget::Create(0)) },
    }
}
