//! The identity of this node, and the current and removed members, as last set by the driver.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use pgraft_replica::NodeId;
use pgraft_watch as watch;

use crate::encryption_setting::EncryptionSetting;
use crate::limits::Timing;

/// The identity and the settings of this node.
#[derive(Clone)]
pub struct Local {
    /// Id of the cluster.
    pub cluster: u64,
    /// SHA-256 of the genesis: the token, the first members and the built-in modules of the
    /// cluster.
    pub genesis_hash: [u8; 32],
    /// Id of this node.
    pub node: NodeId,
    /// Incarnation of this node's data directory.
    pub incarnation: u128,
    /// Secret that a new node must present to get the genesis. At most
    /// [`crate::limits::TOKEN_BYTES_MAX`] bytes. If it is empty, none is needed.
    pub token: Bytes,
    /// Seed for the jitter of reconnects.
    pub seed: u64,
    /// Timeouts.
    pub timing: Timing,
    /// Which connections are encrypted. It can change while the transport is running.
    pub encryption: EncryptionSetting,
}

impl fmt::Debug for Local {
    // Omits the token, which must not appear in a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Local { cluster, node, incarnation, seed, timing, .. } = self;
        f.debug_struct("Local")
            .field("cluster", cluster)
            .field("node", node)
            .field("incarnation", incarnation)
            .field("seed", seed)
            .field("timing", timing)
            .finish_non_exhaustive()
    }
}

/// Another member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// `host:port`, with IPv6 addresses in brackets. A name is resolved at each connection attempt.
    pub address: String,
    /// Incarnation of its data directory. 0 means that it is not known yet, so any is accepted.
    pub incarnation: u128,
    /// Name of the node, which its certificate must contain. Empty if it is not known yet.
    pub name: String,
}

/// The membership of a node id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Membership {
    Member { incarnation: u128 },
    Removed,
    Unknown,
}

#[derive(Debug, Default)]
struct Members {
    peers: BTreeMap<NodeId, Peer>,
    removed: BTreeSet<NodeId>,
}

/// The members, with a notification when they change.
#[derive(Debug)]
pub(crate) struct Directory {
    members: Mutex<Members>,
    version: watch::Sender<u64>,
}

impl Directory {
    pub(crate) fn new() -> Directory {
        Directory { members: Mutex::default(), version: watch::Sender::new(0) }
    }

    /// Returns whether the members changed.
    pub(crate) fn set_peers(&self, peers: BTreeMap<NodeId, Peer>) -> bool {
        self.change(|members| {
            let changed = members.peers != peers;
            members.peers = peers;
            changed
        })
    }

    pub(crate) fn set_removed(&self, removed: BTreeSet<NodeId>) -> bool {
        self.change(|members| {
            let changed = members.removed != removed;
            members.removed = removed;
            changed
        })
    }

    pub(crate) fn membership(&self, node: NodeId) -> Membership {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        if members.removed.contains(&node) {
            return Membership::Removed;
        }
        match members.peers.get(&node) {
            Some(peer) => Membership::Member { incarnation: peer.incarnation },
            None => Membership::Unknown,
        }
    }

    pub(crate) fn peer(&self, node: NodeId) -> Option<Peer> {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members.peers.get(&node).cloned()
    }

    /// Notifies when the result of [`Directory::membership`] or [`Directory::peer`] may have
    /// changed.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    fn change(&self, change: impl FnOnce(&mut Members) -> bool) -> bool {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut members);
        drop(members);
        if changed {
            self.version.send_modify(|version| *version += 1);
        }
        changed
    }
}
