//! The handle used by the driver.
//!
//! Everything runs as non-blocking tasks on the tokio runtime that is current at
//! [`Transport::start`]. All tasks end after [`Transport::shutdown`], or when the last handle is
//! dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pgraft_replica::{Message, MessageKind, NodeId};
use pgraft_watch as watch;
use tokio::sync::mpsc;

use crate::directory::{Directory, Local, Peer};
use crate::event::NetworkEvent;
use crate::event::inbox::Inbox;
use crate::event::reports::{Reports, WarningLimiter};
use crate::inbound;
use crate::limits::TOKEN_BYTES_MAX;
use crate::net::Net;
use crate::peer::{self, PeerLink};
use crate::rpc::{self, RpcError};
use crate::shared::{Shared, spawn, stopped};
use crate::snapshot::{self, ChunkSource, SnapshotError};
use crate::stranger::Stranger;

/// Further calls of strangers are dropped. They call again.
const STRANGERS_MAX: usize = 16;

/// Status of a peer, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// Id of the peer.
    pub node: NodeId,
    /// Address of the peer.
    pub address: String,
    /// Whether the connection for Raft messages is open.
    pub connected: bool,
    /// Whether this connection is encrypted.
    pub encrypted: bool,
    /// Number of connections for Raft messages opened so far.
    pub connects: u64,
    /// Incarnation of the peer in the last successful handshake.
    pub incarnation: Option<u128>,
    /// Round-trip time of the last ping.
    pub round_trip: Option<Duration>,
    /// That of the fastest recent ping, which has waited least for a processor.
    pub least_round_trip: Option<Duration>,
    /// Number of queued messages.
    pub queued_messages: usize,
    /// Total size of the queued messages.
    pub queued_bytes: usize,
    /// Number of messages passed to a connection so far.
    pub sent_messages: u64,
    /// Total size of the messages passed to a connection so far.
    pub sent_bytes: u64,
    /// Total size of the messages of this peer so far.
    pub received_bytes: u64,
    /// Number of messages dropped so far.
    pub dropped_messages: u64,
    /// Why the last connection ended or could not be opened. `None` while connected.
    pub last_error: Option<String>,
}

/// A handle of the transport. Clones share the same state. All tasks end when the last clone is
/// dropped.
#[derive(Clone)]
pub struct Transport<N: Net> {
    shared: Arc<Shared<N>>,
    links: Arc<Mutex<BTreeMap<NodeId, Arc<PeerLink>>>>,
    /// Not part of `shared`: the tasks hold `shared`, so they would keep themselves alive.
    stop: Arc<watch::Sender<bool>>,
}

impl<N: Net> fmt::Debug for Transport<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("node", &self.shared.local.node).finish_non_exhaustive()
    }
}

impl<N: Net> Transport<N> {
    /// Starts to accept connections. All of them are refused until [`Transport::set_peers`] is
    /// called.
    ///
    /// `events` is the queue of the driver; a capacity of 1000 is a good value. The transport stops
    /// reading from the network while the queue is full or holds
    /// [`crate::limits::EVENTS_BYTES_MAX`] bytes.
    ///
    /// # Panics
    /// Outside of a tokio runtime with time (and, for [`crate::Tcp`], I/O) enabled. Also if the
    /// timeouts in `local` are not valid, or if its token is too long.
    pub fn start(
        net: N,
        listener: N::Listener,
        local: Local,
        events: mpsc::Sender<NetworkEvent>,
    ) -> Transport<N> {
        local.timing.check();
        assert!(local.token.len() <= TOKEN_BYTES_MAX, "token of {} bytes", local.token.len());
        let (stop, stopping) = watch::channel(false);
        let shared = Arc::new(Shared {
            net,
            local,
            directory: Directory::new(),
            inbox: Inbox::new(events),
            reports: Reports::default(),
            warnings: WarningLimiter::default(),
            received: Mutex::default(),
            addresses: Mutex::default(),
            strangers: OnceLock::new(),
            stop: stopping,
            tasks: Arc::new(watch::Sender::new(0)),
        });
        let host = Arc::clone(&shared);
        spawn(&shared, async move { inbound::listen(&host, listener).await });
        let for_reports = Arc::clone(&shared);
        spawn(&shared, async move { for_reports.reports.run(for_reports.inbox.small()).await });
        Transport { shared, links: Arc::default(), stop: Arc::new(stop) }
    }

    /// Sets the other members. The transport connects to them and accepts their connections. It
    /// closes connections that do not match the new members and keeps the others. `peers` may
    /// contain this node itself.
    pub fn set_peers(&self, mut peers: BTreeMap<NodeId, Peer>) {
        peers.remove(&self.shared.local.node);
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|node, link| {
            let stays = peers.contains_key(node);
            if !stays {
                link.close();
            }
            stays
        });
        let known: Vec<NodeId> = peers.keys().copied().collect();
        self.shared.directory.set_peers(peers);
        for node in known {
            links.entry(node).or_insert_with(|| self.open(node));
        }
    }

    /// Sets the ids of removed members. Their connections are refused with
    /// [`crate::ConnectionRefusal::Removed`].
    pub fn set_removed(&self, ids: BTreeSet<NodeId>) {
        self.shared.directory.set_removed(ids);
    }

    /// Sets the addresses in the [`crate::Introduction`] of this node.
    pub fn set_addresses(&self, addresses: Vec<String>) {
        *self.shared.addresses.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
    }

    /// Reports the calls of nodes that are not members.
    ///
    /// # Panics
    /// At the second call.
    pub fn strangers(&self) -> mpsc::Receiver<Stranger> {
        let (sender, receiver) = mpsc::channel(STRANGERS_MAX);
        self.shared.strangers.set(sender).expect("strangers have one receiver");
        receiver
    }

    /// Queues a message for `message.to`. Never blocks. A message that cannot be sent is dropped,
    /// and [`NetworkEvent::Unreachable`] reports this once per broken connection or full queue. A
    /// message to an unknown node is dropped without a report.
    pub fn send(&self, message: Message) {
        if message.kind == MessageKind::Snapshot {
            // A snapshot has data, so it must be sent with `send_snapshot`. This message is dropped
            // and reported like any other that cannot be sent.
            tracing::error!(peer = message.to.get(), "snapshot message without its data");
            self.shared.reports.unreachable(message.to);
            return;
        }
        if let Some(link) = self.link(message.to) {
            self.shared.push(&link, message);
        }
    }

    /// Sends a request to a peer and waits at most `deadline` for the reply.
    ///
    /// # Errors
    /// [`RpcError`] tells whether the request may have been handled.
    pub async fn rpc(
        &self,
        to: NodeId,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RpcError> {
        let link = self.link(to).ok_or(RpcError::NotSent)?;
        tokio::select! {
            biased;
            outcome = rpc::ask(&link.calls, body, deadline) => outcome,
            // The request may have been sent already, so `NotSent` could be wrong.
            () = stopped(self.shared.stop.clone()) => Err(RpcError::Lost),
        }
    }

    /// Sends a snapshot to `message.to` on its own connection, and waits until the receiver has
    /// installed it. Dropping the future aborts the transfer.
    ///
    /// # Errors
    /// [`SnapshotError`] if the snapshot was not installed. The driver must report it to the
    /// replica.
    ///
    /// # Panics
    /// If the kind of `message` is not `Snapshot`.
    pub async fn send_snapshot(
        &self,
        message: Message,
        chunks: impl ChunkSource,
    ) -> Result<(), SnapshotError> {
        tokio::select! {
            biased;
            outcome = snapshot::send(&self.shared, &message, chunks) => outcome,
            () = stopped(self.shared.stop.clone()) => {
                Err(SnapshotError::Lost("the node is stopping".to_owned()))
            }
        }
    }

    /// Status of all peers, in ascending order of their ids.
    pub fn status(&self) -> Vec<PeerStatus> {
        let links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.values().map(|link| self.describe(link)).collect()
    }

    /// Number of running tasks. It becomes 0 after [`Transport::shutdown`].
    pub fn tasks(&self) -> usize {
        *self.shared.tasks.borrow()
    }

    /// Ends all tasks and waits for them. Waiting requests get [`RpcError::Lost`].
    pub async fn shutdown(&self) {
        self.stop.send_replace(true);
        let mut tasks = self.shared.tasks.subscribe();
        // This handle keeps the sender alive, so the wait ends only when no task is left.
        let _ = tasks.wait_for(|tasks| *tasks == 0).await;
    }

    fn link(&self, node: NodeId) -> Option<Arc<PeerLink>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    fn open(&self, node: NodeId) -> Arc<PeerLink> {
        let link = Arc::new(PeerLink::new(node));
        let (shared, messages) = (Arc::clone(&self.shared), Arc::clone(&link));
        spawn(&self.shared, async move {
            let closed = stopped(messages.closed.subscribe());
            tokio::select! {
                biased;
                () = closed => {}
                () = peer::run(&shared, &messages) => {}
            }
        });
        let (shared, requests) = (Arc::clone(&self.shared), Arc::clone(&link));
        spawn(&self.shared, async move {
            let closed = stopped(requests.closed.subscribe());
            tokio::select! {
                biased;
                () = closed => {}
                () = rpc::run(&shared, &requests.calls) => {}
            }
        });
        link
    }

    fn describe(&self, link: &PeerLink) -> PeerStatus {
        let health = link.health();
        let fill = link.outbox.fill();
        let address = self.shared.directory.peer(link.node).map_or(String::new(), |p| p.address);
        let received = self.shared.received.lock().unwrap_or_else(PoisonError::into_inner);
        PeerStatus {
            received_bytes: received.get(&link.node).copied().unwrap_or(0),
            node: link.node,
            address,
            connected: health.connected,
            encrypted: health.encrypted,
            connects: health.connects,
            incarnation: health.incarnation,
            round_trip: health.round_trips.back().copied(),
            least_round_trip: health.round_trips.iter().min().copied(),
            queued_messages: fill.messages,
            queued_bytes: fill.bytes,
            sent_messages: fill.sent,
            sent_bytes: fill.sent_bytes,
            dropped_messages: fill.dropped,
            last_error: health.last_error,
        }
    }
}
