//! The gate: all replication passes through it, so closing it is exact.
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

mod counter;
pub(crate) mod delay;
mod follow;
mod fork;
mod incoming_wal;
pub(crate) mod lead;
mod reads;
mod socket;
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

/// After a shorter read, nothing more has arrived.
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
    followers: RefCell<BTreeMap<ServerId, Follower>>,
    /// On the primary: the position that enough voters have replayed.
    applied: watch::Sender<Lsn>,
    /// Whether a WAL receiver is connected.
    has_receiver: Cell<bool>,
    /// The PostgreSQL server whose WAL receiver waits for the gate to open.
    receiver_of: Cell<Option<u32>>,
    /// The bytes that tools have fetched.
    fetched: Cell<u64>,
    /// The start of the last record that has arrived damaged.
    refused: Cell<Option<Lsn>>,
    pub(crate) store: &'static delay::Store,
    delayed: delay::DelayProgress,
}

/// What the primary knows about a standby.
#[derive(Clone, Copy, Default)]
pub(crate) struct Follower {
    /// Identifies the connection of its WAL receiver.
    pub(crate) stream: Option<u64>,
    /// The process of its WAL sender.
    pub(crate) sender: i32,
    flushed: Lsn,
    pub(crate) applied: Lsn,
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
            followers: RefCell::default(),
            applied: watch::Sender::default(),
            has_receiver: Cell::default(),
            receiver_of: Cell::default(),
            fetched: Cell::default(),
            refused: Cell::default(),
            store: Box::leak(Box::new(delay::Store::of(&hub.options.pgdata))),
            delayed: delay::DelayProgress::default(),
        }
    }

    pub(crate) fn followers(&self) -> Ref<'_, BTreeMap<ServerId, Follower>> {
        self.followers.borrow()
    }

    pub(crate) fn receiver_of(&self) -> Option<u32> {
        self.receiver_of.get()
    }

    pub(crate) fn fetched(&self) -> u64 {
        self.fetched.get()
    }

    fn follower<T>(&self, id: ServerId, change: impl FnOnce(&mut Follower) -> T) -> T {
        change(self.followers.borrow_mut().entry(id).or_default())
    }
}

pub(crate) struct GateListeners {
    pub(crate) receiver: UnixListener,
    pub(crate) tools: UnixListener,
}

pub(crate) fn start(
    tasks: &mut JoinSet<()>,
    hub: &'static Hub,
    gateway: &'static Gateway,
    entrances: GateListeners,
) {
    tasks.spawn_local(follow::hurry_replay(hub, gateway));
    tasks.spawn_local(counter::count(hub, gateway));
    tasks.spawn_local(reads::borrow(hub, gateway.links));
    tasks.spawn_local(delay::serve(hub, gateway));
    tasks.spawn_local(follow::hear_pulses(hub, gateway));
    tasks.spawn_local(follow::serve_receiver(hub, gateway, entrances.receiver));
    tasks.spawn_local(follow::serve_tools(hub, gateway, entrances.tools));
}

/// What happens to a piece of a stream.
enum Passage {
    Pass,
    Replace(Vec<u8>),
    /// It consists of whole messages that the other side does not need.
    Skip,
    End,
}

/// Copies both directions until one ends. The functions decide about each piece.
async fn carry(
    local: UnixStream,
    link: protocol::Link,
    outward: impl AsyncFnMut(&[u8]) -> Passage,
    inward: impl AsyncFnMut(&[u8]) -> Passage,
) -> Result<()> {
    // A WAL receiver syncs its file whenever it finds the socket empty.
    SockRef::from(&local).set_send_buffer_size(16 * PIECE_BYTES)?;
    let ((from_local, to_local), (from_link, to_link)) =
        (socket::split(local)?, tokio::io::split(link.0));
    tokio::select! {
        biased;
        ended = copy(from_link, to_local, inward) => ended,
        ended = copy(from_local, to_link, outward) => ended,
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut decide: impl AsyncFnMut(&[u8]) -> Passage,
) -> Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        let length = read_available(&mut from, &mut buffer).await?;
        match if length == 0 { Passage::End } else { decide(&buffer[..length]).await } {
            Passage::Pass => to.write_all(&buffer[..length]).await?,
            Passage::Replace(other) => to.write_all(&other).await?,
            Passage::Skip => continue,
            Passage::End => return Ok(()),
        }
        to.flush().await?;
    }
}

/// TLS returns one record at a time, and each write wakes the next process.
async fn read_available(from: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> Result<usize> {
    let mut length = from.read(buffer).await?;
    while (LONG_READ_BYTES..buffer.len()).contains(&length) {
        // The next read reports the end again.
        tokio::select! {
            biased;
            Ok(more @ 1..) = from.read(&mut buffer[length..]) => length += more,
            () = ready(()) => break,
        }
    }
    Ok(length)
}
