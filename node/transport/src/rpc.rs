//! Requests between nodes. Each direction has its own connection, and replies may come in any
//! order.
//!
//! If there is no reply, the error tells the caller whether the request was not sent, may have been
//! handled, or timed out. The transport does not repeat requests. Client sessions make it safe to
//! repeat a command.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pgraft_replica::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, ReadHalf, WriteHalf};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::connection::backoff::Backoff;
use crate::connection::{self, Connection, append_ping, dial, keepalive_interval, peer_changed};
use crate::connection_error::ConnectionError;
use crate::event::NetworkEvent;
use crate::limits::{
    ANSWERS_QUEUED_MAX, CALLS_IN_FLIGHT_MAX, CALLS_QUEUED_BYTES_MAX, CALLS_QUEUED_MAX,
    CALLS_UNUSED_MAX, HANDLED_BYTES_UNIT, HANDLED_UNITS_MAX, RPC_BYTES_MAX, TURN_BYTES_MAX,
};
use crate::net::Net;
use crate::net::any_net::Stream;
use crate::shared::Shared;
use crate::wire::fields::{CodecError, Fields};
use crate::wire::frame::{self, FrameKind, FrameReader};
use crate::wire::handshake::{ConnectionRefusal, Purpose};

/// Why there is no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The request was not sent: the peer is unknown, there is no connection, the queue is full, or
    /// the deadline passed first.
    #[error("the request was not sent")]
    NotSent,
    /// The request was sent, but the connection broke or the peer gave no reply. It may have been
    /// handled.
    #[error("the request was sent, its reply was lost")]
    Lost,
    /// The request was sent, but the deadline passed. It may have been handled, or may still be.
    #[error("no reply in time")]
    TimedOut,
    /// The request is larger than [`RPC_BYTES_MAX`] and was not sent.
    #[error("the request has {0} bytes, at most {RPC_BYTES_MAX} are allowed")]
    TooLarge(usize),
}

/// A request without a reply so far. If it is dropped, the caller gets an error that depends on
/// `sent`.
#[derive(Debug)]
struct Call {
    body: Bytes,
    deadline: Instant,
    sent: Arc<AtomicBool>,
    reply: oneshot::Sender<Bytes>,
}

/// Requests to one peer that are not written yet.
#[derive(Debug)]
pub(crate) struct Calls {
    node: NodeId,
    waiting: Mutex<(VecDeque<Call>, usize)>,
    wake: Notify,
}

impl Calls {
    pub(crate) fn new(node: NodeId) -> Calls {
        Calls { node, waiting: Mutex::default(), wake: Notify::new() }
    }

    fn push(&self, call: Call) -> Result<(), RpcError> {
        self.with(|(queue, bytes)| {
            let total = *bytes + call.body.len();
            let full = queue.len() >= CALLS_QUEUED_MAX || total > CALLS_QUEUED_BYTES_MAX;
            // A request is always accepted if the queue is empty. Its own size limit applies.
            if full && !queue.is_empty() {
                return Err(RpcError::NotSent);
            }
            *bytes = total;
            queue.push_back(call);
            Ok(())
        })?;
        self.wake.notify_one();
        Ok(())
    }

    /// Drops all queued requests. Their callers get [`RpcError::NotSent`].
    pub(crate) fn clear(&self) {
        let dropped = self.with(|(queue, bytes)| {
            *bytes = 0;
            std::mem::take(queue)
        });
        drop(dropped);
    }

    async fn ready(&self) {
        while self.with(|(queue, _)| queue.is_empty()) {
            self.wake.notified().await;
        }
    }

    fn pop(&self) -> Option<Call> {
        self.with(|(queue, bytes)| {
            let call = queue.pop_front()?;
            *bytes -= call.body.len();
            Some(call)
        })
    }

    fn with<T>(&self, change: impl FnOnce(&mut (VecDeque<Call>, usize)) -> T) -> T {
        change(&mut self.waiting.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Sends a request and waits for the reply until the deadline.
pub(crate) async fn ask(calls: &Calls, body: Bytes, limit: Duration) -> Result<Bytes, RpcError> {
    if body.len() > RPC_BYTES_MAX {
        return Err(RpcError::TooLarge(body.len()));
    }
    let deadline = Instant::now() + limit;
    let (reply, answer) = oneshot::channel();
    let sent = Arc::new(AtomicBool::new(false));
    calls.push(Call { body, deadline, sent: Arc::clone(&sent), reply })?;
    let (outcome, otherwise) = match timeout_at(deadline, answer).await {
        Ok(Ok(reply)) => return Ok(reply),
        Ok(Err(_)) => (sent, RpcError::Lost),
        Err(_) => (sent, RpcError::TimedOut),
    };
    Err(if outcome.load(Ordering::Relaxed) { otherwise } else { RpcError::NotSent })
}

/// Opens a connection when there are requests. Runs until the peer is removed.
pub(crate) async fn run<N: Net>(shared: &Shared<N>, calls: &Calls) {
    let times = &shared.local.timing;
    let seed = shared.local.seed.rotate_left(17);
    let mut pauses = Backoff::new(times.reconnect_min, times.reconnect_max, seed, calls.node);
    loop {
        calls.ready().await;
        let error = match dial(shared, calls.node, Purpose::Requests).await {
            Ok(connection) => {
                pauses.reset();
                run_connection(shared, calls, connection).await
            }
            Err(error) => {
                calls.clear();
                refuse_for(calls, pauses.after(&error)).await;
                error
            }
        };
        if error.is_suspicious() {
            shared.warnings.warn(Some(calls.node), "", &error);
        } else {
            tracing::debug!(peer = calls.node.get(), "connection for requests ended: {error}");
        }
    }
}

/// Refuses all requests for the duration of `pause`, because connecting to the peer has just
/// failed. Callers get the error at once and can ask another node.
async fn refuse_for(calls: &Calls, pause: Duration) {
    let refuse = async {
        loop {
            calls.ready().await;
            calls.clear();
        }
    };
    let _: Result<(), _> = timeout(pause, refuse).await;
}

type InFlight = Mutex<BTreeMap<u64, Call>>;

async fn run_connection<N: Net>(
    shared: &Shared<N>,
    calls: &Calls,
    connection: Connection,
) -> ConnectionError {
    let Connection { mut reader, mut writer, version, dialled } = connection;
    let silence = shared.local.timing.silence;
    // Dropped at the end of this function. The callers of all requests in it then get
    // `RpcError::Lost`.
    let in_flight = InFlight::default();
    let room = Notify::new();
    let changed = peer_changed(shared, dialled);
    tokio::select! {
        biased;
        error = read_replies(shared, calls, &mut reader, silence, &in_flight, &room) => error,
        error = write_calls(calls, &mut writer, version, silence, &in_flight, &room) => error,
        error = changed => error,
    }
}

fn lock(in_flight: &InFlight) -> std::sync::MutexGuard<'_, BTreeMap<u64, Call>> {
    in_flight.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn write_calls<S: AsyncRead + AsyncWrite>(
    calls: &Calls,
    writer: &mut WriteHalf<S>,
    version: u16,
    silence: Duration,
    in_flight: &InFlight,
    room: &Notify,
) -> ConnectionError {
    let since = Instant::now();
    let mut pings = keepalive_interval(silence);
    let (mut next_id, mut used_at) = (0, since);
    let mut buffer = Vec::new();
    loop {
        buffer.clear();
        let ready = async {
            while lock(in_flight).len() >= CALLS_IN_FLIGHT_MAX {
                room.notified().await;
            }
            calls.ready().await;
        };
        tokio::select! {
            biased;
            _ = pings.tick() => {
                // Forget requests whose callers no longer wait.
                lock(in_flight).retain(|_, call| !call.reply.is_closed());
                if lock(in_flight).is_empty() && used_at.elapsed() >= CALLS_UNUSED_MAX {
                    return ConnectionError::Unused;
                }
                room.notify_one();
                append_ping(&mut buffer, version, since);
            }
            () = ready => {
                used_at = Instant::now();
                append_calls(calls, in_flight, &mut next_id, &mut buffer, version);
            }
        }
        if let Err(error) = connection::write_frames(writer, &buffer, silence).await {
            return error;
        }
    }
}

/// Encodes the requests of one write. From here on they count as sent, because a part of the write
/// may arrive.
fn append_calls(
    calls: &Calls,
    in_flight: &InFlight,
    next_id: &mut u64,
    buffer: &mut Vec<u8>,
    version: u16,
) {
    let mut in_flight = lock(in_flight);
    while buffer.len() < TURN_BYTES_MAX && in_flight.len() < CALLS_IN_FLIGHT_MAX {
        let Some(mut call) = calls.pop() else { break };
        let left = call.deadline.saturating_duration_since(Instant::now());
        if call.reply.is_closed() || left.is_zero() {
            continue;
        }
        let left_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
        *next_id += 1;
        let start = frame::begin(buffer);
        buffer.extend_from_slice(&next_id.to_le_bytes());
        buffer.extend_from_slice(&left_ms.to_le_bytes());
        buffer.extend_from_slice(&std::mem::take(&mut call.body));
        frame::finish(buffer, start, FrameKind::Request, version);
        call.sent.store(true, Ordering::Relaxed);
        in_flight.insert(*next_id, call);
    }
}

async fn read_replies<N: Net>(
    shared: &Shared<N>,
    calls: &Calls,
    reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
    silence: Duration,
    in_flight: &InFlight,
    room: &Notify,
) -> ConnectionError {
    loop {
        let frame = match connection::read_frame(reader, silence).await {
            Ok(frame) => frame,
            Err(error) => return error,
        };
        match frame.kind {
            FrameKind::Pong => {}
            FrameKind::Response => match Reply::decode(frame.body) {
                Ok(Reply { id, body }) => {
                    let call = lock(in_flight).remove(&id);
                    room.notify_one();
                    // Without a body, the peer gave no reply. Dropping the call then returns
                    // `RpcError::Lost`.
                    if let (Some(call), Some(body)) = (call, body) {
                        let _gone = call.reply.send(body);
                    }
                }
                Err(error) => return error.into(),
            },
            FrameKind::Refused => {
                return match ConnectionRefusal::decode(frame.body) {
                    Ok(why) => {
                        shared.reports.refused(calls.node, why);
                        ConnectionError::Refused(why)
                    }
                    Err(error) => error.into(),
                };
            }
            _ => return ConnectionError::Protocol("a listener sends only replies here"),
        }
    }
}

/// The body of a `Response` frame.
struct Reply {
    id: u64,
    body: Option<Bytes>,
}

impl Reply {
    fn decode(body: Bytes) -> Result<Reply, CodecError> {
        let mut fields = Fields::new(body);
        let id = fields.u64("request id")?;
        match fields.u8("status")? {
            0 => Ok(Reply { id, body: Some(fields.rest()) }),
            1 => {
                fields.end()?;
                Ok(Reply { id, body: None })
            }
            other => Err(CodecError::Unknown { what: "reply status", found: other.into() }),
        }
    }

    fn append(&self, buffer: &mut Vec<u8>, version: u16) {
        let start = frame::begin(buffer);
        buffer.extend_from_slice(&self.id.to_le_bytes());
        buffer.push(u8::from(self.body.is_none()));
        buffer.extend_from_slice(self.body.as_deref().unwrap_or_default());
        frame::finish(buffer, start, FrameKind::Response, version);
    }
}

/// Serves the requests of a peer: passes them to the driver and sends back the replies.
pub(crate) async fn serve<N: Net>(
    shared: &Shared<N>,
    from: NodeId,
    version: u16,
    reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
    writer: &mut WriteHalf<Box<dyn Stream>>,
) -> ConnectionError {
    let (answers, waiting) = mpsc::channel(ANSWERS_QUEUED_MAX);
    let silence = shared.local.timing.silence;
    // Dropped at the end of this function, because nobody waits for these replies then.
    let mut handlers = JoinSet::new();
    tokio::select! {
        biased;
        error = read_requests(shared, from, version, reader, &mut handlers, answers) => error,
        error = write_answers(writer, version, waiting, silence) => error,
    }
}

async fn read_requests<N: Net>(
    shared: &Shared<N>,
    from: NodeId,
    version: u16,
    reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
    handlers: &mut JoinSet<()>,
    answers: mpsc::Sender<Vec<u8>>,
) -> ConnectionError {
    let room = Arc::new(Semaphore::new(HANDLED_UNITS_MAX));
    loop {
        while handlers.try_join_next().is_some() {}
        let frame = match connection::read_frame(reader, shared.local.timing.silence * 2).await {
            Ok(frame) => frame,
            Err(error) => return error,
        };
        match frame.kind {
            FrameKind::Ping if frame.body.len() == 8 => {
                let mut pong = Vec::new();
                frame::append(&mut pong, FrameKind::Pong, version, &frame.body);
                if answers.send(pong).await.is_err() {
                    return ConnectionError::Stopping;
                }
            }
            FrameKind::Request => {
                let request = match Request::decode(frame.body) {
                    Ok(request) => request,
                    Err(error) => return error.into(),
                };
                // At the limit, further requests stay in the socket buffer, which slows down the
                // caller.
                let units = request.body.len().div_ceil(HANDLED_BYTES_UNIT).max(1);
                let units = u32::try_from(units).expect("limited by the frame");
                let Ok(permit) = Arc::clone(&room).acquire_many_owned(units).await else {
                    return ConnectionError::Stopping;
                };
                let (reply, answer) = oneshot::channel();
                let bytes = request.body.len();
                let event = NetworkEvent::Rpc { from, body: request.body, reply };
                if shared.inbox.put(event, bytes).await.is_err() {
                    return ConnectionError::Stopping;
                }
                let answers = answers.clone();
                handlers.spawn(async move {
                    answer_one(request.id, request.left, answer, answers, version).await;
                    drop(permit);
                });
            }
            _ => return ConnectionError::Protocol("a dialler sends only requests here"),
        }
    }
}

/// The body of a `Request` frame.
struct Request {
    id: u64,
    left: Duration,
    body: Bytes,
}

impl Request {
    fn decode(body: Bytes) -> Result<Request, CodecError> {
        let mut fields = Fields::new(body);
        let id = fields.u64("request id")?;
        let left = Duration::from_millis(fields.u32("time left")?.into());
        Ok(Request { id, left, body: fields.rest() })
    }
}

async fn answer_one(
    id: u64,
    left: Duration,
    answer: oneshot::Receiver<Bytes>,
    answers: mpsc::Sender<Vec<u8>>,
    version: u16,
) {
    // The caller no longer waits after its deadline.
    let Ok(answer) = timeout(left, answer).await else { return };
    let mut body = answer.ok();
    if let Some(bytes) = body.as_ref().map(Bytes::len).filter(|bytes| *bytes > RPC_BYTES_MAX) {
        tracing::error!(bytes, max = RPC_BYTES_MAX, "reply exceeds the size limit and was dropped");
        body = None;
    }
    let mut buffer = Vec::new();
    Reply { id, body }.append(&mut buffer, version);
    let _gone = answers.send(buffer).await;
}

async fn write_answers<S: AsyncRead + AsyncWrite>(
    writer: &mut WriteHalf<S>,
    version: u16,
    mut waiting: mpsc::Receiver<Vec<u8>>,
    silence: Duration,
) -> ConnectionError {
    let mut turn = Vec::new();
    loop {
        turn.clear();
        tokio::select! {
            biased;
            received = waiting.recv_many(&mut turn, ANSWERS_QUEUED_MAX) => if received == 0 {
                return ConnectionError::Stopping;
            },
            () = connection::keepalive_due(silence) => {
                let mut keepalive = Vec::new();
                frame::append(&mut keepalive, FrameKind::Pong, version, &[]);
                turn.push(keepalive);
            }
        }
        // Write all frames at once. A single frame is not copied.
        let frames = if turn.len() == 1 { turn.swap_remove(0) } else { turn.concat() };
        if let Err(error) = connection::write_frames(writer, &frames, silence).await {
            return error;
        }
    }
}
