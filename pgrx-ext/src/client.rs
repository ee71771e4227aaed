//! Sends requests from a backend to the node, one at a time over a cached connection.
//!
//! While a backend waits, `statement_timeout`, query cancellation and termination work as usual,
//! and `pgraft.request_timeout` limits the wait. The cached connection is removed from the cache
//! before use and put back only after a complete reply. An error in between closes the connection,
//! so that a late reply cannot be mistaken for the reply to the next request.
//!
//! Writes are never repeated here. If a write was sent and no reply came, its outcome is unknown,
//! and the error says so, also if the statement was canceled.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Read, Write};
use std::mem::ManuallyDrop;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use pgrx::prelude::*;

use pgraft_client::rpc::{Answer, FRAME_BYTES_MAX, Op, Request, VERSION};
use pgraft_client::{ClientError, exchange, system};

use crate::attached;
use crate::role::principal;
use crate::settings;
use crate::shared_status::{Phase, shared_status};
use crate::sql_error::SqlError;

mod socket;

use socket::WaitSet;

/// Part of the request timeout that is reserved for the node's reply. If the node's own deadline
/// passes first, its error describes the problem better than a timeout of the backend.
const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(100);
/// Time limit for connecting to an attached node. This wait cannot be canceled.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

struct Connection {
    // Declared before the stream, so that it is freed while the descriptor is still open.
    waits: WaitSet,
    stream: UnixStream,
    next_id: u64,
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

/// Like [`call_node`], with another timeout.
///
/// # Errors
/// As for [`call_node`].
pub(crate) fn call_node_within(op: Op, timeout: Duration) -> Result<Answer, SqlError> {
    shared_status()?;
    let mut exchange = Exchange::new(op, timeout);
    let mut connection = match take_cached() {
        Some(cached) => cached,
        None => connect(exchange.deadline)?,
    };
    let answer = match exchange.run(&mut connection) {
        // Only a read may be sent twice. Here the worker ended during the request. If it had ended
        // before, `take_cached` would have detected that.
        Err(ExchangeError::Closed) if !exchange.writes => {
            connection = connect(exchange.deadline)?;
            exchange.run(&mut connection)
        }
        other => other,
    };
    match answer {
        Ok(Answer::Failed(failure)) => {
            put_back(connection);
            Err(SqlError::failure(failure))
        }
        Ok(answer) => {
            put_back(connection);
            Ok(answer)
        }
        Err(cause) => Err(exchange.error(cause)),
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

/// The reason why there is no reply.
enum ExchangeError {
    /// The worker closed the connection.
    Closed,
    /// The request timeout passed.
    TimedOut,
    /// The statement was canceled after a write was sent.
    Canceled,
    /// The reply cannot be decoded.
    Malformed(String),
    /// The request is too large. Its size in bytes.
    TooLarge(usize),
    /// The node does not know the operation, which this version of the protocol added.
    Unsupported(u32),
}

struct Exchange {
    op: Op,
    /// Whether the request can change data.
    writes: bool,
    timeout: Duration,
    deadline: Instant,
    /// Whether any byte was sent. Before that, the request cannot have had an effect.
    sent: bool,
}

impl Exchange {
    fn new(op: Op, timeout: Duration) -> Exchange {
        let writes = op.writes();
        Exchange { op, writes, timeout, deadline: Instant::now() + timeout, sent: false }
    }

    fn run(&mut self, connection: &mut Connection) -> Result<Answer, ExchangeError> {
        let id = connection.next_id;
        connection.next_id += 1;
        let request = self.request(id);
        let bytes = request.encode().len();
        if bytes > self.bytes_max() {
            return Err(ExchangeError::TooLarge(bytes));
        }
        let mut stream = WaitingStream { exchange: self, connection, gave_up: None };
        exchange::call_blocking(&mut stream, &request).map_err(|error| match error {
            ClientError::Broken(_) => stream.gave_up.unwrap_or(ExchangeError::Closed),
            ClientError::Unsupported { needed } => ExchangeError::Unsupported(needed),
            other => ExchangeError::Malformed(other.to_string()),
        })
    }

    /// Maximum size of the frame. `pgraft.max_request_bytes` applies only to commands for the
    /// key-value store.
    fn bytes_max(&self) -> usize {
        match &self.op {
            Op::Command { machine, .. } if machine == system::KV => {
                settings::request_bytes_max().min(FRAME_BYTES_MAX)
            }
            _ => FRAME_BYTES_MAX,
        }
    }

    fn request(&self, id: u64) -> Request {
        let margin = DEADLINE_MARGIN_MAX.min(self.timeout / 10);
        let left = self.deadline.saturating_duration_since(Instant::now()).saturating_sub(margin);
        let deadline_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
        Request { id, deadline_ms, principal: principal(), op: self.op.clone() }
    }

    fn wait(&self, connection: &mut Connection, readiness: u32) -> Result<(), ExchangeError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ExchangeError::TimedOut);
        }
        connection.waits.wait(&connection.stream, readiness, left);
        if !self.writes || !self.sent {
            pgrx::check_for_interrupts!();
            return Ok(());
        }
        // PostgreSQL's own error for a cancellation would not say that the outcome is unknown. The
        // cancellation stays pending, so it also ends a function that catches our error.
        // SAFETY: plain variables of PostgreSQL, used on PostgreSQL's thread. If an interrupt
        // raises an error, PostgreSQL sets the counter to 0.
        let is_canceled = unsafe {
            pg_sys::QueryCancelHoldoffCount += 1;
            pgrx::check_for_interrupts!();
            pg_sys::QueryCancelHoldoffCount -= 1;
            (&raw const pg_sys::QueryCancelPending).read_volatile() != 0
        };
        if is_canceled { Err(ExchangeError::Canceled) } else { Ok(()) }
    }

    fn error(&self, cause: ExchangeError) -> SqlError {
        let timeout_ms = self.timeout.as_millis();
        let peer = if settings::is_attached() { "node" } else { "worker" };
        let message = match cause {
            ExchangeError::Malformed(why) if !self.writes => return SqlError::protocol(why),
            ExchangeError::Malformed(why) => {
                format!("unexpected answer from the pgraft worker: {why}")
            }
            ExchangeError::TooLarge(bytes) => {
                return SqlError::too_long("the request", bytes, self.bytes_max());
            }
            ExchangeError::Unsupported(needed) => {
                let message = "the pgraft node is too old for this function";
                return SqlError::new(PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED, message)
                    .detail(format!("The function needs version {needed} of the socket protocol."))
                    .hint("Nothing was changed. Upgrade pgraft on the node and restart it.");
            }
            ExchangeError::Closed => format!("pgraft {peer} closed the connection"),
            ExchangeError::TimedOut => {
                format!("no answer from the pgraft {peer} within {timeout_ms} ms")
            }
            ExchangeError::Canceled => {
                "the statement was canceled before the write was confirmed".into()
            }
        };
        if self.writes && self.sent {
            return SqlError::unknown(message);
        }
        SqlError::new(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, message)
            .hint("Nothing was changed. Try again, or raise pgraft.request_timeout.")
    }
}

/// A connection that waits in a way that PostgreSQL can interrupt, until the exchange's deadline.
struct WaitingStream<'a> {
    exchange: &'a mut Exchange,
    connection: &'a mut Connection,
    /// Why the wait was ended.
    gave_up: Option<ExchangeError>,
}

impl WaitingStream<'_> {
    fn when_ready(
        &mut self,
        readiness: u32,
        mut attempt: impl FnMut(&mut UnixStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            match attempt(&mut self.connection.stream) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            if let Err(cause) = self.exchange.wait(self.connection, readiness) {
                self.gave_up = Some(cause);
                return Err(ErrorKind::TimedOut.into());
            }
        }
    }
}

impl Read for WaitingStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.when_ready(pg_sys::WL_SOCKET_READABLE, |stream| stream.read(buffer))
    }
}

impl Write for WaitingStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.when_ready(pg_sys::WL_SOCKET_WRITEABLE, |stream| stream.write(bytes))?;
        self.exchange.sent = true;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The cached connection, if the worker has not closed it.
fn take_cached() -> Option<Connection> {
    let cached = CACHED.with_borrow_mut(Option::take)?;
    let connection = ManuallyDrop::into_inner(cached);
    socket::is_open(connection.stream.as_raw_fd()).then_some(connection)
}

fn put_back(connection: Connection) {
    CACHED.with_borrow_mut(|cached| *cached = Some(ManuallyDrop::new(connection)));
}

fn connect(deadline: Instant) -> Result<Connection, SqlError> {
    let open = |stream| Connection { waits: WaitSet::new(&stream), stream, next_id: 1 };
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
    let mut connection = stream.map(open).map_err(|e| attached::unreachable(path, &e))?;
    // Each session has its own pgraft.read_consistency, which the node's setting must not replace.
    let hello = Op::Hello { version: VERSION, own_consistency: true };
    let mut hello = Exchange::new(hello, deadline.saturating_duration_since(Instant::now()));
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
