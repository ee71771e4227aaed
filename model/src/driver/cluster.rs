//! The model of a cluster: its nodes, the messages in flight, and all events that can happen next.
//!
//! A state refers to the states of its nodes by number. The effect of an event on a node is looked
//! up in the table (`table.rs`).

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard};

use pgraft_replica::{Index, PeerState, View};
use stateright::{Model, Property};

use super::history::History;
use super::node::Input;
use super::planted_bug::PlantedBug;
use super::properties::{Marks, Rule, Violation};
use super::scope::Scope;
use super::table::{InFlight, NodeEvent, NodeState, Table, Transition};

/// A random walk chooses an action that makes progress this many times as often as another one.
const PROGRESS_WEIGHT: usize = 6;

/// How often each limited event has happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct EventCounts {
    proposals: u8,
    repeats: u8,
    reads: u8,
    changes: u8,
    transfers: u8,
    crashes: u8,
    duplicates: u8,
    leader_ticks: u8,
    suspensions: u8,
    breaks: u8,
    clock_steps: u8,
}

impl EventCounts {
    /// The ticket of the next request.
    fn ticket(&self) -> u8 {
        1 + self.proposals + self.repeats + self.reads + self.changes + self.transfers
    }
}

/// Exceptions for [`Cluster::settle`].
#[derive(Clone, Copy, Default)]
struct SettleExceptions {
    /// This node applies no entries.
    applies_nothing: Option<usize>,
    /// This node receives no messages and applies no entries.
    disconnected: Option<usize>,
}

/// A state of the cluster.
#[derive(Clone)]
pub(super) struct State {
    pub(super) nodes: Vec<Arc<NodeState>>,
    /// Messages in flight, in ascending order of their numbers. Equal messages are stored once.
    pub(super) in_flight: Vec<Arc<InFlight>>,
    history: Arc<History>,
    used: EventCounts,
    marks: Marks,
    violation: Option<Arc<Violation>>,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.nodes.iter().for_each(|node| hasher.write_u32(node.id));
        hasher.write_u32(self.history.id);
        self.in_flight.iter().for_each(|message| hasher.write_u32(message.id));
        self.used.hash(hasher);
        self.violation.is_some().hash(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        let nodes = self.nodes.iter().map(|node| node.id);
        let in_flight = self.in_flight.iter().map(|message| message.id);
        nodes.eq(other.nodes.iter().map(|node| node.id))
            && in_flight.eq(other.in_flight.iter().map(|message| message.id))
            && self.history.id == other.history.id
            && self.used == other.used
            && self.violation == other.violation
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for node in &self.nodes {
            write!(f, "n{}: ", node.number)?;
            match &node.view {
                None if node.stopped => writeln!(f, "broken")?,
                None => writeln!(f, "down, log {:?}", node.shape.terms)?,
                Some(view) => {
                    let View { role, term, committed, applied, last_index, .. } = view;
                    let terms = &node.shape.terms;
                    let voters: Vec<u64> = view.voters.iter().map(|id| id.get()).collect();
                    writeln!(
                        f,
                        "{role:?} term {term}, committed {committed}, applied {applied}, last \
                         {last_index}, writes {}, log {terms:?}, voters {voters:?}",
                        node.writes
                    )?;
                }
            }
        }
        write!(f, "in flight:")?;
        self.in_flight.iter().try_for_each(|message| write!(f, " [{}]", message.item))?;
        match &self.violation {
            Some(violation) => write!(f, "\nVIOLATED {:?}: {}", violation.rule, violation.what),
            None => Ok(()),
        }
    }
}

/// An event that can happen next.
#[derive(Clone, PartialEq)]
pub(super) struct Action {
    pub(super) node: usize,
    pub(super) event: NodeEvent,
    /// The arriving message stays in flight, so that it can arrive again.
    stays_in_flight: bool,
}

impl Action {
    /// Whether the action makes progress and is not limited by the scope.
    fn makes_progress(&self) -> bool {
        match self.event {
            NodeEvent::Arrival(_) => !self.stays_in_flight,
            NodeEvent::Input(input) => matches!(input, Input::Write | Input::Apply | Input::Start),
        }
    }
}

impl fmt::Debug for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let again = if self.stays_in_flight { ", which stays in flight" } else { "" };
        write!(f, "n{} {:?}{again}", self.node + 1, self.event)
    }
}

pub(super) struct Cluster {
    pub(super) scope: Scope,
    table: Mutex<Table>,
}

impl Cluster {
    pub(super) fn new(scope: Scope) -> Cluster {
        let table = Mutex::new(Table::new(scope.clone()));
        Cluster { scope, table }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("panics of replicas are caught")
    }

    fn initial_state(&self) -> State {
        let mut table = self.table();
        let history = table.history(History::new(self.scope.machine()));
        let nodes = (1..=self.scope.size).map(|number| table.initial_state(number)).collect();
        drop(table);
        let (in_flight, used, marks) = (Vec::new(), EventCounts::default(), Marks::default());
        let mut state = State { nodes, in_flight, history, used, marks, violation: None };
        for node in 0..state.nodes.len() {
            state = self.after(&state, node, NodeEvent::Input(Input::Start));
        }
        if self.scope.node_1_leads {
            state = self.elect_node_1(state);
            state.used = EventCounts::default();
        }
        if self.scope.node_3_behind {
            state = self.leave_node_3_behind(state);
        }
        state.marks = Marks::default();
        state
    }

    fn after(&self, state: &State, node: usize, event: NodeEvent) -> State {
        let action = Action { node, event, stays_in_flight: false };
        let unbounded = usize::MAX;
        self.next(state, &action, unbounded).expect("the setup event is possible")
    }

    /// Node 1 is elected, and all voters learn the commit index.
    fn elect_node_1(&self, state: State) -> State {
        let mut state = self.after(&state, 0, NodeEvent::Input(Input::Timeout));
        for round in 0..100 {
            state = self.settle(state, &SettleExceptions::default());
            let last = state.nodes[0].shape.last;
            let knows = |node: &Arc<NodeState>| {
                let voter = node.number <= self.scope.voters;
                node.view.as_ref().is_some_and(|view| view.applied == last) || !voter
            };
            if round > 0 && state.nodes.iter().all(knows) {
                break;
            }
            state = self.after(&state, 0, NodeEvent::Input(Input::LeaderTick));
        }
        state
    }

    /// Node 3 receives the first configuration change but does not apply it. Then it is
    /// disconnected while the second change and all commands are committed.
    fn leave_node_3_behind(&self, mut state: State) -> State {
        let mut used = EventCounts::default();
        let behind = SettleExceptions { applies_nothing: Some(2), disconnected: None };
        let disconnected = SettleExceptions { applies_nothing: None, disconnected: Some(2) };
        for exceptions in [behind, disconnected] {
            let (ticket, change) = (used.ticket(), used.changes);
            let change = Input::Change { ticket, change };
            state = self.after(&state, 0, NodeEvent::Input(change));
            state = self.settle(state, &exceptions);
            used.changes += 1;
        }
        while used.proposals < self.scope.proposals {
            let (ticket, command) = (used.ticket(), used.proposals);
            state = self.after(&state, 0, NodeEvent::Input(Input::Propose { ticket, command }));
            state = self.settle(state, &disconnected);
            used.proposals += 1;
        }
        state.used = used;
        state
    }

    /// Delivers all messages and completes all writes and applies, except those in `exceptions`.
    fn settle(&self, mut state: State, exceptions: &SettleExceptions) -> State {
        loop {
            let SettleExceptions { applies_nothing, disconnected } = *exceptions;
            let unwritten = state.nodes.iter().position(|node| node.writes > 0);
            let unapplied = (0..state.nodes.len()).find(|node| {
                let excepted = [applies_nothing, disconnected].contains(&Some(*node));
                state.nodes[*node].applies > 0 && !excepted
            });
            state = if let Some(node) = unwritten {
                self.after(&state, node, NodeEvent::Input(Input::Write))
            } else if let Some(node) = unapplied {
                self.after(&state, node, NodeEvent::Input(Input::Apply))
            } else if let Some(message) = state.in_flight.first().cloned() {
                let node = receiver(&message);
                let action =
                    Action { node, event: NodeEvent::Arrival(message), stays_in_flight: false };
                let arrived = match disconnected == Some(node) {
                    true => None,
                    false => self.next(&state, &action, usize::MAX),
                };
                arrived.unwrap_or_else(|| {
                    state.in_flight.remove(0);
                    state
                })
            } else {
                return state;
            };
        }
    }

    fn next(&self, state: &State, action: &Action, in_flight_max: usize) -> Option<State> {
        let Action { node, event, stays_in_flight } = action;
        let mut table = self.table();
        let transition = table.transition(&state.nodes[*node], event);
        let mut next = state.clone();
        if *event == NodeEvent::Input(Input::Clock) {
            next.nodes.iter_mut().for_each(|node| *node = table.transition(node, event).to.clone());
            next.used.clock_steps += 1;
            return Some(next);
        }
        if transition.out.impossible || transition.idle {
            let NodeEvent::Arrival(message) = event else { return None };
            next.in_flight.retain(|other| other.id != message.id);
            return self.scope.walks.then_some(next);
        }
        next.nodes[*node] = transition.to.clone();
        if let (NodeEvent::Arrival(message), false) = (event, stays_in_flight) {
            next.in_flight.retain(|other| other.id != message.id);
        }
        count(&mut next.used, event, *stays_in_flight);
        let out = &transition.out;
        next.marks.set(out.marks);
        let has = next.marks.has(Marks::HANDED_OVER);
        next.marks.set_if(out.elected && has, Marks::TRANSFERRED);
        next.violation = self.check(&mut table, &mut next, *node, &transition).err();
        let term = transition.to.durable_term;
        if term != state.nodes[*node].durable_term {
            next.in_flight
                .retain(|message| receiver(message) != *node || !message.item.is_obsolete(term));
        }
        for message in &transition.sent {
            send(&mut table, &mut next, message, in_flight_max);
        }
        Some(next)
    }

    /// Checks all properties after a step of `node`, and updates the history in `next`.
    fn check(
        &self,
        table: &mut Table,
        next: &mut State,
        node: usize,
        transition: &Transition,
    ) -> Result<(), Arc<Violation>> {
        let out = &transition.out;
        if let Some(violation) = &out.violation {
            return Err(Arc::new(violation.clone()));
        }
        let before = next.history.last();
        next.history = table.history_after(&next.history, transition)?;
        let grown = next.history.last() > before;
        if grown || out.elected {
            for other in &next.nodes {
                if let Some(view) = other.view.as_ref().filter(|view| view.is_leader()) {
                    let checked = next.history.check_leader_completeness(view, &other.shape);
                    checked.map_err(Arc::new)?;
                }
            }
        }
        let own = &next.nodes[node];
        for other in next.nodes.iter().filter(|other| other.number != own.number) {
            table.logs_match(own, other)?;
        }
        if self.scope.changes.is_empty() {
            return Ok(());
        }
        table.check_election_quorums(&next.nodes)
    }

    // The actions that are possible in a state.

    fn actions_of_leader(&self, state: &State, node: usize, view: &View, out: &mut Vec<Action>) {
        let (scope, used) = (&self.scope, &state.used);
        let ticket = used.ticket();
        let mut add_input = |input| {
            out.push(Action { node, event: NodeEvent::Input(input), stays_in_flight: false })
        };
        if used.proposals < scope.proposals {
            add_input(Input::Propose { ticket, command: used.proposals });
        }
        if used.repeats < scope.repeats {
            (0..used.proposals).for_each(|command| add_input(Input::Propose { ticket, command }));
        }
        if used.reads < scope.reads {
            add_input(Input::Read { ticket });
            for other in state.nodes.iter().take(scope.nodes_with_leases.into()) {
                let follows =
                    other.view.as_ref().is_some_and(|it| it.term == view.term && it.id != view.id);
                if follows || scope.bug == Some(PlantedBug::FollowerTermIgnored) {
                    add_input(Input::FollowerRead { ticket, follower: other.number });
                }
            }
        }
        if usize::from(used.changes) < scope.changes.len() {
            add_input(Input::Change { ticket, change: used.changes });
        }
        if used.transfers < scope.transfers {
            let others = view.voters.iter().filter(|other| **other != view.id);
            others.for_each(|to| add_input(Input::Transfer { ticket, to: byte(to.get()) }));
        }
        if used.leader_ticks < scope.leader_ticks {
            add_input(Input::LeaderTick);
        }
        if used.breaks < scope.breaks {
            let streams = view.peers.iter().filter(|peer| peer.state == PeerState::Replicate);
            streams.for_each(|peer| add_input(Input::Unreachable { peer: byte(peer.id.get()) }));
        }
        let sending = &state.nodes[node].sending;
        sending.iter().for_each(|to| add_input(Input::SnapshotFailed { to: *to }));
    }

    fn actions_of_node(&self, state: &State, node: usize, view: &View, out: &mut Vec<Action>) {
        let (scope, used, own) = (&self.scope, &state.used, &state.nodes[node]);
        let mut add_input = |input| {
            out.push(Action { node, event: NodeEvent::Input(input), stays_in_flight: false })
        };
        if !view.is_leader() {
            if view.term.0 < scope.term_max {
                add_input(Input::Timeout);
            }
            if scope.leader_silent && view.leader.is_some() && own.elapsed == 0 {
                add_input(Input::LeaderSilent);
            }
        }
        if used.suspensions < scope.suspensions && view.is_leader() {
            add_input(Input::Suspended);
        }
        if own.writes > 0 {
            add_input(Input::Write);
        }
        if own.applies > 0 {
            add_input(Input::Apply);
        }
        if scope.checkpoints && own.has_unsynced_state && view.applied > Index::ZERO {
            add_input(Input::Checkpoint);
        }
        if used.crashes < scope.crashes {
            for writes in 0..=own.writes {
                add_input(Input::Crash { writes, state: true });
                if scope.checkpoints && own.has_unsynced_state {
                    add_input(Input::Crash { writes, state: false });
                }
            }
        }
    }
}

fn byte(number: u64) -> u8 {
    u8::try_from(number).expect("nodes of a model are few")
}

/// Position of the node that receives the message.
fn receiver(message: &InFlight) -> usize {
    usize::from(byte(message.item.to().get())) - 1
}

fn count(used: &mut EventCounts, event: &NodeEvent, stays_in_flight: bool) {
    used.duplicates += u8::from(stays_in_flight);
    let NodeEvent::Input(input) = event else { return };
    match input {
        Input::Propose { command, .. } if *command == used.proposals => used.proposals += 1,
        Input::Propose { .. } => used.repeats += 1,
        Input::Read { .. } | Input::FollowerRead { .. } => used.reads += 1,
        Input::Change { .. } => used.changes += 1,
        Input::Transfer { .. } => used.transfers += 1,
        Input::Crash { .. } => used.crashes += 1,
        Input::LeaderTick => used.leader_ticks += 1,
        Input::Suspended => used.suspensions += 1,
        Input::Unreachable { .. } => used.breaks += 1,
        _ => {}
    }
}

/// Adds a message to those in flight. If there are more than `in_flight_max`, drops a message that
/// would have no effect, or else the new one.
fn send(table: &mut Table, next: &mut State, message: &Arc<InFlight>, in_flight_max: usize) {
    let Some(to) = next.nodes.get(receiver(message)) else { return };
    if to.stopped || message.item.is_obsolete(to.durable_term) {
        return;
    }
    let Err(place) = next.in_flight.binary_search_by_key(&message.id, |other| other.id) else {
        return;
    };
    next.in_flight.insert(place, message.clone());
    if next.in_flight.len() <= in_flight_max {
        return;
    }
    let useless = next.in_flight.iter().position(|other| {
        let to = &next.nodes[receiver(other)];
        other.id != message.id
            && to.view.is_some()
            && table.transition(to, &NodeEvent::Arrival(other.clone())).idle
    });
    next.in_flight.remove(useless.unwrap_or(place));
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.initial_state()]
    }

    fn actions(&self, state: &State, out: &mut Vec<Action>) {
        if state.violation.is_some() {
            return;
        }
        for (node, own) in state.nodes.iter().enumerate() {
            match &own.view {
                _ if own.stopped => {}
                None => {
                    let event = NodeEvent::Input(Input::Start);
                    out.push(Action { node, event, stays_in_flight: false });
                }
                Some(view) => {
                    if view.is_leader() {
                        self.actions_of_leader(state, node, view, out);
                    }
                    self.actions_of_node(state, node, view, out);
                }
            }
        }
        if state.used.clock_steps < self.scope.clock_steps {
            out.push(Action {
                node: 0,
                event: NodeEvent::Input(Input::Clock),
                stays_in_flight: false,
            });
        }
        for message in &state.in_flight {
            let node = receiver(message);
            let to = &state.nodes[node];
            if to.view.is_some() && !to.stopped {
                let event = NodeEvent::Arrival(message.clone());
                out.push(Action { node, event: event.clone(), stays_in_flight: false });
                if state.used.duplicates < self.scope.duplicates {
                    out.push(Action { node, event, stays_in_flight: true });
                }
            }
        }
        if self.scope.walks {
            let forward = |action: &&Action| action.makes_progress();
            let again: Vec<Action> = out.iter().filter(forward).cloned().collect();
            (1..PROGRESS_WEIGHT).for_each(|_| out.extend(again.iter().cloned()));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        self.next(last, &action, self.scope.in_flight_max)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = always();
        properties.push(Property::sometimes("a leader is elected", |_, state: &State| {
            state.history.has_leader()
        }));
        for required_marks in self.scope.required_marks {
            properties.push(sometimes(*required_marks));
        }
        if self.scope.crashes > 0 && !self.scope.required_marks.contains(&Marks::RESTARTED) {
            properties.push(sometimes(Marks::RESTARTED));
        }
        properties
    }
}

fn holds(state: &State, rule: Rule) -> bool {
    state.violation.as_ref().is_none_or(|violation| violation.rule != rule)
}

fn always() -> Vec<Property<Cluster>> {
    macro_rules! rules {
        ($($rule:ident)*) => {
            vec![$(Property::always(Rule::$rule.name(), |_, state: &State| {
                holds(state, Rule::$rule)
            })),*]
        };
    }
    rules!(ElectionSafety LeaderAppendOnly LogMatching LeaderCompleteness StateMachineSafety
        LinearizableReads ExactlyOnce MembershipSafety StartsAgain Consistent)
}

fn sometimes(mark: Marks) -> Property<Cluster> {
    macro_rules! marks {
        ($($mark:ident $name:literal)*) => {
            $(if mark == Marks::$mark {
                return Property::sometimes($name, |_, state: &State| {
                    state.marks.has(Marks::$mark)
                });
            })*
        };
    }
    marks!(
        ENTRY_COMMITTED "an entry of a client is committed"
        RESTARTED "a node starts again"
        LEADER_CRASHED "a leader crashes with an entry in flight"
        JOINT_ENTERED "a joint configuration is entered"
        JOINT_CRASHED "a node crashes in a joint configuration"
        JOINT_LEFT "a joint configuration is left"
        WRITE_KEPT "a crash keeps a write that was not confirmed"
        WRITE_LOST "a crash takes a write that was not confirmed"
        STATE_LOST "a crash takes state.db back to its checkpoint"
        SNAPSHOT_INSTALLED "a snapshot is installed"
        READ_SERVED "a read is served"
        READ_REFUSED "a read finds no quorum in time"
        HANDED_OVER "a follower campaigns because its leader asks for it"
        TRANSFERRED "leadership is transferred"
        REPEAT_IGNORED "a repeated command has no second effect"
        CONF_CHANGED "a configuration change is applied"
        OVERWRITTEN "an entry takes the place of another that waits"
        FETCHED "old entries are read back from disk"
        TRUNCATED "a log is truncated"
        REJECTED "a request is rejected"
        STOPPED "a removed node stops"
    );
    unreachable!("every mark has a name")
}
