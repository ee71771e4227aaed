//! Stores the states of nodes and the result of each input, so that each result is computed only
//! once.
//!
//! A replica cannot be copied. Its state is identified by its canonical value and by one sequence
//! of inputs that leads to it. To compute a new step, the table repeats that sequence on a new
//! replica. Most steps of the model are found in the table.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use pgraft_replica::invariants::{self, LogShape};
use pgraft_replica::{EntryKind, View};

use super::fingerprint::{Fingerprint, Key, Lookup};
use super::history::{History, is_quorum, voters};
use super::network::Item;
use super::node::{Input, LiveNode, Node, Outcome};
use super::properties::{Rule, Violation};
use super::scope::Scope;

/// Maximum number of running replicas that are kept, so that their next step needs no rebuild.
const CACHED_REPLICAS_MAX: usize = 512;

/// A network item with a number. Equal items have the same number.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) id: u32,
    pub(super) item: Item,
}

/// An event that changes a node: an input or an arriving message.
#[derive(Clone)]
pub(super) enum NodeEvent {
    Input(Input),
    Arrival(Arc<InFlight>),
}

impl NodeEvent {
    fn code(&self) -> u64 {
        let input = match self {
            NodeEvent::Arrival(message) => return u64::from(message.id),
            NodeEvent::Input(input) => *input,
        };
        let (kind, one, two) = match input {
            Input::Start => (1, 0, 0),
            Input::Crash { writes, state } => (2, writes, u8::from(state)),
            Input::Timeout => (3, 0, 0),
            Input::LeaderSilent => (4, 0, 0),
            Input::LeaderTick => (5, 0, 0),
            Input::Suspended => (6, 0, 0),
            Input::Propose { ticket, command } => (7, ticket, command),
            Input::Read { ticket } => (8, ticket, 0),
            Input::Change { ticket, change } => (9, ticket, change),
            Input::Transfer { ticket, to } => (10, ticket, to),
            Input::Write => (11, 0, 0),
            Input::Apply => (12, 0, 0),
            Input::Checkpoint => (13, 0, 0),
            Input::Unreachable { peer } => (14, peer, 0),
            Input::SnapshotFailed { to } => (15, to, 0),
            Input::FollowerRead { ticket, follower } => (16, ticket, follower),
            Input::Clock => (17, 0, 0),
        };
        kind << 48 | u64::from(one) << 8 | u64::from(two)
    }
}

impl PartialEq for NodeEvent {
    fn eq(&self, other: &NodeEvent) -> bool {
        self.code() == other.code()
    }
}

impl fmt::Debug for NodeEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeEvent::Input(input) => write!(f, "{input:?}"),
            NodeEvent::Arrival(message) => write!(f, "gets {}", message.item),
        }
    }
}

/// A state of a node.
pub(super) struct NodeState {
    pub(super) id: u32,
    #[cfg(test)]
    pub(super) key: Key,
    /// Fingerprint of the first sequence of inputs that led to this state.
    #[cfg(test)]
    pub(super) path: Key,
    pub(super) number: u8,
    pub(super) view: Option<View>,
    pub(super) shape: LogShape,
    log: u32,
    elector: u32,
    pub(super) writes: u8,
    pub(super) applies: u8,
    /// A power loss would return state.db to an older state.
    pub(super) has_unsynced_state: bool,
    pub(super) durable_term: u64,
    pub(super) elapsed: u64,
    pub(super) sending: Vec<u8>,
    pub(super) stopped: bool,
    /// The previous state and the event by which this state was first reached.
    from: Option<(Arc<NodeState>, NodeEvent)>,
    /// The complete node, if its replica is not running.
    down: Option<Node>,
}

/// The effect of an event on a node.
pub(super) struct Transition {
    id: u32,
    pub(super) to: Arc<NodeState>,
    /// The messages that the node sent.
    pub(super) sent: Vec<Arc<InFlight>>,
    pub(super) out: Outcome,
    /// The event had no effect at all.
    pub(super) idle: bool,
}

type Checked<T> = Result<T, Arc<Violation>>;

/// The content of a log.
struct Log {
    truncated: u64,
    /// Term and content of each entry, beginning after `truncated`.
    entries: Vec<(u64, Key)>,
    shape: LogShape,
}

/// The data that decides whether a node can campaign and for which candidates it can vote.
#[derive(Clone, Copy)]
struct Elector {
    /// Whether the node can start an election.
    campaigns: bool,
    voters: (u8, u8),
    /// Term and index of its last entry.
    last: (u64, u64),
}

/// Everything computed so far.
pub(super) struct Table {
    scope: Scope,
    /// A field that is left out of the canonical value, as a planted bug.
    pub(super) omitted_field: Option<&'static str>,
    states: Lookup<Key, Arc<NodeState>>,
    messages: Lookup<Key, Arc<InFlight>>,
    transitions: Lookup<(u32, u64), Arc<Transition>>,
    transitions_made: u32,
    histories: Lookup<Key, Arc<History>>,
    histories_after: Lookup<(u32, u32), Checked<Arc<History>>>,
    log_ids: Lookup<Key, u32>,
    logs: Vec<Log>,
    pairs: Lookup<(u32, u32), Option<Arc<Violation>>>,
    elector_ids: Lookup<Key, u32>,
    electors: Vec<Elector>,
    elections: Lookup<Key, bool>,
    kept: Lookup<u32, LiveNode>,
    kept_order: VecDeque<u32>,
}

impl Table {
    pub(super) fn new(scope: Scope) -> Table {
        Table {
            scope,
            omitted_field: None,
            states: Lookup::default(),
            messages: Lookup::default(),
            transitions: Lookup::default(),
            transitions_made: 0,
            histories: Lookup::default(),
            histories_after: Lookup::default(),
            log_ids: Lookup::default(),
            logs: Vec::new(),
            pairs: Lookup::default(),
            elector_ids: Lookup::default(),
            electors: Vec::new(),
            elections: Lookup::default(),
            kept: Lookup::default(),
            kept_order: VecDeque::new(),
        }
    }

    /// The state of a node that has never run.
    pub(super) fn initial_state(&mut self, number: u8) -> Arc<NodeState> {
        let live = LiveNode::new(Node::new(number, self.scope.disk()));
        self.node_state(&live, None)
    }

    /// Gives the history a number. Equal histories have the same number.
    pub(super) fn history(&mut self, mut history: History) -> Arc<History> {
        history.id = u32::try_from(self.histories.len()).expect("the count fits in u32");
        self.histories.entry(history.key()).or_insert_with(|| Arc::new(history)).clone()
    }

    /// The effect of `event` on a node in the state `from`.
    pub(super) fn transition(
        &mut self,
        from: &Arc<NodeState>,
        event: &NodeEvent,
    ) -> Arc<Transition> {
        let key = (from.id, event.code());
        if let Some(known) = self.transitions.get(&key) {
            return known.clone();
        }
        let mut live = self.live(from);
        let out = carry_out(&mut live, event, &self.scope);
        let transition = Arc::new(self.remember(from, event, &live, out));
        if !transition.out.impossible {
            self.keep(transition.to.id, live);
        }
        self.transitions.insert(key, transition.clone());
        transition
    }

    fn remember(
        &mut self,
        from: &Arc<NodeState>,
        event: &NodeEvent,
        live: &LiveNode,
        mut out: Outcome,
    ) -> Transition {
        self.transitions_made += 1;
        let items = std::mem::take(&mut out.items);
        let sent: Vec<Arc<InFlight>> = items.into_iter().map(|item| self.in_flight(item)).collect();
        let to = if out.impossible {
            from.clone()
        } else {
            self.node_state(live, Some((from.clone(), event.clone())))
        };
        let quiet = out.committed.is_empty()
            && out.reads_begun.is_empty()
            && out.reads.is_empty()
            && out.answered.is_empty()
            && out.refused.is_empty()
            && out.violation.is_none();
        let idle = quiet && sent.is_empty() && to.id == from.id;
        Transition { id: self.transitions_made, to, sent, out, idle }
    }

    /// A node in the state `state`, ready for its next step.
    fn live(&mut self, state: &Arc<NodeState>) -> LiveNode {
        match self.kept.remove(&state.id) {
            Some(live) => live,
            None => self.rebuild(state),
        }
    }

    /// Builds a new replica and repeats the inputs that first led to `state`.
    pub(super) fn rebuild(&mut self, state: &Arc<NodeState>) -> LiveNode {
        let mut events = Vec::new();
        let mut at = state;
        let node = loop {
            if let Some(node) = &at.down {
                break node.clone();
            }
            let (before, event) = at.from.as_ref().expect("a running node has a previous state");
            events.push(event);
            at = before;
        };
        let mut live = LiveNode::new(node);
        for event in events.into_iter().rev() {
            carry_out(&mut live, event, &self.scope);
        }
        live
    }

    fn keep(&mut self, id: u32, live: LiveNode) {
        if live.replica.is_none() {
            return;
        }
        if self.kept.insert(id, live).is_none() {
            self.kept_order.push_back(id);
        }
        if self.kept_order.len() > CACHED_REPLICAS_MAX {
            let oldest = self.kept_order.pop_front().expect("it is not empty");
            self.kept.remove(&oldest);
        }
    }

    fn in_flight(&mut self, item: Item) -> Arc<InFlight> {
        let id = u32::try_from(self.messages.len()).expect("the count fits in u32");
        let messages = &mut self.messages;
        messages.entry(item.key()).or_insert_with(|| Arc::new(InFlight { id, item })).clone()
    }

    fn node_state(
        &mut self,
        live: &LiveNode,
        from: Option<(Arc<NodeState>, NodeEvent)>,
    ) -> Arc<NodeState> {
        let key = live.key(self.omitted_field);
        if let Some(known) = self.states.get(&key) {
            return known.clone();
        }
        let node = &live.node;
        let view = live.view();
        let log = self.log(live);
        let elector = self.elector(live, view.as_ref());
        let mut elapsed = 0;
        if let Some(replica) = &live.replica {
            replica.canonical(&mut |name, number| {
                if name == "election elapsed" {
                    elapsed = number;
                }
            });
        }
        let count = |length: usize| u8::try_from(length).expect("queues of a model are short");
        let number_of = |to: &pgraft_replica::NodeId| count(usize::try_from(to.get()).expect("u8"));
        let state = Arc::new(NodeState {
            id: u32::try_from(self.states.len()).expect("the count fits in u32"),
            #[cfg(test)]
            key,
            #[cfg(test)]
            path: from.as_ref().map_or(0, |(before, event)| extend_path(before.path, event)),
            number: node.number,
            view,
            shape: live.shape(),
            log,
            elector,
            writes: count(node.writes.len()),
            applies: count(node.applies.len()),
            has_unsynced_state: node.disk.machine != node.disk.durable,
            durable_term: node.disk.hard_state.term.0,
            elapsed,
            sending: node.sending.keys().map(number_of).collect(),
            stopped: node.stopped || node.broken,
            from,
            down: live.replica.is_none().then(|| node.clone()),
        });
        self.states.insert(key, state.clone());
        state
    }

    fn log(&mut self, live: &LiveNode) -> u32 {
        let (truncated, term, log) = live.node.log();
        let mut all = Fingerprint::new(6);
        all.add(truncated.0);
        all.add(term.0);
        let mut entries = Vec::new();
        for entry in log.values() {
            let mut hash = Fingerprint::new(5);
            entry.canonical(&mut |_, number| hash.add(number));
            entry.canonical(&mut |_, number| all.add(number));
            entries.push((entry.term.0, hash.key()));
        }
        let next = u32::try_from(self.logs.len()).expect("the count fits in u32");
        let id = *self.log_ids.entry(all.key()).or_insert(next);
        if id == next {
            self.logs.push(Log { truncated: truncated.0, entries, shape: live.shape() });
        }
        id
    }

    fn elector(&mut self, live: &LiveNode, view: Option<&View>) -> u32 {
        let (index, term, entries) = live.node.log();
        let last = entries.last_key_value();
        let last = last.map_or((term.0, index.0), |(index, entry)| (entry.term.0, *index));
        let conf = voters(&live.node.disk.machine.conf);
        let own = 1u8 << (live.node.number - 1);
        let may = view.is_some_and(|view| {
            let until = view.committed.max(view.applied).0 + 1;
            let mut unapplied = entries.range(view.applied.0 + 1..until);
            let waits = unapplied.any(|(_, entry)| entry.kind == EntryKind::ConfChange);
            !waits && !view.installing
        });
        let campaigns = may && (conf.0 | conf.1) & own != 0;
        let elector = Elector { campaigns, voters: conf, last };
        let mut hash = Fingerprint::new(u64::from(campaigns));
        let numbers = [conf.0.into(), conf.1.into(), last.0, last.1];
        numbers.into_iter().for_each(|number| hash.add(number));
        let next = u32::try_from(self.electors.len()).expect("the count fits in u32");
        let id = *self.elector_ids.entry(hash.key()).or_insert(next);
        if id == next {
            self.electors.push(elector);
        }
        id
    }

    // Properties of several nodes, and of the history.

    /// The history after a transition.
    pub(super) fn history_after(
        &mut self,
        before: &History,
        transition: &Transition,
    ) -> Checked<Arc<History>> {
        let key = (before.id, transition.id);
        if let Some(known) = self.histories_after.get(&key) {
            return known.clone();
        }
        let to = &transition.to;
        let after = match before.after(to.number, to.view.as_ref(), &transition.out) {
            Ok(history) => Ok(self.history(history)),
            Err(violation) => Err(Arc::new(violation)),
        };
        self.histories_after.insert(key, after.clone());
        after
    }

    /// Checks Log Matching for two nodes.
    pub(super) fn logs_match(&mut self, one: &NodeState, other: &NodeState) -> Checked<()> {
        let key = (one.log.min(other.log), one.log.max(other.log));
        if key.0 == key.1 {
            return Ok(());
        }
        let (left, right) = (&self.logs[key.0 as usize], &self.logs[key.1 as usize]);
        let known = self.pairs.entry(key).or_insert_with(|| {
            let violation = compare(left, right).err();
            violation.map(|what| Arc::new(Violation::new(Rule::LogMatching, what)))
        });
        known.clone().map_or(Ok(()), Err)
    }

    /// Checks that no two nodes could be elected by majorities that do not overlap.
    pub(super) fn check_election_quorums(&mut self, nodes: &[Arc<NodeState>]) -> Checked<()> {
        let mut hash = Fingerprint::new(7);
        nodes.iter().for_each(|state| hash.add(u64::from(state.elector)));
        let electors = &self.electors;
        let meet = *self.elections.entry(hash.key()).or_insert_with(|| {
            let all: Vec<Elector> =
                nodes.iter().map(|state| electors[state.elector as usize]).collect();
            election_quorums_overlap(&all)
        });
        if meet {
            return Ok(());
        }
        let what = "two nodes can be elected by majorities that do not meet".to_owned();
        Err(Arc::new(Violation::new(Rule::MembershipSafety, what)))
    }
}

/// Extends the fingerprint of a sequence of inputs by `event`.
#[cfg(test)]
pub(super) fn extend_path(path: Key, event: &NodeEvent) -> Key {
    let mut hash = Fingerprint::new(event.code());
    hash.add(u64::try_from(path >> 64).expect("the upper half"));
    hash.key()
}

pub(super) fn carry_out(live: &mut LiveNode, event: &NodeEvent, scope: &Scope) -> Outcome {
    match event {
        NodeEvent::Input(input) => live.step(*input, scope),
        NodeEvent::Arrival(message) => live.arrive(&message.item, scope),
    }
}

/// Checks that two logs are equal up to their last common entry. The replica's invariant compares
/// the terms, and this function also compares the content.
fn compare(one: &Log, other: &Log) -> Result<(), String> {
    invariants::log_matching(&one.shape, &other.shape).map_err(|violation| violation.0)?;
    let at = |log: &Log, index: u64| {
        let offset = index.checked_sub(log.truncated + 1)?;
        log.entries.get(usize::try_from(offset).ok()?).copied()
    };
    let last = |log: &Log| log.truncated + log.entries.len() as u64;
    let low = one.truncated.max(other.truncated) + 1;
    let mut shared = false;
    for index in (low..=last(one).min(last(other))).rev() {
        let (left, right) = (at(one, index), at(other, index));
        shared |= left.map(|entry| entry.0) == right.map(|entry| entry.0);
        if shared && left != right {
            return Err(format!("two logs share a later entry and differ in content at {index}"));
        }
    }
    Ok(())
}

fn election_quorums_overlap(electors: &[Elector]) -> bool {
    let nodes = u8::try_from((1u32 << electors.len()) - 1).expect("there are at most 8 nodes");
    let supporters = |candidate: &Elector| {
        let numbered = electors.iter().enumerate();
        numbered
            .filter(|(_, elector)| elector.last <= candidate.last)
            .fold(0u8, |bits, (number, _)| bits | 1 << number)
    };
    let candidates: Vec<(u8, (u8, u8))> = electors
        .iter()
        .filter(|elector| elector.campaigns)
        .map(|elector| (supporters(elector), elector.voters))
        .collect();
    candidates.iter().enumerate().all(|(place, (one, voters))| {
        candidates[..place].iter().filter(|(_, others)| others != voters).all(|(other, others)| {
            (0..=nodes)
                .filter(|quorum| quorum & !one == 0 && is_quorum(*quorum, *voters))
                .all(|quorum| !is_quorum(other & !quorum, *others))
        })
    })
}
