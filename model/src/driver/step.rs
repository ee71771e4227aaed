//! Executes one input or message on a node, and carries out the effects of its replica as the
//! driver does. A panic of the replica is reported as a violation.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use pgraft_replica::limits::PROMISE_MS_MAX;
use pgraft_replica::{
    ConfChange, Config, Effects, Lease, Message, MessageKind, Persist, Proposal, Refusal, Replica,
    Role, StoredCommit, Term, Ticket,
};

use super::cache::Cache;
use super::disk;
use super::network::Item;
use super::node::{Input, LiveNode, Node, Outcome};
use super::planted_bug::PlantedBug;
use super::properties::{Marks, Rule, Violation};
use super::scope::{Scope, id};

/// The shortest timeouts that a replica accepts. With them, a node campaigns after at most
/// `ELECTION_TICKS` ticks without a leader, and may vote for another leader after half of that
/// time. A leader sends a heartbeat every tick and checks its quorum every second tick. So tick
/// counters have no other values that matter.
const ELECTION_TICKS: u32 = 4;
const HEARTBEAT_TICKS: u32 = 1;
const LEADER_LEASE_TICKS: u32 = ELECTION_TICKS / 2;
/// Constant, because this model does not test behaviour that depends on the wall clock.
const WALL_MS: u64 = 1_000;

/// A step that is being executed, with its result so far.
struct Step<'a> {
    live: &'a mut LiveNode,
    scope: &'a Scope,
    out: Outcome,
}

impl LiveNode {
    /// Executes one input and everything that follows from it immediately.
    pub(super) fn step(&mut self, input: Input, scope: &Scope) -> Outcome {
        self.carry_out(scope, |step| step.input(input))
    }

    /// Delivers an item from the network.
    pub(super) fn arrive(&mut self, item: &Item, scope: &Scope) -> Outcome {
        self.carry_out(scope, |step| step.arrive(item))
    }

    fn carry_out(&mut self, scope: &Scope, what: impl FnOnce(&mut Step<'_>)) -> Outcome {
        let before = self.view();
        let was = self.node.disk.machine.applied;
        let mut step = Step { live: self, scope, out: Outcome::default() };
        let ended = catch_panic(|| {
            what(&mut step);
            step.settle();
        });
        let mut out = std::mem::take(&mut step.out);
        match ended {
            Ok(()) if out.impossible || out.violation.is_some() => {}
            Ok(()) => {
                out.violation = self.check_invariants(before.as_ref(), scope, &out).err();
                if self.node.disk.machine.applied != was {
                    let machine = &self.node.disk.machine;
                    out.machine.push((machine.applied, machine.visible()));
                }
            }
            Err(panic) => out.violation = Some(Violation::new(Rule::Consistent, panic)),
        }
        if out.violation.is_some() {
            self.replica = None;
            self.node.broken = true;
        }
        out
    }
}

impl Step<'_> {
    fn replica(&mut self) -> &mut Replica {
        self.live.replica.as_mut().expect("only running nodes get inputs")
    }

    fn has_bug(&self, bug: PlantedBug) -> bool {
        self.scope.bug == Some(bug)
    }

    fn input(&mut self, input: Input) {
        use pgraft_replica::Input as ReplicaInput;
        let ticket_of = |ticket: u8| Ticket(u64::from(ticket));
        match input {
            Input::Start => self.start(),
            Input::Crash { writes, state } => self.crash(writes, state),
            Input::Timeout => self.timeout(),
            Input::LeaderSilent => (0..LEADER_LEASE_TICKS).for_each(|_| self.tick()),
            Input::LeaderTick => self.tick(),
            Input::Suspended => self.feed(ReplicaInput::TimeJumped),
            Input::Propose { ticket, command } => {
                let command = self.scope.command(command, ticket);
                self.feed(ReplicaInput::Propose(vec![Proposal {
                    ticket: ticket_of(ticket),
                    command,
                }]));
            }
            Input::Read { ticket } if self.live.node.lease.is_some() => {
                self.read_at_once(ticket, None)
            }
            Input::Read { ticket } => self.read(ticket),
            Input::FollowerRead { ticket, follower } => self.read_at_once(ticket, Some(follower)),
            Input::Clock
                if self.has_bug(PlantedBug::LeaderClockStops) && self.live.node.number == 1 => {}
            Input::Clock => self.live.node.now_ns += PROMISE_MS_MAX * 1_000_000,
            Input::Change { ticket, change } => {
                let context = Bytes::copy_from_slice(&[change]);
                let change = ConfChange {
                    changes: self.scope.changes[usize::from(change)].clone(),
                    context,
                };
                self.feed(ReplicaInput::ProposeConf { ticket: ticket_of(ticket), change });
            }
            Input::Transfer { ticket, to } => {
                self.feed(ReplicaInput::Transfer { ticket: ticket_of(ticket), to: Some(id(to)) });
            }
            Input::Write => self.write(),
            Input::Apply => self.apply(),
            Input::Checkpoint => self.checkpoint(),
            Input::Unreachable { peer } => self.feed(ReplicaInput::Unreachable(id(peer))),
            Input::SnapshotFailed { to } => {
                self.live.node.sending.remove(&id(to));
                self.feed(ReplicaInput::SnapshotSent { to: id(to), delivered: false });
            }
        }
    }

    // Start and crash.

    fn start(&mut self) {
        let node = &mut self.live.node;
        node.starts += 1;
        let config = Config {
            id: id(node.number),
            seed: u64::from(node.number) << 32 ^ u64::from(node.starts) << 48,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: HEARTBEAT_TICKS,
            retention: self.scope.retention(),
        };
        let mut restored = node.disk.restored();
        if self.scope.bug == Some(PlantedBug::ConfBeforeCommit) {
            restored.conf = self.scope.conf_of_log(&node.disk);
        }
        let forgets = self.scope.bug == Some(PlantedBug::PromiseForgotten);
        let term = if forgets { Term(0) } else { restored.hard_state.term };
        let has_lease = node.number <= self.scope.nodes_with_leases;
        node.lease = has_lease.then(|| Lease::new(1_000, term, node.now_ns));
        node.stored_commit = has_lease.then(|| StoredCommit::new(node.disk.last()));
        if has_lease && self.scope.shares_cache {
            node.caches.push(Cache::new(node.disk.machine.applied));
        }
        match Replica::new(config, restored) {
            Ok(replica) => self.live.replica = Some(replica),
            Err(error) => {
                let what = format!("{} does not start: {error}", node.number);
                self.out.violation = Some(Violation::new(Rule::StartsAgain, what));
            }
        }
        if node.starts > 1 {
            self.out.marks.set(Marks::RESTARTED);
        }
    }

    fn crash(&mut self, writes: u8, state: bool) {
        let view = self.replica().view();
        let in_flight = view.is_leader() && view.last_index > view.committed;
        self.out.marks.set_if(in_flight, Marks::LEADER_CRASHED);
        self.out.marks.set_if(view.joint, Marks::JOINT_CRASHED);
        self.live.replica = None;
        let node = &mut self.live.node;
        self.out.marks.set_if(writes > 0, Marks::WRITE_KEPT);
        self.out.marks.set_if(usize::from(writes) < node.writes.len(), Marks::WRITE_LOST);
        let (received, bug) = (std::mem::take(&mut node.received), self.scope.bug);
        for persist in node.writes.drain(..).take(usize::from(writes)) {
            node.disk.write(&persist, &received, bug);
        }
        let before = node.disk.machine.clone();
        if !state {
            self.out.marks.set(Marks::STATE_LOST);
            node.disk.machine = node.disk.durable.clone();
        }
        node.caches.iter_mut().for_each(|cache| cache.is_node_running = false);
        *node = Node {
            caches: std::mem::take(&mut node.caches),
            starts: node.starts,
            now_ns: node.now_ns,
            ..Node::new(node.number, node.disk.clone())
        };
        node.disk.damage(&before, bug);
    }

    // Ticks.

    fn tick(&mut self) {
        self.feed(pgraft_replica::Input::Tick { wall_ms: WALL_MS });
    }

    /// Ticks until an election starts. The input is impossible if none starts.
    fn timeout(&mut self) {
        let before = self.replica().view().elections_started;
        for _ in 0..ELECTION_TICKS {
            self.tick();
            if self.replica().view().elections_started != before {
                return;
            }
        }
        self.out.impossible = true;
    }

    // Work of the driver and its threads.

    fn write(&mut self) {
        let bug = self.scope.bug;
        let node = &mut self.live.node;
        let Some(persist) = node.writes.pop_front() else { return };
        node.disk.write(&persist, &node.received, bug);
        if let Some(meta) = &persist.snapshot {
            if let Some(cache) = node.caches.last_mut() {
                cache.on_applied(meta.index, true);
            }
            self.out.marks.set(Marks::SNAPSHOT_INSTALLED);
        }
        if bug != Some(PlantedBug::ConfirmedBeforeDurable) {
            self.feed(pgraft_replica::Input::Persisted { number: persist.number });
        }
    }

    fn apply(&mut self) {
        let (bug, node) = (self.scope.bug, &mut self.live.node);
        let Some(committed) = node.applies.pop_front() else { return };
        let was_joint = node.disk.machine.conf.is_joint();
        let before = node.disk.machine.effects.len();
        node.disk.machine.apply(&committed, bug);
        let machine = &node.disk.machine;
        if let Some(cache) = node.caches.last_mut() {
            cache.on_applied(machine.applied, machine.effects.len() > before);
        }
        let repeated = disk::commands(&committed.entry).len() > machine.effects.len() - before;
        self.out.marks.set_if(repeated, Marks::REPEAT_IGNORED);
        self.out.marks.set_if(machine.effects.len() > before, Marks::ENTRY_COMMITTED);
        self.out.marks.set_if(!was_joint && machine.conf.is_joint(), Marks::JOINT_ENTERED);
        self.out.marks.set_if(was_joint && !machine.conf.is_joint(), Marks::JOINT_LEFT);
        self.out.marks.set_if(committed.conf_change.is_some(), Marks::CONF_CHANGED);
        let answered = committed.tickets.iter().map(|ticket| ticket_number(ticket.0));
        self.out.answered.extend(answered);
        if bug == Some(PlantedBug::AnsweredTwice) {
            self.out
                .answered
                .extend(committed.tickets.iter().map(|ticket| ticket_number(ticket.0)));
        }
        self.out.machine.push((machine.applied, machine.visible()));
        let mut index = committed.entry.index;
        if bug == Some(PlantedBug::AppliedAhead) {
            index = index.next();
        }
        self.feed(pgraft_replica::Input::Applied { index });
    }

    fn checkpoint(&mut self) {
        let disk = &mut self.live.node.disk;
        let index = disk.machine.applied;
        disk.durable = disk.machine.clone();
        self.feed(pgraft_replica::Input::StateCheckpointed { index });
    }

    fn read(&mut self, ticket: u8) {
        self.out.reads_begun.push(ticket);
        let view = self.replica().view();
        if self.has_bug(PlantedBug::ReadWithoutQuorum) && view.is_leader() {
            self.out.reads.push((ticket, view.committed));
        } else {
            self.feed(pgraft_replica::Input::Read(vec![Ticket(u64::from(ticket))]));
        }
    }

    /// Answers a read without a round. The input is impossible if the read needs one.
    fn read_at_once(&mut self, ticket: u8, follower: Option<u8>) {
        let Node { lease, now_ns, caches, .. } = self.live.node.clone();
        let (bug, replica) = (self.scope.bug, self.replica());
        let index = match follower {
            Some(follower) => replica.read_index_for(id(follower), replica.view().term),
            None if !caches.is_empty() => caches.iter().find_map(|cache| cache.read(now_ns, bug)),
            None => lease.and_then(|lease| Some(lease.for_reads(replica, now_ns)?.index)),
        };
        self.out.impossible = index.is_none();
        self.out.reads_begun.push(ticket);
        self.out.reads.extend(index.map(|index| (ticket, index)));
        self.out.marks.set_if(follower.is_none(), Marks::READ_SERVED);
    }

    // The network.

    fn arrive(&mut self, item: &Item) {
        match item {
            Item::Message { message, machine } => {
                let mut message = Message::clone(message);
                if let Some(machine) = machine {
                    self.live.node.received.insert(machine.applied.0, machine.clone());
                    let Message { from, to, .. } = message;
                    self.out.items.push(Item::Delivered { leader: from, to });
                }
                self.out.marks.set_if(message.reject, Marks::REJECTED);
                if self.has_bug(PlantedBug::EntryDamaged) {
                    disk::damage_commands(&mut message.entries);
                }
                self.receive(message);
            }
            Item::Delivered { to, .. } => {
                self.live.node.sending.remove(to);
                let to = *to;
                self.feed(pgraft_replica::Input::SnapshotSent { to, delivered: true });
            }
        }
    }

    fn receive(&mut self, mut message: Message) {
        let (kind, from, to, term) = (message.kind, message.from, message.to, message.term);
        let pgraft_replica::View { role: before, term: own_term, .. } = self.replica().view();
        let passes = kind == MessageKind::PreVoteResponse
            && self.has_bug(PlantedBug::PromiseAllowsCandidacy);
        if let Node { lease: Some(lease), now_ns, .. } = &mut self.live.node {
            if !lease.admits(&message, own_term, *now_ns) && !passes {
                return;
            }
            lease.answered(&mut message, term == own_term);
        }
        self.feed(pgraft_replica::Input::Received(message));
        if kind == MessageKind::Vote && self.has_bug(PlantedBug::VotesForAll) {
            let yes = Message::new(MessageKind::VoteResponse, to, from, term);
            self.out.items.push(Item::plain(yes));
        }
        let Some(replica) = &self.live.replica else { return };
        let campaigns = before == Role::Follower && replica.view().role == Role::Candidate;
        let handed = kind == MessageKind::TimeoutNow && campaigns;
        self.out.marks.set_if(handed, Marks::HANDED_OVER);
    }

    // Effects.

    /// Completes the operations that the scope does not delay. The replica always gets old entries
    /// and snapshots from its own disk at once.
    fn settle(&mut self) {
        while self.out.violation.is_none() && !self.out.impossible && self.live.replica.is_some() {
            let node = &mut self.live.node;
            if let Some(fetch) = node.fetches.pop_front() {
                let entries = node.disk.fetch(fetch);
                self.out.marks.set(Marks::FETCHED);
                self.feed(pgraft_replica::Input::Fetched { low: fetch.low, entries });
            } else if let Some(to) = node.snapshot_requests.pop_front() {
                let meta = node.disk.machine.meta();
                node.sending.insert(to, node.disk.machine.clone());
                self.feed(pgraft_replica::Input::SnapshotReady { to, meta });
            } else if self.scope.writes_at_once
                && node.writes.front().is_some_and(|write| write.snapshot.is_none())
            {
                self.write();
            } else if self.scope.applies_at_once
                && node.applies.front().is_some_and(|next| next.conf_change.is_none())
            {
                self.apply();
            } else {
                break;
            }
        }
        if self.live.view().is_none_or(|view| !view.installing) {
            self.live.node.received.clear();
        }
    }

    fn feed(&mut self, input: pgraft_replica::Input) {
        let was_leader = self.replica().view().is_leader();
        let effects = self.replica().step(input);
        let Effects {
            send,
            persist,
            fetch,
            prepare_snapshot,
            apply,
            reads,
            refused,
            role,
            truncate,
            stop,
        } = effects;
        if let (Some(lease), Some(_)) = (&mut self.live.node.lease, role) {
            lease.clear();
        }
        send.into_iter().for_each(|message| self.send(message));
        let node = &mut self.live.node;
        if let (Some(cache), Some(lease), Some(replica)) =
            (node.caches.last_mut(), &node.lease, &self.live.replica)
        {
            cache.lease = lease.for_reads(replica, node.now_ns).unwrap_or_default();
        }
        node.fetches.extend(fetch);
        node.snapshot_requests.extend(prepare_snapshot);
        node.applies.extend(apply.iter().cloned());
        if let Some(index) = truncate {
            node.disk.truncate(index);
            self.out.marks.set(Marks::TRUNCATED);
        }
        self.out.committed.extend(apply);
        self.out
            .reads
            .extend(reads.iter().map(|(ticket, index)| (ticket_number(ticket.0), *index)));
        self.out.marks.set_if(!reads.is_empty(), Marks::READ_SERVED);
        for (ticket, refusal) in refused {
            self.out.refused.push(ticket_number(ticket.0));
            self.out.marks.set_if(refusal == Refusal::Overwritten, Marks::OVERWRITTEN);
            self.out.marks.set_if(refusal == Refusal::NoQuorum, Marks::READ_REFUSED);
        }
        self.out.elected |= !was_leader && role.is_some_and(|role| role.role == Role::Leader);
        self.live.node.stopped |= stop.is_some();
        self.out.marks.set_if(stop.is_some(), Marks::STOPPED);
        let deposed = was_leader && !self.replica().view().is_leader();
        if deposed && self.has_bug(PlantedBug::RefusedInFlight) {
            self.refuse_in_flight();
        }
        persist.into_iter().for_each(|persist| self.persist(persist));
    }

    fn send(&mut self, mut message: Message) {
        let is_unnoticed = message.kind == MessageKind::TimeoutNow
            && self.has_bug(PlantedBug::LeaseKeptInTransfer);
        if let Some(lease) = self.live.node.lease.as_mut().filter(|_| !is_unnoticed) {
            lease.stamp(&mut message, self.live.node.now_ns);
        }
        let machine = message.snapshot.as_ref().map(|meta| {
            let sending = self.live.node.sending.get(&message.to);
            let machine = sending.expect("a snapshot is pinned before it is sent");
            assert_eq!(machine.meta(), *meta, "another snapshot was pinned");
            machine.clone()
        });
        self.out.items.push(Item::Message { message: Box::new(message), machine });
    }

    fn persist(&mut self, mut persist: Persist) {
        if let Some(stored) = &mut self.live.node.stored_commit {
            stored.adjust(&mut persist, self.live.node.now_ns);
        }
        let number = persist.number;
        self.send_early(&persist);
        self.live.node.writes.push_back(persist);
        if self.has_bug(PlantedBug::ConfirmedBeforeDurable) {
            self.feed(pgraft_replica::Input::Persisted { number });
        }
    }

    /// For the planted bugs that send an acknowledgement or a vote before the write is durable.
    fn send_early(&mut self, persist: &Persist) {
        let view = self.replica().view();
        let Some(leader) = view.leader.filter(|_| !view.is_leader()) else {
            let vote = persist.hard_state.and_then(|state| state.vote);
            if let Some(to) =
                vote.filter(|to| *to != view.id && self.has_bug(PlantedBug::VotedEarly))
            {
                let yes = Message::new(MessageKind::VoteResponse, view.id, to, view.term);
                self.out.items.push(Item::plain(yes));
            }
            return;
        };
        if let Some(last) = persist.entries.last()
            && self.has_bug(PlantedBug::AcknowledgedEarly)
        {
            let mut yes = Message::new(MessageKind::AppendResponse, view.id, leader, view.term);
            yes.index = last.index;
            self.out.items.push(Item::plain(yes));
        }
    }

    fn refuse_in_flight(&mut self) {
        let committed = self.replica().view().committed;
        let (.., log) = self.live.node.log();
        for (_, entry) in log.range(committed.0 + 1..) {
            self.out.refused.extend(disk::commands(entry).into_iter().map(|(_, ticket)| ticket));
        }
    }
}

fn ticket_number(number: u64) -> u8 {
    u8::try_from(number).expect("tickets of a model are few")
}

thread_local! {
    static QUIET: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Runs `what`. If it panics, returns the panic message as an error and prints nothing.
fn catch_panic(what: impl FnOnce()) -> Result<(), String> {
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !QUIET.get() {
                usual(info);
            }
        }));
    });
    QUIET.set(true);
    let ended = catch_unwind(AssertUnwindSafe(what));
    QUIET.set(false);
    ended.map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        text.unwrap_or_else(|| "a panic without a message".to_owned())
    })
}
