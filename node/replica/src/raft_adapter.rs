//! The adapter to raft-rs: implements its `Storage`, and wraps its `RawNode` with our own types.
//!
//! No other module uses raft-rs. This one makes no decisions: `replica.rs` and its child modules
//! decide when to propose, read, start an election or stop, and they access raft-rs only through
//! [`Raft`].

mod canonical;
mod convert;
pub(crate) mod log_view;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::eraftpb;
use raft::{GetEntriesContext, RawNode, StateRole, StorageError};

use crate::limits::{
    APPEND_BYTES_MAX, APPENDS_IN_FLIGHT_MAX, COMMITTED_BYTES_MAX, FETCH_BYTES_MAX,
    FETCH_WAITERS_MAX, UNCOMMITTED_BYTES_MAX,
};
use crate::raft_adapter::convert::{
    conf_change_out, conf_state_in, conf_state_out, entry_in, entry_kind_out, entry_out,
    hard_state_in, hard_state_out, message_out, messages_in, peer_view, snapshot_in, snapshot_out,
};
use crate::raft_adapter::log_view::{LogView, Missing};
use crate::{
    ConfChange, ConfState, Entry, EntryKind, Fetch, HardState, Index, Message, MessageKind, NodeId,
    PeerView, Role, SnapshotMeta, Term,
};

/// The settings for raft-rs.
pub(crate) struct Settings {
    pub(crate) id: NodeId,
    /// Shortest election timeout, and the interval of check-quorum.
    pub(crate) election_ticks_min: u32,
    /// Longest election timeout.
    pub(crate) election_ticks_max: u32,
    pub(crate) heartbeat_ticks: u32,
    pub(crate) applied: Index,
}

/// The content of a raft-rs `Ready`. Its entries are already in the log view, and raft-rs has
/// advanced past it.
#[derive(Debug, Default)]
pub(crate) struct Ready {
    pub(crate) number: u64,
    /// Messages of a leader, which may be sent before its own write is durable.
    pub(crate) messages: Vec<Message>,
    /// Messages to send after the write is durable. The caller may send harmless ones earlier.
    pub(crate) messages_after_write: Vec<Message>,
    /// Contexts of the reads that a quorum has confirmed, with their read indexes.
    pub(crate) reads: Vec<(Vec<u8>, Index)>,
    pub(crate) committed: Vec<Entry>,
    pub(crate) entries: Vec<Entry>,
    /// Set when term, vote or commit index changed.
    pub(crate) hard_state: Option<HardState>,
    pub(crate) snapshot: Option<SnapshotMeta>,
    /// Whether there is anything to write besides a new commit index.
    pub(crate) must_write: bool,
}

/// Gives raft-rs access to the log. raft-rs calls it during a step with `&self`. Requests that need
/// the disk are recorded here and become effects after the step.
struct Storage {
    hard_state: HardState,
    conf: ConfState,
    log: LogView,
    /// Requests that wait for a block of old entries, by the first index of the block.
    waiters: RefCell<BTreeMap<Index, Vec<GetEntriesContext>>>,
    fetches: RefCell<Vec<Fetch>>,
    requested_snapshots: RefCell<BTreeSet<NodeId>>,
    ready_snapshots: RefCell<BTreeMap<NodeId, SnapshotMeta>>,
}

impl raft::Storage for Storage {
    fn initial_state(&self) -> raft::Result<raft::RaftState> {
        let hard_state = hard_state_out(self.hard_state);
        Ok(raft::RaftState { hard_state, conf_state: conf_state_out(&self.conf) })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        match self.log.entries(Index(low), Index(high), bytes_max) {
            Ok(entries) => Ok(entries.into_iter().map(entry_out).collect()),
            Err(Missing::Truncated) => Err(StorageError::Compacted.into()),
            Err(Missing::OnDisk) => {
                assert!(context.can_async(), "unapplied entries never leave memory, {low} did");
                let mut waiters = self.waiters.borrow_mut();
                let waiting = waiters.entry(Index(low)).or_insert_with(|| {
                    self.fetches.borrow_mut().push(self.log.fetch(Index(low), FETCH_BYTES_MAX));
                    Vec::new()
                });
                // Each heartbeat response repeats the request, so further ones are duplicates.
                if waiting.len() < FETCH_WAITERS_MAX {
                    waiting.push(context);
                }
                Err(StorageError::LogTemporarilyUnavailable.into())
            }
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.log.term(Index(index)) {
            Some(term) => Ok(term.0),
            None if Index(index) < self.log.first() => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.first().0)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last().0)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        let Some(to) = NodeId::new(to) else {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        };
        if let Some(meta) = self.ready_snapshots.borrow_mut().remove(&to)
            && meta.index.0 >= request_index
            && meta.index >= self.log.truncated().0
        {
            return Ok(snapshot_out(&meta));
        }
        self.requested_snapshots.borrow_mut().insert(to);
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

/// raft-rs with our own types.
pub(crate) struct Raft {
    node: RawNode<Storage>,
}

impl Raft {
    /// Creates the raft-rs node from the state on disk, which the caller has validated.
    ///
    /// # Errors
    /// The error of raft-rs about the settings or the configuration.
    pub(crate) fn new(
        settings: &Settings,
        hard_state: HardState,
        conf: ConfState,
        log: LogView,
    ) -> Result<Raft, String> {
        let config = raft::Config {
            id: settings.id.get(),
            election_tick: settings.election_ticks_min as usize,
            heartbeat_tick: settings.heartbeat_ticks as usize,
            min_election_tick: settings.election_ticks_min as usize,
            max_election_tick: settings.election_ticks_max as usize + 1,
            applied: settings.applied.0,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: APPENDS_IN_FLIGHT_MAX,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: COMMITTED_BYTES_MAX,
            check_quorum: true,
            pre_vote: true,
            // If true, raft-rs would merge all appends of one step into a single message without a
            // size limit. It could exceed the largest message when a follower is far behind.
            batch_append: false,
            skip_bcast_commit: false,
            read_only_option: raft::ReadOnlyOption::Safe,
            priority: 0,
        };
        let storage = Storage {
            hard_state,
            conf,
            log,
            waiters: RefCell::default(),
            fetches: RefCell::default(),
            requested_snapshots: RefCell::default(),
            ready_snapshots: RefCell::default(),
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, storage, &logger).map_err(|error| error.to_string())?;
        Ok(Raft { node })
    }

    // State.

    pub(crate) fn role(&self) -> Role {
        match self.node.raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.node.raft.term)
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        NodeId::new(self.node.raft.leader_id)
    }

    pub(crate) fn committed(&self) -> Index {
        Index(self.node.raft.raft_log.committed)
    }

    pub(crate) fn persisted(&self) -> Index {
        Index(self.node.raft.raft_log.persisted)
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.node.raft.raft_log.last_index())
    }

    pub(crate) fn log(&self) -> &LogView {
        &self.node.store().log
    }

    pub(crate) fn log_mut(&mut self) -> &mut LogView {
        &mut self.node.mut_store().log
    }

    /// Whether a received snapshot has not been returned in a `Ready` yet.
    pub(crate) fn has_pending_snapshot(&self) -> bool {
        self.node.snap().is_some()
    }

    /// Whether there may be a configuration change that is not applied yet.
    pub(crate) fn has_pending_conf(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// Whether an entry of the current term is committed. Before that, a leader does not know the
    /// commit index (Raft paper, section 8).
    pub(crate) fn committed_in_term(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }

    pub(crate) fn uncommitted_bytes(&self) -> u64 {
        self.node.raft.uncommitted_size() as u64
    }

    pub(crate) fn transfer_target(&self) -> Option<NodeId> {
        self.node.raft.lead_transferee.and_then(NodeId::new)
    }

    /// Whether the next tick starts an election if the election timeout is `timeout`.
    pub(crate) fn is_about_to_campaign(&self, timeout: u32) -> bool {
        let raft = &self.node.raft;
        !self.is_leader()
            && raft.promotable()
            && raft.election_elapsed + 1 >= usize::try_from(timeout).expect("32 bits fit")
    }

    /// The state of the peers, ordered by id. Empty unless this node is the leader.
    pub(crate) fn peers(&self) -> Vec<PeerView> {
        if !self.is_leader() {
            return Vec::new();
        }
        let own = self.node.raft.id;
        let progress = self.node.raft.prs().iter().filter(|(id, _)| **id != own);
        let mut peers: Vec<PeerView> =
            progress.filter_map(|(id, progress)| peer_view(*id, progress)).collect();
        peers.sort_by_key(|peer| peer.id);
        peers
    }

    // Actions.

    /// Passes a message to raft-rs. `replica/sanitise.rs` must have accepted it.
    pub(crate) fn step(&mut self, message: Message) {
        let (from, rejected) = (message.from, message.reject);
        let is_heartbeat_response = message.kind == MessageKind::HeartbeatResponse;
        // The only possible error is an unknown peer, and nothing has changed then.
        let _ = self.node.step(message_out(message));
        // raft-rs #555: a delayed rejection can set `next_idx` to `matched` or lower.
        if rejected
            && let Some(progress) = self.node.raft.mut_prs().get_mut(from.get())
            && progress.next_idx <= progress.matched
        {
            progress.next_idx = progress.matched + 1;
        }
        if is_heartbeat_response && self.is_leader() {
            self.end_probe_if_caught_up(from);
        }
    }

    /// After a broken connection, raft-rs keeps a follower in the state `Probe` until the follower
    /// acknowledges an append. But a follower that has all entries gets no append. In an idle
    /// cluster, it would stay in this state, in which it cannot take over leadership.
    fn end_probe_if_caught_up(&mut self, follower: NodeId) {
        let last = self.last();
        if let Some(progress) = self.node.raft.mut_prs().get_mut(follower.get())
            && progress.state == raft::ProgressState::Probe
            && progress.matched == last.0
        {
            progress.become_replicate();
        }
    }

    /// Advances the clock by one tick. A node that is not leader starts an election after `timeout`
    /// ticks without contact to a leader.
    pub(crate) fn tick(&mut self, timeout: u32) {
        if !self.is_leader() {
            self.node.raft.set_randomized_election_timeout(timeout as usize);
        }
        self.node.tick();
    }

    /// Appends entries to the log of this leader. Returns the index of the first one, or `None` if
    /// raft-rs refuses them.
    pub(crate) fn propose(&mut self, bodies: Vec<(EntryKind, Bytes)>) -> Option<Index> {
        assert!(!bodies.is_empty(), "raft-rs panics on a proposal without entries");
        let mut message = eraftpb::Message::default();
        message.set_msg_type(eraftpb::MessageType::MsgPropose);
        message.from = self.node.raft.id;
        let entries = bodies.into_iter().map(|(kind, data)| {
            let mut entry = eraftpb::Entry::default();
            entry.set_entry_type(entry_kind_out(kind));
            entry.data = data;
            entry
        });
        message.set_entries(entries.collect());
        let first = self.last().next();
        self.node.step(message).ok().map(|()| first)
    }

    pub(crate) fn read_index(&mut self, context: &[u8]) {
        self.node.read_index(context.to_vec());
    }

    pub(crate) fn broadcast_heartbeat(&mut self) {
        self.node.ping();
    }

    pub(crate) fn transfer_leader(&mut self, to: NodeId) {
        self.node.transfer_leader(to.get());
    }

    /// Gives up leadership or a candidacy without starting a new term.
    pub(crate) fn step_down(&mut self) {
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Starts an election in which the others vote although they have heard from a leader recently.
    /// This node must be a follower.
    pub(crate) fn campaign_at_once(&mut self) {
        let own = NodeId::new(self.node.raft.id).expect("this node has an id");
        let term = Term(self.node.raft.term);
        self.step(Message::new(MessageKind::TimeoutNow, own, own, term));
    }

    /// Applies a configuration change. Must be called before [`Raft::applied`] for the same entry.
    ///
    /// # Errors
    /// When the change cannot be applied. The configuration is unchanged then.
    pub(crate) fn apply_conf_change(&mut self, change: &ConfChange) -> Result<ConfState, String> {
        let change = conf_change_out(change);
        match self.node.apply_conf_change(&change) {
            Ok(conf) => Ok(conf_state_in(&conf)),
            Err(error) => Err(error.to_string()),
        }
    }

    pub(crate) fn applied(&mut self, index: Index) {
        self.node.advance_apply_to(index.0);
    }

    /// Reports that the writes of every `Ready` up to `number` are durable.
    pub(crate) fn persisted_ready(&mut self, number: u64) {
        self.node.on_persist_ready(number);
    }

    pub(crate) fn report_unreachable(&mut self, peer: NodeId) {
        self.node.report_unreachable(peer.get());
    }

    pub(crate) fn report_snapshot(&mut self, peer: NodeId, delivered: bool) {
        let status =
            if delivered { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
        self.node.report_snapshot(peer.get(), status);
    }

    /// Sends the metadata of a snapshot to `to`, because its data is ready.
    pub(crate) fn snapshot_ready(&mut self, to: NodeId, meta: SnapshotMeta) {
        self.node.store().ready_snapshots.borrow_mut().insert(to, meta);
        if self.is_leader() && self.node.raft.prs().get(to.get()).is_some() {
            self.node.raft.send_append(to.get());
        }
    }

    /// Forgets snapshots that were prepared and not sent.
    pub(crate) fn forget_ready_snapshots(&mut self) {
        self.node.store().ready_snapshots.borrow_mut().clear();
    }

    /// Adds old entries read from disk and continues the requests that waited for them.
    pub(crate) fn fetched(&mut self, low: Index, entries: Vec<Entry>) {
        let waiting = self.node.store().waiters.borrow_mut().remove(&low).unwrap_or_default();
        if entries.is_empty() {
            return;
        }
        self.log_mut().add_block(entries);
        for context in waiting {
            self.node.on_entries_fetched(context);
        }
    }

    /// Returns the reads from disk that raft-rs requested since the last call.
    pub(crate) fn take_fetches(&mut self) -> Vec<Fetch> {
        self.node.store().fetches.take()
    }

    /// Returns the followers for which raft-rs requested a snapshot since the last call.
    pub(crate) fn take_requested_snapshots(&mut self) -> BTreeSet<NodeId> {
        self.node.store().requested_snapshots.take()
    }

    pub(crate) fn has_ready(&self) -> bool {
        self.node.has_ready()
    }

    /// Returns the next `Ready` and advances raft-rs past it. Both happen here because no other
    /// call to raft-rs is allowed in between.
    pub(crate) fn ready(&mut self) -> Ready {
        let mut ready = self.node.ready();
        let snapshot = (!ready.snapshot().is_empty())
            .then(|| snapshot_in(ready.snapshot()).expect("the sanitiser checked it"));
        let taken = Ready {
            number: ready.number(),
            messages: messages_in(ready.take_messages()),
            messages_after_write: messages_in(ready.take_persisted_messages()),
            reads: ready
                .take_read_states()
                .into_iter()
                .map(|read| (read.request_ctx, Index(read.index)))
                .collect(),
            committed: ready.take_committed_entries().into_iter().map(entry_in).collect(),
            entries: ready.take_entries().into_iter().map(entry_in).collect(),
            hard_state: ready.hs().map(hard_state_in),
            snapshot,
            must_write: ready.must_sync(),
        };
        // raft-rs may read these entries from its `Storage` at any time from now on.
        if let Some(meta) = &taken.snapshot {
            self.log_mut().reset(meta.index, meta.term);
        }
        self.log_mut().append(&taken.entries);
        self.node.advance_append_async(ready);
        taken
    }
}

#[cfg(test)]
mod tests;
