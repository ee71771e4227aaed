//! The outbound connection for Raft messages to one peer: opens it, writes the queued messages, and
//! detects its end.

mod outbox;

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Buf;
use pgraft_replica::NodeId;
use pgraft_watch as watch;
use tokio::io::{AsyncRead, AsyncWrite, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep, timeout_at};

use crate::connection::backoff::Backoff;
use crate::connection::{self, Connection, append_ping, dial, peer_changed};
use crate::connection_error::ConnectionError;
use crate::limits::{FRAME_BYTES_MAX, STABLE_AFTER, WRITE_BUFFER_BYTES_KEPT};
use crate::net::Net;
use crate::net::any_net::Stream;
use crate::peer::outbox::{Outbox, Push};
use crate::rpc::Calls;
use crate::shared::Shared;
use crate::wire::frame::{FrameKind, FrameReader};
use crate::wire::handshake::{ConnectionRefusal, Purpose};

/// With the default timing, these are the pings of ten seconds.
const PINGS_KEPT: usize = 25;

/// Status of the connection to a peer, for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) connected: bool,
    pub(crate) encrypted: bool,
    pub(crate) connects: u64,
    pub(crate) incarnation: Option<u128>,
    /// The durations of the last pings, oldest first.
    pub(crate) round_trips: VecDeque<Duration>,
    pub(crate) last_error: Option<String>,
}

/// The queues and the status of one peer.
#[derive(Debug)]
pub(crate) struct PeerLink {
    pub(crate) node: NodeId,
    pub(crate) outbox: Outbox,
    pub(crate) calls: Calls,
    pub(crate) closed: watch::Sender<bool>,
    health: Mutex<Health>,
}

impl PeerLink {
    pub(crate) fn new(node: NodeId) -> PeerLink {
        PeerLink {
            node,
            outbox: Outbox::default(),
            calls: Calls::new(node),
            closed: watch::Sender::new(false),
            health: Mutex::default(),
        }
    }

    /// Ends the tasks of this peer. Queued requests fail as not sent.
    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
        self.outbox.clear();
        self.calls.clear();
    }

    pub(crate) fn health(&self) -> Health {
        self.health.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn update_health(&self, change: impl FnOnce(&mut Health)) {
        change(&mut self.health.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl<N: Net> Shared<N> {
    /// Queues a message. If the queue is full, drops the message and reports only the first loss.
    pub(crate) fn push(&self, link: &PeerLink, message: pgraft_replica::Message) {
        match link.outbox.push(message) {
            Push::Queued | Push::Dropped => {}
            Push::Overflowed => {
                self.reports.unreachable(link.node);
                if let Some(suppressed) = self.warnings.suppressed_since_last(Some(link.node)) {
                    let peer = link.node.get();
                    tracing::warn!(peer, suppressed, "peer is slow; dropping messages");
                }
            }
            Push::TooLong(bytes) => {
                // The limits of the replica should prevent this. An operator must look at it, but
                // consensus continues.
                tracing::error!(
                    peer = link.node.get(),
                    bytes,
                    max = FRAME_BYTES_MAX,
                    "message exceeds the frame limit and was dropped"
                );
                self.reports.unreachable(link.node);
            }
        }
    }
}

/// Keeps a connection for Raft messages open. Runs until the peer is removed.
pub(crate) async fn run<N: Net>(shared: &Shared<N>, link: &PeerLink) {
    let times = &shared.local.timing;
    let mut pauses =
        Backoff::new(times.reconnect_min, times.reconnect_max, shared.local.seed, link.node);
    let mut changes = shared.directory.changes();
    let mut reported = false;
    loop {
        changes.mark_unchanged();
        let error = match dial(shared, link.node, Purpose::Messages).await {
            Ok(connection) => {
                let since = Instant::now();
                let error = run_connection(shared, link, connection).await;
                if since.elapsed() >= STABLE_AFTER {
                    pauses.reset();
                }
                reported = false;
                error
            }
            Err(error) => error,
        };
        // The queued messages are outdated. The leader must know that they are lost, so that it
        // probes the follower before it sends more entries.
        if link.outbox.clear() > 0 || !reported {
            shared.reports.unreachable(link.node);
            reported = true;
        }
        on_connection_ended(shared, link, &error);
        tokio::select! {
            biased;
            () = sleep(pauses.after(&error)) => {}
            // Connect at once if the members changed, because the address or incarnation may be
            // new.
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

fn on_connection_ended<N: Net>(shared: &Shared<N>, link: &PeerLink, error: &ConnectionError) {
    let why = error.to_string();
    let was_connected = link.health().connected;
    link.update_health(|health| {
        health.connected = false;
        health.encrypted = false;
        health.round_trips.clear();
        health.last_error = Some(why.clone());
    });
    if error.is_suspicious() {
        let address = shared.directory.peer(link.node).map_or(String::new(), |peer| peer.address);
        shared.warnings.warn(Some(link.node), &address, error);
    } else if was_connected && error.is_lost() {
        let node = name_of(shared, link.node);
        tracing::warn!(node, why, "lost the connection to a node; trying again until it answers");
    } else {
        tracing::debug!(peer = link.node.get(), "connection for messages ended: {why}");
    }
}

/// Name of a node for the log; its id if the name is not known.
fn name_of<N: Net>(shared: &Shared<N>, node: NodeId) -> String {
    let name = shared.directory.peer(node).map_or(String::new(), |peer| peer.name);
    if name.is_empty() { node.to_string() } else { name }
}

async fn run_connection<N: Net>(
    shared: &Shared<N>,
    link: &PeerLink,
    connection: Connection,
) -> ConnectionError {
    let Connection { mut reader, mut writer, version, dialled } = connection;
    let is_first = link.health().connects == 0;
    link.update_health(|health| {
        health.connected = true;
        health.connects += 1;
        health.encrypted = dialled.certificate.is_some();
        health.incarnation = Some(dialled.incarnation);
        health.last_error = None;
    });
    let encrypted = dialled.certificate.is_some();
    let node = name_of(shared, link.node);
    if is_first {
        tracing::debug!(node, encrypted, "connected");
    } else {
        tracing::info!(node, "connected to the node again");
    }
    let silence = shared.local.timing.silence;
    let since = Instant::now();
    let changed = peer_changed(shared, dialled);
    // The connection ends when one of these ends.
    tokio::select! {
        biased;
        error = read(shared, link, &mut reader, silence, since) => error,
        error = write(link, &mut writer, version, silence, since) => error,
        error = changed => error,
    }
}

async fn write<S: AsyncRead + AsyncWrite>(
    link: &PeerLink,
    writer: &mut WriteHalf<S>,
    version: u16,
    silence: Duration,
    since: Instant,
) -> ConnectionError {
    let mut pinged_at = since;
    let mut buffer = Vec::new();
    loop {
        buffer.clear();
        buffer.shrink_to(WRITE_BUFFER_BYTES_KEPT);
        let _either = timeout_at(pinged_at + silence / 4, link.outbox.ready()).await;
        // If possible, the ping is sent together with a message, so that no node wakes up for it.
        if pinged_at.elapsed() >= silence / 5 {
            pinged_at = Instant::now();
            append_ping(&mut buffer, version, since);
        }
        link.outbox.drain(&mut buffer, version);
        if let Err(error) = connection::write_frames(writer, &buffer, silence).await {
            return error;
        }
    }
}

async fn read<N: Net>(
    shared: &Shared<N>,
    link: &PeerLink,
    reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
    silence: Duration,
    since: Instant,
) -> ConnectionError {
    loop {
        let frame = match connection::read_frame(reader, silence).await {
            Ok(frame) => frame,
            Err(error) => return error,
        };
        match frame.kind {
            // The listener is alive, but busy or receiving a large frame.
            FrameKind::Pong if frame.body.is_empty() => {}
            FrameKind::Pong if frame.body.len() == 8 => {
                let left = Duration::from_micros((&frame.body[..]).get_u64_le());
                link.update_health(|health| {
                    if health.round_trips.len() == PINGS_KEPT {
                        health.round_trips.pop_front();
                    }
                    health.round_trips.push_back(since.elapsed().saturating_sub(left));
                });
            }
            FrameKind::Refused => {
                return match ConnectionRefusal::decode(frame.body) {
                    Ok(why) => {
                        shared.reports.refused(link.node, why);
                        ConnectionError::Refused(why)
                    }
                    Err(error) => error.into(),
                };
            }
            _ => return ConnectionError::Protocol("a listener sends only pongs here"),
        }
    }
}
