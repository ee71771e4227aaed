//! The gate is the replication proxy of a server. All replication passes through it, so a standby
//! confirms no more WAL from the moment at which its gate closes. The gates also exchange *pulses*,
//! the primary's heartbeats. This file has the gate's state, starts its tasks, and copies the bytes
//! between a local socket and the connection to another gate.
//!
//! ```text
//! standby                                                         primary
//!  WAL receiver ─ Unix socket ─ follow ══ TLS ══ lead ─ Unix socket ─ WAL sender
//!                                                 └─ counter ─ Unix socket ─ WAL sender
//! ```
//!
//! * `follow`: the side of a standby, which opens the connections
//! * `lead`: the side of the primary
//! * `counter`: tells PostgreSQL which commits it may acknowledge
//! * `reads`: the read leases of standbys
//! * `delay`: stores the WAL of a delayed standby, and releases it later
//! * `fork`: gets a standby from a record that was cut off to the next timeline
//! * `incoming_wal`: keeps the primary's damaged WAL away from a standby
//! * `traffic`: whether WAL arrives, and whether the receiver works
//! * `socket`: the connections to PostgreSQL, with few wake-ups
//! * `tags`: the type bytes of PostgreSQL's messages

mod counter;
pub(crate) mod delay;
mod follow;
mod fork;
mod incoming_wal;
pub(crate) mod lead;
mod reads;
mod socket;
mod tags;
mod traffic;

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::future::ready;
use std::time::Duration;

use pgraft_failover::{Lsn, ServerId};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::error::Result;
use crate::hub::Hub;
use crate::interfaces::ArchiveInPulses;
use crate::link::Links;
use crate::link::protocol::{self, PIECE_BYTES};
use crate::replay::ReplayWatch;
use crate::slots::Slots;

/// A read of fewer bytes shows that no more data is waiting.
const LONG_READ_BYTES: usize = 8 << 10;
/// The pause after a connection has failed.
const RETRY: Duration = Duration::from_millis(50);

/// The state of the replication connections that pass through the gate.
pub(crate) struct Gateway {
    hub: &'static Hub,
    links: &'static Links,
    slots: &'static Slots,
    replay: &'static ReplayWatch,
    archive: &'static dyn ArchiveInPulses,
    /// On the primary: the standbys that have connected since the promotion.
    standbys: RefCell<BTreeMap<ServerId, ConnectedStandby>>,
    /// On the primary: the LSN that enough voters have replayed for `remote_apply`.
    applied: watch::Sender<Lsn>,
    /// Whether a WAL receiver is connected.
    has_receiver: Cell<bool>,
    /// The pid of the postmaster whose WAL receiver waits for the gate to open.
    waiting_postmaster: Cell<Option<u32>>,
    /// The number of bytes that tools, such as `pg_basebackup`, have received from the primary.
    fetched_bytes: Cell<u64>,
    /// The start of the last record that has arrived damaged.
    damaged_record: Cell<Option<Lsn>>,
    /// On a delayed standby: the WAL that has arrived, and the schedule of its replay.
    pub(crate) store: &'static delay::DelayStore,
    delayed: delay::DelayProgress,
}

/// What the primary knows about a standby.
#[derive(Clone, Copy, Default)]
pub(crate) struct ConnectedStandby {
    /// A random number that identifies the current connection of the standby's WAL receiver.
    pub(crate) stream_id: Option<u64>,
    /// The pid of the WAL sender that serves the standby.
    pub(crate) sender_pid: i32,
    flushed: Lsn,
    pub(crate) applied: Lsn,
    /// Whether the standby has a connection pool that must pause for a switchover.
    pub(crate) has_pool: bool,
}

impl Gateway {
    pub(crate) fn new(
        hub: &'static Hub,
        links: &'static Links,
        slots: &'static Slots,
        replay: &'static ReplayWatch,
        archive: &'static dyn ArchiveInPulses,
    ) -> Gateway {
        Gateway {
            hub,
            links,
            slots,
            replay,
            archive,
            standbys: RefCell::default(),
            applied: watch::Sender::default(),
            has_receiver: Cell::default(),
            waiting_postmaster: Cell::default(),
            fetched_bytes: Cell::default(),
            damaged_record: Cell::default(),
            store: Box::leak(Box::new(delay::DelayStore::of(&hub.options.pgdata))),
            delayed: delay::DelayProgress::default(),
        }
    }

    pub(crate) fn standbys(&self) -> Ref<'_, BTreeMap<ServerId, ConnectedStandby>> {
        self.standbys.borrow()
    }

    pub(crate) fn waiting_postmaster(&self) -> Option<u32> {
        self.waiting_postmaster.get()
    }

    pub(crate) fn fetched_bytes(&self) -> u64 {
        self.fetched_bytes.get()
    }

    /// Calls `change` with the entry of a standby, which is created if it is missing.
    fn with_standby<T>(&self, id: ServerId, change: impl FnOnce(&mut ConnectedStandby) -> T) -> T {
        change(self.standbys.borrow_mut().entry(id).or_default())
    }
}

/// The Unix sockets to which the local WAL receiver and tools connect instead of the primary.
pub(crate) struct GateListeners {
    pub(crate) receiver: UnixListener,
    pub(crate) tools: UnixListener,
}

/// Starts the gate's tasks. Each waits until the server has the role that needs it.
pub(crate) fn start(
    tasks: &mut JoinSet<()>,
    hub: &'static Hub,
    gateway: &'static Gateway,
    listeners: GateListeners,
) {
    tasks.spawn_local(follow::keep_replay_awake(hub, gateway));
    tasks.spawn_local(counter::keep_connected(hub, gateway));
    tasks.spawn_local(reads::request_leases(hub, gateway.links));
    tasks.spawn_local(delay::serve(hub, gateway));
    tasks.spawn_local(follow::receive_pulses(hub, gateway));
    tasks.spawn_local(follow::serve_receiver(hub, gateway, listeners.receiver));
    tasks.spawn_local(follow::serve_tools(hub, gateway, listeners.tools));
}

/// What the proxy does with a *piece*: the bytes of one read, which need not be whole messages.
enum PieceAction {
    Pass,
    Replace(Vec<u8>),
    /// Drops the piece, which consists of whole messages that the other side does not need.
    Skip,
    End,
}

/// Copies both directions until one ends. `outward` decides about each piece from the local
/// process, and `inward` about each piece from the other gate.
async fn relay(
    local: UnixStream,
    link: protocol::Link,
    outward: impl AsyncFnMut(&[u8]) -> PieceAction,
    inward: impl AsyncFnMut(&[u8]) -> PieceAction,
) -> Result<()> {
    // A WAL receiver syncs its file whenever it finds the socket empty, so a large buffer saves
    // syncs.
    SockRef::from(&local).set_send_buffer_size(16 * PIECE_BYTES)?;
    let (from_local, to_local) = socket::split(local)?;
    let (from_link, to_link) = tokio::io::split(link.stream);
    tokio::select! {
        biased;
        ended = copy_pieces(from_link, to_local, inward) => ended,
        ended = copy_pieces(from_local, to_link, outward) => ended,
    }
}

async fn copy_pieces(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut decide: impl AsyncFnMut(&[u8]) -> PieceAction,
) -> Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        let length = read_available(&mut from, &mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        match decide(&buffer[..length]).await {
            PieceAction::Pass => to.write_all(&buffer[..length]).await?,
            PieceAction::Replace(other) => to.write_all(&other).await?,
            PieceAction::Skip => continue,
            PieceAction::End => return Ok(()),
        }
        to.flush().await?;
    }
}

/// Reads all data that has arrived. TLS returns one record at a time, and to forward each record by
/// itself would wake the receiving process more often.
async fn read_available(from: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> Result<usize> {
    let mut length = from.read(buffer).await?;
    while (LONG_READ_BYTES..buffer.len()).contains(&length) {
        // The read is polled once: the second branch ends the loop if it would have to wait.
        // An error or the end of the stream is ignored here, because the next read repeats it.
        tokio::select! {
            biased;
            Ok(more @ 1..) = from.read(&mut buffer[length..]) => length += more,
            () = ready(()) => break,
        }
    }
    Ok(length)
}
