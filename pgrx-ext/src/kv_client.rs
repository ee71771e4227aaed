//! Sends commands and queries to the machine `kv`, and converts its rejections to SQL errors. The
//! callers check the privileges of the role.

use pgrx::prelude::*;

use pgraft_core::rpc::{Answer, Op};
use pgraft_host::Rejection;
use pgraft_kv::{
    Command, Compare, CompareResult, CompareTarget, HistoryReply, HistoryRequest, LargeRevision,
    PageRequest, Query, REQUEST_BYTES_MAX, RangeReply, RangeRequest, Rejection as Refused, Reply,
    Txn, TxnReply,
};

use crate::client::{self, call_node};
use crate::settings::{self, ReadConsistency};
use crate::sql_error::SqlError;

/// Name of the machine.
const MACHINE: &str = "kv";
/// Bytes of a request besides its command.
const REQUEST_OVERHEAD_BYTES: usize = 256;

/// Sends a command to the store.
///
/// # Errors
/// If it is refused, or if there is no reply.
pub(crate) fn command(command: &Command) -> Result<Reply, SqlError> {
    send(command)?.1.map_err(|rejection| refused(&rejection))
}

/// A log index, and the reply of the store or its rejection.
pub(crate) type Outcome = (u64, Result<Reply, Rejection>);

/// Like [`command`], but returns a rejection and the index.
///
/// # Errors
/// If there is no reply.
pub(crate) fn send(command: &Command) -> Result<Outcome, SqlError> {
    send_encoded(command.encode())
}

/// Like [`send`], for a command that is already encoded.
///
/// # Errors
/// If there is no reply.
pub(crate) fn send_encoded(payload: Vec<u8>) -> Result<Outcome, SqlError> {
    outcome(call_node(Op::Command { machine: MACHINE.to_owned(), payload })?)
}

/// The size of an encoded command that the settings and every version of the store accept.
pub(crate) fn command_bytes_max() -> usize {
    settings::request_bytes_max().min(REQUEST_BYTES_MAX) - REQUEST_OVERHEAD_BYTES
}

/// Sends a command that deletes keys. Returns the number of deleted keys.
///
/// # Errors
/// As for [`command`].
pub(crate) fn deleted(delete: &Command) -> Result<i64, SqlError> {
    match command(delete)? {
        Reply::DeleteRange { deleted, .. } => Ok(deleted),
        other => Err(unexpected(&other)),
    }
}

/// Like [`range_at`], with the consistency that the session has set.
///
/// # Errors
/// As for [`range_at`].
pub(crate) fn range(request: RangeRequest) -> Result<RangeReply, SqlError> {
    range_with(request, settings::read_consistency())
}

/// Like [`range`], with this consistency.
///
/// # Errors
/// As for [`range_at`].
pub(crate) fn range_with(
    request: RangeRequest,
    consistency: ReadConsistency,
) -> Result<RangeReply, SqlError> {
    Ok(range_in(ask_with(&Query::Range(request), consistency)?)?.1)
}

/// Reads a range that fits into one reply. Also returns the index at which it was read.
///
/// # Errors
/// If the request is refused, or if there is no reply.
pub(crate) fn range_at(request: RangeRequest, stale: bool) -> Result<(u64, RangeReply), SqlError> {
    range_in(ask(&Query::Range(request), stale)?)
}

fn range_in(outcome: Outcome) -> Result<(u64, RangeReply), SqlError> {
    match outcome {
        (index, Ok(Reply::Range(reply))) => Ok((index, reply)),
        (_, Ok(other)) => Err(unexpected(&other)),
        (_, Err(rejection)) => Err(refused(&rejection)),
    }
}

/// Sends a query to the store. With `stale`, this node answers from its own state, which may be
/// old.
///
/// # Errors
/// If it is refused, or if there is no reply.
pub(crate) fn query(query: &Query, stale: bool) -> Result<Reply, SqlError> {
    ask(query, stale)?.1.map_err(|rejection| refused(&rejection))
}

/// Reads the next part of the history: at least one whole revision.
///
/// # Errors
/// If it is refused, or if there is no reply.
pub(crate) fn history(request: HistoryRequest, stale: bool) -> Result<HistoryReply, SqlError> {
    let mut parts = match ask(&Query::History(request.clone()), stale)?.1 {
        Ok(Reply::History(reply)) => return Ok(reply),
        Ok(other) => return Err(unexpected(&other)),
        Err(why) if why.code == Refused::RevisionTooLarge.code() => LargeRevision::new(request),
        Err(why) => return Err(refused(&why)),
    };
    loop {
        let query = Op::Query { machine: MACHINE.to_owned(), payload: parts.query(), stale };
        let Answer::Outcome { outcome, .. } = call_node(query)? else {
            return Err(SqlError::protocol("the outcome is missing"));
        };
        let part = outcome.map_err(|why| refused(&why))?;
        if let Some(whole) = parts.accept(&part).map_err(SqlError::protocol)? {
            return Ok(whole);
        }
    }
}

/// Like [`query`], but returns a rejection and the index.
///
/// # Errors
/// If there is no reply.
pub(crate) fn ask(query: &Query, stale: bool) -> Result<Outcome, SqlError> {
    outcome(call_node(Op::Query { machine: MACHINE.to_owned(), payload: query.encode(), stale })?)
}

/// Like [`ask`], but can also use the leader's lease.
///
/// # Errors
/// If there is no reply.
pub(crate) fn ask_with(query: &Query, consistency: ReadConsistency) -> Result<Outcome, SqlError> {
    outcome(client::query(MACHINE, query.encode(), consistency)?)
}

fn outcome(answer: Answer) -> Result<Outcome, SqlError> {
    match answer {
        Answer::Outcome { index, outcome: Ok(reply) } => {
            Ok((index, Ok(Reply::decode(&reply).map_err(SqlError::protocol)?)))
        }
        Answer::Outcome { index, outcome: Err(rejection) } => Ok((index, Err(rejection))),
        _ => Err(SqlError::protocol("the outcome is missing")),
    }
}

/// The error for a reply of the wrong type.
pub(crate) fn unexpected(reply: &Reply) -> SqlError {
    SqlError::protocol(format!("{reply:?} does not answer the request"))
}

/// Converts rejections by the store to SQLSTATEs.
pub(crate) fn refused(rejection: &Rejection) -> SqlError {
    let error = SqlError::rejection(rejection);
    let is = |refused: Refused| refused.code() == rejection.code;
    if is(Refused::LeaseNotFound) {
        error
            .with_code(PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT)
            .hint("The lease has ended, or it never existed.")
    } else if is(Refused::Compacted) {
        error.with_code(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE).hint(
            "This part of the history was deleted. pgraft_kv_history() without a revision \
                 shows what is left.",
        )
    } else {
        error
    }
}

/// The current revision of the store.
///
/// # Errors
/// If there is no reply.
pub(crate) fn revision() -> Result<i64, SqlError> {
    let request = RangeRequest { count_only: true, ..RangeRequest::key("revision") };
    Ok(range(request)?.revision)
}

/// The oldest revision whose changes can be read. With `stale`, as far as this server knows.
///
/// # Errors
/// If the store does not reply.
pub(crate) fn oldest_revision(stale: bool) -> Result<i64, SqlError> {
    // The old module knows only the query for the status, which reads every key.
    let compacted = match ask(&Query::Page(PageRequest::default()), stale)? {
        (_, Ok(Reply::Page(page))) => page.compact_revision,
        _ => match query(&Query::Status, stale)? {
            Reply::Status(status) => status.compact_revision,
            other => return Err(unexpected(&other)),
        },
    };
    // 0 if there was no compaction.
    Ok(compacted.max(1))
}

/// The condition that a property of a key has this value.
pub(crate) fn equal(key: &[u8], target: CompareTarget) -> Compare {
    Compare { key: key.to_vec(), range_end: Vec::new(), result: CompareResult::Equal, target }
}

/// Runs a transaction.
///
/// # Errors
/// If the store refuses it, or if there is no reply.
pub(crate) fn run(
    compare: Vec<Compare>,
    success: Vec<pgraft_kv::Op>,
    failure: Vec<pgraft_kv::Op>,
) -> Result<TxnReply, SqlError> {
    match command(&Command::Txn(Txn { compare, success, failure }))? {
        Reply::Txn(reply) => Ok(reply),
        other => Err(unexpected(&other)),
    }
}
