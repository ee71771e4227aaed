//! Sends requests from a backend to the node, one at a time over a cached connection.
//!
//! While a backend waits, `statement_timeout`, query cancellation and termination work as usual,
//! and `pgraft.request_timeout` limits the wait. The cached connection is removed from the cache
//! before use and put back only after a complete reply. An error in between closes the connection,
//! so that a late reply cannot be mistaken for the reply to the next request.
//!
//! A write is repeated only if it has certainly had no effect. If a write was sent and no reply
//! came, its outcome is unknown, and the error says so, also if the statement was canceled.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Write as _};
use std::mem::ManuallyDrop;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use pgrx::prelude::*;

use pgraft_client::rpc::{Answer, FailureKind, Op, Request, VERSION};
use pgraft_client::status::State;
use pgraft_core::shared_cache::CacheReader;

use crate::settings::{self, ReadConsistency};
use crate::shared_status::{Phase, SharedStatus, shared_status};
use crate::sql_error::SqlError;

pub(crate) mod control;
mod exchange;
mod socket;

use exchange::{Exchange, ExchangeError};
use socket::WaitSet;
pub(crate) use socket::pause;

/// Part of the request timeout that is reserved for the node's reply. If the node's own deadline
/// passes first, its error describes the problem better than a timeout of the backend.
const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(100);
/// Time limit for connecting to an attached node. This wait cannot be canceled.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause between two attempts while the node is starting.
const START_PAUSE: Duration = Duration::from_millis(20);

/// How a backend waits for a reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// It can be interrupted, and `pg_stat_activity` shows this wait event.
    Event(u32),
    /// It cannot be interrupted, and raises no error. For the end of a transaction.
    Uninterrupted,
}

pub(crate) const USUAL: Waiting = Waiting::Event(pg_sys::PG_WAIT_EXTENSION);

struct Connection {
    // Declared before the stream, so that it is freed while the descriptor is still open.
    waits: Option<WaitSet>,
    stream: UnixStream,
    cache: Cache,
}

impl Connection {
    fn new(stream: UnixStream) -> Connection {
        Connection { waits: None, stream, cache: Cache::NotAsked }
    }
}

/// The node's answers in shared memory. They are valid only as long as the connection.
enum Cache {
    NotAsked,
    /// The node is of another release, or its file did not arrive.
    Unavailable,
    Mapped(CacheReader),
}

thread_local! {
    // Not dropped at process exit, because PostgreSQL's memory is already freed then.
    static CACHED: RefCell<Option<ManuallyDrop<Connection>>> = const { RefCell::new(None) };
}

/// Sends a request to the node and waits for the reply, at most `pgraft.request_timeout`.
///
/// # Errors
/// If the node is not running, does not reply in time, or could not carry out the request.
pub(crate) fn call_node(op: Op) -> Result<Answer, SqlError> {
    call_node_within(op, settings::request_timeout())
}

/// Runs a query. The caller checks the privileges, also for an answer from the cache.
///
/// # Errors
/// As for [`call_node`].
pub(crate) fn query(
    machine: &str,
    payload: Vec<u8>,
    consistency: ReadConsistency,
) -> Result<Answer, SqlError> {
    let stale = consistency == ReadConsistency::Stale;
    let op = Op::Query { machine: machine.to_owned(), payload, stale };
    call_node(if consistency == ReadConsistency::Lease { op.under_lease() } else { op })
}

/// Like [`call_node`], with another timeout.
///
/// # Errors
/// As for [`call_node`].
pub(crate) fn call_node_within(op: Op, timeout: Duration) -> Result<Answer, SqlError> {
    let shared = shared_status()?;
    let needs_data = matches!(
        op,
        Op::Command { .. }
            | Op::Query { .. }
            | Op::LeaseQuery { .. }
            | Op::Machines { .. }
            | Op::Tables { .. }
    );
    let (mut exchange, mut has_waited) = (Exchange::new(op, timeout, USUAL), false);
    loop {
        let (error, is_starting) = match exchange.attempt() {
            Ok(Answer::Failed(failure)) => {
                let status = shared.last();
                let is_starting = match failure.kind {
                    FailureKind::NotReady => status.state != State::Excluded,
                    // The other nodes may need longer for their first start.
                    FailureKind::NoLeader => has_waited || status.applied == 0,
                    _ => false,
                };
                (SqlError::failure(failure), is_starting)
            }
            Ok(answer) => return Ok(answer),
            Err(ExchangeError::Unreachable(error)) => (error, will_listen(shared)),
            Err(cause) => return Err(exchange.error(cause)),
        };
        let has_time = exchange.time_left() > START_PAUSE + DEADLINE_MARGIN_MAX * 2;
        // SAFETY: reads a variable of this process. Background workers repeat their requests.
        if !(needs_data && is_starting && has_time && unsafe { pg_sys::IsTransactionState() }) {
            return Err(error);
        }
        has_waited = true;
        pause(START_PAUSE, pg_sys::PG_WAIT_EXTENSION);
    }
}

/// Like [`call_node_within`], but waits in another way, and never for the start of the node.
///
/// # Errors
/// As for [`call_node`].
pub(crate) fn call_node_as(op: Op, timeout: Duration, how: Waiting) -> Result<Answer, SqlError> {
    shared_status()?;
    let mut exchange = Exchange::new(op, timeout, how);
    match exchange.attempt().map_err(|cause| exchange.error(cause))? {
        Answer::Failed(failure) => Err(SqlError::failure(failure)),
        answer => Ok(answer),
    }
}

/// Sends a small request on a new connection. Waits neither for the node nor for its answer.
pub(crate) fn tell_node(op: Op) -> Option<UnixStream> {
    let mut stream = socket::connect(crate::socket_place::path()).ok()?;
    let request = Request { id: 1, deadline_ms: 0, principal: String::new(), op };
    stream.write_all(&request.encode()).ok().map(|()| stream)
}

/// A connection of its own, for requests that share a snapshot.
pub(crate) struct Session(Connection);

impl Session {
    /// # Errors
    /// If the node is not running.
    pub(crate) fn open() -> Result<Session, SqlError> {
        // This request waits for a node that is starting.
        call_node(Op::Machines { stale: true })?;
        connect(settings::request_timeout(), USUAL).map(Session)
    }

    /// # Errors
    /// If there is no answer. The session must not be used again then.
    pub(crate) fn call(&mut self, op: Op) -> Result<Answer, SqlError> {
        let mut exchange = Exchange::new(op, settings::request_timeout(), USUAL);
        exchange.run(&mut self.0).map_err(|cause| exchange.error(cause))
    }
}

/// The answers to a request that has several. It has a connection of its own, so a statement can
/// send other requests in between.
pub(crate) struct Answers {
    exchange: Exchange,
    connection: Connection,
    is_sent: bool,
}

impl Answers {
    /// `timeout` applies to each answer.
    ///
    /// # Errors
    /// If the node is not running.
    pub(crate) fn to(op: Op, timeout: Duration) -> Result<Answers, SqlError> {
        let Session(connection) = Session::open()?;
        Ok(Answers { exchange: Exchange::new(op, timeout, USUAL), connection, is_sent: false })
    }

    /// The next answer. Only a chunk is followed by another one.
    ///
    /// # Errors
    /// As for [`call_node`].
    pub(crate) fn next(&mut self) -> Result<Answer, SqlError> {
        let answer = match std::mem::replace(&mut self.is_sent, true) {
            true => self.exchange.next(&mut self.connection),
            false => self.exchange.run(&mut self.connection),
        };
        answer.map_err(|cause| self.exchange.error(cause))
    }
}

/// Whether the worker is about to open the socket, or to attach.
fn will_listen(shared: &SharedStatus) -> bool {
    match settings::is_attached() {
        true => shared.starts() == 0,
        false => matches!(shared.phase(), Phase::Stopped | Phase::Starting | Phase::Running),
    }
}

/// Sends a request to a machine. `refused` converts a rejection by the machine into an error.
///
/// # Errors
/// As for [`call_node`], and if the machine rejects the request.
pub(crate) fn call_machine(
    op: Op,
    refused: impl FnOnce(&pgraft_host::Rejection) -> SqlError,
) -> Result<Vec<u8>, SqlError> {
    Ok(outcome(call_node(op)?, refused)?.1)
}

/// Extracts the result of a request: the log index at which it took effect, and the machine's
/// reply.
///
/// # Errors
/// If the machine rejected the request, or if the answer has another type.
pub(crate) fn outcome(
    answer: Answer,
    refused: impl FnOnce(&pgraft_host::Rejection) -> SqlError,
) -> Result<(u64, Vec<u8>), SqlError> {
    match answer {
        Answer::Outcome { index, outcome: Ok(reply) } => Ok((index, reply)),
        Answer::Outcome { outcome: Err(rejection), .. } => Err(refused(&rejection)),
        Answer::Failed(failure) => Err(SqlError::failure(failure)),
        _ => Err(SqlError::protocol("the outcome is missing")),
    }
}

fn take_cached() -> Option<Connection> {
    CACHED.with_borrow_mut(Option::take).map(ManuallyDrop::into_inner)
}

fn put_back(connection: Connection) {
    CACHED.with_borrow_mut(|cached| *cached = Some(ManuallyDrop::new(connection)));
}

fn connect(timeout: Duration, how: Waiting) -> Result<Connection, SqlError> {
    // A delay begins with a restart, so no session has an earlier connection.
    crate::failover::check_rights_are_current()?;
    let open = Connection::new;
    let path = crate::socket_place::path();
    if !settings::is_attached() {
        return socket::connect(path).map(open).map_err(|e| unreachable_worker(&e));
    }
    // Without the worker, nobody would renew the leases of locks.
    if shared_status()?.starts() == 0 {
        return Err(unreachable_worker(&ErrorKind::NotFound.into()));
    }
    let stream = pgraft_client::socket::connect(path, CONNECT_TIMEOUT)
        .and_then(|stream| stream.set_nonblocking(true).map(|()| stream));
    let mut connection = stream.map(open).map_err(|e| unreachable_node(path, &e))?;
    // Each session has its own pgraft.read_consistency, which the node's setting must not replace.
    let hello = Op::Hello { version: VERSION, own_consistency: true };
    let mut hello = Exchange::new(hello, timeout, how);
    match hello.run(&mut connection) {
        Ok(_) | Err(ExchangeError::Unsupported(_)) => Ok(connection),
        Err(cause) => Err(hello.error(cause)),
    }
}

fn unreachable_worker(error: &io::Error) -> SqlError {
    let (phase, starts) = match shared_status() {
        Ok(shared) => (shared.phase(), shared.starts()),
        Err(not_preloaded) => return not_preloaded,
    };
    match phase {
        Phase::Refused => SqlError::not_running(
            "The worker did not start a node: none is configured, or the settings are invalid.",
            "Correct the settings named in the server's log and restart the server.",
        ),
        Phase::Removed => SqlError::not_running(
            "This node was removed from its cluster.",
            "To use it again, add it, create the empty file rejoin in pgraft.data_dir, and restart \
             the server.",
        ),
        Phase::Stopped if starts == 0 => SqlError::not_running(
            "The worker has never been started.",
            "Check max_worker_processes and the server's log.",
        ),
        Phase::Starting | Phase::Running | Phase::Stopping | Phase::Stopped => {
            SqlError::not_running(
                format!("Connecting to {} failed: {error}.", crate::socket_place::path().display()),
                "Nothing was changed. The worker may be starting; try again, or see the server's \
                 log.",
            )
        }
    }
}

/// The error of a backend that cannot connect to an attached node.
fn unreachable_node(socket: &std::path::Path, error: &io::Error) -> SqlError {
    let hint = match error.kind() {
        ErrorKind::PermissionDenied => {
            "Nothing was changed. If the node runs as another user, set shared_socket for it, add \
             the user of PostgreSQL to its group, and restart both."
        }
        _ => "Nothing was changed. Start \"pgraft node\", or correct pgraft.node_socket.",
    };
    SqlError::new(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, "the pgraft node cannot be reached")
        .detail(format!("Connecting to {} failed: {error}.", socket.display()))
        .hint(hint)
}
