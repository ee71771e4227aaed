//! Tracks the snapshots that a leader sends to followers, and detects those that make no progress.
//! raft-rs itself waits for ever if nobody reports the end of a transmission, and repeats a failed
//! one at once.

use std::collections::{BTreeMap, BTreeSet};

use crate::canonical::CanonicalWriter;
use crate::limits::{SNAPSHOT_PAUSE_MS_MAX, SNAPSHOT_PAUSE_MS_MIN, SNAPSHOT_STALL_MS, TICK_MS};
use crate::replica::Replica;
use crate::{Index, Message, MessageKind, NodeId, PeerState, PeerView, SnapshotMeta};

const STALL_TICKS: u64 = SNAPSHOT_STALL_MS / TICK_MS;
const PAUSE_TICKS_MIN: u64 = SNAPSHOT_PAUSE_MS_MIN / TICK_MS;
const PAUSE_TICKS_MAX: u64 = SNAPSHOT_PAUSE_MS_MAX / TICK_MS;

/// The state of the snapshot for one follower.
#[derive(Debug)]
struct Transmission {
    /// Last index contained in the snapshot; `None` until the snapshot is ready.
    index: Option<Index>,
    /// Tick at which the snapshot counts as failed if there is no progress.
    deadline: u64,
}

/// The pause after a failed snapshot.
#[derive(Debug)]
struct Pause {
    ticks: u64,
    /// Tick at which the pause ends.
    until: u64,
}

/// The snapshots that a leader has requested or is sending.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    sending: BTreeMap<NodeId, Transmission>,
    /// Followers whose last snapshot failed. They do not prevent truncation of the log.
    paused: BTreeMap<NodeId, Pause>,
    /// Followers that have received a snapshot up to this index and are still far behind.
    catching_up: BTreeMap<NodeId, Index>,
}

impl Snapshots {
    /// Returns whether a snapshot must be requested for `to`: false if that was done already, or if
    /// the last one failed a short time ago.
    pub(crate) fn request(&mut self, to: NodeId, now: u64) -> bool {
        let is_paused = self.paused.get(&to).is_some_and(|pause| now < pause.until);
        if is_paused || self.sending.contains_key(&to) {
            return false;
        }
        self.catching_up.remove(&to);
        self.sending.insert(to, Transmission { index: None, deadline: now + STALL_TICKS });
        true
    }

    /// Records that the snapshot for `to` is ready or that its transmission makes progress.
    pub(crate) fn progressed(&mut self, to: NodeId, meta: &SnapshotMeta, now: u64) {
        let transmission = Transmission { index: Some(meta.index), deadline: now + STALL_TICKS };
        self.sending.insert(to, transmission);
    }

    /// Records that the transmission has succeeded or failed. Each failure in a row doubles the
    /// pause before the next snapshot.
    pub(crate) fn ended(&mut self, to: NodeId, delivered: bool, now: u64) {
        let Some(Transmission { index, .. }) = self.sending.remove(&to) else { return };
        if delivered {
            self.paused.remove(&to);
            self.catching_up.extend(index.map(|index| (to, index)));
        } else {
            let doubled = self.paused.get(&to).map_or(PAUSE_TICKS_MIN, |pause| 2 * pause.ticks);
            let ticks = doubled.min(PAUSE_TICKS_MAX);
            self.paused.insert(to, Pause { ticks, until: now + ticks });
        }
    }

    /// Forgets all snapshots, because this node is no longer leader.
    pub(crate) fn clear(&mut self) {
        *self = Snapshots::default();
    }

    /// Forgets the followers that have caught up after a snapshot: those with all entries up to
    /// `near`.
    pub(crate) fn forget_caught_up(&mut self, peers: &[PeerView], near: Index) {
        self.catching_up.retain(|id, index| {
            let needed = near.max(*index);
            peers.iter().any(|peer| peer.id == *id && peer.match_index < needed)
        });
    }

    /// The followers that receive a snapshot, or catch up after one, need the log after this index.
    pub(crate) fn oldest(&self, peers: &[PeerView]) -> Option<Index> {
        let sending = self.sending.values().filter_map(|transmission| transmission.index);
        let catching_up = peers.iter().filter(|peer| peer.active).filter_map(|peer| {
            self.catching_up.get(&peer.id).map(|index| peer.match_index.max(*index))
        });
        sending.chain(catching_up).min()
    }

    /// Removes and returns the followers whose snapshot made no progress in time. The caller
    /// reports them to raft-rs as failed.
    pub(crate) fn stalled(&mut self, peers: &[PeerView], now: u64) -> Vec<NodeId> {
        let waiting: BTreeSet<NodeId> = peers
            .iter()
            .filter(|peer| peer.state == PeerState::Snapshot)
            .map(|peer| peer.id)
            .collect();
        for id in &waiting {
            let deadline = now + STALL_TICKS;
            self.sending.entry(*id).or_insert(Transmission { index: None, deadline });
        }
        let late = |transmission: &Transmission| transmission.deadline <= now;
        let stalled: Vec<NodeId> =
            self.sending.iter().filter(|(_, s)| late(s)).map(|(id, _)| *id).collect();
        self.sending.retain(|_, transmission| !late(transmission));
        stalled
    }

    /// Writes deadlines as remaining ticks.
    pub(crate) fn canonical(&self, now: u64, out: &mut CanonicalWriter<'_>) {
        out.count("snapshots", self.sending.len());
        for (to, Transmission { index, deadline }) in &self.sending {
            out.number("snapshots", to.get());
            out.number("snapshots", index.map_or(0, |index| index.0 + 1));
            out.number("snapshots", deadline.saturating_sub(now));
        }
        out.count("snapshot pauses", self.paused.len());
        for (to, Pause { ticks, until }) in &self.paused {
            out.number("snapshot pauses", to.get());
            out.number("snapshot pauses", *ticks);
            out.number("snapshot pauses", until.saturating_sub(now));
        }
        out.count("catching up", self.catching_up.len());
        for (to, index) in &self.catching_up {
            out.number("catching up", to.get());
            out.number("catching up", index.0);
        }
    }
}

impl Replica {
    /// Called when a snapshot for `to` is ready, and while its transmission makes progress.
    pub(crate) fn snapshot_ready(&mut self, to: NodeId, meta: SnapshotMeta) {
        // raft-rs panics on a snapshot with index 0; such a snapshot would be empty anyway.
        if !self.raft.is_leader() || meta.index.0 == 0 {
            return;
        }
        self.snapshots.progressed(to, &meta, self.now);
        let is_sending =
            self.raft.peers().iter().any(|peer| peer.id == to && peer.pending_snapshot.is_some());
        if !is_sending {
            self.raft.snapshot_ready(to, meta);
        }
    }

    /// Changes a received snapshot of an earlier term as if the current leader had sent it. raft-rs
    /// would ignore it, and a long transmission would be lost when the leader changes. This is
    /// safe, because a snapshot contains only committed entries, and every later leader has them
    /// (Leader Completeness, figure 3 of the Raft paper).
    pub(crate) fn with_current_term(&self, message: Message) -> Message {
        let (term, leader) = (self.raft.term(), self.raft.leader());
        match leader.filter(|leader| *leader != self.config.id) {
            Some(from) if message.kind == MessageKind::Snapshot && message.term < term => {
                Message { from, term, ..message }
            }
            _ => message,
        }
    }

    /// Reports snapshots without progress as failed; otherwise raft-rs would wait for them for
    /// ever. Also notices which followers have caught up.
    pub(crate) fn watch_snapshots(&mut self) {
        let (peers, log) = (self.raft.peers(), self.raft.log());
        let near = log.index_with_bytes_up_to(log.last(), self.config.retention.bytes_max);
        self.snapshots.forget_caught_up(&peers, near);
        for id in self.snapshots.stalled(&peers, self.now) {
            self.raft.report_snapshot(id, false);
        }
    }
}
