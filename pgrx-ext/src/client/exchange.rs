//! One request to the node: its deadline, the wait for its reply, and the error if there is none.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use pgrx::prelude::*;

use pgraft_client::rpc::{Answer, FRAME_BYTES_MAX, Op, Request};
use pgraft_client::{ClientError, exchange, system};
use pgraft_core::clock::boottime_ns;
use pgraft_core::shared_cache::{self, CacheReader, descriptor};

use super::socket::{self, WaitSet};
use super::{
    Cache, Connection, DEADLINE_MARGIN_MAX, USUAL, Waiting, connect, put_back, take_cached,
};
use crate::role::principal;
use crate::settings;
use crate::sql_error::SqlError;

/// Responses up to this size are read with one system call.
const BUFFER_BYTES: usize = 4 << 10;
/// The duration of the request for the cache is subtracted from each lease. So a request that has
/// taken longer than this is repeated with the next query.
const CACHE_REQUEST_NS_MAX: u64 = 50_000_000;

/// The reason why there is no reply.
pub(super) enum ExchangeError {
    /// There is no connection.
    Unreachable(SqlError),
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

pub(super) struct Exchange {
    request: Request,
    wait: Wait,
}

struct Wait {
    how: Waiting,
    /// Whether the request can change data.
    writes: bool,
    timeout: Duration,
    deadline: Instant,
    /// Whether any byte was sent. Before that, the request cannot have had an effect.
    sent: bool,
    /// The file that came with the reply.
    file: Option<OwnedFd>,
}

impl Exchange {
    pub(super) fn new(op: Op, timeout: Duration, how: Waiting) -> Exchange {
        let deadline = Instant::now() + timeout;
        let wait = Wait { how, writes: op.writes(), timeout, deadline, sent: false, file: None };
        Exchange { request: Request { id: 1, deadline_ms: 0, principal: String::new(), op }, wait }
    }

    pub(super) fn time_left(&self) -> Duration {
        self.wait.deadline.saturating_duration_since(Instant::now())
    }

    /// Sends the request on the cached connection, or on a new one.
    pub(super) fn attempt(&mut self) -> Result<Answer, ExchangeError> {
        let mut cached = take_cached();
        loop {
            let is_new = cached.is_none();
            let new = || connect(self.time_left(), self.wait.how);
            let mut connection =
                cached.take().map_or_else(new, Ok).map_err(ExchangeError::Unreachable)?;
            match self.run_unless_cached(&mut connection) {
                // If the node has ended before the request, no byte could be sent.
                Err(ExchangeError::Closed) if !is_new && !self.wait.is_in_doubt() => {}
                // An older node has no lease, and asks a majority instead.
                Err(ExchangeError::Unsupported(_))
                    if let Op::LeaseQuery { machine, payload } = self.request.op.clone() =>
                {
                    self.request.op = Op::Query { machine, payload, stale: false };
                    cached = Some(connection);
                }
                answer => return answer.inspect(|_| put_back(connection)),
            }
        }
    }

    fn run_unless_cached(&mut self, connection: &mut Connection) -> Result<Answer, ExchangeError> {
        if matches!(connection.cache, Cache::NotAsked)
            && shared_cache::is_cacheable(&self.request.op)
        {
            connection.cache = self.ask_for_cache(connection)?;
        }
        if let Cache::Mapped(cache) = &connection.cache
            && let Some(answer) = cache.get(&self.request.op, &connection.stream)
        {
            return Ok(answer);
        }
        self.run(connection)
    }

    fn ask_for_cache(&self, connection: &mut Connection) -> Result<Cache, ExchangeError> {
        let (op, asked_ns) = (Op::SharedCache { layout: shared_cache::LAYOUT }, boottime_ns());
        let mut exchange = Exchange::new(op, self.time_left(), self.wait.how);
        Ok(match (exchange.run(connection), exchange.wait.file) {
            (Ok(_), Some(_)) if boottime_ns() - asked_ns > CACHE_REQUEST_NS_MAX => Cache::NotAsked,
            (Ok(Answer::Outcome { outcome: Ok(reply), .. }), Some(file)) => {
                CacheReader::open(&file, &reply, asked_ns).map_or(Cache::Unavailable, Cache::Mapped)
            }
            // The node is starting.
            (Ok(Answer::Failed(_)), _) => Cache::NotAsked,
            (Ok(_) | Err(ExchangeError::Unsupported(_)), _) => Cache::Unavailable,
            (Err(cause), _) => return Err(cause),
        })
    }

    pub(super) fn run(&mut self, connection: &mut Connection) -> Result<Answer, ExchangeError> {
        let margin = DEADLINE_MARGIN_MAX.min(self.wait.timeout / 10);
        let left = self.time_left().saturating_sub(margin);
        self.request.deadline_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
        self.wait.sent = false;
        if self.wait.how != Waiting::Uninterrupted {
            self.request.principal = principal();
        }
        let bytes = self.request.encode().len();
        if bytes > self.bytes_max() {
            return Err(ExchangeError::TooLarge(bytes));
        }
        // A buffer would also take the beginning of the next response.
        let is_long = matches!(self.request.op, Op::FollowChange { .. } | Op::Rows { .. });
        let buffer = if is_long { 0 } else { BUFFER_BYTES };
        self.wait.talk(connection, buffer, |stream| exchange::call_blocking(stream, &self.request))
    }

    /// Reads the answer that follows a chunk. The timeout begins anew.
    pub(super) fn next(&mut self, connection: &mut Connection) -> Result<Answer, ExchangeError> {
        self.wait.deadline = Instant::now() + self.wait.timeout;
        self.wait.talk(connection, 0, |stream| exchange::next_blocking(stream, self.request.id))
    }

    /// Maximum size of the frame. `pgraft.max_request_bytes` applies only to commands for the
    /// key-value store.
    fn bytes_max(&self) -> usize {
        match &self.request.op {
            Op::Command { machine, .. } if machine == system::KV => {
                settings::request_bytes_max().min(FRAME_BYTES_MAX)
            }
            _ => FRAME_BYTES_MAX,
        }
    }

    pub(super) fn error(&self, cause: ExchangeError) -> SqlError {
        let timeout_ms = self.wait.timeout.as_millis();
        let peer = if settings::is_attached() { "node" } else { "worker" };
        let message = match cause {
            ExchangeError::Unreachable(error) => return error,
            ExchangeError::Malformed(why) if !self.wait.writes => return SqlError::protocol(why),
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
        if self.wait.is_in_doubt() {
            return SqlError::unknown(message);
        }
        SqlError::new(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, message)
            .hint("Nothing was changed. Try again, or raise pgraft.request_timeout.")
    }
}

/// Sends a line to another program than the node, and reads one.
pub(super) fn exchange_line(
    stream: UnixStream,
    line: &str,
    writes: bool,
    timeout: Duration,
) -> Result<String, ExchangeError> {
    let deadline = Instant::now() + timeout;
    let wait = &mut Wait { how: USUAL, writes, timeout, deadline, sent: false, file: None };
    let connection = &mut Connection::new(stream);
    let stream = WaitingStream { wait, connection, has_written: false, gave_up: None };
    let (mut stream, mut reply) = (Buffered(BufReader::new(stream)), String::new());
    match stream.write_all(line.as_bytes()).and_then(|()| stream.0.read_line(&mut reply)) {
        Ok(1..) => Ok(reply),
        _ => Err(stream.0.into_inner().gave_up.unwrap_or(ExchangeError::Closed)),
    }
}

impl Wait {
    fn talk(
        &mut self,
        connection: &mut Connection,
        buffer_bytes: usize,
        talk: impl FnOnce(&mut Buffered<'_>) -> Result<Answer, ClientError>,
    ) -> Result<Answer, ExchangeError> {
        let stream = WaitingStream { wait: self, connection, has_written: false, gave_up: None };
        let mut stream = Buffered(BufReader::with_capacity(buffer_bytes, stream));
        talk(&mut stream).map_err(|error| match error {
            ClientError::Broken(_) => {
                stream.0.into_inner().gave_up.unwrap_or(ExchangeError::Closed)
            }
            ClientError::Unsupported { needed } => ExchangeError::Unsupported(needed),
            other => ExchangeError::Malformed(other.to_string()),
        })
    }

    fn is_in_doubt(&self) -> bool {
        self.writes && self.sent
    }

    fn until_ready(
        &self,
        connection: &mut Connection,
        readiness: u32,
    ) -> Result<(), ExchangeError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ExchangeError::TimedOut);
        }
        let Waiting::Event(event) = self.how else {
            socket::poll(&connection.stream, readiness, left);
            return Ok(());
        };
        let waits = connection.waits.get_or_insert_with(|| WaitSet::new(&connection.stream));
        waits.wait(readiness, left, event);
        if !self.is_in_doubt() {
            crate::user_code::check_for_interrupts();
            return Ok(());
        }
        // PostgreSQL's own error for a cancellation would not say that the outcome is unknown. The
        // cancellation stays pending, so it also ends a function that catches our error.
        // SAFETY: plain variables of PostgreSQL, used on PostgreSQL's thread. If an interrupt
        // raises an error, PostgreSQL sets the counter to 0.
        let is_canceled = unsafe {
            pg_sys::QueryCancelHoldoffCount += 1;
            crate::user_code::check_for_interrupts();
            pg_sys::QueryCancelHoldoffCount -= 1;
            (&raw const pg_sys::QueryCancelPending).read_volatile() != 0
        };
        if is_canceled { Err(ExchangeError::Canceled) } else { Ok(()) }
    }
}

/// A connection that waits in a way that PostgreSQL can interrupt, until the exchange's deadline.
struct WaitingStream<'a> {
    wait: &'a mut Wait,
    connection: &'a mut Connection,
    /// The last call was a write, so the reply has hardly arrived.
    has_written: bool,
    /// Why the wait was ended.
    gave_up: Option<ExchangeError>,
}

impl WaitingStream<'_> {
    fn when_ready(
        &mut self,
        readiness: u32,
        mut must_wait: bool,
        mut attempt: impl FnMut(&mut UnixStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            if must_wait && let Err(cause) = self.wait.until_ready(self.connection, readiness) {
                self.gave_up = Some(cause);
                return Err(ErrorKind::TimedOut.into());
            }
            match attempt(&mut self.connection.stream) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => must_wait = true,
                result => return result,
            }
        }
    }
}

impl Read for WaitingStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let must_wait = std::mem::take(&mut self.has_written);
        let mut file = self.wait.file.take();
        let read = |stream: &mut UnixStream| descriptor::read(stream, buffer, &mut file);
        let count = self.when_ready(pg_sys::WL_SOCKET_READABLE, must_wait, read);
        self.wait.file = file;
        count
    }
}

struct Buffered<'a>(BufReader<WaitingStream<'a>>);

impl Read for Buffered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Buffered<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let own = self.0.get_mut();
        let count = own.when_ready(pg_sys::WL_SOCKET_WRITEABLE, false, |to| to.write(bytes))?;
        (own.wait.sent, own.has_written) = (true, true);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
