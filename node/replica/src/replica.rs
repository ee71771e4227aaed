//! The replica: passes each input to the responsible part and collects the effects.
//!
//! [`Replica::process_readies`] is the main loop around raft-rs. Most decisions are in the child
//! modules, and `raft_adapter.rs` wraps raft-rs.

mod canonical;
mod disk;
mod election_timer;
mod history;
mod last_contact;
mod membership;
mod proposals;
mod reads;
mod restore;
mod sanitise;
mod snapshots;
mod transfer;
mod truncation;
mod writes;

use std::collections::{BTreeSet, VecDeque};

use crate::limits::{OVERLOAD_BYTES_MAX, UNAPPLIED_BYTES_MAX, UNPERSISTED_BYTES_MAX};
use crate::raft_adapter::log_view::LogView;
use crate::raft_adapter::{Raft, Ready, Settings};
use crate::replica::disk::Disk;
use crate::replica::election_timer::ElectionTimer;
use crate::replica::history::Conflict;
use crate::replica::last_contact::LastContact;
use crate::replica::proposals::Proposals;
use crate::replica::reads::Reads;
use crate::replica::sanitise::{CheckResult, ReplicaState, check_message};
use crate::replica::snapshots::Snapshots;
use crate::replica::writes::{Write, Writes};
use crate::{
    Committed, ConfChange, ConfState, Config, Effects, Entry, EntryKind, HardState, Index, Input,
    Message, MessageKind, NodeId, Persist, Proposal, Refusal, Role, RoleChange, Stop, StoredState,
    Term, Ticket, View, conf, invariants,
};

pub use restore::RestoreError;
pub use sanitise::DropReason;

/// The Raft state of one node. Takes inputs and returns effects.
pub struct Replica {
    config: Config,
    raft: Raft,
    /// Number of ticks since the start.
    now: u64,
    /// The applied configuration.
    conf: ConfState,
    applied: Index,
    /// Last entry passed to the state machine.
    dispatched: Index,
    /// Entries passed to the state machine and not yet applied: index and size.
    unapplied: VecDeque<(Index, usize)>,
    unapplied_bytes: usize,
    /// The configuration changes among the unapplied entries.
    unapplied_confs: VecDeque<(Index, ConfChange)>,
    /// Last index that is durable in state.db.
    durable: Index,
    writes: Writes,
    /// The latest hard state, and the one in the latest write.
    hard_state: HardState,
    written: HardState,
    proposals: Proposals,
    reads: Reads,
    timer: ElectionTimer,
    snapshots: Snapshots,
    last_contact: LastContact,
    disk: Disk,
    /// The request for the current leadership transfer.
    transfer: Option<Ticket>,
    /// The last role change reported to the driver.
    role: RoleChange,
    stopped: Option<Stop>,
    elections_started: u64,
    messages_sent: u64,
    heartbeats_sent: u64,
    messages_dropped: u64,
    last_dropped: Option<(NodeId, DropReason)>,
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("view", &self.view()).finish_non_exhaustive()
    }
}

impl Replica {
    /// Creates a replica from the state on disk.
    ///
    /// # Errors
    /// When the state on disk is inconsistent or the settings are unusable. Starting could then
    /// break a vote or an acknowledgement given before the restart.
    pub fn new(config: Config, stored: StoredState) -> Result<Replica, RestoreError> {
        restore::validate(&config, &stored)?;
        let StoredState { hard_state, truncated, terms, tail, applied, conf } = stored;
        // state.db may be ahead of the stored commit index, which is only written together with
        // other data.
        let hard_state = HardState { commit: hard_state.commit.max(applied), ..hard_state };
        let mut proposals = Proposals::new(config.seed);
        tail.iter().for_each(|entry| proposals.observe(entry));
        let last = tail.last().map_or(truncated.0, |entry| entry.index);
        let timer = ElectionTimer::new(config.seed, config.election_ticks);
        let settings = Settings {
            id: config.id,
            election_ticks_min: timer.timeout_min(),
            election_ticks_max: config.election_ticks,
            heartbeat_ticks: config.heartbeat_ticks,
            applied,
        };
        let log = LogView::new(truncated, terms, tail, last);
        let raft = Raft::new(&settings, hard_state, conf.clone(), log)
            .map_err(RestoreError::Configuration)?;
        let role = RoleChange { role: Role::Follower, term: hard_state.term, leader: None };
        let reads = Reads::new(config.seed, config.heartbeat_ticks, config.election_ticks);
        Ok(Replica {
            raft,
            now: 0,
            conf,
            applied,
            dispatched: applied,
            unapplied: VecDeque::new(),
            unapplied_bytes: 0,
            unapplied_confs: VecDeque::new(),
            durable: Index::ZERO,
            writes: Writes::default(),
            hard_state,
            written: hard_state,
            proposals,
            reads,
            timer,
            snapshots: Snapshots::default(),
            last_contact: LastContact::default(),
            disk: Disk::new(config.election_ticks),
            transfer: None,
            role,
            stopped: None,
            elections_started: 0,
            messages_sent: 0,
            heartbeats_sent: 0,
            messages_dropped: 0,
            last_dropped: None,
            config,
        })
    }

    /// Processes one input and returns the effects that the driver must execute.
    ///
    /// # Panics
    /// When the driver reports something impossible, such as an applied entry that it never
    /// received, or when raft-rs detects a broken invariant. Continuing could lose acknowledged
    /// writes.
    pub fn step(&mut self, input: Input) -> Effects {
        let mut effects = Effects::default();
        if self.stopped.is_some() {
            refuse_input(input, &mut effects);
            effects.stop = self.stopped.clone();
            return effects;
        }
        let before = self.view_without_nodes();
        self.take(input, &mut effects);
        if self.stopped.is_none() {
            self.process_readies(&mut effects);
        }
        if let Some(stop) = &self.stopped {
            self.reads.refuse_all(&Refusal::NotLeader(None), &mut effects.refused);
            effects.stop = Some(stop.clone());
        }
        self.count(&effects.send);
        // Only the checks of the peers allocate memory, so only they are left out of fast builds.
        let after = if cfg!(debug_assertions) { self.view() } else { self.view_without_nodes() };
        invariants::monotonic(&before, &after).expect("a step moves forward");
        invariants::local(&after).expect("a replica is consistent");
        effects
    }

    fn take(&mut self, input: Input, effects: &mut Effects) {
        match input {
            Input::Tick { wall_ms } => self.tick(wall_ms, effects),
            Input::TimeJumped => self.step_down(),
            Input::Received(message) => self.receive(message),
            Input::Propose(proposals) => self.propose(proposals, effects),
            Input::Read(tickets) => self.read(tickets, effects),
            Input::ProposeConf { ticket, change } => self.propose_conf(ticket, change, effects),
            Input::Transfer { ticket, to } => self.transfer(ticket, to, effects),
            Input::Persisted { number } => self.persisted(number, effects),
            Input::Applied { index } => self.applied(index),
            Input::StateCheckpointed { index } => {
                self.durable = self.durable.max(index.min(self.applied));
                self.truncate(effects);
            }
            Input::Fetched { low, entries } => self.raft.fetched(low, entries),
            Input::SnapshotReady { to, meta } => self.snapshot_ready(to, meta),
            Input::SnapshotSent { to, delivered } => {
                self.snapshots.ended(to, delivered, self.now);
                self.raft.report_snapshot(to, delivered);
            }
            Input::Unreachable(peer) => self.raft.report_unreachable(peer),
            Input::DiskStalled { for_ms } => self.disk_stalled(for_ms),
            Input::RemovedByPeers => self.stopped = Some(Stop::Removed),
        }
    }

    fn tick(&mut self, wall_ms: u64, effects: &mut Effects) {
        self.now += 1;
        self.proposals.set_wall_ms(wall_ms);
        self.reads.tick(self.now, &mut effects.refused);
        let timeout = self.timer.timeout(
            self.config.id,
            self.raft.term(),
            self.raft.leader(),
            election_timer::voters(&self.conf).iter(),
        );
        if self.may_campaign() || self.raft.is_leader() {
            if self.raft.is_about_to_campaign(timeout) {
                self.elections_started += 1;
                self.timer.election_started();
            }
            let was_transferring = self.raft.transfer_target().is_some();
            self.raft.tick(timeout);
            if was_transferring && self.raft.transfer_target().is_none() {
                self.end_failed_transfer(effects);
            }
        }
        if self.raft.is_leader() {
            self.leave_joint();
            self.watch_snapshots();
            if self.now.is_multiple_of(u64::from(self.config.election_ticks)) {
                self.truncate(effects);
            }
        }
    }

    /// Whether this node may start an election now.
    fn may_campaign(&self) -> bool {
        // A sole voter wins at once, and raft-rs panics if its log is not durable at that moment.
        let wins_at_once = self.conf.is_sole_voter(self.config.id);
        let is_busy = self.disk.is_slow() || self.is_installing();
        !is_busy && (!wins_at_once || self.writes.is_empty())
    }

    /// Whether a received snapshot is not durable yet. raft-rs already uses the configuration of
    /// the snapshot then. An election would make it read the entries before the snapshot, which no
    /// longer exist, and panic.
    fn is_installing(&self) -> bool {
        self.writes.has_snapshot() || self.raft.has_pending_snapshot()
    }

    /// Gives up leadership, unless this node is the only voter.
    pub(crate) fn step_down(&mut self) {
        if self.raft.is_leader() && !self.conf.is_sole_voter(self.config.id) {
            self.raft.step_down();
        }
    }

    fn receive(&mut self, message: Message) {
        let from = message.from;
        match self.check(&message) {
            CheckResult::Pass => {
                self.last_contact.record(from, self.now);
                let was_candidate = self.raft.role() == Role::Candidate;
                let is_handover = message.kind == MessageKind::TimeoutNow;
                self.raft.step(self.with_current_term(message));
                if is_handover && !was_candidate && self.raft.role() == Role::Candidate {
                    self.elections_started += 1;
                }
            }
            CheckResult::Drop(reason) => {
                self.messages_dropped += 1;
                self.last_dropped = Some((from, reason));
            }
            CheckResult::LogLost { commit } => {
                self.stopped = Some(Stop::LogLost { commit, last: self.raft.last() });
            }
            CheckResult::OtherHistory { index } => {
                self.stopped = Some(Stop::OtherHistory { index })
            }
        }
    }

    fn check(&self, message: &Message) -> CheckResult {
        let checked = check_message(message, &self.state_for_checks());
        if checked != CheckResult::Pass {
            return checked;
        }
        match self.conflict_with(message) {
            None => CheckResult::Pass,
            Some(Conflict::Uncommitted) => CheckResult::Drop(DropReason::Conflict),
            Some(Conflict::Committed(index)) => CheckResult::OtherHistory { index },
        }
    }

    fn state_for_checks(&self) -> ReplicaState {
        ReplicaState {
            id: self.config.id,
            term: self.raft.term(),
            role: self.raft.role(),
            leader: self.raft.leader(),
            last: self.raft.last(),
            is_writing: !self.writes.is_empty(),
            is_installing: self.is_installing(),
            is_overloaded: self.writes.bytes() + self.unapplied_bytes > OVERLOAD_BYTES_MAX,
        }
    }

    fn propose(&mut self, proposals: Vec<Proposal>, effects: &mut Effects) {
        if let Some(refusal) = self.refusal_of_proposals() {
            let refusals = proposals.into_iter().map(|p| (p.ticket, refusal.clone()));
            effects.refused.extend(refusals);
            return;
        }
        let mut room = self.room();
        let mut bodies = Vec::new();
        let mut waiting = Vec::new();
        for pack in self.proposals.pack(proposals, &mut effects.refused) {
            match room.checked_sub(pack.body.len() as u64) {
                Some(left) => {
                    room = left;
                    bodies.push((EntryKind::Normal, pack.body));
                    waiting.push(pack.tickets);
                }
                None => {
                    // Refuse all later packs too; otherwise the commands could be committed out of
                    // order.
                    room = 0;
                    let busy = pack.tickets.into_iter().map(|ticket| (ticket, Refusal::Busy));
                    effects.refused.extend(busy);
                }
            }
        }
        if bodies.is_empty() {
            return;
        }
        let first = self.raft.propose(bodies).expect("leads, transfers nothing and has room");
        let term = self.raft.term();
        for (index, tickets) in (first.0..).zip(waiting) {
            self.proposals.track(Index(index), term, EntryKind::Normal, tickets);
        }
    }

    /// The reason why nothing can be proposed now, if there is one.
    pub(crate) fn refusal_of_proposals(&self) -> Option<Refusal> {
        if !self.raft.is_leader() {
            return Some(Refusal::NotLeader(self.raft.leader()));
        }
        let is_full = self.unapplied_bytes > UNAPPLIED_BYTES_MAX
            || self.writes.bytes() > UNPERSISTED_BYTES_MAX;
        let is_busy = is_full || self.disk.is_slow() || self.raft.transfer_target().is_some();
        is_busy.then_some(Refusal::Busy)
    }

    /// The number of entries that are not applied yet; `None` while some are being written.
    pub fn entries_in_progress(&self) -> Option<u64> {
        self.writes.is_empty().then(|| self.applied.distance_to(self.raft.last()))
    }

    /// Number of bytes that can still be proposed.
    fn room(&self) -> u64 {
        crate::limits::UNCOMMITTED_BYTES_MAX.saturating_sub(self.raft.uncommitted_bytes())
    }

    fn read(&mut self, tickets: Vec<Ticket>, effects: &mut Effects) {
        if self.raft.is_leader() {
            self.reads.add(tickets, self.now, &mut effects.refused);
        } else {
            let refusal = Refusal::NotLeader(self.raft.leader());
            effects.refused.extend(tickets.into_iter().map(|ticket| (ticket, refusal.clone())));
        }
    }

    /// This node's id, the voters and the commit index, if this index is current as long as a
    /// majority of these voters has not voted in a later term.
    pub(crate) fn read_basis(&self) -> Option<(NodeId, &BTreeSet<NodeId>, Index)> {
        let leads = self.stopped.is_none() && self.raft.is_leader();
        (leads && self.raft.committed_in_term() && !self.conf.is_joint())
            .then(|| (self.config.id, &self.conf.voters, self.raft.committed()))
    }

    /// The read index for a follower that was still in `term` after its read had begun. `None`
    /// unless that follower and this leader are a majority, so that no round is needed.
    pub fn read_index_for(&self, follower: NodeId, term: Term) -> Option<Index> {
        let (own, voters, index) = self.read_basis().filter(|_| term == self.raft.term())?;
        let confirming = voters.iter().filter(|id| [own, follower].contains(id)).count();
        (confirming > voters.len() / 2).then_some(index)
    }

    fn persisted(&mut self, number: u64, effects: &mut Effects) {
        while let Some(write) = self.writes.pop_up_to(number) {
            effects.send.extend(write.messages);
            self.raft.persisted_ready(write.last_ready);
            if let Some(index) = write.snapshot {
                self.raft.applied(index);
                self.applied = index;
                self.durable = index;
            }
        }
        self.evict();
    }

    fn applied(&mut self, index: Index) {
        assert!(index <= self.dispatched, "applied {index}, given out is {}", self.dispatched);
        if index <= self.applied {
            return;
        }
        while self.unapplied.front().is_some_and(|(at, _)| *at <= index) {
            let (_, bytes) = self.unapplied.pop_front().expect("the queue is not empty");
            self.unapplied_bytes -= bytes;
        }
        // This must come before `raft.applied`. In the opposite order the cluster would never leave
        // a joint configuration.
        self.apply_conf_changes(index);
        self.applied = index;
        self.raft.applied(index);
        self.evict();
        self.leave_joint();
    }

    fn evict(&mut self) {
        let done = self.applied.min(self.raft.persisted());
        self.raft.log_mut().evict(done);
    }

    /// Processes every available `Ready` of raft-rs, and starts waiting reads.
    fn process_readies(&mut self, effects: &mut Effects) {
        loop {
            self.report_role_change(effects);
            if self.raft.is_leader() && self.raft.committed_in_term() {
                while let Some(context) = self.reads.begin(self.now) {
                    self.raft.read_index(&context);
                }
            }
            if !self.may_take_ready() || !self.raft.has_ready() {
                break;
            }
            let ready = self.raft.ready();
            self.effects_of_ready(ready, effects);
        }
        effects.fetch.extend(self.raft.take_fetches());
        for to in self.raft.take_requested_snapshots() {
            if self.snapshots.request(to, self.now) {
                effects.prepare_snapshot.push(to);
            }
        }
    }

    /// A received snapshot replaces the log and the state, so no other write or apply may be in
    /// progress at the same time. TiKV has the same rule.
    fn may_take_ready(&self) -> bool {
        let is_idle = self.writes.is_empty() && self.dispatched == self.applied;
        !self.writes.has_snapshot() && (is_idle || !self.raft.has_pending_snapshot())
    }

    /// Converts a `Ready` into effects.
    fn effects_of_ready(&mut self, ready: Ready, effects: &mut Effects) {
        let Ready {
            number,
            messages,
            messages_after_write,
            reads,
            committed,
            entries,
            hard_state,
            snapshot,
            must_write,
        } = ready;
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state;
        }
        if must_write {
            self.write(number, entries, snapshot, effects);
        }
        for (context, index) in reads {
            self.reads.confirmed(&context, index, &mut effects.reads);
        }
        for entry in committed {
            self.commit(entry, effects);
        }
        // Send nothing until the term is durable. A sole voter becomes leader of a new term at
        // once. After a crash it could become leader of the same term again and send its learners
        // different entries.
        let is_free = !self.writes.has_vote();
        for message in messages {
            self.send_or_hold(message, is_free, effects);
        }
        for message in messages_after_write {
            let is_harmless = message.kind == MessageKind::HeartbeatResponse;
            self.send_or_hold(message, is_free && is_harmless, effects);
        }
        match self.writes.last_mut() {
            Some(write) => write.last_ready = number,
            None => self.raft.persisted_ready(number),
        }
    }

    fn write(
        &mut self,
        number: u64,
        entries: Vec<Entry>,
        snapshot: Option<crate::SnapshotMeta>,
        effects: &mut Effects,
    ) {
        let (new, old) = (self.hard_state, self.written);
        self.written = new;
        if let Some(meta) = &snapshot {
            self.dispatched = meta.index;
            self.conf = meta.conf.clone();
            self.proposals.forget_up_to(meta.index);
        }
        if !self.raft.is_leader() {
            entries.iter().for_each(|entry| self.proposals.observe(entry));
        }
        self.writes.push(Write {
            number,
            last_ready: number,
            bytes: entries.iter().map(|entry| entry.data.len()).sum(),
            has_vote: (new.term, new.vote) != (old.term, old.vote),
            snapshot: snapshot.as_ref().map(|meta| meta.index),
            messages: Vec::new(),
        });
        let hard_state = (new != old).then_some(new);
        effects.persist.push(Persist { number, hard_state, entries, snapshot });
    }

    /// Sends a message now if `may_leave` is set or no write is unconfirmed. Otherwise attaches it
    /// to the last write, so that waiting messages keep their order.
    fn send_or_hold(&mut self, message: Message, may_leave: bool, effects: &mut Effects) {
        match self.writes.last_mut() {
            Some(write) if !may_leave => write.messages.push(message),
            _ => effects.send.push(message),
        }
    }

    fn commit(&mut self, entry: Entry, effects: &mut Effects) {
        assert_eq!(entry.index, self.dispatched.next(), "committed entries come in order");
        let resolved = self.proposals.resolve(&entry);
        effects.refused.extend(resolved.refused);
        self.dispatched = entry.index;
        self.unapplied.push_back((entry.index, entry.data.len()));
        self.unapplied_bytes += entry.data.len();
        let conf_change = (entry.kind == EntryKind::ConfChange)
            .then(|| conf::codec::decode(&entry.data).expect("checked before it entered the log"));
        if let Some(change) = &conf_change {
            self.unapplied_confs.push_back((entry.index, change.clone()));
        }
        effects.apply.push(Committed { entry, conf_change, tickets: resolved.tickets });
    }

    /// Reports a change of role, term or leader. When leadership ends, also refuses the waiting
    /// reads and forgets snapshots and the transfer.
    fn report_role_change(&mut self, effects: &mut Effects) {
        let (role, term) = (self.raft.role(), self.raft.term());
        let now = RoleChange { role, term, leader: self.raft.leader() };
        if now == self.role {
            return;
        }
        let (was_leader, is_leader) = (self.role.role == Role::Leader, role == Role::Leader);
        let is_new_term = self.role.term != term;
        if was_leader && (!is_leader || is_new_term) {
            self.reads.refuse_all(&Refusal::NotLeader(now.leader), &mut effects.refused);
            self.snapshots.clear();
            self.raft.forget_ready_snapshots();
            self.transfer = None;
        }
        if is_leader && (!was_leader || is_new_term) {
            let members = election_timer::voters(&self.conf);
            self.last_contact.restart(members.union(&self.conf.learners).copied(), self.now);
        }
        if now.leader.is_some() {
            self.timer.leader_known();
        }
        self.role = now;
        effects.role = Some(now);
    }

    fn count(&mut self, sent: &[Message]) {
        self.messages_sent += sent.len() as u64;
        let heartbeats = sent.iter().filter(|message| message.kind == MessageKind::Heartbeat);
        self.heartbeats_sent += heartbeats.count() as u64;
    }

    /// Returns the visible state of the replica.
    pub fn view(&self) -> View {
        View {
            voters: self.conf.voters.clone(),
            learners: self.conf.learners.clone(),
            peers: self.peers(),
            ..self.view_without_nodes()
        }
    }

    /// The view with empty lists of voters, learners and peers.
    fn view_without_nodes(&self) -> View {
        View {
            id: self.config.id,
            role: self.raft.role(),
            term: self.raft.term(),
            leader: self.raft.leader(),
            committed: self.raft.committed(),
            applied: self.applied,
            last_index: self.raft.last(),
            first_index: self.raft.log().first(),
            voters: BTreeSet::new(),
            learners: BTreeSet::new(),
            peers: Vec::new(),
            joint: self.conf.is_joint(),
            installing: self.is_installing(),
            transferring: self.raft.transfer_target().is_some(),
            elections_started: self.elections_started,
            messages_sent: self.messages_sent,
            heartbeats_sent: self.heartbeats_sent,
            messages_dropped: self.messages_dropped,
            last_dropped: self.last_dropped,
        }
    }

    /// The state of the peers. `active` is replaced, because the flag of raft-rs is cleared at each
    /// check-quorum.
    pub(crate) fn peers(&self) -> Vec<crate::PeerView> {
        let ticks = u64::from(self.config.election_ticks);
        let mut peers = self.raft.peers();
        for peer in &mut peers {
            peer.active = self.last_contact.within(peer.id, self.now, ticks);
        }
        peers
    }

    /// First index of each term in the log, in ascending order. Used by the invariants.
    pub fn terms(&self) -> Vec<(Index, Term)> {
        self.raft.log().terms().collect()
    }
}

/// Refuses the requests in `input`, because the replica has stopped.
fn refuse_input(input: Input, effects: &mut Effects) {
    let refusal = Refusal::NotLeader(None);
    match input {
        Input::Propose(proposals) => {
            let tickets = proposals.into_iter().map(|proposal| proposal.ticket);
            effects.refused.extend(tickets.map(|ticket| (ticket, refusal.clone())));
        }
        Input::Read(tickets) => {
            effects.refused.extend(tickets.into_iter().map(|ticket| (ticket, refusal.clone())));
        }
        Input::ProposeConf { ticket, .. } | Input::Transfer { ticket, .. } => {
            effects.refused.push((ticket, refusal));
        }
        _ => {}
    }
}
