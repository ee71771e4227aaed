//! The nodes that clients can reach, and the phase of the run. Clients, nemesis and cluster share
//! this state.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;

use pgraft_judge::history::Call;

use crate::seed::Rng;
use crate::workload::{Name, Operation};

/// Returns the place of the leader, if it is known. A place is the number of a node in a plan
/// ([`crate::plan`]).
pub(crate) type FindLeader = Rc<dyn Fn() -> Option<u64>>;

/// How clients connect to a node.
#[derive(Default)]
pub(crate) enum Connection {
    /// Over the simulated network.
    #[default]
    Simulated,
    /// Over the Unix socket of the node. The function returns its path for a place.
    Sockets(Box<dyn Fn(u64) -> PathBuf>),
}

/// The reachable nodes, and the phase.
#[derive(Default)]
pub(crate) struct Roster {
    pub(crate) connection: Connection,
    up: RefCell<BTreeSet<u64>>,
    barred: RefCell<BTreeSet<u64>>,
    faults_ended: Cell<bool>,
    over: Cell<bool>,
    leases_paused: Cell<bool>,
    pinned_to: Cell<Option<u64>>,
    /// Since the end of the faults: the nodes that carried out a write (`true`) or answered a
    /// linearizable read (`false`).
    served: RefCell<BTreeSet<(u64, bool)>>,
    /// Nodes that were paused at some time. Their answers may come after the deadline.
    paused: RefCell<BTreeSet<u64>>,
}

impl Roster {
    /// A roster for real nodes.
    pub(crate) fn of_sockets(socket: impl Fn(u64) -> PathBuf + 'static) -> Roster {
        Roster { connection: Connection::Sockets(Box::new(socket)), ..Roster::default() }
    }

    /// Sets whether clients can reach a node.
    pub(crate) fn set_up(&self, node: u64, up: bool) {
        if up {
            self.up.borrow_mut().insert(node);
            self.barred.borrow_mut().remove(&node);
        } else {
            self.up.borrow_mut().remove(&node);
            self.served.borrow_mut().retain(|(served, _)| *served != node);
        }
    }

    /// Until the node is up again, even the clients that have already chosen it send it nothing.
    pub(crate) fn bar(&self, node: u64) {
        self.set_up(node, false);
        self.barred.borrow_mut().insert(node);
    }

    pub(crate) fn is_barred(&self, node: u64) -> bool {
        self.barred.borrow().contains(&node)
    }

    /// Notes that a node carried out a write (`writes` is true) or answered a linearizable read,
    /// after the end of the faults.
    pub(crate) fn has_served(&self, node: u64, writes: bool) {
        self.served.borrow_mut().insert((node, writes));
    }

    /// The reachable nodes that have not yet carried out a write (`true`) or answered a
    /// linearizable read (`false`) since the end of the faults.
    pub(crate) fn not_served_yet(&self) -> Vec<(u64, bool)> {
        let served = self.served.borrow();
        let both = self.up().into_iter().flat_map(|node| [(node, true), (node, false)]);
        both.filter(|one| !served.contains(one)).collect()
    }

    /// Notes that a node is paused.
    pub(crate) fn note_pause(&self, node: u64) {
        self.paused.borrow_mut().insert(node);
    }

    pub(crate) fn was_paused(&self, node: u64) -> bool {
        self.paused.borrow().contains(&node)
    }

    /// The nodes that clients can reach.
    pub(crate) fn up(&self) -> Vec<u64> {
        self.up.borrow().iter().copied().collect()
    }

    /// Makes all clients use this node only. `None` ends this.
    pub(crate) fn pin_clients(&self, node: Option<u64>) {
        self.pinned_to.set(node);
    }

    /// While leases are paused, clients only read them.
    pub(crate) fn pause_leases(&self, paused: bool) {
        self.leases_paused.set(paused);
    }

    pub(crate) fn allows(&self, it: &Operation) -> bool {
        !(self.leases_paused.get() && it.workload == Name::Leases && it.call == Call::Command)
    }

    /// Chooses a node for a client.
    pub(crate) fn pick(&self, rng: &mut Rng) -> Option<u64> {
        if let Some(node) = self.pinned_to.get() {
            return Some(node);
        }
        let up = self.up();
        (!up.is_empty()).then(|| *rng.pick(&up))
    }

    /// Notes the end of the faults. From now on every node must work.
    pub(crate) fn end_faults(&self) {
        self.faults_ended.set(true);
        self.pinned_to.set(None);
    }

    pub(crate) fn have_faults_ended(&self) -> bool {
        self.faults_ended.get()
    }

    /// Tells the clients to stop.
    pub(crate) fn end(&self) {
        self.over.set(true);
    }

    /// Whether the clients must stop.
    pub(crate) fn is_over(&self) -> bool {
        self.over.get()
    }
}
