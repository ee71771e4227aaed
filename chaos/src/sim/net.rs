//! The network of a simulated node: TCP of turmoil, with faults for each frame.
//!
//! A cut behaves as in TCP. After a short cut, the written data still arrives. A longer cut breaks
//! the connection, and each side notices it at its own time. Loss, duplication and reordering
//! affect whole frames, because bytes that are missing inside a frame would only break the
//! connection. [`Links`] decides which frames are affected.
//!
//! A paused process neither reads nor writes. Frames that it has written before still arrive.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use pgraft_transport::Net;
use pgraft_transport::frame::HEADER_BYTES;
use pgraft_watch as watch;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use turmoil::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use turmoil::net::{TcpListener, TcpStream};

use crate::plan::Point;
use crate::sim::links::{Delivery, Links};
use crate::sim::process::{ConnectionEnd, Process};

/// Time after which a connection with unacknowledged data breaks (`TCP_USER_TIMEOUT`).
const USER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a reordered frame waits for the next one.
const HELD_BACK: Duration = Duration::from_millis(50);

/// The network between the nodes, for one node.
#[derive(Clone)]
pub(super) struct PeerNet {
    /// The process of the node.
    pub(super) process: Arc<Process>,
    /// The state of all links.
    pub(super) links: Arc<Links>,
}

/// The place of a host from its name: `n1`, `n2` and so on.
pub(super) fn node_of(host: &str) -> Option<u64> {
    host.strip_prefix('n')?.parse().ok()
}

impl PeerNet {
    fn stream(&self, stream: TcpStream, peer: u64) -> PeerStream {
        let (read, write) = stream.into_split();
        let (frames, queue) = unbounded_channel();
        let (broken, is_broken) = watch::channel(false);
        let direction = Direction {
            from: self.process.node,
            to: peer,
            links: Arc::clone(&self.links),
            process: Arc::clone(&self.process),
            write: ConnectionEnd::new(write, &self.process),
        };
        tokio::spawn(direction.carry(queue, broken));
        let (process, links) = (Arc::clone(&self.process), Arc::clone(&self.links));
        let read = ConnectionEnd::new(read, &process);
        PeerStream { read, frames, unfinished: BytesMut::new(), is_broken, process, links, peer }
    }

    /// Waits until both directions are open, because a TCP connection needs both.
    async fn wait_for_both_directions(&self, peer: u64) {
        let mut changes = self.links.changes();
        let me = self.process.node;
        while self.links.is_cut(me, peer) || self.links.is_cut(peer, me) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Net for PeerNet {
    type Stream = PeerStream;
    type Listener = TcpListener;

    async fn connect(&self, address: &str) -> io::Result<PeerStream> {
        let host = address.split(':').next().unwrap_or_default();
        let peer =
            node_of(host).ok_or_else(|| io::Error::other(format!("{host}: no such host")))?;
        self.wait_for_both_directions(peer).await;
        let stream = TcpStream::connect(address).await?;
        Ok(self.stream(stream, peer))
    }

    async fn bind(&self, address: &str) -> io::Result<TcpListener> {
        let port = address.rsplit(':').next().unwrap_or_default();
        TcpListener::bind(format!("0.0.0.0:{port}")).await
    }

    async fn accept(&self, listener: &mut TcpListener) -> io::Result<(PeerStream, String)> {
        let (stream, from) = listener.accept().await?;
        let host = turmoil::reverse_lookup(from.ip()).unwrap_or_default();
        let peer = node_of(&host).ok_or_else(|| io::Error::other(format!("{host}: a stranger")))?;
        Ok((self.stream(stream, peer), host))
    }

    fn local_addr(&self, listener: &TcpListener) -> io::Result<String> {
        Ok(listener.local_addr()?.to_string())
    }
}

/// A connection between two nodes.
pub(super) struct PeerStream {
    read: ConnectionEnd<OwnedReadHalf>,
    frames: UnboundedSender<Sent>,
    unfinished: BytesMut,
    is_broken: watch::Receiver<bool>,
    process: Arc<Process>,
    links: Arc<Links>,
    peer: u64,
}

/// A frame in the queue of a connection.
struct Sent {
    /// An empty frame only makes the connection send the frame that it held back for reordering.
    frame: Bytes,
    at: Instant,
    is_cut: bool,
}

impl PeerStream {
    fn check(&self) -> io::Result<()> {
        if *self.is_broken.borrow() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.process.poll_running(context));
        self.check()?;
        Pin::new(self.read.get()).poll_read(context, into)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.process.poll_running(context));
        self.check()?;
        self.unfinished.extend_from_slice(bytes);
        while let Some(frame) = take_frame(&mut self.unfinished) {
            if self.process.on_crash_point(Point::Frame) {
                // The process is dead, so the frame is dropped.
                continue;
            }
            let is_cut = self.links.is_cut(self.process.node, self.peer);
            if self.frames.send(Sent { frame, at: Instant::now(), is_cut }).is_err() {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.check())
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Removes the first complete frame, if there is one.
fn take_frame(bytes: &mut BytesMut) -> Option<Bytes> {
    let body = bytes.get(..4).map(|mut length| length.get_u32_le())? as usize;
    (bytes.len() >= HEADER_BYTES + body).then(|| bytes.split_to(HEADER_BYTES + body).freeze())
}

/// One direction of a connection.
struct Direction {
    from: u64,
    to: u64,
    links: Arc<Links>,
    process: Arc<Process>,
    write: ConnectionEnd<OwnedWriteHalf>,
}

impl Direction {
    /// Sends the frames until the connection is closed or breaks.
    async fn carry(mut self, mut queue: UnboundedReceiver<Sent>, broken: watch::Sender<bool>) {
        let mut held_back: Option<Bytes> = None;
        // The order of frames is kept: a late frame also delays the frames after it, as in TCP.
        let mut not_before = Instant::now();
        loop {
            let next = match held_back.is_some() {
                true => timeout(HELD_BACK, queue.recv()).await.unwrap_or_else(|_elapsed| {
                    Some(Sent { frame: Bytes::new(), at: Instant::now(), is_cut: true })
                }),
                false => queue.recv().await,
            };
            let Some(Sent { frame, at, is_cut }) = next else { break };
            if is_cut && self.wait_while_cut().await.is_err() {
                broken.send_replace(true);
                // The other side can notice the broken connection only after the cut has ended.
                self.wait_for_the_end_of_the_cut().await;
                return;
            }
            let mut sending = Vec::new();
            if frame.is_empty() {
                sending.extend(held_back.take());
            } else {
                match self.links.delivery(self.from, self.to, frame.len()) {
                    Delivery::Arrives { late_ms } => {
                        not_before = not_before.max(at + Duration::from_millis(late_ms));
                        sleep_until(not_before).await;
                        sending.push(frame);
                    }
                    Delivery::Lost => {}
                    Delivery::Twice => sending.extend([frame.clone(), frame]),
                    Delivery::HeldBack if held_back.is_none() => held_back = Some(frame),
                    Delivery::HeldBack => sending.push(frame),
                    Delivery::Damaged { bit } => sending.push(damaged(&frame, bit)),
                }
                if !sending.is_empty() {
                    sending.extend(held_back.take());
                }
            }
            let writes = sending.into_iter().flat_map(|it| self.links.points.on_frame(self.to, it));
            for (pause, frame) in Vec::from_iter(writes) {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                if self.process.is_dead() || self.write.get().write_all(&frame).await.is_err() {
                    broken.send_replace(true);
                    return;
                }
            }
        }
    }

    async fn wait_while_cut(&self) -> Result<(), ()> {
        if !self.links.is_cut(self.from, self.to) {
            return Ok(());
        }
        let mut changes = self.links.changes();
        let open = async {
            while self.links.is_cut(self.from, self.to) {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        timeout(USER_TIMEOUT, open).await.map_err(|_elapsed| ())
    }

    async fn wait_for_the_end_of_the_cut(&self) {
        while self.wait_while_cut().await.is_err() {
            sleep(USER_TIMEOUT).await;
        }
    }
}

fn damaged(frame: &Bytes, bit: u64) -> Bytes {
    let mut bytes = BytesMut::from(&frame[..]);
    bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
    bytes.freeze()
}

/// The network between a node and its clients. It has no faults: clients are always on the node's
/// side of a partition.
#[derive(Clone)]
pub(super) struct ClientNet(pub(super) Arc<Process>);

impl Net for ClientNet {
    type Stream = ClientStream;
    type Listener = TcpListener;

    async fn connect(&self, address: &str) -> io::Result<ClientStream> {
        let stream = TcpStream::connect(address).await?;
        Ok(ClientStream(ConnectionEnd::new(stream, &self.0)))
    }

    async fn bind(&self, address: &str) -> io::Result<TcpListener> {
        TcpListener::bind(address).await
    }

    async fn accept(&self, listener: &mut TcpListener) -> io::Result<(ClientStream, String)> {
        let (stream, from) = listener.accept().await?;
        Ok((ClientStream(ConnectionEnd::new(stream, &self.0)), from.to_string()))
    }

    fn local_addr(&self, listener: &TcpListener) -> io::Result<String> {
        Ok(listener.local_addr()?.to_string())
    }
}

/// A connection with a client.
pub(super) struct ClientStream(ConnectionEnd<TcpStream>);

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.0.process.poll_running(context));
        Pin::new(self.0.get()).poll_read(context, into)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.0.process.poll_running(context));
        Pin::new(self.0.get()).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.0.get()).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.0.get()).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::seed::Seed;
    use crate::sim::process::now;

    #[test]
    fn a_paused_process_answers_when_it_continues() {
        let process = Arc::new(Process::new(1, Seed::new(1)));
        let net = ClientNet(Arc::clone(&process));
        let mut sim = turmoil::Builder::new().build();
        sim.host("n1", move || {
            let net = net.clone();
            async move {
                let mut listener = net.bind("0.0.0.0:1").await?;
                let (mut stream, _) = net.accept(&mut listener).await?;
                loop {
                    let byte = stream.read_u8().await?;
                    stream.write_u8(byte).await?;
                }
            }
        });
        sim.client("client", async move {
            let mut stream = TcpStream::connect("n1:1").await?;
            stream.write_u8(1).await?;
            assert_eq!(stream.read_u8().await?, 1);
            process.pause(now(), false);
            stream.write_u8(2).await?;
            let early = timeout(Duration::from_secs(5), stream.read_u8()).await;
            assert!(early.is_err(), "it answered during the pause");
            process.resume(now());
            assert_eq!(stream.read_u8().await?, 2);
            Ok(())
        });
        sim.run().unwrap();
    }
}
