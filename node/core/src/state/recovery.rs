//! Fetches the state from a peer when a node's state.db is damaged or lost.
//!
//! The node keeps its identity, because its log and its votes in raft.db are intact. Until it has
//! the state it neither votes nor acknowledges entries. The peer sends a snapshot of committed
//! state; log entries after the snapshot are kept only if the log contains the snapshot's last
//! entry. A node whose raft.db is damaged cannot be repaired this way: remove it and add it as a
//! new member.

use std::sync::Arc;
use std::time::Duration;

use pgraft_replica::{Fetch, HardState, Message, NodeId, Persist, SnapshotMeta};
use pgraft_store::{Disk, LogStore, Opened};
use pgraft_transport::{
    AnyListener, AnyNet, ConnectionRefusal, NetworkEvent, SnapshotPart, Transport, reused_id,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::chain;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest};
use crate::environment::Environment;
use crate::environment::worker::caught;
use crate::node::data_dir;
use crate::node::join_protocol::address_book;
use crate::node::joining::{ask_to_join, local};
use crate::node::settings::Settings;
use crate::state::{CHUNKS_IN_FLIGHT, snapshots};

/// Network events that may wait while a snapshot is received.
const EVENTS_MAX: usize = 64;
/// How long a peer may take to answer and to start sending.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Fetches the state into a new generation of state.db and makes it the current one. Returns
/// `false` if the cluster has removed this node.
///
/// # Errors
/// When this node's own files fail. Peers that fail are asked again.
pub(crate) async fn fetch_state(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    disk: &Disk,
    listener: AnyListener,
) -> Result<bool, String> {
    let (mut log, opened) = LogStore::open(disk).map_err(|error| chain(&error))?;
    let (events, inbox) = mpsc::channel(EVENTS_MAX);
    let own = local(&**env, settings, &opened.identity)?;
    let transport = Transport::start(env.peers(), listener, own, events);
    let generation = opened.generation + 1;
    let env = Arc::clone(env);
    let mut fetching = Fetching { env, disk: disk.clone(), generation, transport, inbox };
    let meta = 'received: loop {
        // Ask again in each round: addresses and members may have changed. The members in the
        // settings may all have been replaced.
        let known = data_dir::stored_members(&disk.dir);
        let welcome =
            ask_to_join(&*fetching.env, settings, &known, opened.identity.incarnation).await?;
        let (peers, _) = address_book(&welcome.members(), opened.identity.node);
        fetching.transport.set_peers(peers.clone());
        for peer in peers.keys() {
            match fetching.from(*peer).await {
                Ok(meta) if meta.index >= opened.truncated.0 => break 'received meta,
                Ok(meta) => tracing::warn!(%peer, index = %meta.index, "its state is too old"),
                Err(why) => tracing::warn!(%peer, why, "state could not be fetched"),
            }
        }
        // A peer that is behind also refuses a member with a reused id.
        let is_certain = !reused_id::is_marked(opened.identity.incarnation)
            || welcome.is_removal_of(opened.identity.node);
        if fetching.is_removed(is_certain) {
            return Ok(false);
        }
        tokio::time::sleep(PEER_TIMEOUT / 10).await;
    };
    fetching.transport.shutdown().await;
    tracing::info!(index = %meta.index, "state fetched from a peer");
    adopt(&mut log, &opened, meta, generation)?;
    Ok(true)
}

struct Fetching {
    env: Arc<dyn Environment>,
    disk: Disk,
    generation: u64,
    transport: Transport<AnyNet>,
    inbox: mpsc::Receiver<NetworkEvent>,
}

impl Fetching {
    async fn from(&mut self, peer: NodeId) -> Result<SnapshotMeta, String> {
        let reply = self.transport.rpc(peer, PeerRequest::State.encode(), PEER_TIMEOUT).await;
        let reply = reply.map_err(|error| error.to_string())?;
        match PeerReply::decode(&reply).map_err(|error| error.to_string())? {
            PeerReply::Done => {}
            PeerReply::Refused(why) => return Err(why),
            other => return Err(format!("unexpected answer {other:?}")),
        }
        let begun = timeout(PEER_TIMEOUT, self.begun()).await;
        let (message, parts) = begun.map_err(|_elapsed| "nothing came".to_owned())??;
        let meta = message.snapshot.ok_or("a snapshot without metadata")?;
        let (disk, generation, expected) = (self.disk.clone(), self.generation, meta.clone());
        let (result, mut writing) = oneshot::channel();
        let work = async move {
            let written = caught(snapshots::write(&disk, generation, &expected, parts)).await;
            let _gone = result.send(written.unwrap_or_else(|| Err("panicked".to_owned())));
        };
        self.env.start("snap", Box::pin(work)).map_err(|error| error.to_string())?;
        // Discard all other network events, so that they do not accumulate: a node without state
        // cannot handle them.
        let written = loop {
            tokio::select! {
                biased;
                written = &mut writing => break written,
                Some(_unheard) = self.inbox.recv() => {}
            }
        };
        let delivered = written.map_err(|error| error.to_string())??;
        let _gone = delivered.send(Ok(()));
        Ok(meta)
    }

    /// Whether a member has answered that this node was removed from the cluster or replaced.
    fn is_removed(&mut self, is_certain: bool) -> bool {
        while let Ok(event) = self.inbox.try_recv() {
            if let NetworkEvent::RefusedBy { peer, why } = event
                && is_certain
                && matches!(why, ConnectionRefusal::Removed | ConnectionRefusal::Incarnation)
            {
                tracing::error!(%peer, "a member says that this node was removed or replaced");
                return true;
            }
        }
        false
    }

    /// Waits until a peer starts to send a snapshot.
    async fn begun(&mut self) -> Result<(Message, mpsc::Receiver<SnapshotPart>), String> {
        while let Some(event) = self.inbox.recv().await {
            if let NetworkEvent::SnapshotBegin { from: _, message, sink } = event {
                let (parts, inbox) = mpsc::channel(CHUNKS_IN_FLIGHT);
                let _gone = sink.send(Some(parts));
                return Ok((message, inbox));
            }
        }
        Err("the transport ended".to_owned())
    }
}

/// Makes the fetched generation the current one in raft.db. The log is kept if it contains the
/// snapshot's last entry. Otherwise the log is deleted: its entries after the snapshot were never
/// committed.
fn adopt(
    log: &mut LogStore,
    opened: &Opened,
    meta: SnapshotMeta,
    generation: u64,
) -> Result<(), String> {
    let here = Fetch { low: meta.index, high: meta.index.next(), bytes_max: 1 };
    let agrees = if meta.index == opened.truncated.0 {
        meta.term == opened.truncated.1
    } else if meta.index > opened.last {
        false
    } else {
        let entries = log.read(here).map_err(|fault| chain(&fault))?;
        entries.first().is_some_and(|entry| entry.term == meta.term)
    };
    if agrees {
        return log.set_generation(generation).map_err(|fault| chain(&fault));
    }
    let HardState { term, vote, commit } = opened.hard_state;
    let hard_state = HardState {
        term: term.max(meta.term),
        vote: vote.filter(|_| term >= meta.term),
        commit: commit.max(meta.index),
    };
    let task = Persist {
        number: 0,
        hard_state: Some(hard_state),
        entries: Vec::new(),
        snapshot: Some(meta),
    };
    log.install(&task, generation).map_err(|fault| chain(&fault))
}
