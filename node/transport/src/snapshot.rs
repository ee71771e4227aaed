//! Transfers snapshots. Each has its own connection, so that its data never delays a heartbeat.
//!
//! The sender writes `SnapshotBegin` with the Raft message, the chunks, and `SnapshotEnd`. The
//! receiver acknowledges every few chunks, and also while a step takes long. Its last
//! acknowledgement tells whether the snapshot was installed. Every step has a timeout, so the
//! sender always gets a result.
//!
//! Not here: the content of the chunks and its verification (`pgraft-store`).

use std::fmt::Display;
use std::future::{Future, pending};
use std::time::Duration;

use bytes::{Buf, Bytes};
use pgraft_replica::{Message, MessageKind, NodeId};
use pgraft_watch as watch;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};

use crate::connection::{
    self, Connection, dial, keepalive_interval, peer_changed, within, write_frame,
};
use crate::connection_error::ConnectionError;
use crate::event::{NetworkEvent, SnapshotPart};
use crate::limits::{CHUNK_BYTES_MAX, CHUNKS_IN_FLIGHT_MAX, CHUNKS_PER_ACK, FRAME_BYTES_MAX};
use crate::net::Net;
use crate::net::any_net::Stream;
use crate::shared::Shared;
use crate::wire::codec::{self, CodecError};
use crate::wire::fields::{Fields, reason, text};
use crate::wire::frame::{self, FrameKind, FrameReader};
use crate::wire::handshake::{ConnectionRefusal, Purpose};

/// Why a snapshot was not delivered. After some of these errors, the sender cannot know whether the
/// receiver has installed the snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// No connection could be opened.
    #[error("the snapshot was not sent: {0}")]
    NotSent(String),
    /// The receiver declined the snapshot or could not install it.
    #[error("the receiver refused the snapshot: {0}")]
    Refused(String),
    /// Reading the chunks on this node failed.
    #[error("read the snapshot: {0}")]
    Source(String),
    /// The connection broke, or a step timed out.
    #[error("the snapshot was cut off: {0}")]
    Lost(String),
}

/// A source of snapshot chunks.
///
/// Use a channel that is fed by a thread if reading can block. The thread then waits when the
/// network is slower. A closure is called on the tokio runtime, which is suitable for simulations
/// and tests.
pub trait ChunkSource: Send {
    /// Returns the next chunk of at most [`CHUNK_BYTES_MAX`] bytes, or `None` after the last one.
    fn next(&mut self) -> impl Future<Output = Result<Option<Bytes>, String>> + Send;
}

impl ChunkSource for mpsc::Receiver<Result<Option<Bytes>, String>> {
    async fn next(&mut self) -> Result<Option<Bytes>, String> {
        // The channel closed without `Ok(None)`, so the thread failed. An incomplete snapshot must
        // not look complete.
        self.recv().await.unwrap_or_else(|| Err("the source ended early".to_owned()))
    }
}

impl<F, E> ChunkSource for F
where
    F: FnMut() -> Result<Option<Bytes>, E> + Send,
    E: Display,
{
    async fn next(&mut self) -> Result<Option<Bytes>, String> {
        self().map_err(|error| error.to_string())
    }
}

/// The body of a `SnapshotAck` frame.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Ack {
    /// The transfer continues. Contains the number of chunks received.
    Progress(u64),
    /// The driver accepts the snapshot. The sender may send chunks.
    Accepted,
    /// The snapshot is installed.
    Done,
    /// The snapshot was declined or is not valid.
    Refused(String),
}

impl Ack {
    fn encode(&self) -> Vec<u8> {
        let (status, chunks, why) = match self {
            Ack::Progress(chunks) => (0, *chunks, ""),
            Ack::Accepted => (1, 0, ""),
            Ack::Done => (2, 0, ""),
            Ack::Refused(why) => (3, 0, why.as_str()),
        };
        let mut out = vec![status];
        out.extend_from_slice(&u64::to_le_bytes(chunks));
        out.extend_from_slice(reason(why).as_bytes());
        out
    }

    fn decode(body: Bytes) -> Result<Ack, CodecError> {
        let mut fields = Fields::new(body);
        let status = fields.u8("status")?;
        let chunks = fields.u64("chunks")?;
        match status {
            0 => Ok(Ack::Progress(chunks)),
            1 => Ok(Ack::Accepted),
            2 => Ok(Ack::Done),
            3 => Ok(Ack::Refused(text(fields.rest()))),
            other => Err(CodecError::Unknown { what: "snapshot status", found: other.into() }),
        }
    }
}

/// Sends one snapshot on its own connection.
pub(crate) async fn send<N: Net>(
    shared: &Shared<N>,
    message: &Message,
    chunks: impl ChunkSource,
) -> Result<(), SnapshotError> {
    let node = message.to;
    assert_eq!(message.kind, MessageKind::Snapshot, "only snapshots have chunks");
    let Connection { mut reader, mut writer, version, dialled } =
        dial(shared, node, Purpose::Snapshot)
            .await
            .map_err(|error| SnapshotError::NotSent(error.to_string()))?;
    let times = &shared.local.timing;
    let (taken, acked) = watch::channel(None);
    let changed = peer_changed(shared, dialled);
    let outcome = tokio::select! {
        // Read acknowledgements first: after a refusal, a write may fail too, but the refusal is
        // the cause.
        biased;
        outcome = read_acks(&mut reader, times.snapshot_idle, &taken) => outcome,
        error = write_chunks(&mut writer, version, message, chunks, times, acked) => Err(error),
        error = changed => Err(SnapshotError::Lost(error.to_string())),
    };
    if let Err(error) = &outcome {
        let body = reason(&error.to_string()).as_bytes().to_vec();
        let abort = write_frame(&mut writer, FrameKind::SnapshotAbort, version, &body);
        // A failure does no harm, because the receiver also notices the closed connection.
        let _ = within(crate::limits::REFUSAL_TIMEOUT, "the abort", abort).await;
    }
    outcome
}

/// Reads acknowledgements until the snapshot is installed or refused.
async fn read_acks<S: AsyncRead + Unpin>(
    reader: &mut FrameReader<ReadHalf<S>>,
    idle: Duration,
    taken: &watch::Sender<Option<u64>>,
) -> Result<(), SnapshotError> {
    let lost = |error: ConnectionError| SnapshotError::Lost(error.to_string());
    loop {
        let frame = connection::read_frame(reader, idle).await.map_err(lost)?;
        match frame.kind {
            FrameKind::SnapshotAck => match Ack::decode(frame.body).map_err(|e| lost(e.into()))? {
                Ack::Progress(chunks) => {
                    // Before the driver has accepted the snapshot, this only shows that the
                    // receiver is alive.
                    taken.send_if_modified(|known| match known {
                        Some(known) => std::mem::replace(known, chunks) != chunks,
                        None => false,
                    });
                }
                Ack::Accepted => {
                    taken.send_replace(Some(0));
                }
                Ack::Done => return Ok(()),
                Ack::Refused(why) => return Err(SnapshotError::Refused(why)),
            },
            FrameKind::Refused => {
                let why = ConnectionRefusal::decode(frame.body).map_err(|e| lost(e.into()))?;
                return Err(SnapshotError::Refused(why.to_string()));
            }
            _ => return Err(lost(ConnectionError::Protocol("only acknowledgements come back"))),
        }
    }
}

/// Writes all chunks. Returns only after a failure, because the receiver reports the success.
async fn write_chunks<S: AsyncRead + AsyncWrite>(
    writer: &mut WriteHalf<S>,
    version: u16,
    message: &Message,
    mut chunks: impl ChunkSource,
    times: &crate::limits::Timing,
    mut acked: watch::Receiver<Option<u64>>,
) -> SnapshotError {
    let lost = |error: ConnectionError| SnapshotError::Lost(error.to_string());
    let idle = times.snapshot_idle;
    let mut body = Vec::new();
    codec::encode(message, &mut body);
    if body.len() > FRAME_BYTES_MAX - frame::HEADER_BYTES {
        return SnapshotError::Source("the message exceeds the frame limit".to_owned());
    }
    let begin = write_frame(writer, FrameKind::SnapshotBegin, version, &body);
    if let Err(error) = within(idle, "the beginning", begin).await.and_then(|done| done) {
        return lost(error);
    }
    let mut number: u64 = 0;
    loop {
        let room = acked.wait_for(|taken| {
            taken.is_some_and(|taken| number.saturating_sub(taken) < CHUNKS_IN_FLIGHT_MAX)
        });
        // Wait twice as long as the receiver does, so that the receiver can detect and report its
        // own delay first.
        let room = within(idle * 2, "progress of the receiver", room).await.map(|_| ());
        if let Err(error) = room {
            return lost(error);
        }
        let chunk = match within(idle, "reading a chunk", chunks.next()).await {
            Ok(Ok(Some(chunk))) if chunk.len() <= CHUNK_BYTES_MAX => chunk,
            Ok(Ok(Some(chunk))) => {
                return SnapshotError::Source(format!("a chunk has {} bytes", chunk.len()));
            }
            Ok(Ok(None)) => break,
            Ok(Err(why)) => return SnapshotError::Source(why),
            Err(error) => return SnapshotError::Source(error.to_string()),
        };
        let written = write_chunk(writer, version, number, chunk);
        if let Err(error) = within(idle, "writing a chunk", written).await.and_then(|done| done) {
            return lost(error);
        }
        number += 1;
    }
    let count = number.to_le_bytes();
    let end = write_frame(writer, FrameKind::SnapshotEnd, version, &count);
    if let Err(error) = within(idle, "the end", end).await.and_then(|done| done) {
        return lost(error);
    }
    match within(times.snapshot_finish, "the installation", pending::<()>()).await {
        Ok(()) => unreachable!("pending never ends"),
        Err(error) => lost(error),
    }
}

/// Writes a chunk without copying it. Header and number are written first.
async fn write_chunk<S: AsyncRead + AsyncWrite>(
    writer: &mut WriteHalf<S>,
    version: u16,
    number: u64,
    chunk: Bytes,
) -> Result<(), ConnectionError> {
    let number = number.to_le_bytes();
    let header = frame::header(FrameKind::SnapshotChunk, version, &[&number, &chunk]);
    let mut whole = (&header[..]).chain(&number[..]).chain(chunk);
    writer.write_all_buf(&mut whole).await.map_err(ConnectionError::Write)?;
    writer.flush().await.map_err(ConnectionError::Write)
}

/// The state of a snapshot that is being received.
struct Receiving<'a, N: Net> {
    shared: &'a Shared<N>,
    version: u16,
    writer: &'a mut WriteHalf<Box<dyn Stream>>,
    /// Number of chunks passed to the driver.
    taken: u64,
}

/// Receives one snapshot and passes it to the driver.
pub(crate) async fn serve<N: Net>(
    shared: &Shared<N>,
    from: NodeId,
    version: u16,
    reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
    writer: &mut WriteHalf<Box<dyn Stream>>,
) -> ConnectionError {
    let mut receiving = Receiving { shared, version, writer, taken: 0 };
    match receiving.run(from, reader).await {
        Ok(answer) => match receiving.ack(&answer).await {
            Ok(()) => ConnectionError::Closed,
            Err(error) => error,
        },
        Err(error) => {
            // Tell the sender the reason. This may fail, because the connection may be broken.
            let _ = receiving.ack(&Ack::Refused(error.to_string())).await;
            error
        }
    }
}

impl<N: Net> Receiving<'_, N> {
    async fn run(
        &mut self,
        from: NodeId,
        reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
    ) -> Result<Ack, ConnectionError> {
        let idle = self.shared.local.timing.snapshot_idle;
        let frame = connection::read_frame(reader, idle).await?;
        if frame.kind != FrameKind::SnapshotBegin {
            return Err(ConnectionError::Protocol("a snapshot begins with its message"));
        }
        let message = codec::decode(frame.body)?;
        let addressed = message.from == from && message.to == self.shared.local.node;
        if message.kind != MessageKind::Snapshot || message.snapshot.is_none() || !addressed {
            return Err(ConnectionError::Protocol("not the message of this sender's snapshot"));
        }
        let (sink, decision) = oneshot::channel();
        let bytes = codec::encoded_len(&message);
        let event = NetworkEvent::SnapshotBegin { from, message, sink };
        if self.shared.inbox.put(event, bytes).await.is_err() {
            return Err(ConnectionError::Stopping);
        }
        let decision = self.run_with_acks(idle, "the decision about a snapshot", decision).await?;
        let Ok(Some(sink)) = decision else {
            return Ok(Ack::Refused("the receiver does not need this snapshot now".to_owned()));
        };
        self.ack(&Ack::Accepted).await?;
        self.take_chunks(reader, sink).await
    }

    async fn take_chunks(
        &mut self,
        reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
        sink: mpsc::Sender<SnapshotPart>,
    ) -> Result<Ack, ConnectionError> {
        let idle = self.shared.local.timing.snapshot_idle;
        loop {
            // Wait twice as long as the sender does, so that the sender can detect and report its
            // slow disk first.
            let next = reader.next();
            let next = self.run_with_acks(idle * 2, "the next chunk", next);
            let frame = next.await??.ok_or(ConnectionError::Closed)?;
            let mut fields = Fields::new(frame.body);
            match frame.kind {
                FrameKind::SnapshotChunk => {
                    self.check_count(fields.u64("chunk number")?)?;
                    let chunk = fields.rest();
                    if chunk.len() > CHUNK_BYTES_MAX {
                        return Err(ConnectionError::Protocol("a chunk is too long"));
                    }
                    let hand_over = sink.send(SnapshotPart::Chunk(chunk));
                    if self.run_with_acks(idle, "storing a chunk", hand_over).await?.is_err() {
                        return Ok(Ack::Refused("the receiver aborted the snapshot".to_owned()));
                    }
                    self.taken += 1;
                    if self.taken.is_multiple_of(CHUNKS_PER_ACK) {
                        self.ack(&Ack::Progress(self.taken)).await?;
                    }
                }
                FrameKind::SnapshotEnd => {
                    self.check_count(fields.u64("chunks")?)?;
                    fields.end()?;
                    return self.finish(sink).await;
                }
                FrameKind::SnapshotAbort => return Err(ConnectionError::Closed),
                _ => return Err(ConnectionError::Protocol("neither a chunk nor the end")),
            }
        }
    }

    async fn finish(&mut self, sink: mpsc::Sender<SnapshotPart>) -> Result<Ack, ConnectionError> {
        let (done, outcome) = oneshot::channel();
        let install = async {
            sink.send(SnapshotPart::End(done)).await.ok()?;
            outcome.await.ok()
        };
        let limit = self.shared.local.timing.snapshot_finish;
        Ok(match self.run_with_acks(limit, "installing a snapshot", install).await? {
            Some(Ok(())) => Ack::Done,
            Some(Err(why)) => Ack::Refused(why),
            None => Ack::Refused("the receiver aborted the snapshot".to_owned()),
        })
    }

    fn check_count(&self, claimed: u64) -> Result<(), ConnectionError> {
        if claimed == self.taken {
            Ok(())
        } else {
            Err(ConnectionError::Protocol("a chunk is missing"))
        }
    }

    /// Runs `work` with a timeout. Meanwhile sends acknowledgements, so that the sender does not
    /// time out.
    async fn run_with_acks<T>(
        &mut self,
        limit: Duration,
        what: &'static str,
        work: impl Future<Output = T>,
    ) -> Result<T, ConnectionError> {
        let mut keepalives = keepalive_interval(self.shared.local.timing.snapshot_idle);
        let work = within(limit, what, work);
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                _ = keepalives.tick() => self.ack(&Ack::Progress(self.taken)).await?,
            }
        }
    }

    async fn ack(&mut self, ack: &Ack) -> Result<(), ConnectionError> {
        let body = ack.encode();
        let write = write_frame(self.writer, FrameKind::SnapshotAck, self.version, &body);
        let idle = self.shared.local.timing.snapshot_idle;
        within(idle, "an acknowledgement", write).await.and_then(|done| done)
    }
}
