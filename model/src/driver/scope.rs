//! Scopes: how often each event may happen in a run of the driver's model.

use bytes::Bytes;
use pgraft_replica::{ConfChange, ConfChangeKind, ConfState, EntryKind, LogRetention, NodeId};

use super::disk::{Disk, Machine};
use super::planted_bug::PlantedBug;
use super::properties::Marks;

/// The member changes of one configuration change. An empty list leaves a joint configuration; the
/// replica proposes that itself.
pub(super) type Changes = Vec<(ConfChangeKind, NodeId)>;

/// Size of a large command. The replica measures the size of its log in steps of this size.
const COMMAND_BYTES: usize = 64 << 10;

/// The id of node `number`.
pub(super) fn id(number: u8) -> NodeId {
    NodeId::new(u64::from(number)).expect("nodes are counted from 1")
}

/// The initial state of a run, the limits in addition to its depth, and the operations that
/// complete at once.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    /// Number of nodes.
    pub(super) size: u8,
    /// The first `voters` nodes are voters. The others can be added by a configuration change.
    pub(super) voters: u8,
    /// Start with node 1 as the leader and no messages in flight, instead of with a new cluster.
    pub(super) node_1_leads: bool,
    /// Start with all configuration changes and commands committed. Node 3 has received only the
    /// first change, and has not applied it.
    pub(super) node_3_behind: bool,
    /// Commands are large and the log is kept short: a leader truncates its log even if a follower
    /// still needs the entries.
    pub(super) truncates: bool,
    /// A node whose term has reached this value starts no election.
    pub(super) term_max: u64,
    /// Maximum number of messages in flight. Further messages are lost.
    pub(super) in_flight_max: usize,
    /// Number of commands. `repeats` is how often clients may propose one of them again.
    pub(super) proposals: u8,
    pub(super) repeats: u8,
    pub(super) reads: u8,
    /// The first nodes give promises, and answer reads only if they need no round. The others are
    /// of an older release.
    pub(super) nodes_with_leases: u8,
    /// Backends read the cache of these nodes, instead of asking them.
    pub(super) shares_cache: bool,
    /// How often all promises may end.
    pub(super) clock_steps: u8,
    /// Configuration changes, proposed in this order.
    pub(super) changes: Vec<Changes>,
    pub(super) transfers: u8,
    pub(super) crashes: u8,
    /// How often a message may arrive and stay in flight, to arrive again.
    pub(super) duplicates: u8,
    pub(super) leader_ticks: u8,
    pub(super) suspensions: u8,
    /// How often a connection may break.
    pub(super) breaks: u8,
    /// A follower may become willing to vote for another leader without campaigning itself.
    pub(super) leader_silent: bool,
    /// Checkpoints of state.db are modelled: a crash may return state.db to the last one.
    pub(super) checkpoints: bool,
    /// Writes are durable in the step that starts them, except writes that install a snapshot.
    pub(super) writes_at_once: bool,
    /// Committed commands are applied in the step that commits them. Configuration changes are
    /// applied later.
    pub(super) applies_at_once: bool,
    /// For random walks: actions that make progress are more likely than disturbances, and a
    /// message without an effect is dropped.
    pub(super) walks: bool,
    pub(super) bug: Option<PlantedBug>,
    /// Events that must happen in some state, in addition to an election.
    pub(super) required_marks: &'static [Marks],
}

impl Scope {
    /// Elections among `voters` nodes, up to `term_max`, without any client requests.
    pub(super) fn elections(voters: u8, term_max: u64) -> Scope {
        Scope {
            size: voters,
            voters,
            node_1_leads: false,
            node_3_behind: false,
            truncates: false,
            term_max,
            in_flight_max: 6,
            proposals: 0,
            repeats: 0,
            reads: 0,
            nodes_with_leases: 0,
            shares_cache: false,
            clock_steps: 0,
            changes: Vec::new(),
            transfers: 0,
            crashes: 0,
            duplicates: 0,
            leader_ticks: 0,
            suspensions: 0,
            breaks: 0,
            leader_silent: true,
            checkpoints: false,
            writes_at_once: false,
            applies_at_once: true,
            walks: false,
            bug: None,
            required_marks: &[],
        }
    }

    /// Like [`Scope::elections`], but starts with node 1 as the leader.
    pub(super) fn with_leader(voters: u8, term_max: u64) -> Scope {
        Scope { node_1_leads: true, ..Scope::elections(voters, term_max) }
    }

    /// The disk of a node before its first start.
    pub(super) fn disk(&self) -> Disk {
        let machine = self.machine();
        Disk { machine: machine.clone(), durable: machine, ..Disk::default() }
    }

    /// The configuration after all changes in the log, including uncommitted ones: a planted bug.
    pub(super) fn conf_of_log(&self, disk: &Disk) -> ConfState {
        let mut conf = disk.machine.conf.clone();
        for (_, entry) in disk.log.range(disk.machine.applied.0 + 1..) {
            if entry.kind == EntryKind::ConfChange {
                // The last byte of the entry is the number of the change in the scope.
                let known = entry.data.last().map(|at| self.changes[usize::from(*at)].clone());
                let changes = known.unwrap_or_default();
                let change = ConfChange { changes, context: Bytes::new() };
                conf = conf.changed_by(&change).unwrap_or(conf);
            }
        }
        conf
    }

    /// How much of the log is kept.
    pub(super) fn retention(&self) -> LogRetention {
        if self.truncates {
            let bytes_max = COMMAND_BYTES as u64;
            LogRetention { entries: u64::MAX, bytes: u64::MAX, bytes_max, truncate_entries_min: 1 }
        } else {
            LogRetention::default()
        }
    }

    /// A client's command: its number and the ticket with which it was proposed.
    pub(super) fn command(&self, id: u8, ticket: u8) -> Bytes {
        let mut command = vec![id, ticket];
        if self.truncates {
            command.resize(COMMAND_BYTES, 0);
        }
        Bytes::from(command)
    }

    /// The machine's initial state.
    pub(super) fn machine(&self) -> Machine {
        let voters = (1..=self.voters).map(id).collect();
        Machine { conf: ConfState { voters, ..ConfState::default() }, ..Machine::default() }
    }
}
