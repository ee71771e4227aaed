//! Checks every step of every replica for the five properties of Raft (Raft paper, figure 3). It
//! also writes committed entries, outcomes and events of the state machines into the history, and
//! reports marks.
//!
//! There is one [`RaftChecker`] for a cluster and one [`NodeObserver`] for each node. The requests
//! of clients are written by [`crate::clients`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use pgraft_core::Observer;
use pgraft_core::recording::Recording;
use pgraft_core::status::{ReadLease, Status, StatusSink};
use pgraft_host::{Applied, Command, Outcome};
use pgraft_judge::history::{
    Committed as CommittedEvent, Emitted, EventKind, Role as RoleEvent, Watch as WatchEvent,
    Watched,
};
use pgraft_judge::machine_spec::reply;
use pgraft_replica::body::Body;
use pgraft_replica::invariants::{Check, Leaders, Ledger, LogShape, local, monotonic};
use pgraft_replica::{
    Config, Effects, Entry, Index, Input, MessageKind, Replica, Role, StoredState, Term, View,
};
use pgraft_store::limits::STATE_WAL_RESTART_BYTES;

use crate::journal::Journal;
use crate::plan::Point;
use crate::sim::points::Points;
use crate::sim::process::{Process, now};

/// Each node counts as a watcher of events in the history. The client numbers of these watchers
/// start at this value.
const FIRST_WATCHER: u64 = 1_000_000;

/// Maximum size of the write-ahead log of state.db. A node empties it when it is larger than half
/// of this; the rest is room for the writes until then.
const STATE_WAL_BYTES_MAX: usize = 2 * STATE_WAL_RESTART_BYTES as usize;

/// Digests of the tables, by number of the state machine.
type Digests = Vec<(u32, u128)>;

/// Checks and records the steps of all nodes.
pub(super) struct RaftChecker {
    inner: Mutex<Inner>,
    journal: Journal,
    /// Names of the state machines.
    machines: Vec<String>,
    points: Points,
}

#[derive(Default)]
struct Inner {
    leaders: Leaders,
    ledger: Ledger,
    /// By place, because a node that lost its disk comes back with another id.
    views: BTreeMap<u64, View>,
    /// Snapshots that nodes are installing, by place: the last index of each.
    installing: BTreeMap<u64, Index>,
    /// Every entry that was ever in a log, with the term of the entry before it. If two logs have
    /// the same entry, they must have the same entry before it. By induction, this proves Log
    /// Matching.
    ancestry: BTreeMap<(Index, Term), (Option<Term>, Bytes)>,
    /// Committed entries that are not in the history yet.
    bodies: BTreeMap<Index, Entry>,
    /// The last index in the history, and the log time of that entry.
    written: Index,
    time_ms: u64,
    /// Outcomes by index, from the first node that applied the entry.
    outcomes: BTreeMap<Index, Vec<Outcome>>,
    digests: BTreeMap<Index, Digests>,
    last_digests: BTreeMap<u64, (Index, Digests)>,
    /// The first log index of each request (session, sequence number).
    requests: BTreeMap<(u64, u64), Index>,
    leader_seen: Option<(Term, u64)>,
    /// For each node, the time until which it claims to be the leader, by its own boot time clock.
    claims: BTreeMap<u64, (Arc<Process>, u64)>,
    /// The same for the leases for reads, if they are checked.
    leases: Option<BTreeMap<u64, (Arc<Process>, u64)>>,
}

pub(super) struct NodeObserver {
    checker: Arc<RaftChecker>,
    process: Arc<Process>,
    /// Records the inputs and outputs of the node, if the run is recorded.
    recording: Option<Arc<Recording>>,
}

impl RaftChecker {
    /// Creates the checker. It writes its findings to `journal`.
    pub(super) fn new(
        journal: Journal,
        machines: Vec<String>,
        points: Points,
        genesis_ms: u64,
    ) -> Arc<RaftChecker> {
        let inner = Mutex::new(Inner { time_ms: genesis_ms, ..Inner::default() });
        Arc::new(RaftChecker { inner, journal, machines, points })
    }

    pub(super) fn observer(
        self: &Arc<RaftChecker>,
        process: &Arc<Process>,
        recording: Option<Arc<Recording>>,
    ) -> Arc<NodeObserver> {
        let (checker, process) = (Arc::clone(self), Arc::clone(process));
        Arc::new(NodeObserver { checker, process, recording })
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From now on, no node may be elected during the lease of another one.
    pub(super) fn check_leases(&self) {
        self.inner().leases = Some(BTreeMap::new());
    }

    /// Notes that the process of a node has ended.
    pub(super) fn on_process_end(&self, node: u64) {
        let view = self.inner().forget(node);
        if view.as_ref().is_some_and(|view| view.joint) {
            self.journal.mark("joint_crashed_through");
        }
        let term = view.map_or(0, |view| view.term.0);
        self.journal.note(EventKind::Role(RoleEvent { node, term, role: "down".to_owned() }));
    }

    /// The leader with the highest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let inner = self.inner();
        let leading = inner.views.iter().filter(|(_, view)| view.role == Role::Leader);
        leading.max_by_key(|(_, view)| view.term).map(|(place, _)| *place)
    }

    /// The views of all running nodes, by place.
    pub(super) fn views(&self) -> BTreeMap<u64, View> {
        self.inner().views.clone()
    }

    /// For each node, the last computed digests of the tables and their index.
    pub(super) fn last_digests(&self) -> Vec<(u64, u64, Digests)> {
        let inner = self.inner();
        let last = inner.last_digests.iter();
        last.map(|(node, (index, digests))| (*node, index.0, digests.clone())).collect()
    }

    /// The highest committed index.
    pub(super) fn last_committed(&self) -> Index {
        self.inner().ledger.last()
    }

    fn require(&self, rule: &str, check: Check) {
        if let Err(violation) = check {
            self.journal.violation(rule, violation.to_string());
        }
    }
}

impl Inner {
    /// Forgets the state of a node's last run, because it does not apply to the next one.
    fn forget(&mut self, place: u64) -> Option<View> {
        self.installing.remove(&place);
        self.views.remove(&place)
    }

    /// Checks Log Matching for each entry.
    fn ancestor(&mut self, entries: &[Entry], before: Option<Term>) -> Result<(), String> {
        let mut before = before;
        for entry in entries {
            let known = self
                .ancestry
                .entry((entry.index, entry.term))
                .or_insert_with(|| (before, entry.data.clone()));
            if known.1 != entry.data {
                return Err(format!("two entries {} of term {}", entry.index, entry.term));
            }
            match (known.0, before) {
                (None, Some(_)) => known.0 = before,
                (Some(one), Some(other)) if one != other => {
                    return Err(format!(
                        "entry {} of term {} follows an entry of term {one} in one log and of \
                         term {other} in another",
                        entry.index, entry.term
                    ));
                }
                _ => {}
            }
            before = Some(entry.term);
        }
        Ok(())
    }
}

fn shape(replica: &Replica, view: &View) -> LogShape {
    let truncated = Index(view.first_index.0.saturating_sub(1));
    LogShape { truncated, terms: replica.terms(), last: view.last_index }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Follower => "follower",
        Role::PreCandidate | Role::Candidate => "candidate",
        Role::Leader => "leader",
    }
}

impl NodeObserver {
    /// The term of the entry before `index` in this replica's log, if it is known.
    fn term_before(log: &LogShape, index: Index) -> Option<Term> {
        if index == Index(1) {
            return Some(Term(0));
        }
        log.term(Index(index.0.saturating_sub(1)))
    }

    fn judge(&self, view: &View, effects: &Effects, replica: &Replica) {
        let (checker, mut inner) = (&self.checker, self.checker.inner());
        let before = inner.views.insert(self.process.node, view.clone());
        checker.require("local consistency", local(view));
        if let Some(before) = &before {
            checker.require("a step moves forward", monotonic(before, view));
        }
        checker.require("Election Safety", inner.leaders.observe(view));
        let log = shape(replica, view);
        for persist in effects.persist.iter().filter(|persist| !persist.entries.is_empty()) {
            let before = NodeObserver::term_before(&log, persist.entries[0].index);
            if let Err(why) = inner.ancestor(&persist.entries, before) {
                checker.journal.violation("Log Matching", format!("{}: {why}", view.id));
            }
        }
        for committed in &effects.apply {
            let check = inner.ledger.record(view.id, view.term, committed);
            checker.require("State Machine Safety", check);
            if committed.entry.index > inner.written {
                inner.bodies.insert(committed.entry.index, committed.entry.clone());
            }
        }
        let led = before.as_ref().is_some_and(|before| before.role == Role::Leader);
        if view.role == Role::Leader && !led {
            checker.require("Leader Completeness", inner.ledger.leader_completeness(view, &log));
        }
        // No promise holds back the votes for a transfer.
        let takes_over =
            effects.send.iter().any(|it| it.kind == MessageKind::Vote && !it.context.is_empty());
        if (view.role == Role::Leader && !led) || takes_over {
            for (node, (process, until_ns)) in inner.leases.iter().flatten() {
                // Late votes can still elect the leader of an earlier term, which commits nothing.
                let is_newest = inner.leader_seen.is_none_or(|(term, _)| term < view.term);
                if is_newest && *node != self.process.node && process.boottime_ns(now()) < *until_ns
                {
                    let says = format!("n{} takes over during that of n{node}", self.process.node);
                    checker.journal.violation("a lease excludes other leaders", says);
                }
            }
        }
        drop(inner);
        self.mark(before.as_ref(), view, effects);
    }

    fn mark(&self, before: Option<&View>, view: &View, effects: &Effects) {
        let journal = &self.checker.journal;
        let changed = before.is_none_or(|before| {
            (before.role, before.term, before.leader) != (view.role, view.term, view.leader)
        });
        if changed {
            let role = role_name(view.role).to_owned();
            let (node, term) = (self.process.node, view.term.0);
            journal.note(EventKind::Role(RoleEvent { node, term, role }));
        }
        if view.role == Role::Leader && changed {
            let mut inner = self.checker.inner();
            let (seen, now) = (inner.leader_seen, (view.term, self.process.node));
            if seen.is_none_or(|(term, _)| term < view.term) {
                inner.leader_seen = Some(now);
                journal.mark("leader_elected");
                let other = seen.is_some_and(|(_, leader)| leader != now.1);
                if other && journal.is_writing() {
                    journal.mark("leader_changed_with_write_in_flight");
                }
            }
        }
        if view.joint && before.is_none_or(|before| !before.joint) {
            journal.mark("joint_entered");
        }
        if effects.send.iter().any(|message| message.kind == MessageKind::Snapshot) {
            journal.mark("snapshot_sent");
        }
    }

    /// Checks whether a snapshot was installed. The events of its entries are missing, so this
    /// node's watchers start again after the snapshot.
    fn follow_snapshot(&self, input: &Input, effects: &Effects) {
        let node = self.process.node;
        let mut inner = self.checker.inner();
        let taken = effects.persist.iter().find_map(|persist| persist.snapshot.as_ref());
        if let Some(meta) = taken {
            inner.installing.insert(node, meta.index);
        }
        let installed = match input {
            Input::Applied { index } if inner.installing.get(&node) == Some(index) => *index,
            _ => return,
        };
        inner.installing.remove(&node);
        drop(inner);
        self.checker.journal.mark("snapshot_installed");
        self.watch_from(installed);
    }

    fn watch_from(&self, after: Index) {
        let node = self.process.node;
        for machine in &self.checker.machines {
            let watch = WatchEvent {
                client: FIRST_WATCHER + node,
                node,
                machine: machine.clone(),
                prefix: Vec::new(),
                after: Some(after.0),
            };
            self.checker.journal.note(EventKind::Watch(watch));
        }
    }

    fn compare(&self, applied: &Applied) {
        let node = self.process.node;
        let mut inner = self.checker.inner();
        let first = inner.outcomes.entry(applied.index).or_insert_with(|| applied.outcomes.clone());
        if *first != applied.outcomes {
            let says = format!(
                "n{node} answers {:?} at {}, another answered {first:?}",
                applied.outcomes, applied.index
            );
            drop(inner);
            self.checker.journal.violation("replicas answer alike", says);
        }
    }

    fn record_commit(&self, applied: &Applied) {
        let mut inner = self.checker.inner();
        if applied.index <= inner.written {
            return;
        }
        // The outcomes of some entries are unknown if all nodes that applied them were killed.
        // These entries are written without outcomes.
        let missing: Vec<Entry> = inner
            .bodies
            .range(inner.written.next()..applied.index)
            .map(|(_, entry)| entry.clone())
            .collect();
        for entry in missing {
            self.commit(&mut inner, &entry, None);
        }
        if let Some(entry) = inner.bodies.get(&applied.index).cloned() {
            self.commit(&mut inner, &entry, Some(applied));
        }
        inner.written = applied.index;
        inner.bodies = inner.bodies.split_off(&applied.index.next());
    }

    fn commit(&self, inner: &mut Inner, entry: &Entry, applied: Option<&Applied>) {
        let body = Body::decode(entry.data.clone()).ok();
        if let Some(body) = &body {
            inner.time_ms = inner.time_ms.max(body.time_ms);
            let outcomes = applied.map_or(&[][..], |applied| &applied.outcomes);
            self.checker.points.on_applied(&body.commands, outcomes, &self.checker.journal);
            for command in &body.commands {
                self.mark_command(inner, entry.index, command);
            }
        }
        let committed = CommittedEvent {
            index: entry.index.0,
            term: entry.term.0,
            time_ms: inner.time_ms,
            body: body.map_or(Vec::new(), |_| entry.data.to_vec()),
            outcomes: applied.map_or(Vec::new(), |one| one.outcomes.iter().map(reply).collect()),
            events: applied.map_or(Vec::new(), |one| one.events.iter().map(emitted).collect()),
        };
        self.checker.journal.note(EventKind::Committed(committed));
    }

    fn mark_command(&self, inner: &mut Inner, index: Index, command: &Bytes) {
        match Command::decode(command) {
            Ok(Command::Machine { session, seq, .. }) => {
                let first = *inner.requests.entry((session, seq)).or_insert(index);
                if first != index {
                    self.checker.journal.mark("session_reply_replayed");
                }
            }
            Ok(Command::Wake { machine, .. }) if machine == "kv" => {
                self.checker.journal.mark("lease_expired");
            }
            _ => {}
        }
    }

    /// Checks that the write-ahead log of state.db does not fill the disk. `files` are the names
    /// and sizes of all files.
    fn judge_files(&self, files: &[(String, usize)]) {
        let of_state = |name: &str| name.contains("state-") && name.ends_with(".db-wal");
        for (name, bytes) in files.iter().filter(|(name, _)| of_state(name)) {
            if *bytes > STATE_WAL_RESTART_BYTES as usize {
                self.checker.journal.mark("state_wal_large");
            }
            if *bytes > STATE_WAL_BYTES_MAX {
                let says = format!("n{}: {name} has {bytes} bytes", self.process.node);
                self.checker.journal.violation("the write-ahead log is emptied", says);
            }
        }
    }

    fn watched(&self, applied: &Applied) {
        let node = self.process.node;
        for event in &applied.events {
            let watched = Watched {
                client: FIRST_WATCHER + node,
                node,
                index: applied.index.0,
                event: emitted(event),
            };
            self.checker.journal.note(EventKind::Watched(watched));
        }
    }
}

fn emitted(event: &pgraft_host::Event) -> Emitted {
    let pgraft_host::Event { machine, topic, payload, .. } = event;
    Emitted { machine: machine.clone(), key: topic.clone(), payload: payload.clone() }
}

impl StatusSink for NodeObserver {
    /// The lease of a killed node stays, as it does in its shared memory.
    fn publish_lease(&self, lease: Option<ReadLease>) {
        let mut inner = self.checker.inner();
        let Some(leases) = inner.leases.as_mut().filter(|_| !self.process.is_dead()) else {
            return;
        };
        let until_ns = lease.map_or(0, |lease| lease.until_ns);
        leases.insert(self.process.node, (Arc::clone(&self.process), until_ns));
        if lease.is_some() {
            self.checker.journal.mark("read_lease_held");
        }
    }

    /// Checks that two nodes never claim to be the leader at the same time. The check is skipped
    /// while the clocks of a node are wrong and shortly after, and if a node has just restarted: it
    /// has forgotten its leader, so it may vote for another one at once.
    fn publish(&self, status: &Status) {
        // The claim needs equal election timeouts, which the runs with leases do not have.
        if self.process.is_dead() || self.checker.inner().leases.is_some() {
            return;
        }
        let until_ns = if status.is_leader { status.leader_until_ns } else { 0 };
        let (mut inner, now) = (self.checker.inner(), now());
        inner.claims.insert(self.process.node, (Arc::clone(&self.process), until_ns));
        let are_clocks_reliable =
            inner.claims.values().all(|(process, _)| process.has_reliable_clocks(now));
        let claims = inner.claims.iter();
        let claims = claims.filter(|(_, (process, until_ns))| process.boottime_ns(now) < *until_ns);
        let leaders: Vec<u64> = claims.map(|(node, _)| *node).collect();
        drop(inner);
        if are_clocks_reliable && leaders.len() > 1 {
            let says = format!("nodes {leaders:?} do at the same time");
            self.checker.journal.violation("one node says that it leads", says);
        }
    }
}

impl Observer for NodeObserver {
    fn started(&self, config: &Config, restored: &StoredState) {
        if let Some(recording) = &self.recording {
            recording.started(config, restored);
        }
        self.process.driver_starts();
        if !self.process.is_observed() {
            return;
        }
        let node = self.process.node;
        let mut inner = self.checker.inner();
        inner.forget(node);
        let shape = LogShape {
            truncated: restored.truncated.0,
            terms: restored.terms.clone(),
            last: restored.tail.last().map_or(restored.truncated.0, |entry| entry.index),
        };
        let matching = restored.tail.first().map_or(Ok(()), |first| {
            inner.ancestor(&restored.tail, NodeObserver::term_before(&shape, first.index))
        });
        drop(inner);
        if let Err(why) = matching {
            let says = format!("n{node} came back with {why}");
            self.checker.journal.violation("Log Matching", says);
        }
        self.watch_from(restored.applied);
    }

    fn stepping(&self, input: &Input) {
        if let Some(recording) = &self.recording {
            recording.stepping(input);
        }
    }

    fn stepped(&self, input: &Input, effects: &Effects, replica: &Replica) {
        if let Some(recording) = &self.recording {
            recording.stepped(input, effects, replica);
        }
        if !self.process.is_observed() {
            return;
        }
        let view = replica.view();
        self.judge(&view, effects, replica);
        self.follow_snapshot(input, effects);
        if matches!(input, Input::Tick { .. }) && effects.persist.is_empty() {
            return;
        }
        self.process.on_crash_point(Point::Step);
    }

    fn applied(&self, applied: &[Applied], digests: &(Index, Vec<(u32, u128)>)) {
        if !self.process.is_observed() {
            return;
        }
        for one in applied {
            self.compare(one);
            self.record_commit(one);
            self.watched(one);
        }
        let node = self.process.node;
        self.judge_files(&self.process.disk.sizes());
        let mut inner = self.checker.inner();
        inner.last_digests.insert(node, digests.clone());
        let first = inner.digests.entry(digests.0).or_insert_with(|| digests.1.clone());
        if *first != digests.1 {
            let says = format!("n{node} has another state at {} than another node", digests.0);
            drop(inner);
            self.checker.journal.violation("replicas have one state", says);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seed::Seed;

    #[test]
    fn canary_unbounded_wal_growth_is_noticed() {
        let is_violation = |name: &str, bytes: usize| {
            let journal = Journal::of_test();
            let checker = RaftChecker::new(journal.clone(), Vec::new(), Points::default(), 0);
            let observer = checker.observer(&Arc::new(Process::new(1, Seed::new(1))), None);
            observer.judge_files(&[("/n1/raft.db".to_owned(), 1), (name.to_owned(), bytes)]);
            journal.is_violated()
        };
        assert!(is_violation("/n1/state-2.db-wal", STATE_WAL_BYTES_MAX + 1));
        assert!(!is_violation("/n1/state-2.db-wal", STATE_WAL_BYTES_MAX));
        assert!(!is_violation("/n1/state-2.db", 2 * STATE_WAL_BYTES_MAX));
    }
}
