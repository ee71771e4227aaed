//! One modelled node: a real `Replica`, its disk, and the operations in flight between the two.
//!
//! `step.rs` executes the inputs. This file describes the node and checks the properties that
//! concern a single node.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use pgraft_replica::invariants::{self, LogShape};
use pgraft_replica::{
    Committed, Entry, Fetch, Index, Lease, NodeId, Persist, Replica, StoredCommit, Term, View,
};

use super::cache::Cache;
use super::disk::{Disk, Machine};
use super::fingerprint::{Fingerprint, Key};
use super::network::Item;
use super::planted_bug::PlantedBug;
use super::properties::{Marks, Rule, Violation};
use super::scope::Scope;

/// Events that can happen to a node, except the arrival of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Input {
    /// The node starts from its disk.
    Start,
    /// The node loses power. The first `writes` unconfirmed writes are durable, the others are
    /// lost. If `state` is false, state.db returns to its last checkpoint.
    Crash { writes: u8, state: bool },
    /// The node receives nothing from a leader for so long that it starts an election.
    Timeout,
    /// The node receives nothing from its leader for so long that it may vote for another one.
    LeaderSilent,
    /// One tick of a leader: it sends a heartbeat, and checks its quorum every second time.
    LeaderTick,
    /// The process was suspended for longer than an election timeout.
    Suspended,
    /// A client proposes a command.
    Propose { ticket: u8, command: u8 },
    /// A client requests a linearizable read.
    Read { ticket: u8 },
    /// A follower that is in the leader's term asks for a read index.
    FollowerRead { ticket: u8, follower: u8 },
    /// The time of the longest promise passes. This happens to all nodes together.
    Clock,
    /// A client proposes the configuration change number `change` of the scope.
    Change { ticket: u8, change: u8 },
    /// A client asks the leader to transfer leadership to node `to`.
    Transfer { ticket: u8, to: u8 },
    /// The oldest queued write becomes durable.
    Write,
    /// The oldest committed entry is applied.
    Apply,
    /// A checkpoint makes state.db durable.
    Checkpoint,
    /// The connection to a peer broke.
    Unreachable { peer: u8 },
    /// Sending a snapshot failed.
    SnapshotFailed { to: u8 },
}

/// The state of a node without its replica: the disk and the queues.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) number: u8,
    pub(super) starts: u8,
    pub(super) disk: Disk,
    /// The clock of the lease, which is independent of the replica's ticks.
    pub(super) now_ns: u64,
    /// `None` unless the scope has leases, and on a node of an older release.
    pub(super) lease: Option<Lease>,
    /// Present together with `lease`, because it needs the same clock.
    pub(super) stored_commit: Option<StoredCommit>,
    /// One for each start, if the scope shares the cache.
    pub(super) caches: Vec<Cache>,
    pub(super) writes: VecDeque<Persist>,
    pub(super) applies: VecDeque<Committed>,
    pub(super) fetches: VecDeque<Fetch>,
    pub(super) snapshot_requests: VecDeque<NodeId>,
    /// Snapshots being sent, by receiver.
    pub(super) sending: BTreeMap<NodeId, Machine>,
    /// Data of received snapshots, by index.
    pub(super) received: BTreeMap<u64, Machine>,
    /// The replica reported that the node must stop. It takes no more inputs.
    pub(super) stopped: bool,
    /// The node violated a property. It takes no more inputs.
    pub(super) broken: bool,
}

impl Node {
    pub(super) fn new(number: u8, disk: Disk) -> Node {
        Node {
            number,
            starts: 0,
            now_ns: 0,
            lease: None,
            stored_commit: None,
            caches: Vec::new(),
            disk,
            writes: VecDeque::new(),
            applies: VecDeque::new(),
            fetches: VecDeque::new(),
            snapshot_requests: VecDeque::new(),
            sending: BTreeMap::new(),
            received: BTreeMap::new(),
            stopped: false,
            broken: false,
        }
    }

    /// The log as the replica knows it: the entries on disk and those in queued writes.
    pub(super) fn log(&self) -> (Index, Term, BTreeMap<u64, Entry>) {
        let mut truncated = self.disk.truncated;
        let mut log = self.disk.log.clone();
        for write in &self.writes {
            if let Some(meta) = &write.snapshot {
                truncated = (meta.index, meta.term);
                log.clear();
            }
            if let Some(first) = write.entries.first() {
                log.split_off(&first.index.0);
                log.extend(write.entries.iter().map(|entry| (entry.index.0, entry.clone())));
            }
        }
        (truncated.0, truncated.1, log)
    }

    fn hash_into(&self, hash: &mut Fingerprint) {
        hash.field("node");
        hash.add(u64::from(self.number) << 8 | u64::from(self.starts));
        hash.field("node ends");
        hash.add(u64::from(self.broken) << 1 | u64::from(self.stopped));
        hash.field("lease");
        let timed = (self.now_ns, &self.lease, &self.stored_commit, &self.caches);
        hash.add(BuildHasherDefault::<DefaultHasher>::default().hash_one(timed));
        self.disk.hash_into(hash);
        hash.field("queued writes");
        hash.add(self.writes.len() as u64);
        for Persist { number: _, hard_state, entries, snapshot } in &self.writes {
            hash.field("queued hard states");
            let state = hard_state.unwrap_or_default();
            hash.add(u64::from(hard_state.is_some()));
            hash.add(state.term.0);
            hash.add(state.vote.map_or(0, NodeId::get));
            hash.add(state.commit.0);
            hash.field("queued entries");
            hash.add(entries.len() as u64);
            entries.iter().for_each(|entry| entry.canonical(&mut |_, number| hash.add(number)));
            hash.field("queued snapshots");
            hash.add(snapshot.as_ref().map_or(0, |meta| meta.index.0 + 1));
        }
        hash.field("queued applies");
        hash.add(self.applies.len() as u64);
        for committed in &self.applies {
            hash.add(committed.entry.index.0);
            hash.field("queued tickets");
            hash.add(committed.tickets.len() as u64);
            committed.tickets.iter().for_each(|ticket| hash.add(ticket.0));
            hash.field("queued applies");
        }
        hash.field("sending");
        hash.add(self.sending.len() as u64);
        for (to, machine) in &self.sending {
            hash.add(to.get());
            machine.hash_into(hash);
        }
        hash.field("received");
        hash.add(self.received.len() as u64);
        self.received.values().for_each(|machine| machine.hash_into(hash));
    }
}

/// The result of one input.
#[derive(Clone, Debug, Default)]
pub(super) struct Outcome {
    pub(super) items: Vec<Item>,
    /// Committed entries that the replica returned, to be applied now or later.
    pub(super) committed: Vec<Committed>,
    pub(super) reads_begun: Vec<u8>,
    pub(super) reads: Vec<(u8, Index)>,
    /// Tickets of commands and configuration changes that were reported as applied.
    pub(super) answered: Vec<u8>,
    /// Tickets of requests that were reported as refused, which means that they never take effect.
    pub(super) refused: Vec<u8>,
    /// Fingerprints of the machine's states during this step.
    pub(super) machine: Vec<(Index, Key)>,
    pub(super) elected: bool,
    pub(super) violation: Option<Violation>,
    pub(super) marks: Marks,
    /// The input is not possible in this state. The node must not be used any more.
    pub(super) impossible: bool,
}

/// A node and its replica. A node that is down has no replica.
pub(super) struct LiveNode {
    pub(super) node: Node,
    pub(super) replica: Option<Replica>,
}

impl LiveNode {
    pub(super) fn new(node: Node) -> LiveNode {
        LiveNode { node, replica: None }
    }

    /// The canonical value. `omitted_field` leaves out one field, as a planted bug.
    pub(super) fn key(&self, omitted_field: Option<&'static str>) -> Key {
        let mut hash = Fingerprint::new(u64::from(self.replica.is_some())).omitting(omitted_field);
        self.node.hash_into(&mut hash);
        if let Some(replica) = &self.replica {
            replica.canonical(&mut |name, number| {
                hash.field(name);
                hash.add(number);
            });
        }
        hash.key()
    }

    pub(super) fn view(&self) -> Option<View> {
        self.replica.as_ref().map(Replica::view)
    }

    /// Checks the properties of a single node after each step.
    pub(super) fn check_invariants(
        &self,
        before: Option<&View>,
        scope: &Scope,
        out: &Outcome,
    ) -> Result<(), Violation> {
        if let Some(command) = self.node.disk.machine.repeated() {
            let what = format!("command {command} had an effect twice on {}", self.node.number);
            return Err(Violation::new(Rule::ExactlyOnce, what));
        }
        let Some(mut after) = self.view() else { return Ok(()) };
        let removes_entry = scope.bug == Some(PlantedBug::LeaderRemovesEntry);
        if removes_entry
            && before.is_some_and(|view| view.is_leader())
            && out.marks.has(Marks::REJECTED)
        {
            after.last_index = Index(after.last_index.0 - 1);
        }
        if let Some(before) = before {
            let kept = before.last_index <= after.last_index || !before.is_leader();
            let rule = if kept { Rule::Consistent } else { Rule::LeaderAppendOnly };
            let checked = invariants::monotonic(before, &after);
            checked.map_err(|violation| Violation::new(rule, violation.0))?;
        }
        let checked = invariants::local(&after);
        checked.map_err(|violation| Violation::new(Rule::Consistent, violation.0))?;
        self.check_conf(&after)?;
        self.check_log(&after)
    }

    /// Checks that the node counts votes by the configuration that it has applied.
    fn check_conf(&self, view: &View) -> Result<(), Violation> {
        let machine = &self.node.disk.machine;
        let counts = (&view.voters, &view.learners, view.joint);
        let conf = &machine.conf;
        if view.installing {
            return Ok(());
        }
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        let replica = self.replica.as_ref().expect("it has a view");
        replica.canonical(&mut |name, number| match name {
            "conf" => ours.push(number),
            "raft conf" => theirs.push(number),
            _ => {}
        });
        if ours != theirs && !self.node.stopped {
            let number = self.node.number;
            let what = format!("the replica of {number} believes {ours:?}, raft-rs {theirs:?}");
            return Err(Violation::new(Rule::MembershipSafety, what));
        }
        if counts == (&conf.voters, &conf.learners, conf.is_joint()) {
            return Ok(());
        }
        let what = format!("{} counts votes by {counts:?}, applied is {conf:?}", self.node.number);
        Err(Violation::new(Rule::MembershipSafety, what))
    }

    /// Checks that the replica's log has the same first and last index as the written and queued
    /// entries.
    fn check_log(&self, view: &View) -> Result<(), Violation> {
        let shape = self.shape();
        let (first, last) = (shape.truncated.next(), shape.last);
        if view.installing || (first, last) == (view.first_index, view.last_index) {
            return Ok(());
        }
        let number = self.node.number;
        let what = format!(
            "{number} believes in {}..{}, the disk has {first}..{last}",
            view.first_index, view.last_index
        );
        Err(Violation::new(Rule::Consistent, what))
    }

    /// The terms of the log, for the invariants.
    pub(super) fn shape(&self) -> LogShape {
        let (truncated, _, log) = self.node.log();
        let mut terms: Vec<(Index, Term)> = Vec::new();
        for entry in log.values() {
            if terms.last().is_none_or(|(_, term)| *term != entry.term) {
                terms.push((entry.index, entry.term));
            }
        }
        let last = log.last_key_value().map_or(truncated, |(index, _)| Index(*index));
        LogShape { truncated, terms, last }
    }
}
