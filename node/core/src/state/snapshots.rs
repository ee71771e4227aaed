//! Sends and receives snapshots. The Raft message contains only metadata; the rows of state.db are
//! streamed separately.
//!
//! Sending: when the replica asks for a snapshot, a read transaction on state.db is opened (the
//! snapshot is pinned). The rows are streamed when the replica sends the `Snapshot` message.
//! Receiving: the rows are written to the file of the next generation and verified before the
//! replica gets the message. Then one transaction in raft.db makes the new file current, or the
//! file is deleted.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgraft_replica::{Message, NodeId, SnapshotMeta};
use pgraft_store::{Disk, SnapshotSink, SnapshotSource};
use pgraft_transport::{AnyNet, SnapshotPart, Transport};
use tokio::sync::mpsc::{Receiver, Sender, UnboundedSender, channel};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::chain;
use crate::consensus::DriverEvent;
use crate::environment::Environment;
use crate::environment::worker::caught;
use crate::state::CHUNKS_IN_FLIGHT;

/// Interval between two reports to the replica that a snapshot is still being sent.
const PROGRESS: Duration = Duration::from_secs(2);
/// Snapshots pinned at the same time. SQLite cannot reset the write-ahead log of state.db while one
/// is pinned.
const PINNED_MAX: usize = 2;

/// The chunks of a snapshot that is being read. `None` follows the last one. An error is the last
/// item.
pub(crate) type Chunks = Receiver<Result<Option<Bytes>, String>>;

/// Receiver of the result of sending a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReportTo {
    /// The replica asked for the snapshot and gets the result.
    Replica,
    /// Nobody gets the result: the receiving node asks again if necessary.
    Nobody,
}

/// The snapshots that a node sends and receives.
pub(crate) struct Snapshots {
    env: Arc<dyn Environment>,
    disk: Disk,
    generation: u64,
    pinned: BTreeMap<NodeId, SnapshotSource>,
    receiving: bool,
    events: UnboundedSender<DriverEvent>,
}

impl Snapshots {
    pub(crate) fn new(
        env: Arc<dyn Environment>,
        disk: Disk,
        generation: u64,
        events: UnboundedSender<DriverEvent>,
    ) -> Snapshots {
        Snapshots { env, disk, generation, pinned: BTreeMap::new(), receiving: false, events }
    }

    /// Pins the current state for a follower. `None` if that is not possible now.
    pub(crate) fn pin(&mut self, to: NodeId) -> Option<SnapshotMeta> {
        if self.pinned.len() >= PINNED_MAX && !self.pinned.contains_key(&to) {
            return None;
        }
        match SnapshotSource::open(&self.disk, self.generation) {
            Ok(source) => {
                let meta = source.meta();
                self.pinned.insert(to, source);
                Some(meta)
            }
            Err(fault) => {
                tracing::warn!(%to, fault = chain(&fault), "snapshot could not be pinned");
                None
            }
        }
    }

    /// Sends the message and then the rows of the pinned snapshot. The result arrives as an event.
    pub(crate) fn send(
        &mut self,
        transport: &Transport<AnyNet>,
        message: Message,
        report_to: ReportTo,
    ) {
        let (to, events) = (message.to, self.events.clone());
        let report = move |event| {
            if report_to == ReportTo::Replica {
                let _ended = events.send(event);
            }
        };
        let Some(source) = self.pinned.remove(&to) else {
            return report(DriverEvent::SnapshotSent { to, delivered: false });
        };
        let chunks = match read_ahead(&*self.env, source) {
            Ok(chunks) => chunks,
            Err(error) => {
                tracing::error!(%error, "no worker to read a snapshot");
                return report(DriverEvent::SnapshotSent { to, delivered: false });
            }
        };
        let transport = transport.clone();
        tokio::spawn(async move {
            let meta = message.snapshot.clone().unwrap_or_default();
            tracing::info!(%to, index = %meta.index, "sending snapshot");
            let mut sending = pin!(transport.send_snapshot(message, chunks));
            let result = loop {
                tokio::select! {
                    biased;
                    result = &mut sending => break result,
                    // The transport detects a stalled connection and gives up. Until then, the
                    // replica must not assume that the snapshot was lost.
                    () = sleep(PROGRESS) => {
                        report(DriverEvent::SnapshotProgress { to, meta: meta.clone() });
                    }
                }
            };
            if let Err(error) = &result {
                tracing::warn!(%to, error = chain(error), "snapshot was not delivered");
            }
            report(DriverEvent::SnapshotSent { to, delivered: result.is_ok() });
        });
    }

    /// Starts to receive a snapshot. `None` while another one is being received.
    pub(crate) fn receive(&mut self, message: Message) -> Option<Sender<SnapshotPart>> {
        if self.receiving {
            return None;
        }
        self.receiving = true;
        let (parts, inbox) = channel(CHUNKS_IN_FLIGHT);
        let (disk, generation) = (self.disk.clone(), self.generation + 1);
        let events = self.events.clone();
        let work = async move {
            if caught(receive(&disk, generation, message, inbox, &events)).await.is_none() {
                let _ended = events.send(DriverEvent::SnapshotLost);
            }
        };
        match self.env.start("snap", Box::pin(work)) {
            Ok(()) => Some(parts),
            Err(error) => {
                tracing::error!(%error, "no worker to receive a snapshot");
                self.receiving = false;
                None
            }
        }
    }

    /// Called when the received snapshot was installed (with its generation), or is not needed
    /// (`None`).
    ///
    /// Deleting a large file takes time, and would delay heartbeats on this thread.
    pub(crate) fn received(&mut self, installed: Option<u64>) {
        if let Some(generation) = installed {
            self.generation = generation;
            self.pinned.clear();
            self.receiving = false;
        }
        let (disk, keep, events) = (self.disk.clone(), self.generation, self.events.clone());
        let remove = async move {
            if installed.is_some() {
                // Only older generations are deleted, because the next snapshot may already be
                // arriving.
                log_fault(pgraft_store::remove_older_generations(&disk, keep));
            } else {
                // The next snapshot will use the same file name, so it must wait.
                log_fault(pgraft_store::remove_other_generations(&disk, keep));
                let _ended = events.send(DriverEvent::SnapshotLost);
            }
        };
        if let Err(error) = self.env.start("remove", Box::pin(remove)) {
            tracing::warn!(%error, "old state files stay until the next start");
            self.receiving = false;
        }
    }

    /// Closes all pinned snapshots. Called when this node loses leadership, since only a leader
    /// sends them.
    pub(crate) fn unpin(&mut self) {
        self.pinned.clear();
    }

    /// Called when a received snapshot is not used. The file is already deleted.
    pub(crate) fn lost(&mut self) {
        self.receiving = false;
    }
}

/// Reads the snapshot on a worker thread, a few chunks ahead of the connection.
pub(crate) fn read_ahead(
    env: &dyn Environment,
    mut source: SnapshotSource,
) -> std::io::Result<Chunks> {
    chunks_of(env, move || source.next_chunk().map_err(|fault| chain(&fault)))
}

/// Like [`read_ahead`], for any source of chunks.
pub(crate) fn chunks_of(
    env: &dyn Environment,
    mut read: impl FnMut() -> Result<Option<Bytes>, String> + Send + 'static,
) -> std::io::Result<Chunks> {
    let (chunks, inbox) = channel(CHUNKS_IN_FLIGHT);
    let work = async move {
        loop {
            let next = read();
            let last = !matches!(next, Ok(Some(_)));
            if chunks.send(next).await.is_err() || last {
                return;
            }
        }
    };
    env.start("snap-read", Box::pin(work))?;
    Ok(inbox)
}

fn log_fault(removed: Result<(), pgraft_store::Fault>) {
    if let Err(fault) = removed {
        tracing::warn!(fault = chain(&fault), "old state files could not be removed");
    }
}

async fn receive(
    disk: &Disk,
    generation: u64,
    message: Message,
    parts: Receiver<SnapshotPart>,
    events: &UnboundedSender<DriverEvent>,
) {
    let meta = message.snapshot.clone().unwrap_or_default();
    let event = match write(disk, generation, &meta, parts).await {
        Ok(delivered) => {
            let _gone = delivered.send(Ok(()));
            DriverEvent::SnapshotReceived { message, generation }
        }
        Err(why) => {
            tracing::warn!(from = %message.from, why, "snapshot was not received");
            DriverEvent::SnapshotLost
        }
    };
    let _ended = events.send(event);
}

/// Writes the received chunks to the file of `generation` and checks them against `meta`. If that
/// succeeds, the caller must send the result to the sending node through the returned channel.
///
/// # Errors
/// A message. The file is deleted.
pub(crate) async fn write(
    disk: &Disk,
    generation: u64,
    meta: &SnapshotMeta,
    mut parts: Receiver<SnapshotPart>,
) -> Result<oneshot::Sender<Result<(), String>>, String> {
    let mut sink = SnapshotSink::create(disk, generation).map_err(|error| chain(&error))?;
    loop {
        match parts.recv().await {
            Some(SnapshotPart::Chunk(chunk)) => {
                sink.write(&chunk).map_err(|error| chain(&error))?;
            }
            Some(SnapshotPart::End(delivered)) => {
                return match sink.finish(meta) {
                    Ok(()) => Ok(delivered),
                    Err(error) => {
                        let _gone = delivered.send(Err(chain(&error)));
                        Err(chain(&error))
                    }
                };
            }
            None => return Err("the connection broke".to_owned()),
        }
    }
}
